//! A former master that has become a replica, and lags behind the new one.

use leasehold::store::{Claim, Held, Name, Store as _};
use leasehold::stores::redis::RedisStore;
use leasehold::{ErrorKind, Result, clock};
use leasehold_chaos::servers::{RedisServer, free_port};
use pollster::block_on;

use crate::support::faults::{Waiter, connect, lock, ms, unlock};

/// It keeps its data, because it never reaches its master.
fn demote(server: &RedisServer) {
    assert_eq!(server.cli(&["REPLICAOF", "127.0.0.1", &free_port().to_string()]), "OK");
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(call: impl Future<Output = Result<T>>) {
    let error = block_on(call).unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("replica"), "{error}");
}

#[test]
fn lock_of_the_new_master_is_not_reported_as_gone() {
    let (old, new) = (RedisServer::start(), RedisServer::start());
    let stale = connect(&old.url());
    block_on(lock(&stale.mutex("held").ttl(ms(600_000))).leak()).unwrap();
    demote(&old);
    for name in ["free", "held", "{braces}"] {
        let handle = block_on(lock(&connect(&new.url()).mutex(name)).hand_over()).unwrap();
        assert_refused(stale.renew(&handle, ms(30_000)));
        assert_refused(stale.mutex(name).take_over(&handle));
        assert_refused(stale.release(&handle));
        let claim = || Claim::new(Name::new(name).unwrap(), clock::claim_id(), ms(30_000));
        assert_refused(stale.store::<RedisStore>().unwrap().revoke(&Held::unanswered(&claim()), &claim()));
    }
}

#[test]
fn lock_with_a_queue_is_shown_but_not_reported_as_busy() {
    let server = RedisServer::start();
    let holder = lock(&connect(&server.url()).mutex("a").ttl(ms(600_000)));
    let waiter = Waiter::start(&connect(&server.url()).mutex("a"));
    let stale = connect(&server.url());
    demote(&server);
    assert_refused(stale.mutex("a").try_lock());
    assert!(block_on(stale.show("a")).unwrap().holder.is_some());
    server.cli(&["REPLICAOF", "NO", "ONE"]);
    unlock(holder);
    unlock(waiter.guard());
}

#[test]
fn guard_learns_of_its_loss_unless_the_next_master_could_restore_it() {
    for (options, expected) in [("?grace=off", ErrorKind::Lost), ("", ErrorKind::Unavailable)] {
        let server = RedisServer::start();
        let guard = lock(&connect(&(server.url() + options)).mutex("a").ttl(ms(600_000)).renew(false));
        server.cli(&["FLUSHALL"]);
        demote(&server);
        assert_eq!(block_on(guard.extend(ms(600_000))).unwrap_err().kind(), expected);
        server.cli(&["REPLICAOF", "NO", "ONE"]);
    }
}
