//! The advisory queue of a mutex, on a real agent.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use leasehold::{Locks, clock};
use leasehold_chaos::consul::{ConsulAgent, ConsulLock};
use leasehold_chaos::{eventually, within};
use pollster::block_on;
use serde_json::{Value, json};

use crate::common::{LONG, Ledger, Waiter, connect_to};
use crate::modes::{assert_no_keys, keys};
use crate::support::faults::{connect, lock, ms, unlock};

const SESSIONS: &str = r#"session_prefix "" { policy = "write" }"#;

fn places(agent: &ConsulAgent) -> Vec<String> {
    keys(agent, "/.lock-line-")
}

/// Starts a waiter, and returns once it has a place.
fn stand_in_line(agent: &ConsulAgent, locks: &Locks) -> Waiter {
    let before = places(agent).len();
    let waiter = Waiter::start(&locks.mutex("a"));
    eventually("the waiter has a place", || places(agent).len() > before);
    waiter
}

/// Writes the keys that a killed waiter leaves.
fn abandon_place(agent: &ConsulAgent, lock_key: &str) {
    for key in [format!("{lock_key}-line"), format!("{lock_key}-line-1-{}", clock::claim_id())] {
        agent.ask("PUT", &format!("/v1/kv/{key}"), "");
    }
}

#[test]
fn places_are_in_order_of_arrival_and_return_after_a_deletion() {
    let (agent, ledger) = (ConsulAgent::start(), Ledger::default());
    let holder = ledger.lock(&connect_to(&agent).mutex("a"));
    let clients: Vec<_> = (0..6).map(|_| connect_to(&agent)).collect();
    let (mut waiters, mut indexes) = (Vec::new(), Vec::new());
    for locks in &clients {
        let before = places(&agent);
        waiters.push(stand_in_line(&agent, locks));
        let place = places(&agent).into_iter().find(|place| !before.contains(place)).unwrap();
        let entries: Value = agent.ask("GET", &format!("/v1/kv/{place}"), "").parse().unwrap();
        indexes.push(entries[0]["Flags"].as_u64().unwrap());
    }
    assert!(indexes.is_sorted_by(|a, b| a < b), "{indexes:?}");

    let line = keys(&agent, "-line");
    agent.ask("DELETE", "/v1/kv/a/.lock-line?recurse", "");
    within(LONG, "the waiters return to their places", || keys(&agent, "-line") == line);
    assert!(waiters.iter().all(|waiter| !waiter.has_ended()));

    ledger.unlock(holder);
    while !waiters.is_empty() {
        within(LONG, "the next waiter gets the lock", || waiters.iter().any(Waiter::has_ended));
        ledger.unlock(waiters.remove(waiters.iter().position(Waiter::has_ended).unwrap()).guard(&ledger));
    }
    eventually("nothing is left", || keys(&agent, "").is_empty());
}

#[test]
fn cancelled_waiter_leaves_no_key_once_its_client_is_closed() {
    let agent = ConsulAgent::start();
    let holder = lock(&connect_to(&agent).mutex("a"));
    let locks = connect_to(&agent);
    let mut waiting = Box::pin(locks.mutex("a").lock());
    eventually("the waiter has a place", || {
        assert!(block_on(clock::timeout_at(clock::now().plus(ms(20)), waiting.as_mut())).is_none());
        !places(&agent).is_empty()
    });
    drop(waiting);
    block_on(locks.close());
    assert_eq!(keys(&agent, ""), ["a/.lock"]);
    unlock(holder);
}

#[test]
fn dead_waiters_place_goes_with_the_next_grant_and_never_stops_a_try() {
    let agent = ConsulAgent::start();
    abandon_place(&agent, "a/.lock");
    let mutex = connect_to(&agent).mutex("a");
    unlock(block_on(mutex.try_lock()).expect("a try ignores the line"));
    assert!(ConsulLock::start(&agent, &[], "a", "true").end().success());
    assert_eq!(places(&agent).len(), 1);
    unlock(lock(&mutex));
    assert_no_keys(&agent);
}

#[test]
fn client_reuses_the_name_of_its_place() {
    let (agent, mut names) = (ConsulAgent::start(), BTreeSet::new());
    let (owner, locks) = (connect_to(&agent), connect_to(&agent));
    for _ in 0..10 {
        let holder = lock(&owner.mutex("a"));
        let waiter = stand_in_line(&agent, &locks);
        names.extend(places(&agent));
        unlock(holder);
        waiter.pass();
    }
    // A wait can begin before the task that deleted the last place has ended.
    assert!(names.len() <= 2, "{names:?}");
}

