//! A new master with stale data: claims that were already released must not block anyone.

use std::time::Instant;

use leasehold::{Guard, Locks, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use pollster::block_on;

use crate::helpers::{edit_replicas, now, wait_for_replicas};
use crate::support::faults::{Waiter, assert_no_queue, connect, lock, ms, queue_len, unlock};
use crate::support::modes_client::{LONG, ONE_OF_TWO};
use crate::support::redis::{Expiries, serve_in_any_order, side_key};

/// Longer than any timeout in these tests, so that expiry cannot hide an orphaned lock.
const TTL: u64 = 3_600_000;

/// A snapshot of one lock's keys.
#[derive(Debug)]
struct Snapshot {
    value: String,
    /// Each key with its TTL in milliseconds and its `DUMP` payload.
    keys: Vec<(String, i64, Vec<u8>)>,
}

fn ask<T: redis::FromRedisValue>(server: &RedisServer, words: &[&[u8]]) -> T {
    let mut connection = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let mut command = redis::Cmd::new();
    command.arg(words);
    command.query(&mut connection).unwrap()
}

fn keys_of(server: &RedisServer, name: &str) -> Vec<String> {
    let mut keys: Vec<String> = ask(server, &[b"KEYS", format!("leasehold:{{{name}}}:*").as_bytes()]);
    keys.push(name.to_owned());
    keys
}

impl Snapshot {
    fn take(server: &RedisServer, name: &str) -> Self {
        let read = |key: String| {
            let dump: Option<Vec<u8>> = ask(server, &[b"DUMP", key.as_bytes()]);
            let left = ask::<i64>(server, &[b"PTTL", key.as_bytes()]).max(0);
            dump.map(|dump| (key, left, dump))
        };
        let keys = keys_of(server, name).into_iter().filter_map(read).collect();
        Self { value: server.cli(&["GET", name]), keys }
    }

    /// Rolls every replica back to this snapshot.
    fn restore_on_replicas(&self, deployment: &Deployment, name: &str) {
        edit_replicas(deployment, |server| {
            for key in keys_of(server, name) {
                server.cli(&["DEL", &key]);
            }
            for (key, left, dump) in &self.keys {
                ask::<()>(server, &[b"RESTORE", key.as_bytes(), left.to_string().as_bytes(), dump]);
            }
            assert_eq!(server.cli(&["GET", name]), self.value);
        });
    }
}

/// Kills the master. Returns the new master and when its promotion was observed.
fn promoted(deployment: &mut Deployment) -> (usize, Instant) {
    let old = deployment.master();
    deployment.servers[old].kill9();
    deployment.promoted(old)
}

/// Takes the lock, retrying transient errors, and asserts that this succeeds long before a lease could expire.
fn served_soon(locks: &Locks, name: &str, since: Instant) -> Guard {
    loop {
        match block_on(locks.mutex(name).ttl(ms(TTL)).lock_for(ms(500))).none_if_busy() {
            Ok(Some(guard)) => {
                println!("served {:?} after the promotion", now() - since);
                return guard;
            }
            Ok(None) => {}
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
        assert!(now() - since < WAIT_TIMEOUT, "timed out acquiring the lock");
        block_on(clock::sleep(ms(5)));
    }
}

#[test]
fn release_that_found_nothing_is_repeated_on_the_new_master() {
    let mut deployment = Deployment::start();
    let (locks, others) = (connect(&deployment.url()), connect(&deployment.url()));
    let guard = lock(&locks.mutex("a").ttl(ms(TTL)));
    let master = &deployment.servers[deployment.master()];
    let snapshot = Snapshot::take(master, "a");
    // Simulates a frozen master that resumed and ran an earlier, timed-out release.
    master.cli(&["DEL", "a"]);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::NotHeld);
    wait_for_replicas(&deployment, "a");
    snapshot.restore_on_replicas(&deployment, "a");
    let (new, since) = promoted(&mut deployment);
    unlock(served_soon(&others, "a", since));
    assert_no_queue(&deployment.servers[new], "a");
}

#[test]
fn release_is_repeated_after_every_failover() {
    let mut deployment = Deployment::start();
    let (locks, others) = (connect(&deployment.url()), connect(&deployment.url()));
    let guard = lock(&locks.mutex("a").ttl(ms(TTL)));
    let snapshot = Snapshot::take(&deployment.servers[deployment.master()], "a");
    unlock(guard);
    for _ in 0..2 {
        wait_for_replicas(&deployment, "a");
        snapshot.restore_on_replicas(&deployment, "a");
        let old = deployment.master();
        let (new, since) = promoted(&mut deployment);
        unlock(served_soon(&others, "a", since));
        assert_no_queue(&deployment.servers[new], "a");
        deployment.revive(old);
        deployment.settle();
    }
    drop(locks);
}

#[test]
fn refresh_finds_a_grant_to_a_released_claim() {
    let deployment = Deployment::start();
    let (locks, others) = (connect(&deployment.url()), connect(&deployment.url()));
    let guard = lock(&locks.mutex("a").ttl(ms(TTL)));
    let master = &deployment.servers[deployment.master()];
    let snapshot = Snapshot::take(master, "a");
    unlock(guard);
    let holder = lock(&others.mutex("a").ttl(ms(TTL)));
    let waiter = Waiter::start(&locks.mutex("a").ttl(ms(TTL)));
    // Simulates a hand-off from a stale queue whose push message was lost.
    master.cli(&["SET", "a", &snapshot.value, "PX", &TTL.to_string()]);
    unlock(waiter.guard());
    assert_ne!(block_on(holder.unlock()).unwrap(), Released::Released);
    assert_no_queue(master, "a");
}

#[test]
fn stale_queue_of_released_claims_does_not_block_waiters() {
    serve_behind_a_stale_queue("");
}

#[test]
fn stale_queue_does_not_block_waiters_with_grace_off() {
    serve_behind_a_stale_queue("?grace=off");
}

fn serve_behind_a_stale_queue(options: &str) {
    let mut deployment = Deployment::start();
    let all = [(); 4].map(|()| connect(&(deployment.url() + options)));
    let take = |number: usize| lock(&all[number].mutex("a").ttl(ms(TTL)));
    let wait = |number: usize| Waiter::start(&all[number].mutex("a").ttl(ms(TTL)));
    let first = take(0);
    let waiters: Vec<_> = (1..4).map(wait).collect();
    let snapshot = Snapshot::take(&deployment.servers[deployment.master()], "a");
    assert_eq!(queue_len(&deployment.servers[deployment.master()], "a"), 3);
    unlock(first);
    for waiter in waiters {
        unlock(waiter.guard());
    }
    // The same processes wait again with new claims.
    let holder = take(0);
    let waiters: Vec<_> = (1..4).map(wait).collect();
    wait_for_replicas(&deployment, "a");
    snapshot.restore_on_replicas(&deployment, "a");
    let (new, _) = promoted(&mut deployment);
    let expiries = Expiries::watch(&deployment.servers[new], "a");
    let token = holder.fencing_token();
    if options.is_empty() {
        let stored = || deployment.servers[new].cli(&["GET", "a"]);
        eventually("the holder has reclaimed its lock", || stored().contains(&token.to_string()));
        unlock(holder);
    } else {
        eventually("the holder is notified", || holder.status() == Status::Lost);
    }
    serve_in_any_order(token, waiters);
    assert_eq!(expiries.count(), 0, "a released claim kept the lock for a lease");
    assert_no_queue(&deployment.servers[new], "a");
}

#[test]
fn stale_group_keeps_replicated_permits_and_drops_released_ones() {
    let mut deployment = Deployment::start();
    // Otherwise it would depend on timing whether the released permit has made room for a reclaim.
    let permit = connect(&(deployment.url() + "?grace=off")).mutex("a").mode(ONE_OF_TWO).ttl(ms(LONG));
    let (kept, released) = (lock(&permit), lock(&permit));
    let snapshot = Snapshot::take(&deployment.servers[deployment.master()], "a");
    unlock(released);
    let unreplicated = lock(&permit);
    wait_for_replicas(&deployment, &side_key("a", "fence"));
    snapshot.restore_on_replicas(&deployment, "a");
    promoted(&mut deployment);
    eventually("the unreplicated holder is notified", || unreplicated.status() == Status::Lost);
    let next = Waiter::start(&connect(&deployment.url()).mutex("a"));
    unlock(kept);
    assert!(next.guard().fencing_token() > unreplicated.fencing_token());
}
