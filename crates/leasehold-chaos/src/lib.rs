//! Real servers, fault-injecting proxies and history checkers for Leasehold's tests.
//!
//! - [`site`] starts any store, and [`on_every_store`] makes a test for each.
//! - Redis: [`servers`], [`rented`], [`sentinel`], [`cluster`], [`sharding`] and [`twemproxy`]. A new server is past its
//!   [`default_grace`] period, unless the test asks for a [fresh](servers::Builder::fresh) one.
//! - Other servers: [`etcd`], [`consul`], [`kubernetes`] and [`postgres`].
//! - Faults: [`proxy`] for Redis, PostgreSQL and HTTP, [`grpc`] for etcd, and [`wall_clock`] for clock steps.
//! - [`network`] gives servers hosts of their own, with partitions, DNS and Services. [`disk`] stalls their writes.
//! - [`relay`] imitates distance, and silent addresses and connections. [`tls`] makes certificates.
//! - [`checker`] finds overlapping holds and tokens that do not grow. [`history`] also knows modes, leases,
//!   admitted exceptions and progress.
//! - [`resp`] and [`http`] are minimal protocol implementations.
//!
//! A server uses free loopback ports, or its standard ports on a host. It has a temporary directory, and dies with
//! the test that started it.
//!
//! # Panics
//! Functions that return no `Result` panic on failure. If a program is missing, the message says how to
//! install it. If a server does not start, it includes the log. Waits panic after a timeout, which is
//! [`WAIT_TIMEOUT`] except for start-up and elections.
#![allow(clippy::disallowed_methods, reason = "this crate is independent of the library's clock")]

pub mod checker;
pub mod cluster;
pub mod consul;
pub mod default_grace;
pub mod disk;
pub mod etcd;
pub mod grpc;
pub mod history;
pub mod http;
pub mod kubernetes;
pub mod network;
mod pgwire;
mod ports;
pub mod postgres;
mod process;
pub mod proxy;
pub mod pty;
pub mod relay;
pub mod rented;
pub mod resp;
pub mod sentinel;
pub mod servers;
pub mod sharding;
pub mod site;
pub mod tls;
pub mod twemproxy;
pub mod wall_clock;

use std::time::{Duration, Instant};

pub use process::{built, tool};

/// The default timeout for waits. It is generous, because only a failing test reaches it.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Fails a test that uses a server without declaring it, even where that server is installed. CI and
/// `scripts/run-tests` set the variable for the tests that plain `cargo test` runs.
#[track_caller]
pub fn assert_needs_are_declared() {
    assert!(
        std::env::var_os("LEASEHOLD_TEST_NO_SERVERS").is_none(),
        "this test starts a server, which plain `cargo test` must not do. Below its #[test], add \
         #[ignore = \"needs redis\"], or postgres, etcd or consul"
    );
}

/// Polls `done` until it returns true. For conditions without an event, such as a server's counters.
///
/// # Panics
/// After [`WAIT_TIMEOUT`], with `what` in the message.
#[track_caller]
pub fn eventually(what: &str, done: impl FnMut() -> bool) {
    within(WAIT_TIMEOUT, what, done);
}

/// Like [`eventually`], with a custom timeout.
#[track_caller]
pub fn within(timeout: Duration, what: &str, mut done: impl FnMut() -> bool) {
    let began = Instant::now();
    loop {
        let check = Instant::now();
        if done() {
            return;
        }
        let (cost, waited) = (check.elapsed(), began.elapsed());
        assert!(waited < timeout, "timed out after {timeout:?} waiting until: {what}");
        // Some checks connect to a server or spawn a process. They get a quarter of a CPU at first, and down
        // to a hundredth as long as that lengthens the wait by at most a twentieth.
        let pause = (waited / 20).clamp(3 * cost, 100 * cost);
        std::thread::sleep(pause.clamp(Duration::from_millis(5), Duration::from_millis(200)));
    }
}