#[test]
fn caller_with_its_own_timeout_gets_past_a_dead_waiter() {
    let agent = ConsulAgent::start();
    abandon_place(&agent, "a/.lock");
    eventually("a call gets the free lock", || {
        let locks = connect_to(&agent);
        let guard = block_on(clock::timeout_at(clock::now().plus(ms(900)), locks.mutex("a").lock()));
        let is_granted = guard.map(Result::unwrap).is_some();
        block_on(locks.close());
        is_granted
    });
}

/// Checks that a dead waiter is passed while a holder keeps applying the verb `release`, and locking again.
fn check_that_grants_use_up_a_turn(release: &str) {
    let agent = ConsulAgent::start();
    let session: Value =
        agent.ask("PUT", "/v1/session/create", r#"{"Checks": [], "NodeChecks": []}"#).parse().unwrap();
    let flags = 0x2ddc_cbc0_58a5_0c18_u64;
    let op = |verb| json!({"KV": {"Verb": verb, "Key": "a/.lock", "Session": session["ID"], "Flags": flags}});
    // Only a key that this session holds can be unlocked.
    if release == "unlock" {
        agent.ask("PUT", "/v1/txn", &json!([op("lock")]).to_string());
    }
    // One transaction replaces the holder, so the lock is never free.
    let next_grant = json!([op(release), op("lock")]);
    abandon_place(&agent, "a/.lock");
    eventually("a cancelled waiter deletes the dead one's place", || {
        let locks = connect_to(&agent);
        let mut waiting = Box::pin(locks.mutex("a").lock());
        for _ in 0..4 {
            agent.ask("PUT", "/v1/txn", &next_grant.to_string());
            assert!(block_on(clock::timeout_at(clock::now().plus(ms(250)), waiting.as_mut())).is_none());
        }
        drop(waiting);
        block_on(locks.close());
        places(&agent).is_empty()
    });
}

#[test]
fn grants_to_others_use_up_a_dead_waiters_turn() {
    check_that_grants_use_up_a_turn("delete");
}

#[test]
fn grants_that_keep_the_key_use_up_a_dead_waiters_turn() {
    check_that_grants_use_up_a_turn("unlock");
}

#[test]
fn consul_lock_gets_its_turn_beside_a_line() {
    let (agent, is_over) = (ConsulAgent::start(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mutex = connect_to(&agent).mutex("a");
                while !is_over.load(Ordering::Relaxed) {
                    let guard = lock(&mutex);
                    block_on(clock::sleep(ms(20)));
                    unlock(guard);
                }
            });
        }
        let served = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            eventually("there is a line", || !places(&agent).is_empty());
            let mut theirs = ConsulLock::start(&agent, &[], "a", "true");
            within(LONG, "consul lock has had its turn", || theirs.ended().is_some());
            assert!(theirs.end().success());
        }));
        is_over.store(true, Ordering::Relaxed);
        served.unwrap();
    });
}

#[test]
fn token_that_is_denied_a_part_of_the_line_waits_without_it() {
    let agent = ConsulAgent::builder().acl().start();
    let gone = r#"key_prefix "app/.gone/" { policy = "write" }"#;
    let connect_with = |name: &str, rules: &str| {
        let token = agent.token(name, &format!("{SESSIONS} {gone} {rules}"));
        connect(&format!("consul://:{token}@127.0.0.1:{}/app?lock_delay=0s", agent.port()))
    };
    let documented = r#"key_prefix "app/a/" { policy = "write" }"#;
    let (owner, waiter) = (connect_with("owner", documented), connect_with("waiter", documented));
    let ledger = Ledger::default();
    let own_key = r#"key "app/a/.lock" { policy = "write" }"#;
    let read_only = format!(r#"{own_key} key_prefix "app/a/" {{ policy = "read" }}"#);
    let only_flag = format!(r#"{own_key} key "app/a/.lock-line" {{ policy = "write" }}"#);
    for (name, rules) in [("key", own_key), ("read", &read_only), ("flag", &only_flag)] {
        let holder = ledger.lock(&owner.mutex("a"));
        let first = stand_in_line(&agent, &waiter);
        let narrow = Waiter::start(&connect_with(name, rules).mutex("a"));
        ledger.unlock(holder);
        std::thread::scope(|scope| {
            for waiter in [first, narrow] {
                scope.spawn(|| ledger.unlock(waiter.guard(&ledger)));
            }
        });
        eventually("nothing is left", || keys(&agent, ".lock").is_empty());
    }
}
