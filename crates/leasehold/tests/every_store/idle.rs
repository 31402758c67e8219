//! A server that closes idle connections, as a rented Redis does, causes no error and loses no lock or waiter.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::io::ErrorKind::UnexpectedEof;
use std::time::Duration;

use leasehold::{Released, blocking};
use leasehold_chaos::WAIT_TIMEOUT;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::{Waiter, connect, lock, unlock};

/// So long that no renewal keeps a connection in use, and no expiry wakes the waiter.
const TTL: Duration = Duration::from_secs(600);

/// The server closes a new connection no sooner than the older ones that are idle.
fn wait_for_idle_timeout(server: &RedisServer) {
    assert_eq!(server.connect().receive_within(WAIT_TIMEOUT).unwrap_err().kind(), UnexpectedEof);
}

#[test]
#[ignore = "needs redis, extra-time"]
fn first_calls_after_the_idle_timeout_of_a_rented_redis_succeed() {
    let server = RedisServer::builder().rented("").start();
    let url = server.url() + "?timeout=30s";
    let [holder, waiter, unused] = [(); 3].map(|()| connect(&url));
    let guard = lock(&holder.mutex("a").ttl(TTL));
    let waiter = Waiter::start(&waiter.mutex("a").ttl(TTL));
    // A blocking caller opens a direct socket.
    let direct = blocking::connect(&url).unwrap().mutex("b").ttl(TTL);
    for _ in 0..100 {
        direct.lock().unwrap().unlock().unwrap();
    }

    wait_for_idle_timeout(&server);
    let direct_guard = direct.try_lock().expect("the lock is free");
    unlock(block_on(unused.mutex("c").try_lock()).expect("the lock is free"));
    block_on(guard.extend(TTL)).unwrap();

    wait_for_idle_timeout(&server);
    assert_eq!(direct_guard.unlock().unwrap(), Released::Released);
    assert!(!waiter.has_ended());
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    unlock(waiter.guard());
}
