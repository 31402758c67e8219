//! The default grace period. Most tests stop the schema's clock, so that a period ends only when they say so.

mod promotion;
mod reclaims;
mod record;

use std::time::Duration;

use leasehold::store::{Acquired, Claim, Name, Store as _};
use leasehold::stores::postgres::PostgresStore;
use leasehold::{Connector, Guard, Locks, Result, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::Proxy;
use pollster::block_on;

use super::helpers::{TTL, client};
use crate::support::faults::connect;

/// A primary, a standby, and an address that moves to the standby when that is promoted.
struct Pair {
    primary: PostgresServer,
    standby: PostgresServer,
    front: Proxy,
}

impl Pair {
    /// Installs the schema, unless `primary` has one, and stops its clock.
    fn of(primary: PostgresServer) -> Self {
        if primary.sql("SELECT to_regnamespace('leasehold') IS NULL") == "t" {
            client(&primary.url());
        }
        advance_clock(&primary, 0);
        Self { standby: primary.standby(), front: Proxy::start_postgres(primary.port()), primary }
    }

    fn start() -> Self {
        Self::of(PostgresServer::start())
    }

    /// The standby gets everything so far, and nothing from now on.
    fn lag(&mut self) {
        self.standby.catch_up_with(&self.primary);
        self.standby.stop();
    }

    /// Follows [`lag`](Self::lag).
    fn fail_over(&mut self) {
        self.primary.kill9();
        self.promote();
    }

    fn promote(&mut self) {
        self.standby.restart();
        self.standby.promote();
        self.front.set_upstream(self.standby.port());
    }
}

/// Moves the schema's clock, and leaves it stopped.
fn advance_clock(server: &PostgresServer, seconds: i64) {
    let now = server.sql(&format!("SELECT leasehold.clock() + {seconds}::bigint * 1000000"));
    server.sql(&format!(
        "CREATE OR REPLACE FUNCTION leasehold.clock() RETURNS bigint LANGUAGE sql AS 'SELECT {now}::bigint'"
    ));
}

/// A client that takes no part in the default grace period.
fn unprotected(url: &str) -> Locks {
    connect(&format!("{url}?timeout=20s&grace=off"))
}

fn looking(url: &str) -> Locks {
    block_on(Connector::new(format!("{url}?timeout=20s")).defer_setup().connect()).unwrap()
}

/// Sends one claim. Unlike `try_lock`, this never waits for a grace period.
fn claim(locks: &Locks, name: &str) -> Result<Acquired> {
    let claim = Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL);
    block_on(locks.store::<PostgresStore>().unwrap().acquire(&claim))
}

/// Repeats a claim through an outage, and returns how long a grace period makes it wait.
#[track_caller]
fn refusal(locks: &Locks, name: &str) -> Duration {
    let mut left = None;
    eventually("a grace period refuses the claim", || {
        left = claim(locks, name).expect_err("the server has answered the claim").grace_left();
        left.is_some()
    });
    left.unwrap()
}

/// Waits until `server` has the guard's hold. This asks nothing of the guard's client.
#[track_caller]
fn await_hold(server: &PostgresServer, guard: &Guard) {
    let (id, token) = (guard.claim_id(), guard.fencing_token());
    eventually("the lock is reclaimed", || {
        assert_ne!(guard.status(), Status::Lost, "{}", guard.name());
        server.sql(&format!("SELECT token FROM leasehold.holder WHERE claim = '\\x{id}'"))
            == token.to_string()
    });
}
