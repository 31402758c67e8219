//! Readers and permits on a healthy agent: request counts, order, limits, and the real `consul lock`.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::store::Mode::{Exclusive, Shared};
use leasehold::store::{Claim, Mode, Name, Renewal, Store};
use leasehold::{ErrorKind, Guard, Locks, NoneIfBusy, Released, clock};
use leasehold_chaos::consul::{ConsulAgent, ConsulLock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Proxy};
use pollster::block_on;
use serde_json::{Value, json};

use crate::common::{LONG, connect_to, store_at, store_for_load, until};
use crate::support::faults::{Waiter, unlock};
use crate::support::requests::consul::{creates_session, renews};
use crate::support::store_calls::{busy, hold, queued, release, renew};

const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

pub(crate) fn permits(count: u32, of: u32) -> Mode {
    Mode::Permit { count, of }
}

/// A claim on `a` that needs no renewal during a test.
pub(crate) fn claim(mode: Mode) -> Claim {
    Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(3600))
        .with_mode(mode)
        .with_renewals(true)
}

pub(crate) fn try_take(locks: &Locks, mode: Mode) -> Option<Guard> {
    block_on(locks.mutex("a").mode(mode).try_lock()).none_if_busy().unwrap()
}

pub(crate) fn wait_for(locks: &Locks, mode: Mode) -> Waiter {
    Waiter::start(&locks.mutex("a").mode(mode))
}

/// The keys that contain `part`, except tombstones.
pub(crate) fn keys(agent: &ConsulAgent, part: &str) -> Vec<String> {
    let reply = agent.call("GET", "/v1/kv/?keys&consistent", "");
    let keys: Vec<String> =
        if reply.status == 404 { Vec::new() } else { serde_json::from_str(&reply.body).unwrap() };
    keys.into_iter().filter(|key| key.contains(part) && !key.contains(".gone/")).collect()
}

#[track_caller]
pub(crate) fn assert_no_keys(agent: &ConsulAgent) {
    assert_eq!(keys(agent, ""), [""; 0]);
}

/// The numbers of transactions and of new sessions since the last call.
fn requests(proxy: &Proxy) -> (usize, usize) {
    let counts = (proxy.count(|it: &Command| it.contains("/v1/txn")), proxy.count(creates_session));
    proxy.forget();
    counts
}

/// Runs `consul lock -n LIMIT a` until `marker`, which it creates, is deleted.
fn consul_lock(agent: &ConsulAgent, limit: &str, marker: &Path) -> ConsulLock {
    let command = format!("touch {0}; while [ -e {0} ]; do sleep 0.05; done", marker.display());
    ConsulLock::start(agent, &["-n", limit], "a", &command)
}

fn consul_lock_enters(agent: &ConsulAgent, limit: &str) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let marker = dir.path().join("in");
    ConsulLock::start(agent, &["-n", limit, "-try", "1s"], "a", &format!("touch {}", marker.display())).end();
    marker.exists()
}

