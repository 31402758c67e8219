//! Requests that arrive during or after a release, and callers that stop polling.

use std::sync::Arc;
use std::time::Duration;

use leasehold::store::Mode::{Exclusive, Shared};
use leasehold::store::{Acquired, Claim, Held, Name, Renewal, Store};
use leasehold::stores::consul::ConsulStore;
use leasehold::{ErrorKind, Released, clock};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::proxy::{Command, Fault, Injected, Proxy};
use leasehold_chaos::within;
use tokio::task::block_in_place;

use crate::common::{LONG, begin_and_drop, open_store, until};
use crate::modes::{keys, permits};
use crate::support::requests::consul::acquires;
use crate::support::store_calls::{hold, queued, release, renew};

/// A claim on `a` that gets a session of its own.
fn unrenewed() -> Claim {
    Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(600))
}

fn destroys(command: &Command) -> bool {
    command.contains("/v1/session/destroy/")
}

/// A store behind the proxy and one beside it. Their lock-delay outlasts a test.
async fn setup() -> (ConsulAgent, Proxy, Arc<ConsulStore>, Arc<ConsulStore>) {
    let agent = ConsulAgent::builder().session_ttl_min(Duration::from_secs(1)).start();
    let proxy = Proxy::start_http(agent.port());
    let url = |port| format!("consul://127.0.0.1:{port}/app?lock_delay=60s&timeout=30s");
    let (store, other) = (open_store(&url(proxy.port())).await, open_store(&url(agent.port())).await);
    (agent, proxy, store.unwrap(), other.unwrap())
}

/// Withdraws a claim, and runs `meanwhile` just before its session is destroyed.
async fn withdraw(store: &ConsulStore, proxy: &Proxy, claim: &Claim, meanwhile: impl Future<Output = ()>) {
    let (destroy, held) = (proxy.inject(Fault::HoldRequest, destroys), Held::unanswered(claim));
    let (released, ()) = tokio::join!(store.release(&held), async {
        until("the session to be destroyed", || destroy.happened()).await;
        meanwhile.await;
        deliver(&destroy);
    });
    assert_ne!(released.unwrap(), Released::Released);
}

fn deliver(late: &Injected) {
    block_in_place(|| late.release());
}

#[tokio::test(flavor = "multi_thread")]
async fn claim_that_arrives_during_its_release_starts_no_lock_delay() {
    let (_agent, proxy, store, other) = setup().await;
    for mode in [Exclusive, Shared, permits(1, 1), permits(2, 2)] {
        let (late, mine) = (proxy.inject(Fault::HoldRequest, acquires("a")), unrenewed().with_mode(mode));
        begin_and_drop(store.acquire(&mine), &late).await;
        withdraw(&store, &proxy, &mine, async { deliver(&late) }).await;
        release(&other, &hold(&other, &unrenewed()).await).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_that_arrives_during_its_release_leaves_the_lock_to_its_holder() {
    let (_agent, proxy, store, other) = setup().await;
    let (held, by) = (hold(&other, &unrenewed()).await, unrenewed());
    let late = proxy.inject(Fault::HoldRequest, |command| command.contains("\"unlock\""));
    begin_and_drop(store.revoke(&held, &by), &late).await;
    withdraw(&store, &proxy, &by, async { deliver(&late) }).await;
    assert_ne!(renew(&other, &held).await, Renewal::Lost);
}

#[tokio::test(flavor = "multi_thread")]
async fn release_succeeds_after_its_session_took_the_tombstone_with_it() {
    let (_agent, proxy, store, _) = setup().await;
    let (late, mine) = (proxy.inject(Fault::HoldRequest, acquires("a")), unrenewed().with_mode(Shared));
    begin_and_drop(store.acquire(&mine), &late).await;
    let (_cut, held) = (proxy.inject(Fault::CutBeforeReply, destroys), Held::unanswered(&mine));
    assert_eq!(store.release(&held).await.unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(store.release(&held).await.unwrap(), Released::NotHeld);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_that_a_release_destroys_is_not_given_to_another_claim() {
    let (_agent, proxy, store, other) = setup().await;
    let _holder = hold(&other, &unrenewed()).await;
    let (reply, mine) = (proxy.inject(Fault::HoldReply, acquires("a")), unrenewed());
    let mut acquire = store.acquire(&mine);
    begin_and_drop(&mut acquire, &reply).await;
    let mut next = None;
    withdraw(&store, &proxy, &mine, async {
        deliver(&reply);
        assert!(!matches!(acquire.await, Ok(Acquired::Granted(_))));
        next = Some(hold(&store, &Claim::new(Name::new("b").unwrap(), clock::claim_id(), mine.ttl)).await);
    })
    .await;
    assert_ne!(renew(&store, &next.unwrap()).await, Renewal::Lost);
}

#[tokio::test(flavor = "multi_thread")]
async fn grant_whose_caller_is_no_longer_polled_expires() {
    let (agent, proxy, store, other) = setup().await;
    for mode in [Exclusive, Shared] {
        let mut mine = unrenewed().with_renewals(true).with_mode(mode);
        mine.ttl = Duration::from_secs(3);
        let reply = proxy.inject(Fault::HoldReply, acquires("a"));
        let mut unpolled = store.acquire(&mine);
        begin_and_drop(&mut unpolled, &reply).await;
        deliver(&reply);
        within(LONG, "the lock is released", || keys(&agent, "").is_empty());
        let next = hold(&other, &unrenewed()).await;
        assert!(!matches!(unpolled.await, Ok(Acquired::Granted(_))));
        release(&other, &next).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_is_woken_when_its_own_late_request_takes_the_lock() {
    let (_agent, proxy, store, other) = setup().await;
    let (holder, mine) = (hold(&other, &unrenewed()).await, unrenewed().with_queue(true));
    let late = proxy.inject(Fault::HoldRequest, acquires("a"));
    begin_and_drop(store.acquire(&mine), &late).await;
    let ticket = queued(&store, &mine).await;
    release(&other, &holder).await;
    deliver(&late);
    clock::timeout_at(clock::now().plus(LONG / 3), store.wait_for_grant(&ticket)).await.expect("woken");
    release(&store, &hold(&store, &mine).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_handle_does_not_claim_the_next_lock_of_a_reused_session() {
    let (agent, _proxy, store, other) = setup().await;
    let held = hold(&store, &unrenewed()).await;
    let session = agent.session_of("app/a/.lock");
    assert_ne!(renew(&other, &held).await, Renewal::Lost);
    release(&store, &held).await;
    let next = hold(&store, &unrenewed()).await;
    assert_eq!(agent.session_of("app/a/.lock"), session, "precondition: the session is reused");
    assert_eq!(other.release(&held).await.unwrap(), Released::HeldByOther);
    assert_ne!(renew(&store, &next).await, Renewal::Lost);
}
