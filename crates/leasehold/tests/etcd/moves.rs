//! Keys move to new leases after an election, and whenever a handle is renewed. A restart begins a new Raft term.

use std::thread;

use leasehold::store::Renewal;
use leasehold::{ErrorKind, Owner};
use leasehold_chaos::etcd::{APP, APP_PASSWORD, EtcdServer, Version};
use leasehold_chaos::eventually;
use pollster::block_on;

use crate::common::{keys, scan};
use crate::support::faults::{HOUR, Waiter, connect, lock, ms, unlock};

fn hold_election(server: &mut EtcdServer) {
    server.restart();
    server.wait_until_healthy();
}

#[test]
fn holder_and_waiter_move_with_the_permissions_for_a_single_lock() {
    let mut server = EtcdServer::start();
    server.enable_auth("locks/a/");
    server.etcdctl(&[
        "role",
        "grant-permission",
        "locks",
        "--prefix=true",
        "readwrite",
        "locks/leasehold:gone/",
    ]);
    let locks =
        connect(&format!("etcd://{APP}:{APP_PASSWORD}@127.0.0.1:{}/locks?timeout=30s", server.port()));
    let (guard, waiter) = (lock(&locks.mutex("a")), Waiter::start(&locks.mutex("a")));
    let before = keys(&server, "locks/a");
    hold_election(&mut server);
    eventually("both keys move", || {
        let after = keys(&server, "locks/a");
        after.iter().zip(&before).all(|(after, before)| after.lease != before.lease)
    });
    let handle = block_on(guard.hand_over()).unwrap();
    assert_eq!(block_on(locks.renew(&handle, HOUR)).unwrap(), Renewal::Renewed(HOUR));
    block_on(locks.release(&handle)).unwrap();
    assert_eq!(waiter.guard().fencing_token().get(), before[1].created);
}

#[test]
fn moved_waiter_stays_visible_to_deadlock_detection() {
    let mut server = EtcdServer::start();
    let locks = connect(&format!("{}?timeout=30s", server.url()));
    let guard = lock(&locks.mutex("a"));
    let waiter = Waiter::start(&locks.mutex("a").owner(&Owner::new("me")).deadlock_after(ms(50)));
    let announced = |server: &EtcdServer| scan(server, "leasehold:waits/").0.pop().map(|key| key.lease);
    eventually("the wait is announced", || announced(&server).is_some());
    let before = announced(&server);
    hold_election(&mut server);
    eventually("the announcement follows the key", || {
        let lease = keys(&server, "a").pop().map(|key| key.lease);
        lease != before && lease == announced(&server)
    });
    unlock(guard);
    unlock(waiter.guard());
}

#[test]
fn concurrent_renewals_of_a_handle_succeed_and_leave_no_leases() {
    for version in [Version::V3_4, Version::V3_5] {
        let server = EtcdServer::builder().version(version).start();
        let url = format!("{}?timeout=30s", server.url());
        let clients = [(); 4].map(|()| connect(&url));
        let handle = block_on(lock(&clients[0].mutex("a").ttl(HOUR).renew(false)).hand_over()).unwrap();
        thread::scope(|scope| {
            for locks in &clients {
                scope.spawn(|| {
                    for _ in 0..5 {
                        assert_eq!(block_on(locks.renew(&handle, HOUR)).unwrap(), Renewal::Renewed(HOUR));
                    }
                });
            }
        });
        eventually("one lease is left", || server.etcdctl(&["lease", "list"]).starts_with("found 1 "));
        assert_eq!(keys(&server, "a")[0].created, handle.fencing_token().get());
    }
}

#[test]
fn full_server_refuses_to_renew_a_handle_but_releases_it() {
    let server = EtcdServer::builder().args(["--quota-backend-bytes", "2000000"]).start();
    let locks = connect(&format!("{}?timeout=30s", server.url()));
    let handle = block_on(lock(&locks.mutex("a").ttl(HOUR)).hand_over()).unwrap();
    let filling = "x".repeat(100_000);
    eventually("the server is full", || server.try_etcdctl(&["put", "filling", &filling]).is_err());
    let error = block_on(locks.renew(&handle, HOUR)).unwrap_err();
    assert!(error.kind() == ErrorKind::Rejected && error.to_string().contains("full"), "{error}");
    assert_eq!(keys(&server, "a").len(), 1);
    block_on(locks.release(&handle)).unwrap();
    assert_eq!(keys(&server, "a"), []);
}
