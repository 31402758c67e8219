//! Claims that share a session or a request queue do not interfere with each other.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, poll_immediate};
use leasehold::store::{Acquired, Binding, Claim, Held, Name, Renewal, Revoked, Store};
use leasehold::stores::consul::ConsulStore;
use leasehold::{ErrorKind, Released, clock};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::proxy::{Command, Fault, Proxy};
use leasehold_chaos::{eventually, within};
use pollster::block_on;

use crate::common::{LONG, Ledger, begin_and_drop, open_store, proxied, store_at, until};
use crate::support::faults::ms;
use crate::support::requests::consul::{creates_session, renews};
use crate::support::store_calls::{granted, hold, queued, release, renew, view};

const TTL: Duration = Duration::from_secs(30);
/// The TTL for claims that should expire. The agents are configured to accept it.
const SHORT: Duration = Duration::from_secs(6);

/// A claim that its holder renews.
fn claim(name: &str, ttl: Duration) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), ttl).with_renewals(true)
}

async fn setup() -> (ConsulAgent, Proxy, Arc<ConsulStore>) {
    let agent = ConsulAgent::builder().session_ttl_min(Duration::from_secs(1)).start();
    agent.register_session_node();
    let proxy = Proxy::start_http(agent.port());
    let store = store_at(proxy.port()).await;
    (agent, proxy, store)
}

async fn is_held(store: &Arc<ConsulStore>, held: &Held) -> bool {
    matches!(renew(store, held).await, Renewal::Renewed(left) if !left.is_zero())
}

async fn is_free(store: &Arc<ConsulStore>, name: &str) -> bool {
    view(store, &Name::new(name).unwrap()).await.holder.is_none()
}

fn session_of(agent: &ConsulAgent, name: &str) -> Option<String> {
    agent.session_of(&format!("app/{name}/.lock"))
}

fn tombstones(agent: &ConsulAgent) -> usize {
    agent.call("GET", "/v1/kv/app/.gone/?keys", "").body.matches(".gone").count()
}

