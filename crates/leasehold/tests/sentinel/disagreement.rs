//! Sentinels that disagree about the master, or whose epochs the client may not read.

use std::net::TcpListener;
use std::time::Duration;

use leasehold::{Error, ErrorKind, Guard, Locks, NoneIfBusy, Status};
use leasehold_chaos::sentinel::{Deployment, Layout, url_via};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{eventually, within};
use pollster::block_on;

use crate::support::faults::{connect, lock, ms};
use crate::support::redis::has_key;

/// Longer than a majority must persist to be followed, including query time.
const SETTLED_WITHIN: Duration = Duration::from_secs(30);

/// Whether new locks go to `server`.
fn locks_at(locks: &Locks, server: &RedisServer) -> bool {
    // A new name each time, because a switch before the release leaves the key on the former master.
    let name = format!("probe-{}", leasehold::clock::claim_id());
    let mutex = locks.mutex(&name).ttl(ms(2_000));
    match block_on(mutex.try_lock()).none_if_busy() {
        Ok(Some(guard)) => {
            let there = has_key(server, &name);
            let _ = block_on(guard.unlock());
            there
        }
        Ok(None) => false,
        Err(error) => {
            assert!(error.is_transient() || error.kind() == ErrorKind::Unknown, "{error}");
            false
        }
    }
}

/// Takes a lock that is renewed every six minutes, so only the sentinels can reveal a failover.
fn long_hold(locks: &Locks, name: &str) -> Guard {
    let guard = lock(&locks.mutex(name).ttl(ms(3_600_000)));
    block_on(guard.changed());
    guard
}

#[test]
fn frozen_master_is_abandoned_without_permission_to_read_epochs() {
    let rule = "watch on >hunter3 allchannels -@all +ping +subscribe +sentinel|get-master-addr-by-name";
    let deployment = Layout::default().sentinel_user(rule).start();
    // One of two sentinels never replies, so the client cannot fall back on a majority.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = url_via(&[deployment.sentinels[0].port(), silent.local_addr().unwrap().port()]);
    let locks = connect(&format!("{url}?sentinel_user=watch&sentinel_password=hunter3&timeout=10m"));
    let guard = long_hold(&locks, "a");
    eventually("the replicas have the lock", || deployment.servers.iter().all(|server| has_key(server, "a")));
    let (old, before) = (deployment.master(), guard.valid_until());
    deployment.servers[old].pause();
    let (new, _) = deployment.promoted(old);
    eventually("the new master confirms the lock", || {
        guard.valid_until() > before && guard.status() == Status::Held
    });
    eventually("it grants locks", || locks_at(&locks, &deployment.servers[new]));
    deployment.servers[old].resume();
    block_on(guard.unlock()).unwrap();
}

#[test]
fn majority_eventually_overrides_a_leftover_higher_epoch() {
    let (current, former) = (Deployment::start(), Deployment::start());
    // Simulates a sentinel that missed `SENTINEL REMOVE` and `MONITOR` and so has a higher epoch.
    former.fail_over();
    eventually("the first sentinel sees the failover", || former.master() != 0);
    let mut ports = vec![former.sentinels[0].port()];
    ports.extend(current.sentinels.iter().map(RedisServer::port));
    let locks = connect(&url_via(&ports));
    // Connecting uses the first master that replies, possibly before the first sentinel has.
    let later = &former.servers[former.master()];
    eventually("the higher epoch wins at first", || locks_at(&locks, later));
    let guard = lock(&locks.mutex("a"));
    let master = &current.servers[current.master()];
    within(SETTLED_WITHIN, "the majority is followed", || locks_at(&locks, master));
    // The majority still wins after a reconnect.
    for _ in 0..5 {
        master.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
        master.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        eventually("locking works again", || {
            let outcome: Result<_, Error> =
                block_on(locks.mutex("b").ttl(ms(60_000)).try_lock()).none_if_busy();
            outcome.is_ok_and(|guard| {
                let guard = guard.expect("the lock is free");
                assert!(has_key(master, "b"), "the lock is on the majority's master");
                block_on(guard.unlock()).is_ok()
            })
        });
    }
    drop(guard);
}

#[test]
fn clients_leave_the_minority_side_of_a_partition() {
    let (larger, smaller) = (Deployment::start(), RedisServer::start());
    let lone = Layout::default().sentinels(1).watching(smaller.port());
    larger.fail_over();
    larger.settle();
    // Neither side has a majority of these, so only the higher epoch can decide.
    let ports = [lone.port(), larger.sentinels[0].port()];
    // Only the lone sentinel replies at first, so the client subscribes to it.
    larger.sentinels.iter().for_each(RedisServer::pause);
    let locks = connect(&url_via(&ports));
    let guard = long_hold(&locks, "a");
    assert!(has_key(&smaller, "a"));
    larger.sentinels.iter().for_each(RedisServer::resume);
    eventually("the holder reclaims its lock there", || has_key(&larger.servers[larger.master()], "a"));
    assert_ne!(guard.status(), Status::Lost);
    eventually("locks are taken on the larger side", || locks_at(&locks, &larger.servers[larger.master()]));
}

#[test]
fn holder_is_notified_when_another_request_finds_the_master_demoted() {
    let (master, other) = (RedisServer::start(), RedisServer::start());
    // With no replica to promote, this sentinel never starts a failover.
    let lone = Layout::default().sentinels(1).watching(master.port());
    let locks = connect(&url_via(&[lone.port()]));
    let guard = long_hold(&locks, "a");
    assert_eq!(master.cli(&["REPLICAOF", "127.0.0.1", &other.port().to_string()]), "OK");
    assert_eq!(guard.status(), Status::Held, "no request has been sent since");
    let error = block_on(locks.mutex("b").try_lock()).none_if_busy().expect_err("the server rejects writes");
    assert!(error.is_transient(), "{error}");
    eventually("the holder is notified", || guard.status() != Status::Held);
}
