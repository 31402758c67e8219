//! A new master whose data are old: what it takes for held or in line is over, and must keep nobody waiting.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::time::{Duration, Instant};

use leasehold::{Guard, Locks, Released, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::bad_days::{Waiter, assert_no_line, connect, in_line, lock, ms};

/// What a claim that is over would keep the lock for, if nobody gave it back: longer than any patience here.
const TTL: u64 = 60_000;
/// How soon after the promotion the lock can be had, with much room for a slow machine.
const SERVES_WITHIN: Duration = Duration::from_secs(8);

fn now() -> Instant {
    #[expect(clippy::disallowed_methods, reason = "compared with moments that the deployment tells")]
    Instant::now()
}

/// All that a server knew of a lock at some moment.
#[derive(Debug)]
struct Known {
    value: String,
    /// Each key, for how long it lasts in milliseconds, and what it holds, as the server writes it down.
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

impl Known {
    fn by(server: &RedisServer, name: &str) -> Self {
        let read = |key: String| {
            let dump: Option<Vec<u8>> = ask(server, &[b"DUMP", key.as_bytes()]);
            let left = ask::<i64>(server, &[b"PTTL", key.as_bytes()]).max(0);
            dump.map(|dump| (key, left, dump))
        };
        let keys = keys_of(server, name).into_iter().filter_map(read).collect();
        Self { value: server.cli(&["GET", name]), keys }
    }

    /// Makes every replica one that has heard of nothing since.
    fn is_all_that_replicas_know(&self, deployment: &Deployment, name: &str) {
        let master = deployment.master();
        let replicas = deployment.servers.iter().enumerate().filter(|(number, _)| *number != master);
        for (_, server) in replicas {
            server.cli(&["CONFIG", "SET", "replica-read-only", "no"]);
            for key in keys_of(server, name) {
                server.cli(&["DEL", &key]);
            }
            for (key, left, dump) in &self.keys {
                ask::<()>(server, &[b"RESTORE", key.as_bytes(), left.to_string().as_bytes(), dump]);
            }
            server.cli(&["CONFIG", "SET", "replica-read-only", "yes"]);
            assert_eq!(server.cli(&["GET", name]), self.value);
        }
    }
}

fn replicated(deployment: &Deployment, name: &str) {
    eventually("the replicas know the same", || {
        let known = deployment.servers[deployment.master()].cli(&["GET", name]);
        deployment.servers.iter().all(|server| server.cli(&["GET", name]) == known)
    });
}

/// Kills the master; returns who is the next, and when that was seen.
fn promoted(deployment: &mut Deployment) -> (usize, Instant) {
    let old = deployment.master();
    deployment.servers[old].kill9();
    deployment.promoted(old)
}

/// Takes the lock, trying again while the store cannot be reached, and asserts that it comes soon after `since`.
fn served_soon(locks: &Locks, name: &str, since: Instant) -> Guard {
    loop {
        match block_on(locks.mutex(name).ttl(ms(TTL)).lock_for(ms(500))) {
            Ok(Some(guard)) => {
                println!("served {:?} after the promotion", now() - since);
                return guard;
            }
            Ok(None) => {}
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
        assert!(now() - since < SERVES_WITHIN, "nobody can have it");
        block_on(clock::sleep(ms(5)));
    }
}

#[test]
fn what_was_given_back_unheard_is_given_back_on_the_next_master() {
    let mut deployment = Deployment::start();
    let (locks, others) = (connect(&deployment.url()), connect(&deployment.url()));
    let guard = lock(&locks.mutex("a").ttl(ms(TTL)));
    let master = &deployment.servers[deployment.master()];
    let known = Known::by(master, "a");
    // As if a master that was frozen had run an earlier release, the answer to which nobody waited for, when it woke.
    master.cli(&["DEL", "a"]);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::NotHeld);
    replicated(&deployment, "a");
    known.is_all_that_replicas_know(&deployment, "a");
    let (new, since) = promoted(&mut deployment);
    assert_eq!(block_on(served_soon(&others, "a", since).unlock()).unwrap(), Released::Released);
    assert_no_line(&deployment.servers[new], "a");
}

#[test]
fn what_was_given_back_is_given_back_on_every_master_that_follows() {
    let mut deployment = Deployment::start();
    let (locks, others) = (connect(&deployment.url()), connect(&deployment.url()));
    let guard = lock(&locks.mutex("a").ttl(ms(TTL)));
    let known = Known::by(&deployment.servers[deployment.master()], "a");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    for _ in 0..2 {
        replicated(&deployment, "a");
        known.is_all_that_replicas_know(&deployment, "a");
        let old = deployment.master();
        let (new, since) = promoted(&mut deployment);
        assert_eq!(block_on(served_soon(&others, "a", since).unlock()).unwrap(), Released::Released);
        assert_no_line(&deployment.servers[new], "a");
        deployment.revive(old);
        deployment.settle();
    }
    drop(locks);
}

#[test]
fn a_grant_to_a_claim_that_is_over_is_found_by_the_next_look_without_its_message() {
    let deployment = Deployment::start();
    let (locks, others) = (connect(&deployment.url()), connect(&deployment.url()));
    let guard = lock(&locks.mutex("a").ttl(ms(TTL)));
    let master = &deployment.servers[deployment.master()];
    let known = Known::by(master, "a");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    let holder = lock(&others.mutex("a").ttl(ms(TTL)));
    let waiter = Waiter::start(&locks.mutex("a").ttl(ms(TTL)));
    // As an old line would have it, if the message was lost.
    master.cli(&["SET", "a", &known.value, "PX", &TTL.to_string()]);
    let since = now();
    let guard = waiter.guard();
    println!("served {:?} later", now() - since);
    assert!(now() - since < SERVES_WITHIN, "{:?}", now() - since);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    assert_ne!(block_on(holder.unlock()).unwrap(), Released::Released);
    assert_no_line(master, "a");
}

#[test]
fn an_old_line_of_claims_that_are_over_keeps_nobody_waiting() {
    let mut deployment = Deployment::start();
    let all = [(); 4].map(|()| connect(&deployment.url()));
    let take = |number: usize| lock(&all[number].mutex("a").ttl(ms(TTL)));
    let wait = |number: usize| Waiter::start(&all[number].mutex("a").ttl(ms(TTL)));
    let first = take(0);
    let waiters: Vec<_> = (1..4).map(wait).collect();
    let known = Known::by(&deployment.servers[deployment.master()], "a");
    assert_eq!(in_line(&deployment.servers[deployment.master()], "a"), 3);
    assert_eq!(block_on(first.unlock()).unwrap(), Released::Released);
    for waiter in waiters {
        assert_eq!(block_on(waiter.guard().unlock()).unwrap(), Released::Released);
    }
    // All those are over; the same processes wait again, by other claims.
    let holder = take(0);
    let waiters: Vec<_> = (1..4).map(wait).collect();
    replicated(&deployment, "a");
    known.is_all_that_replicas_know(&deployment, "a");
    let (new, since) = promoted(&mut deployment);
    eventually("the holder is told", || holder.status() == Status::Lost);
    let mut left = waiters;
    while !left.is_empty() {
        eventually("one of those who wait gets it", || left.iter().any(Waiter::has_ended));
        let next = left.iter().position(Waiter::has_ended).unwrap();
        println!("served {:?} after the promotion", now() - since);
        assert_eq!(block_on(left.remove(next).guard().unlock()).unwrap(), Released::Released);
    }
    assert!(now() - since < SERVES_WITHIN, "{:?}", now() - since);
    assert_no_line(&deployment.servers[new], "a");
}