fn locks(name: &'static str) -> impl Fn(&Command) -> bool + Send + Copy + 'static {
    move |command| command.contains("\"lock\"") && command.contains(&format!("app/{name}/.lock"))
}

fn releases(command: &Command) -> bool {
    command.contains("\"delete\"")
}

#[tokio::test(flavor = "multi_thread")]
async fn renewed_claims_share_a_session_but_still_exclude_each_other() {
    let (agent, proxy, store) = setup().await;
    let (one, two) = (hold(&store, &claim("one", TTL)).await, hold(&store, &claim("two", TTL)).await);
    let session = session_of(&agent, "one").unwrap();
    assert_eq!(session_of(&agent, "two").as_ref(), Some(&session));
    for queue in [false, true] {
        match store.acquire(&claim("one", TTL).with_queue(queue)).await.unwrap() {
            Acquired::Busy(holder) if !queue => assert_eq!(holder.id, Some(one.id)),
            Acquired::Queued(ticket) if queue => assert_eq!(ticket.holder().unwrap().id, Some(one.id)),
            other => panic!("expected the lock to be held: {other:?}"),
        }
    }
    // An unrenewed claim needs a separate session so that it can expire. So does a different TTL.
    let alone = Claim::new(Name::new("alone").unwrap(), clock::claim_id(), TTL);
    let (alone, longer) = (hold(&store, &alone).await, hold(&store, &claim("longer", TTL * 2)).await);
    assert_ne!(session_of(&agent, "alone").as_ref(), Some(&session));
    assert_ne!(session_of(&agent, "longer").as_ref(), Some(&session));
    assert_eq!(proxy.count(creates_session), 3);
    for held in [&one, &two, &alone, &longer] {
        assert!(is_held(&store, held).await);
        release(&store, held).await;
        assert_eq!(renew(&store, held).await, Renewal::Lost);
    }
    assert_eq!((agent.sessions(), tombstones(&agent), store.remembered().0), (3, 0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_claims_create_one_session() {
    let (agent, proxy, store) = setup().await;
    let claims: Vec<_> = (0..100).map(|n| claim(&format!("n{n}"), TTL)).collect();
    let granted = join_all(claims.iter().map(|claim| hold(&store, claim))).await;
    assert_eq!((granted.len(), proxy.count(creates_session), agent.sessions()), (100, 1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn unrenewed_claim_expires_while_its_session_stays_alive() {
    let (agent, _proxy, store) = setup().await;
    let mut deadline = clock::now().plus(SHORT);
    let (left, kept) = (hold(&store, &claim("left", SHORT)).await, hold(&store, &claim("kept", SHORT)).await);
    let latest = clock::now().plus(LONG);
    loop {
        assert!(is_held(&store, &kept).await, "the renewed lock must stay held");
        if is_free(&store, "left").await {
            break;
        }
        assert!(clock::now() < latest, "the unrenewed lock never expired");
        clock::sleep(ms(100)).await;
    }
    assert!(clock::now() >= deadline, "the lock expired early");
    assert_eq!(renew(&store, &left).await, Renewal::Lost);
    assert_eq!(store.release(&left).await.unwrap(), Released::NotHeld);
    // Each renewal extends the individual claim by the requested time.
    let mut short = hold(&store, &claim("left", SHORT)).await;
    deadline = clock::now().plus(SHORT);
    short.extend = Some(SHORT / 3 * 2);
    while clock::now() < deadline.plus(SHORT) {
        assert!(is_held(&store, &kept).await);
        assert!(is_held(&store, &short).await);
        clock::sleep(ms(50)).await;
    }
    assert_eq!((agent.sessions(), store.remembered().0), (1, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn late_claim_cannot_lock_through_a_shared_session() {
    let (agent, proxy, store) = setup().await;
    let other = hold(&store, &claim("other", TTL)).await;
    let session = session_of(&agent, "other").unwrap();
    for is_taken_meanwhile in [false, true] {
        let mine = claim("a", TTL);
        let late = proxy.inject(Fault::HoldRequest, locks("a"));
        begin_and_drop(store.acquire(&mine), &late).await;
        assert_eq!(store.release(&Held::unanswered(&mine)).await.unwrap(), Released::NotHeld);
        if is_taken_meanwhile {
            // Creating and deleting the key restores the state that the late request expects.
            let next = hold(&store, &claim("a", TTL)).await;
            assert_eq!(session_of(&agent, "a").as_ref(), Some(&session));
            release(&store, &next).await;
        }
        late.release();
        assert_eq!(session_of(&agent, "a"), None, "the late claim left an orphaned lock");
        assert!(store.acquire(&mine).await.is_err(), "a withdrawn claim must stay withdrawn");
    }
    assert!(is_held(&store, &other).await, "other locks of the session must survive");
    assert_eq!((agent.sessions(), tombstones(&agent), store.remembered().0), (1, 2, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_with_a_lost_reply_can_be_retried_or_withdrawn() {
    let (agent, proxy, store) = setup().await;
    for is_retried in [true, false] {
        let mine = claim("a", TTL);
        let cut = proxy.inject(Fault::CutBeforeReply, locks("a"));
        assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
        assert!(cut.happened() && session_of(&agent, "a").is_some());
        let mut held = Held::unanswered(&mine);
        if is_retried {
            held = Held::new(&mine, &granted(&store, &mine).await);
            held.suspect = true;
            assert!(is_held(&store, &held).await);
        }
        release(&store, &held).await;
        assert_eq!(session_of(&agent, "a"), None);
    }
    assert_eq!((agent.sessions(), store.remembered().0), (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn late_release_does_not_free_a_later_hold_of_the_same_session() {
    let (agent, proxy, store) = setup().await;
    let held = hold(&store, &claim("a", TTL)).await;
    let session = session_of(&agent, "a");
    let late = proxy.inject(Fault::HoldRequest, releases);
    begin_and_drop(store.release(&held), &late).await;
    release(&store, &held).await;
    let next = hold(&store, &claim("a", TTL)).await;
    assert_eq!(session_of(&agent, "a"), session, "precondition: the session is reused");
    late.release();
    assert!(is_held(&store, &next).await, "freed by the late release");
    assert_eq!(store.release(&held).await.unwrap(), Released::HeldByOther);
    release(&store, &next).await;
    assert_eq!(tombstones(&agent), 0, "no claim went unanswered");
}

#[tokio::test(flavor = "multi_thread")]
async fn detached_or_extended_lock_leaves_the_shared_session() {
    let (agent, _proxy, store) = setup().await;
    let kept = hold(&store, &claim("kept", TTL)).await;
    let shared = session_of(&agent, "kept").unwrap();
    for (binding, longer) in [(Binding::Expiry, TTL), (Binding::Process, TTL * 3)] {
        let mut held = hold(&store, &claim("a", TTL)).await;
        assert_eq!(session_of(&agent, "a").as_ref(), Some(&shared));
        (held.binding, held.extend) = (binding, Some(longer));
        let Renewal::Renewed(left) = renew(&store, &held).await else { panic!("the lock should be held") };
        assert!(left <= longer && left > longer / 2, "{left:?}");
        let own = session_of(&agent, "a").unwrap();
        assert_ne!(own, shared, "still on the shared session");
        assert!(is_held(&store, &held).await && is_held(&store, &kept).await);
        assert_eq!(session_of(&agent, "a").unwrap(), own, "the lock moves only once");
        release(&store, &held).await;
    }
    assert_eq!(session_of(&agent, "kept").unwrap(), shared);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_process_can_take_over_one_claim_without_affecting_the_session() {
    let (agent, _proxy, first) = setup().await;
    let second = store_at(agent.port()).await;
    let kept = hold(&first, &claim("kept", SHORT)).await;
    let shared = session_of(&agent, "kept").unwrap();
    // The second process releases the lock.
    let held = hold(&first, &claim("a", SHORT)).await;
    release(&second, &held).await;
    assert_eq!(renew(&first, &held).await, Renewal::Lost);
    // The second process renews the lock, which moves it to one of that process's sessions.
    let held = hold(&first, &claim("a", SHORT)).await;
    assert!(is_held(&second, &held).await);
    assert_ne!(session_of(&agent, "a").unwrap(), shared);
    let deadline = clock::now().plus(SHORT * 2);
    while clock::now() < deadline {
        assert!(is_held(&second, &held).await, "the first process expired a renewed lock");
        assert!(is_held(&first, &kept).await, "the second process destroyed the shared session");
        clock::sleep(ms(200)).await;
    }
    release(&second, &held).await;
    assert!(is_held(&first, &kept).await);
    assert_eq!(session_of(&agent, "kept").unwrap(), shared);
}

#[tokio::test(flavor = "multi_thread")]
async fn holds_of_one_session_stay_distinct_when_the_value_is_overwritten() {
    let (agent, _proxy, store) = setup().await;
    let mine = hold(&store, &claim("a", TTL)).await;
    agent.ask("PUT", "/v1/kv/app/a/.lock", "somebody was here");
    assert!(is_held(&store, &mine).await, "overwriting the value does not change the holder");
    agent.ask("DELETE", "/v1/kv/app/a/.lock", "");
    let next = hold(&store, &claim("a", TTL)).await;
    agent.ask("PUT", "/v1/kv/app/a/.lock", "and again");
    assert_eq!(renew(&store, &mine).await, Renewal::Lost);
    assert_eq!(store.release(&mine).await.unwrap(), Released::HeldByOther);
    assert!(is_held(&store, &next).await, "freed by the previous holder's release");
    release(&store, &next).await;
    assert_eq!(session_of(&agent, "a"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_with_many_tombstones_is_retired_after_its_last_lock() {
    let (agent, proxy, store) = setup().await;
    let held = hold(&store, &claim("held", TTL)).await;
    let first = session_of(&agent, "held").unwrap();
    for _ in 0..64 {
        let mine = claim("a", TTL);
        let cut = proxy.inject(Fault::CutBeforeReply, locks("a"));
        assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
        assert!(cut.happened());
        release(&store, &Held::unanswered(&mine)).await;
    }
    assert_eq!((tombstones(&agent), agent.sessions()), (64, 1));
    let next = hold(&store, &claim("a", TTL)).await;
    assert_ne!(session_of(&agent, "a").unwrap(), first, "a retired session accepts no claims");
    assert!(is_held(&store, &held).await, "a retired session keeps its locks");
    release(&store, &held).await;
    within(LONG, "the session and its tombstones are gone", || {
        agent.sessions() == 1 && tombstones(&agent) == 0
    });
    assert!(is_held(&store, &next).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_with_a_lost_first_reply_can_wait_longer_than_its_ttl() {
    let (agent, proxy, store) = setup().await;
    let held = hold(&store, &claim("a", TTL)).await;
    let waiter = claim("a", SHORT).with_queue(true);
    let cut = proxy.inject(Fault::CutBeforeReply, locks("a"));
    assert_eq!(store.acquire(&waiter).await.unwrap_err().kind(), ErrorKind::Unknown);
    assert!(cut.happened());
    let ticket = queued(&store, &waiter).await;
    // Wait until the reaper of unrenewed claims has checked this one.
    proxy.forget();
    let reads = |command: &Command| command.contains("\"get\"") && command.contains("app/a/.lock");
    within(LONG, "the key is read", || proxy.count(reads) > 0);
    assert!(clock::timeout_at(clock::now().plus(ms(500)), store.wait_for_grant(&ticket)).await.is_none());
    release(&store, &held).await;
    let _ = store.wait_for_grant(&ticket).await;
    let mut won = Held::new(&waiter, &granted(&store, &waiter).await);
    won.suspect = true;
    release(&store, &won).await;
    assert_eq!((tombstones(&agent), store.remembered().0), (1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn time_in_the_local_request_queue_does_not_count_as_a_timeout() {
    const CLAIMS: usize = 600;
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let url = format!("consul://127.0.0.1:{}?lock_delay=0s&timeout=3s", proxy.port());
    let store = open_store(&url).await.unwrap();
    let ttl = Duration::from_secs(600);
    let claims: Vec<_> = (0..CLAIMS).map(|n| claim(&format!("lock-{n}"), ttl)).collect();
    proxy.delay_replies(ms(200));
    // With 24 requests in flight at a time, the last one is queued for longer than the timeout.
    let started = clock::now();
    let replies = join_all(claims.iter().map(|claim| store.acquire(claim))).await;
    let took = clock::now().since(started);
    assert!(took > ms(3_500), "precondition: queued beyond the timeout: {took:?}");
    for reply in replies {
        assert!(matches!(reply, Ok(Acquired::Granted(_))), "{reply:?}");
    }
    // One real timeout fails all queued requests.
    proxy.black_hole(true);
    let started = clock::now();
    let claims: Vec<_> = (0..CLAIMS).map(|n| claim(&format!("late-{n}"), TTL)).collect();
    let replies = join_all(claims.iter().map(|claim| store.acquire(claim))).await;
    for reply in replies {
        let error = reply.unwrap_err();
        assert!(error.is_transient(), "{error}");
    }
    let took = clock::now().since(started);
    assert!(took < LONG / 3, "{took:?}");
}

#[test]
fn destroyed_shared_session_is_reported_to_all_guards_and_replaced() {
    let agent = ConsulAgent::start();
    let ledger = Ledger::default();
    let (_proxy, locks) = proxied(&agent, "lock_delay=0s");
    // With this TTL, regular renewals are minutes apart.
    let ttl = Duration::from_secs(3_600);
    let guards: Vec<_> = ["a", "b", "c"].map(|name| ledger.lock(&locks.mutex(name).ttl(ttl))).into();
    block_on(clock::sleep(ms(3_000)));
    agent.destroy_session(&agent.session_of("a/.lock").unwrap());
    // The next acquire discovers that the session is gone.
    let next = ledger.lock(&locks.mutex("d").ttl(ttl));
    for guard in &guards {
        eventually("the loss is reported", || guard.status() == leasehold::Status::Lost);
    }
    let again = ledger.lock(&locks.mutex("a").ttl(ttl));
    assert_eq!(agent.session_of("a/.lock"), agent.session_of("d/.lock"));
    for guard in [next, again] {
        ledger.unlock(guard);
    }
    drop(guards);
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_future_does_not_block_session_creation() {
    let (agent, proxy, store) = setup().await;
    let late = proxy.inject(Fault::HoldReply, creates_session);
    let (first, second) = (claim("a", TTL), claim("b", TTL));
    let mut stalled = Box::pin(store.acquire(&first));
    assert!(poll_immediate(stalled.as_mut()).await.is_none());
    late.wait();
    late.release();
    let started = clock::now();
    let (same, other) = (hold(&store, &second).await, hold(&store, &claim("c", TTL * 2)).await);
    assert!(is_held(&store, &same).await && is_held(&store, &other).await);
    assert!(clock::now().since(started) < LONG);
    // The session that the stalled future requested is the shared one.
    let session = session_of(&agent, "b");
    assert!(matches!(stalled.await.unwrap(), Acquired::Granted(_)));
    assert_eq!((session_of(&agent, "a"), proxy.count(creates_session)), (session, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn retired_session_is_not_destroyed_under_a_starting_claim() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let url = format!("consul://127.0.0.1:{}/app?lock_delay=0s&timeout=60s", proxy.port());
    let store = open_store(&url).await.unwrap();
    // A claim may wait a third of its TTL for a session. That must cover the 64 releases below.
    let ttl = TTL * 2;
    let kept = proxy.inject(Fault::HoldRequest, renews);
    let mut abandoned = Vec::new();
    for number in 0..64 {
        let mine = claim(&format!("n{number}"), ttl);
        let _cut = proxy.inject(Fault::CutBeforeReply, |command| command.contains("\"lock\""));
        assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
        abandoned.push(Held::unanswered(&mine));
    }
    let made = clock::now();
    kept.wait();
    // Let the session go stale, so that the next claim renews it first.
    clock::sleep_until(made.plus(ttl / 6 + ms(100))).await;
    let late = proxy.inject(Fault::HoldRequest, renews);
    let next = claim("a", ttl);
    let (held, ()) = tokio::join!(hold(&store, &next), async {
        until("the request", || late.happened()).await;
        for held in &abandoned {
            release(&store, held).await;
        }
        let ends = |command: &Command| command.contains("/v1/session/destroy/");
        let end = proxy.inject(Fault::HoldRequest, ends);
        tokio::task::block_in_place(|| kept.release());
        // A faulty reaper would destroy the session now.
        let latest = clock::now().plus(ms(3_000));
        while !end.happened() && clock::now() < latest {
            clock::sleep(ms(50)).await;
        }
        tokio::task::block_in_place(|| late.release());
        if end.happened() {
            clock::sleep(ms(500)).await;
            tokio::task::block_in_place(|| end.release());
        }
    });
    assert!(is_held(&store, &held).await, "the store destroyed a session in use");
    let first = session_of(&agent, "a").unwrap();
    let other = hold(&store, &claim("b", ttl)).await;
    assert_ne!(session_of(&agent, "b").unwrap(), first, "precondition: the session is retired");
    assert!(is_held(&store, &other).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn remaining_time_is_unknown_when_another_process_renews() {
    let (agent, _proxy, first) = setup().await;
    let second = store_at(agent.port()).await;
    let kept = hold(&first, &claim("kept", TTL)).await;
    let mut held = hold(&first, &claim("a", SHORT)).await;
    assert!(is_held(&first, &held).await);
    held.binding = Binding::Expiry;
    assert!(is_held(&first, &held).await);
    let deadline = clock::now().plus(SHORT + ms(500));
    while clock::now() < deadline {
        assert!(is_held(&second, &held).await);
        let left = remaining(&first, "a").await;
        assert!(left.is_none(), "reported {left:?} although another process renews the lock");
        clock::sleep(ms(300)).await;
    }
    let left = remaining(&first, "kept").await.unwrap();
    assert!(left > TTL / 2 && left <= TTL, "{left:?}");
    release(&first, &kept).await;
}

async fn remaining(store: &Arc<ConsulStore>, name: &str) -> Option<Duration> {
    view(store, &Name::new(name).unwrap()).await.holder.unwrap().remaining
}

#[tokio::test(flavor = "multi_thread")]
async fn moving_to_a_warm_session_does_not_shorten_the_lease() {
    let (agent, _proxy, store) = setup().await;
    let ttl = Duration::from_secs(60);
    let alone = Claim::new(Name::new("alone").unwrap(), clock::claim_id(), ttl);
    let held = hold(&store, &alone).await;
    let warm = session_of(&agent, "alone").unwrap();
    release(&store, &held).await;
    clock::sleep(ms(3_000)).await;
    let started = clock::now();
    let mine = claim("a", ttl);
    let grant = granted(&store, &mine).await;
    let mut held = Held::new(&mine, &grant);
    (held.binding, held.extend) = (Binding::Expiry, Some(ttl));
    let Renewal::Renewed(left) = renew(&store, &held).await else { panic!("the lock should be held") };
    assert_eq!(session_of(&agent, "a").unwrap(), warm, "precondition: the session is reused");
    let ends = clock::now().since(started) + left;
    assert!(ends >= grant.ttl, "{ends:?} instead of {:?}", grant.ttl);
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_arriving_after_its_withdrawal_has_no_effect() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let url = format!("consul://127.0.0.1:{}/app?lock_delay=0s&timeout=3s", proxy.port());
    let revoker = open_store(&url).await.unwrap();
    let store = store_at(agent.port()).await;
    for is_retried in [false, true] {
        let held = hold(&store, &claim("a", TTL)).await;
        let by = claim("a", TTL).with_renewals(false);
        let mut late = Vec::new();
        for _ in 0..=u8::from(is_retried) {
            late.push(proxy.inject(Fault::HoldRequest, |command| command.contains("\"unlock\"")));
            assert_eq!(revoker.revoke(&held, &by).await.unwrap_err().kind(), ErrorKind::Unknown);
        }
        assert_eq!(revoker.release(&Held::unanswered(&by)).await.unwrap(), Released::HeldByOther);
        for late in late {
            tokio::task::block_in_place(|| late.release());
        }
        assert!(is_held(&store, &held).await, "a withdrawn revocation took the lock");
        release(&store, &held).await;
    }
    assert_eq!(revoker.remembered().0, 0);
    // A successful revocation is idempotent and is released like any other claim.
    let held = hold(&store, &claim("a", TTL)).await;
    let by = claim("a", TTL).with_renewals(false);
    for _ in 0..2 {
        assert!(matches!(revoker.revoke(&held, &by).await.unwrap(), Revoked::Revoked(_)));
    }
    release(&revoker, &Held::unanswered(&by)).await;
    assert_eq!((session_of(&agent, "a"), revoker.remembered().0), (None, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn release_defeated_by_concurrent_writes_succeeds_on_retry() {
    let (agent, proxy, store) = setup().await;
    let held = hold(&store, &claim("a", TTL)).await;
    let ((), reply) = tokio::join!(
        async {
            for number in 0..5 {
                let late = proxy.inject(Fault::HoldRequest, releases);
                until("the request", || late.happened()).await;
                agent.ask("PUT", "/v1/kv/app/a/.lock", &format!("somebody was here {number}"));
                tokio::task::block_in_place(|| late.release());
            }
        },
        store.release(&held)
    );
    assert_eq!(reply.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(session_of(&agent, "a").is_some(), "precondition: the lock is still held");
    release(&store, &held).await;
    assert_eq!((session_of(&agent, "a"), store.remembered().0), (None, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_resubmitted_by_another_process_does_not_rely_on_the_original_session() {
    let (agent, _proxy, first) = setup().await;
    let second = store_at(agent.port()).await;
    let mine = claim("a", TTL);
    let grant = granted(&first, &mine).await;
    let (kept, again) = (hold(&first, &claim("kept", TTL)).await, granted(&second, &mine).await);
    assert_eq!((again.token, again.ttl), (grant.token, Duration::ZERO));
    // Renewing moves the lock to a session of the second process.
    let held = Held::new(&mine, &again);
    assert!(is_held(&second, &held).await);
    assert_ne!(session_of(&agent, "a"), session_of(&agent, "kept"));
    release(&second, &held).await;
    // A new grant in the second process does not use the first one's session either.
    let mine = claim("b", TTL);
    let _ = granted(&first, &mine).await;
    let again = granted(&second, &mine).await;
    agent.ask("DELETE", "/v1/kv/app/b/.lock", "");
    assert!(granted(&second, &mine).await.token > again.token);
    assert_ne!(session_of(&agent, "b"), session_of(&agent, "kept"));
    assert!(is_held(&first, &kept).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_delete_by_the_reaper_does_not_undo_a_grant() {
    let (_agent, proxy, store) = setup().await;
    let mine = claim("a", SHORT);
    let _cut = proxy.inject(Fault::CutBeforeReply, locks("a"));
    assert_eq!(store.acquire(&mine).await.unwrap_err().kind(), ErrorKind::Unknown);
    let late =
        proxy.inject(Fault::HoldRequest, |command| command.contains("/txn") && command.contains("delete"));
    late.wait();
    late.cut_client();
    assert!(store.acquire(&mine).await.unwrap_err().needs_new_claim());
    let (mine, mut held) = (claim("a", TTL), None);
    eventually("a new claim is granted", || {
        if let Ok(Acquired::Granted(grant)) = block_on(tokio::task::unconstrained(store.acquire(&mine))) {
            held = Some(Held::new(&mine, &grant));
        }
        held.is_some()
    });
    late.release();
    assert!(!is_free(&store, "a").await && is_held(&store, &held.unwrap()).await);
}
