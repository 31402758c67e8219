//! Revocation on etcd and Consul. The holder is notified, waiters are served afterwards, and no late, lost or
//! concurrent request results in two holders.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::admin::Broken;
use leasehold::clock::Instant;
use leasehold::store::{Acquired, Claim, Grant, Held, Name, Renewal, Revoked, Store, Woken};
use leasehold::stores::consul::{ConsulConfig, ConsulStore};
use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold::{ErrorKind, Guard, Loss, Released, Result, Status, clock};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::grpc::{Fault as GrpcFault, GrpcProxy};
use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::{WAIT_TIMEOUT, within};
use pollster::block_on;
use tokio::runtime::Handle;

use crate::revoke_redis::{by_id, holder};
use crate::support::faults::{Waiter, connect};

const REASON: &str = "hangs since noon";
const TTL: Duration = Duration::from_secs(30);
/// Long enough for an expiry on a busy machine. Consul takes up to twice the TTL.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(90);

async fn etcd(url: &str) -> Arc<dyn Store> {
    EtcdStore::connect(EtcdConfig::from_url(url).unwrap(), Handle::current()).await.unwrap()
}

async fn consul(url: &str) -> Arc<dyn Store> {
    ConsulStore::connect(ConsulConfig::from_url(url).unwrap(), Handle::current()).await.unwrap()
}

fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL).with_record(r#"{"host":"h"}"#.into())
}

async fn acquire(store: &dyn Store, claim: &Claim) -> Grant {
    match store.acquire(claim).await.unwrap() {
        Acquired::Granted(grant) => grant,
        other => panic!("not granted: {other:?}"),
    }
}

async fn hold(store: &dyn Store, name: &str) -> Held {
    let mine = claim(name).with_renewals(true);
    Held::new(&mine, &acquire(store, &mine).await)
}

async fn renew(store: &dyn Store, held: &Held) -> Result<Renewal> {
    store.renew(std::slice::from_ref(held)).await.remove(0)
}

#[track_caller]
fn wait_for_loss(guard: &Guard) -> Loss {
    within(WAIT_TIMEOUT, "the loss is reported", || guard.status() == Status::Lost);
    block_on(guard.lost())
}