#[tokio::test(flavor = "multi_thread")]
async fn members_take_one_request_unless_another_process_changed_the_document() {
    let agent = ConsulAgent::start();
    agent.register_session_node();
    let proxy = Proxy::start_http(agent.port());
    let (store, other) = (store_at(proxy.port()).await, store_at(agent.port()).await);
    for (mode, sessions) in [(Shared, 1), (permits(1, 5), 2)] {
        for sessions in [sessions, 0] {
            let held = [hold(&store, &claim(mode)).await, hold(&store, &claim(mode)).await];
            assert_eq!(requests(&proxy), (2, sessions), "{mode}");
            for held in &held {
                release(&store, held).await;
                assert_eq!(requests(&proxy), (1, 0), "{mode}");
            }
        }
        let theirs = hold(&other, &claim(mode)).await;
        let ours = hold(&store, &claim(mode)).await;
        assert_eq!(requests(&proxy), (3, 0), "{mode}");
        release(&other, &theirs).await;
        release(&store, &ours).await;
        assert_eq!(requests(&proxy), (3, 0), "{mode}");
        assert_no_keys(&agent);
    }
    let sessions = agent.sessions();
    release(&store, &hold(&store, &claim(permits(4, 5))).await).await;
    assert_eq!(requests(&proxy), (2, 3));
    until("the extra sessions to end", || agent.sessions() == sessions).await;
    until("the local state to go", || matches!(store.remembered(), (0, 0, _))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn thousand_readers_of_two_processes_do_not_conflict_and_renew_in_batches() {
    let agent = ConsulAgent::start();
    agent.register_session_node();
    let proxy = Proxy::start_http(agent.port());
    let stores = [store_for_load(proxy.port()).await, store_for_load(proxy.port()).await];
    let claims: Vec<_> = (0..1_000).map(|_| claim(Shared)).collect();
    let held = join_all(claims.iter().enumerate().map(|(at, claim)| hold(&stores[at / 500], claim))).await;
    let (acquires, sessions) = requests(&proxy);
    assert!(proxy.accepted() < 50, "{} connections", proxy.accepted());
    assert!(stores[0].renew(&held[..500]).await.iter().all(|it| matches!(it, Ok(Renewal::Renewed(_)))));
    assert_eq!((proxy.count(renews), requests(&proxy)), (0, (500_usize.div_ceil(64) + 1, 0)));
    join_all(held.iter().enumerate().map(|(at, held)| release(&stores[at / 500], held))).await;
    let (releases, _) = requests(&proxy);
    println!("1,000 readers: {acquires} requests to acquire, {releases} to release");
    assert!(acquires < 1_100 && releases < 1_100 && sessions == 2, "{acquires}, {releases}, {sessions}");
    assert_no_keys(&agent);
}

#[test]
fn processes_that_race_for_the_document_all_finish_within_the_limit() {
    let agent = ConsulAgent::start();
    let clients = [(); 6].map(|()| connect_to(&agent));
    for limit in [2, 6] {
        let inside = AtomicU32::new(0);
        block_on(join_all(clients.iter().map(|locks| async {
            for _ in 0..25 {
                let permit = locks.semaphore("a", limit).acquire_for(LONG).await.unwrap();
                assert!(inside.fetch_add(1, Ordering::SeqCst) < limit);
                clock::sleep(Duration::from_millis(2)).await;
                inside.fetch_sub(1, Ordering::SeqCst);
                assert_eq!(permit.unlock().await.unwrap(), Released::Released);
            }
        })));
        assert_no_keys(&agent);
    }
}

#[test]
fn waiters_of_all_modes_enter_in_order_of_arrival() {
    let agent = ConsulAgent::start();
    let locks = connect_to(&agent);
    let mut holder = try_take(&locks, Exclusive).unwrap();
    let modes = [Exclusive, Shared, Exclusive, permits(2, 3), permits(3, 3), permits(1, 3), Shared];
    let waiters = modes.map(|mode| wait_for(&connect_to(&agent), mode));
    // The first has no key until it sees the queue.
    eventually("all are queued", || {
        block_on(locks.show("a")).unwrap().queue.iter().map(|it| it.mode).eq(modes)
    });
    assert_eq!(block_on(locks.show("a")).unwrap().holder.unwrap().token, Some(holder.fencing_token()));
    for waiter in waiters {
        assert!(!waiter.has_ended());
        assert!([Shared, permits(1, 3)].iter().all(|mode| try_take(&locks, *mode).is_none()));
        let token = holder.fencing_token();
        unlock(holder);
        holder = waiter.guard_within(LONG);
        assert!(holder.fencing_token() > token);
    }
    unlock(holder);
    assert_no_keys(&agent);
}

#[tokio::test(flavor = "multi_thread")]
async fn holder_cannot_overtake_a_waiter_of_another_process() {
    let agent = ConsulAgent::start();
    let (store, other) = (store_at(agent.port()).await, store_at(agent.port()).await);
    for (ours, theirs) in [(Exclusive, Shared), (Shared, Exclusive), (permits(1, 2), permits(2, 2))] {
        let (held, waiter) = (hold(&store, &claim(ours)).await, claim(theirs).with_queue(true));
        queued(&other, &waiter).await;
        busy(&store, &claim(ours)).await;
        assert!(matches!(renew(&store, &held).await, Renewal::Renewed(_)));
        release(&store, &held).await;
        busy(&store, &claim(ours)).await;
        release(&other, &hold(&other, &waiter).await).await;
        assert_no_keys(&agent);
    }
}

#[test]
fn permits_and_consul_lock_count_together() {
    let (agent, dir) = (ConsulAgent::start(), tempfile::tempdir().unwrap());
    let (locks, markers) = (connect_to(&agent), ["first", "second"].map(|name| dir.path().join(name)));
    let two = try_take(&locks, permits(2, 3)).unwrap();
    let first = consul_lock(&agent, "3", &markers[0]);
    eventually("consul lock takes the third permit", || markers[0].exists());
    assert!(try_take(&locks, permits(1, 3)).is_none() && !consul_lock_enters(&agent, "3"));
    assert_eq!(block_on(locks.show("a")).unwrap().holders().count(), 2);
    let before = two.valid_until();
    eventually("a renewal under the rewritten document", || two.valid_until() > before);
    let second = consul_lock(&agent, "3", &markers[1]);
    unlock(two);
    eventually("consul lock takes a freed permit", || markers[1].exists());
    let (many, writer) = (wait_for(&locks, permits(2, 3)), wait_for(&connect_to(&agent), Exclusive));
    fs::remove_file(&markers[0]).unwrap();
    assert!(first.end().success());
    let two = many.guard_within(LONG);
    fs::remove_file(&markers[1]).unwrap();
    assert!(second.end().success() && !writer.has_ended());
    unlock(two);
    unlock(writer.guard_within(LONG));
    // The `consul lock` that gave up may have left its contender key.
    assert_eq!(keys(&agent, ".lock"), [""; 0]);
}

#[test]
fn writer_enters_after_consul_lock_dies_with_a_permit() {
    let (agent, dir) = (ConsulAgent::start(), tempfile::tempdir().unwrap());
    let marker = dir.path().join("in");
    let mut theirs = consul_lock(&agent, "2", &marker);
    eventually("consul lock holds", || marker.exists());
    let writer = wait_for(&connect_to(&agent), Exclusive);
    theirs.kill9();
    let contender = keys(&agent, "").into_iter().find(|key| !key.contains(".lock")).unwrap();
    agent.destroy_session(&agent.session_of(&contender).unwrap());
    unlock(writer.guard_within(LONG));
    assert_no_keys(&agent);
}

#[test]
fn readers_and_consul_lock_exclude_each_other() {
    let (agent, dir) = (ConsulAgent::start(), tempfile::tempdir().unwrap());
    let (locks, marker) = (connect_to(&agent), dir.path().join("in"));
    for limit in ["1", "2"] {
        let reader = try_take(&locks, Shared).unwrap();
        assert!(!consul_lock_enters(&agent, limit));
        unlock(reader);
        let theirs = consul_lock(&agent, limit, &marker);
        eventually("consul lock has its turn", || marker.exists());
        let reader = wait_for(&locks, Shared);
        fs::remove_file(&marker).unwrap();
        theirs.end();
        unlock(reader.guard_within(LONG));
    }
}

#[test]
fn consul_lock_waits_for_a_sole_permit() {
    let agent = ConsulAgent::start();
    let locks = connect_to(&agent);
    let permit = try_take(&locks, permits(1, 1)).unwrap();
    assert_eq!(block_on(locks.show("a")).unwrap().holder.unwrap().mode, permits(1, 1));
    let mut theirs = ConsulLock::start(&agent, &["-n", "1"], "a", "true");
    assert!(!consul_lock_enters(&agent, "1") && theirs.ended().is_none());
    unlock(permit);
    assert!(theirs.end().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn different_limit_is_rejected_only_while_a_holder_lives() {
    let agent = ConsulAgent::start();
    let (store, other) = (store_at(agent.port()).await, store_at(agent.port()).await);
    for (theirs, ours) in [(3, 5), (1, 2), (2, 1)] {
        hold(&other, &claim(permits(1, theirs))).await;
        let error = store.acquire(&claim(permits(1, ours)).with_queue(true)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert!(
            error.to_string().contains(&format!("limit of {theirs}, but this claim states {ours}")),
            "{error}"
        );
        agent.destroy_session(&keys(&agent, "").iter().find_map(|key| agent.session_of(key)).unwrap());
        release(&store, &hold(&store, &claim(permits(1, ours))).await).await;
        assert_no_keys(&agent);
    }
}

#[test]
fn nested_names_are_separate_locks() {
    let agent = ConsulAgent::start();
    let locks = connect_to(&agent);
    let names = ["a/b", "ab", "a/.lock", "a/.lock-member-x", "a/.lock-session-x", "a/.lock-waiter-x"];
    for mode in [Exclusive, Shared] {
        let nested = names.map(|name| block_on(locks.mutex(name).mode(mode).try_lock()).unwrap());
        let reader = try_take(&locks, Shared).unwrap();
        let view = block_on(locks.show("a")).unwrap();
        assert_eq!((view.holders().count(), view.waiters), (1, 0));
        let writer = wait_for(&connect_to(&agent), Exclusive);
        unlock(reader);
        unlock(writer.guard_within(LONG));
        nested.into_iter().for_each(unlock);
    }
    assert_no_keys(&agent);
}

#[tokio::test(flavor = "multi_thread")]
async fn largest_claim_can_move_and_a_larger_one_is_unsupported() {
    let agent = ConsulAgent::start();
    let (store, other) = (store_at(agent.port()).await, store_at(agent.port()).await);
    let error = store.acquire(&claim(permits(26, 30))).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("at most 25"), "{error}");
    let mut held = hold(&store, &claim(permits(25, 30))).await;
    held.extend = Some(Duration::from_secs(7200));
    assert!(matches!(renew(&other, &held).await, Renewal::Renewed(left) if left.as_secs() > 3600));
    assert_eq!(busy(&store, &claim(permits(6, 30))).await.token, held.token);
    release(&other, &held).await;
    assert_no_keys(&agent);
}

#[tokio::test(flavor = "multi_thread")]
async fn holders_beyond_the_size_of_a_document_are_rejected() {
    let agent = ConsulAgent::start();
    hold(&store_at(agent.port()).await, &claim(permits(1, 5_000))).await;
    // Give that holder 4,095 permits without creating their sessions.
    let member = keys(&agent, "-member-").remove(0);
    let mut sessions: Vec<_> = (0..4_094).map(|number| format!("f{number:f>35}")).collect();
    let value = agent.ask("GET", &format!("/v1/kv/{member}?raw"), "");
    agent.ask(
        "PUT",
        &format!("/v1/kv/{member}"),
        &value.replacen("::", &format!(":{}:", sessions.join(",")), 1),
    );
    sessions.extend(agent.session_of(&member));
    let holders: Value = sessions.into_iter().map(|session| (session, true)).collect();
    let document = json!({"Limit": 5_000, "Holders": holders}).to_string();
    agent.ask("PUT", &format!("/v1/kv/app/a/.lock?flags={SEMAPHORE_FLAGS}"), &document);
    let store = store_at(agent.port()).await;
    let last = hold(&store, &claim(permits(1, 5_000))).await;
    let error = store.acquire(&claim(permits(1, 5_000))).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Rejected && error.to_string().contains("at most 4096"), "{error}");
    release(&store, &last).await;
}