/// The operator exits without passing the lock on.
fn break_and_exit(url: &str, ttl: Duration) {
    let (locks, operator) = (connect(url), connect(url));
    let guard = block_on(locks.mutex("a").ttl(ttl).lock()).unwrap();
    let waiter = Waiter::start(&connect(url).mutex("a"));
    let broken = block_on(operator.break_lock("a", guard.fencing_token(), REASON, ttl)).unwrap();
    assert!(matches!(broken, Broken::Broken(_)), "{broken:?}");
    drop((broken, operator));
    assert_eq!(wait_for_loss(&guard), Loss::Removed);
    let next = waiter.guard_within(EXPIRY_TIMEOUT);
    assert!(next.fencing_token() > guard.fencing_token());
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

/// Races renewals against a revocation. None that starts after the revocation has completed may succeed.
async fn race_renewals(holders: &dyn Store, revokers: &dyn Store, rounds: u32) {
    for round in 0..rounds {
        let held = hold(holders, &format!("race {round}")).await;
        let renewing = |step: Duration| {
            let mut held = held.clone();
            async move {
                let (mut latest, mut count): (Option<Instant>, u32) = (None, 0);
                let started = clock::now();
                loop {
                    let sent = clock::now();
                    // A growing TTL moves the lock to another lease or session during the revocation.
                    held.extend = held.extend.map(|ttl| ttl + step);
                    match renew(holders, &held).await {
                        Ok(Renewal::Renewed(_)) => (latest, count) = (latest.max(Some(sent)), count + 1),
                        Ok(Renewal::Lost) => return (latest, count),
                        Err(error) => assert!(error.is_transient(), "{error}"),
                    }
                    assert!(sent.since(started) < WAIT_TIMEOUT, "the loss was never reported");
                }
            }
        };
        let revoking = async {
            clock::sleep(clock::jitter(Duration::from_millis(60))).await;
            let by = claim(&format!("race {round}"));
            let mut reply = revokers.revoke(&held, &by).await;
            while reply.as_ref().is_err_and(leasehold::Error::is_transient) {
                reply = revokers.revoke(&held, &by).await;
            }
            assert!(matches!(reply, Ok(Revoked::Revoked(_))), "{reply:?}");
            (by, clock::now())
        };
        let plain = renewing(Duration::ZERO);
        let moving = renewing(Duration::from_secs(1));
        let (revoked, renewals) = tokio::join!(revoking, join_all([plain, moving]));
        let (by, answered) = revoked;
        for (latest, _) in &renewals {
            assert!(latest.is_none_or(|latest| latest < answered), "renewed after the revocation");
        }
        println!("round {round}: {} renewals before", renewals.iter().map(|(_, count)| count).sum::<u32>());
        assert_eq!(holders.release(&held).await.unwrap(), Released::HeldByOther);
        assert_eq!(holder(holders, &format!("race {round}")).await.unwrap().id, Some(by.id));
        assert_eq!(revokers.release(&by_id(&by)).await.unwrap(), Released::Released);
    }
}

/// Retries of a revocation whose reply was lost succeed, and have no further effect.
async fn assert_idempotent(store: &dyn Store, held: &Held, by: &Claim) {
    for _ in 0..2 {
        let reply = store.revoke(held, by).await.unwrap();
        assert!(matches!(reply, Revoked::Revoked(left) if left <= by.ttl && left > by.ttl / 2), "{reply:?}");
    }
    assert_eq!(store.revoke(held, &claim("a")).await.unwrap(), Revoked::HeldByOther, "another revoker");
    assert_eq!(renew(store, held).await.unwrap(), Renewal::Lost);
    assert_eq!(holder(store, "a").await.unwrap().id, Some(by.id));
    assert_eq!(store.release(&by_id(by)).await.unwrap(), Released::Released);
    assert_eq!(holder(store, "a").await.map(|holder| holder.id), None);
}

#[test]
fn broken_lock_on_etcd_expires_if_the_revoker_exits() {
    break_and_exit(&EtcdServer::start().url(), Duration::from_secs(6));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_renewal_on_etcd_outlasts_a_revocation() {
    let server = EtcdServer::start();
    let (holders, revokers) = (etcd(&server.url()).await, etcd(&server.url()).await);
    race_renewals(&*holders, &*revokers, 20).await;
    // Also revoke through the holder's own store.
    race_renewals(&*holders, &*holders, 20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_on_etcd_is_idempotent_after_a_lost_reply() {
    let server = EtcdServer::start();
    let proxy = GrpcProxy::start(server.port());
    let store = etcd(&format!("etcd://127.0.0.1:{}", proxy.port())).await;
    for fault in [GrpcFault::CutBeforeReply, GrpcFault::CutBeforeRequest] {
        let held = hold(&*store, "a").await;
        let by = claim("a");
        let id = by.id.to_string();
        let lost = proxy.inject(fault, move |message| message.method == "Txn" && message.has(&id));
        let reply = store.revoke(&held, &by).await;
        assert!(lost.happened() && reply.as_ref().unwrap_err().kind() == ErrorKind::Unknown, "{reply:?}");
        assert_idempotent(&*store, &held, &by).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_revocation_on_etcd_has_no_effect() {
    let server = EtcdServer::start();
    let proxy = GrpcProxy::start(server.port());
    let (store, direct) =
        (etcd(&format!("etcd://127.0.0.1:{}", proxy.port())).await, etcd(&server.url()).await);
    for is_released in [true, false] {
        let mut held = hold(&*direct, "a").await;
        let by = claim("a");
        let id = by.id.to_string();
        let late =
            proxy.inject(GrpcFault::HoldRequest, move |message| message.method == "Txn" && message.has(&id));
        let reply = store.revoke(&held, &by).await;
        assert_eq!(reply.unwrap_err().kind(), ErrorKind::Unknown);
        if is_released {
            assert_eq!(store.release(&Held::unanswered(&by)).await.unwrap(), Released::HeldByOther);
        } else {
            assert_eq!(direct.release(&held).await.unwrap(), Released::Released);
            held = hold(&*direct, "a").await;
        }
        late.release();
        assert_eq!(holder(&*direct, "a").await.unwrap().id, Some(held.id));
        assert!(matches!(renew(&*direct, &held).await.unwrap(), Renewal::Renewed(_)));
        assert_eq!(direct.release(&held).await.unwrap(), Released::Released);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_on_etcd_detaches_the_lock_from_its_lease_and_spares_other_locks() {
    let server = EtcdServer::start();
    let store = etcd(&server.url()).await;
    let (shared, neighbour) = (hold(&*store, "a").await, hold(&*store, "b").await);
    assert_eq!(shared.session, neighbour.session, "they share a lease");
    let alone = claim("c");
    let alone = Held::new(&alone, &acquire(&*store, &alone).await);
    for held in [&alone, &shared] {
        let name = held.name.to_string();
        let by = claim(&name);
        assert!(matches!(store.revoke(held, &by).await.unwrap(), Revoked::Revoked(_)));
        assert_eq!(renew(&*store, held).await.unwrap(), Renewal::Lost);
        assert!(matches!(renew(&*store, &neighbour).await.unwrap(), Renewal::Renewed(_)));
        // May fail, because the store revokes an unshared lease itself.
        let _ended = server.try_etcdctl(&["lease", "revoke", &format!("{:x}", held.session)]);
        assert_eq!(holder(&*store, &name).await.map(|holder| holder.id), Some(Some(by.id)));
        assert_eq!(store.release(&by_id(&by)).await.unwrap(), Released::Released);
        assert_eq!(holder(&*store, &name).await, None);
    }
    assert_eq!(renew(&*store, &neighbour).await.unwrap(), Renewal::Lost, "the shared lease is gone");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_on_etcd_revoked_before_it_wakes_is_not_granted_the_lock() {
    let server = EtcdServer::start();
    let store = etcd(&server.url()).await;
    let held = hold(&*store, "a").await;
    let waiter = claim("a").with_renewals(true).with_queue(true);
    let Ok(Acquired::Queued(ticket)) = store.acquire(&waiter).await else {
        panic!("the lock should be held")
    };
    assert_eq!(store.release(&held).await.unwrap(), Released::Released);
    let first = holder(&*store, "a").await.unwrap();
    assert_eq!(first.id, Some(waiter.id), "the waiter holds the lock without knowing it");
    let mut handed = Held::unanswered(&waiter);
    handed.token = first.token;
    let by = claim("a");
    assert!(matches!(store.revoke(&handed, &by).await.unwrap(), Revoked::Revoked(_)));
    let woken =
        clock::timeout_at(clock::now().plus(EXPIRY_TIMEOUT), std::pin::pin!(store.wait_for_grant(&ticket)))
            .await;
    assert!(matches!(woken, Some(Woken::Look)), "{woken:?}");
    assert!(matches!(store.acquire(&waiter).await.unwrap(), Acquired::Queued(_)), "behind the revoker");
    assert_eq!(store.release(&by_id(&by)).await.unwrap(), Released::Released);
    let next = acquire(&*store, &waiter).await;
    assert!(Some(next.token) > first.token);
}

#[test]
fn broken_lock_on_consul_expires_if_the_revoker_exits() {
    let agent = ConsulAgent::start();
    break_and_exit(&format!("{}?lock_delay=0s", agent.url()), Duration::from_secs(10));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_renewal_on_consul_outlasts_a_revocation() {
    let agent = ConsulAgent::start();
    let (holders, revokers) = (consul(&agent.url()).await, consul(&agent.url()).await);
    race_renewals(&*holders, &*revokers, 20).await;
    race_renewals(&*holders, &*holders, 20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_on_consul_is_idempotent_after_a_lost_reply() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = consul(&format!("consul://127.0.0.1:{}?lock_delay=0s", proxy.port())).await;
    for fault in [Fault::CutBeforeReply, Fault::CutBeforeRequest] {
        let held = hold(&*store, "a").await;
        let by = claim("a");
        let lost = proxy.inject(fault, |command| command.contains("\"unlock\""));
        let reply = store.revoke(&held, &by).await;
        assert!(lost.happened() && reply.as_ref().unwrap_err().kind() == ErrorKind::Unknown, "{reply:?}");
        assert_idempotent(&*store, &held, &by).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_revocation_on_consul_has_no_effect() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = consul(&format!("consul://127.0.0.1:{}?timeout=1s", proxy.port())).await;
    let direct = consul(&agent.url()).await;
    let held = hold(&*direct, "a").await;
    let late = proxy.inject(Fault::HoldRequest, |command| command.contains("\"unlock\""));
    let reply = store.revoke(&held, &claim("a")).await;
    assert_eq!(reply.unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(direct.release(&held).await.unwrap(), Released::Released);
    let held = hold(&*direct, "a").await;
    late.release();
    assert_eq!(holder(&*direct, "a").await.unwrap().id, Some(held.id));
    assert!(matches!(renew(&*direct, &held).await.unwrap(), Renewal::Renewed(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revocation_on_consul_detaches_the_lock_from_its_session_without_a_lock_delay() {
    let agent = ConsulAgent::start();
    let store = consul(&format!("{}?lock_delay=60s", agent.url())).await;
    let held = hold(&*store, "a").await;
    let old = agent.session_of("a/.lock").unwrap();
    let by = claim("a");
    assert!(matches!(store.revoke(&held, &by).await.unwrap(), Revoked::Revoked(_)));
    assert_ne!(agent.session_of("a/.lock").unwrap(), old);
    agent.destroy_session(&old);
    let seen = holder(&*store, "a").await.unwrap();
    assert!(seen.id == Some(by.id) && seen.token > held.token, "{seen:?}");
    assert_eq!(renew(&*store, &held).await.unwrap(), Renewal::Lost);
    assert_eq!(store.release(&by_id(&by)).await.unwrap(), Released::Released);
    let next = acquire(&*store, &claim("a")).await;
    assert!(Some(next.token) > seen.token, "at once, and with a larger token");
}
