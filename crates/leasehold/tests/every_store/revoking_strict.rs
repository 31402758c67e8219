//! Locks that are taken from their holders by hand, on real servers of etcd and Consul: who had it is told, who waits goes on
//! waiting and is served, and nothing that is late, lost or raced gives it to two.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::Instant;
use leasehold::store::{Store, Woken};
use leasehold::stores::consul::{ConsulConfig, ConsulStore};
use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold::{
    Acquired, Broken, Claim, ErrorKind, Grant, Guard, Held, Holder, Locks, Loss, Mutex, Name, Query,
    Released, Renewal, Result, Revoked, Status, clock,
};
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::grpc::{Fault as GrpcFault, GrpcProxy};
use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::{PATIENCE, within};
use pollster::block_on;
use tokio::runtime::Handle;

const REASON: &str = "hangs since noon";
const TTL: Duration = Duration::from_secs(30);
/// For what a server does when a TTL has run out; Consul takes twice the TTL, and this machine is slow.
const LONG: Duration = Duration::from_secs(90);

fn connect(url: &str) -> Locks {
    block_on(leasehold::connect(url)).unwrap()
}

async fn etcd(url: &str) -> Arc<dyn Store> {
    EtcdStore::connect(EtcdConfig::from_url(url).unwrap(), Handle::current()).await.unwrap()
}

async fn consul(url: &str) -> Arc<dyn Store> {
    ConsulStore::connect(ConsulConfig::from_url(url).unwrap(), Handle::current()).await.unwrap()
}

fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL).with_record(r#"{"host":"h"}"#.into())
}

/// The revoker's claim as whoever knows its id releases it.
fn known(by: &Claim) -> Held {
    let mut held = Held::unanswered(by);
    held.suspect = false;
    held
}

async fn granted(store: &dyn Store, claim: &Claim) -> Grant {
    match store.acquire(claim).await.unwrap() {
        Acquired::Granted(grant) => grant,
        other => panic!("not granted: {other:?}"),
    }
}

async fn hold(store: &dyn Store, name: &str) -> Held {
    let mine = claim(name).with_renewals(true);
    Held::new(&mine, &granted(store, &mine).await)
}

async fn renewed(store: &dyn Store, held: &Held) -> Result<Renewal> {
    store.renew(std::slice::from_ref(held)).await.remove(0)
}

async fn holder(store: &dyn Store, name: &str) -> Option<Holder> {
    store.inspect(&Query::One(Name::new(name).unwrap())).await.unwrap().items.remove(0).holder
}

/// How it was lost, once it is told.
#[track_caller]
fn told(guard: &Guard) -> Loss {
    within(PATIENCE, "told that it is lost", || guard.status() == Status::Lost);
    block_on(guard.lost())
}

/// A thread that waits for a lock.
struct Waiter(JoinHandle<Guard>);

impl Waiter {
    #[track_caller]
    fn start(mutex: &Mutex) -> Self {
        let (sender, told) = channel();
        let mutex = mutex.clone().on_wait(move |_| {
            let _ = sender.send(());
        });
        let thread = thread::spawn(move || block_on(mutex.lock()).unwrap());
        told.recv_timeout(PATIENCE).expect("it is told that it waits");
        Self(thread)
    }

    #[track_caller]
    fn guard(self) -> Guard {
        within(LONG, "the waiter gets the lock", || self.0.is_finished());
        self.0.join().unwrap()
    }
}

/// A guard is told by its next renewal, the note is there for others to read, nobody gets the lock before the delay is over, and
/// then those who wait get it, in their order where the store has one.
fn is_told_and_passed_on(url: &str, ttl: Duration) {
    let (locks, operator, others) = (connect(url), connect(url), connect(url));
    let guard = block_on(locks.mutex("a").ttl(ttl).lock()).unwrap();
    let token = guard.fencing_token();
    let (first, second) =
        (Waiter::start(&others.mutex("a").ttl(ttl)), Waiter::start(&connect(url).mutex("a").ttl(ttl)));
    for wrong in [token.get() - 1, token.get() + 1] {
        let wrong = leasehold::FencingToken::new(wrong);
        let Broken::HolderChanged(now) =
            block_on(operator.break_lock("a", wrong, REASON, Duration::ZERO)).unwrap()
        else {
            panic!("it is held with another token")
        };
        assert_eq!((now.id, now.token), (Some(guard.claim_id()), Some(token)));
    }
    assert_eq!(guard.status(), Status::Held);
    let began = clock::now();
    let broken = block_on(operator.break_lock("a", token, REASON, ttl / 3)).unwrap();
    let Broken::Broken(broken) = broken else { panic!("it is held: {broken:?}") };
    assert_eq!((broken.holder.id, broken.unwritten.is_none()), (Some(guard.claim_id()), true));
    assert_eq!(told(&guard), Loss::Removed);
    let after = clock::now().since(began);
    println!("told {after:?} after it was taken away, of a TTL of {ttl:?}");
    assert!(clock::now() < guard.valid_until(), "told by a renewal, not by the end of the lease: {after:?}");
    let note = block_on(others.note("a", "break")).unwrap().expect("it is written down");
    assert_eq!(note.record.label.as_deref(), Some(REASON));
    assert_eq!(note.record.metadata["broken-token"], token.to_string());
    assert!(block_on(locks.mutex("a").try_lock()).unwrap().is_none(), "free before the delay is over");
    // The same token again is that of no holder any more.
    let again = block_on(others.break_lock("a", token, REASON, Duration::ZERO)).unwrap();
    assert!(matches!(&again, Broken::HolderChanged(now) if now.id != Some(guard.claim_id())), "{again:?}");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::HeldByOther);
    assert!(!first.0.is_finished() && !second.0.is_finished(), "nobody has it during the delay");
    assert_eq!(block_on(broken.pass_on()).unwrap(), Released::Released);
    let in_order = locks.guarantees().fifo;
    within(LONG, "one of them gets it", || first.0.is_finished() || second.0.is_finished());
    assert!(first.0.is_finished() || !in_order, "the second came first");
    let (first, second) = if first.0.is_finished() { (first, second) } else { (second, first) };
    let next = first.guard();
    assert!(next.fencing_token() > token && next.status() == Status::Held);
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
    let last = second.guard();
    assert!(last.fencing_token() > token);
    assert_eq!(block_on(last.unlock()).unwrap(), Released::Released);
}

/// Whoever took it ends without a word.
fn passes_on_by_itself(url: &str, ttl: Duration) {
    let (locks, operator) = (connect(url), connect(url));
    let guard = block_on(locks.mutex("a").ttl(ttl).lock()).unwrap();
    let waiter = Waiter::start(&connect(url).mutex("a"));
    let broken = block_on(operator.break_lock("a", guard.fencing_token(), REASON, ttl)).unwrap();
    assert!(matches!(broken, Broken::Broken(_)), "{broken:?}");
    drop((broken, operator));
    assert_eq!(told(&guard), Loss::Removed);
    let next = waiter.guard();
    assert!(next.fencing_token() > guard.fencing_token());
    assert_eq!(block_on(next.unlock()).unwrap(), Released::Released);
}

/// Renewals of all kinds run against a revocation: none that began after it was answered says `Renewed`.
async fn renewals_never_outlast_it(holders: &dyn Store, revokers: &dyn Store, rounds: u32) {
    for round in 0..rounds {
        let held = hold(holders, &format!("race {round}")).await;
        let renewing = |step: Duration| {
            let mut held = held.clone();
            async move {
                let (mut latest, mut count): (Option<Instant>, u32) = (None, 0);
                let started = clock::now();
                loop {
                    let began = clock::now();
                    // Each a longer one: the hold moves to another lease or session while it is taken away.
                    held.extend = held.extend.map(|ttl| ttl + step);
                    match renewed(holders, &held).await {
                        Ok(Renewal::Renewed(_)) => (latest, count) = (latest.max(Some(began)), count + 1),
                        Ok(Renewal::Lost) => return (latest, count),
                        Err(error) => assert!(error.is_transient(), "{error}"),
                    }
                    assert!(began.since(started) < PATIENCE, "never told");
                }
            }
        };
        let revoking = async {
            clock::sleep(clock::jitter(Duration::from_millis(60))).await;
            let by = claim(&format!("race {round}"));
            let mut answer = revokers.revoke(&held, &by).await;
            while answer.as_ref().is_err_and(leasehold::Error::is_transient) {
                answer = revokers.revoke(&held, &by).await;
            }
            assert!(matches!(answer, Ok(Revoked::Revoked(_))), "{answer:?}");
            (by, clock::now())
        };
        let plain = renewing(Duration::ZERO);
        let moving = renewing(Duration::from_secs(1));
        let (revoked, renewals) = tokio::join!(revoking, join_all([plain, moving]));
        let (by, answered) = revoked;
        for (latest, _) in &renewals {
            assert!(latest.is_none_or(|latest| latest < answered), "renewed after it was taken away");
        }
        println!("round {round}: {} renewals before", renewals.iter().map(|(_, count)| count).sum::<u32>());
        assert_eq!(holders.release(&held).await.unwrap(), Released::HeldByOther);
        assert_eq!(holder(holders, &format!("race {round}")).await.unwrap().id, Some(by.id));
        assert_eq!(revokers.release(&known(&by)).await.unwrap(), Released::Released);
    }
}

/// After a revocation whose answer was lost: asked again it says that it was done, once.
async fn is_answered_again(store: &dyn Store, held: &Held, by: &Claim) {
    for _ in 0..2 {
        let answer = store.revoke(held, by).await.unwrap();
        assert!(
            matches!(answer, Revoked::Revoked(left) if left <= by.ttl && left > by.ttl / 2),
            "{answer:?}"
        );
    }
    assert_eq!(store.revoke(held, &claim("a")).await.unwrap(), Revoked::HeldByOther, "another revoker");
    assert_eq!(renewed(store, held).await.unwrap(), Renewal::Lost);
    assert_eq!(holder(store, "a").await.unwrap().id, Some(by.id));
    assert_eq!(store.release(&known(by)).await.unwrap(), Released::Released);
    assert_eq!(holder(store, "a").await.map(|holder| holder.id), None);
}

#[test]
fn a_holder_on_etcd_is_told_and_those_in_line_are_served_after_the_delay() {
    is_told_and_passed_on(&EtcdServer::start().url(), Duration::from_secs(20));
}

#[test]
fn a_lock_on_etcd_whose_revoker_ends_without_a_word_passes_on_by_itself() {
    passes_on_by_itself(&EtcdServer::start().url(), Duration::from_secs(6));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_renewal_on_etcd_outlasts_a_revocation() {
    let server = EtcdServer::start();
    let (holders, revokers) = (etcd(&server.url()).await, etcd(&server.url()).await);
    renewals_never_outlast_it(&*holders, &*revokers, 20).await;
    // By the store that holds it, too.
    renewals_never_outlast_it(&*holders, &*holders, 20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_on_etcd_whose_reply_is_lost_is_answered_again_and_done_once() {
    let server = EtcdServer::start();
    let proxy = GrpcProxy::start(server.port());
    let store = etcd(&format!("etcd://127.0.0.1:{}", proxy.port())).await;
    for fault in [GrpcFault::CutBeforeReply, GrpcFault::CutBeforeRequest] {
        let held = hold(&*store, "a").await;
        let by = claim("a");
        let id = by.id.to_string();
        let lost = proxy.inject(fault, move |message| message.method == "Txn" && message.has(&id));
        let answer = store.revoke(&held, &by).await;
        assert!(lost.happened() && answer.as_ref().unwrap_err().kind() == ErrorKind::Unknown, "{answer:?}");
        is_answered_again(&*store, &held, &by).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_on_etcd_that_arrives_late_takes_nothing_from_a_later_grant_nor_for_a_claim_that_is_released()
 {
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
        let answer = store.revoke(&held, &by).await;
        assert_eq!(answer.unwrap_err().kind(), ErrorKind::Unknown);
        if is_released {
            assert_eq!(store.release(&Held::unanswered(&by)).await.unwrap(), Released::HeldByOther);
        } else {
            assert_eq!(direct.release(&held).await.unwrap(), Released::Released);
            held = hold(&*direct, "a").await;
        }
        late.release();
        assert_eq!(holder(&*direct, "a").await.unwrap().id, Some(held.id));
        assert!(matches!(renewed(&*direct, &held).await.unwrap(), Renewal::Renewed(_)));
        assert_eq!(direct.release(&held).await.unwrap(), Released::Released);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_the_old_lease_on_etcd_ends_nothing_of_the_revokers_and_neighbours_keep_theirs() {
    let server = EtcdServer::start();
    let store = etcd(&server.url()).await;
    let (shared, neighbour) = (hold(&*store, "a").await, hold(&*store, "b").await);
    assert_eq!(shared.session, neighbour.session, "they share a lease");
    let alone = claim("c");
    let alone = Held::new(&alone, &granted(&*store, &alone).await);
    for held in [&alone, &shared] {
        let name = held.name.to_string();
        let by = claim(&name);
        assert!(matches!(store.revoke(held, &by).await.unwrap(), Revoked::Revoked(_)));
        assert_eq!(renewed(&*store, held).await.unwrap(), Renewal::Lost);
        assert!(matches!(renewed(&*store, &neighbour).await.unwrap(), Renewal::Renewed(_)));
        // One of the holder's alone is ended by its store, sooner or later.
        let _ended = server.try_etcdctl(&["lease", "revoke", &format!("{:x}", held.session)]);
        assert_eq!(holder(&*store, &name).await.map(|holder| holder.id), Some(Some(by.id)));
        assert_eq!(store.release(&known(&by)).await.unwrap(), Released::Released);
        assert_eq!(holder(&*store, &name).await, None);
    }
    assert_eq!(renewed(&*store, &neighbour).await.unwrap(), Renewal::Lost, "the shared lease has ended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiter_on_etcd_whose_lock_is_taken_away_before_it_looks_is_not_granted_it() {
    let server = EtcdServer::start();
    let store = etcd(&server.url()).await;
    let held = hold(&*store, "a").await;
    let waiter = claim("a").with_renewals(true).with_queue(true);
    let Ok(Acquired::Queued(ticket)) = store.acquire(&waiter).await else { panic!("it is held") };
    assert_eq!(store.release(&held).await.unwrap(), Released::Released);
    let first = holder(&*store, "a").await.unwrap();
    assert_eq!(first.id, Some(waiter.id), "it is the first, and has not looked yet");
    let mut handed = Held::unanswered(&waiter);
    handed.token = first.token;
    let by = claim("a");
    assert!(matches!(store.revoke(&handed, &by).await.unwrap(), Revoked::Revoked(_)));
    let woken =
        clock::timeout_at(clock::now().plus(LONG), std::pin::pin!(store.wait_for_grant(&ticket))).await;
    assert!(matches!(woken, Some(Woken::Look)), "{woken:?}");
    assert!(matches!(store.acquire(&waiter).await.unwrap(), Acquired::Queued(_)), "behind the revoker");
    assert_eq!(store.release(&known(&by)).await.unwrap(), Released::Released);
    let next = granted(&*store, &waiter).await;
    assert!(Some(next.token) > first.token);
}

#[test]
fn a_holder_on_consul_is_told_and_those_who_wait_are_served_after_the_delay() {
    let agent = ConsulAgent::start();
    is_told_and_passed_on(&agent.url(), Duration::from_secs(30));
}

#[test]
fn a_lock_on_consul_whose_revoker_ends_without_a_word_passes_on_by_itself() {
    let agent = ConsulAgent::start();
    passes_on_by_itself(&format!("{}?lock_delay=0s", agent.url()), Duration::from_secs(10));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_renewal_on_consul_outlasts_a_revocation() {
    let agent = ConsulAgent::start();
    let (holders, revokers) = (consul(&agent.url()).await, consul(&agent.url()).await);
    renewals_never_outlast_it(&*holders, &*revokers, 20).await;
    renewals_never_outlast_it(&*holders, &*holders, 20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_on_consul_whose_reply_is_lost_is_answered_again_and_done_once() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = consul(&format!("consul://127.0.0.1:{}?lock_delay=0s", proxy.port())).await;
    for fault in [Fault::CutBeforeReply, Fault::CutBeforeRequest] {
        let held = hold(&*store, "a").await;
        let by = claim("a");
        let lost = proxy.inject(fault, |command| command.contains("\"unlock\""));
        let answer = store.revoke(&held, &by).await;
        assert!(lost.happened() && answer.as_ref().unwrap_err().kind() == ErrorKind::Unknown, "{answer:?}");
        is_answered_again(&*store, &held, &by).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revocation_on_consul_that_arrives_late_takes_nothing_from_a_later_grant() {
    let agent = ConsulAgent::start();
    let proxy = Proxy::start_http(agent.port());
    let store = consul(&format!("consul://127.0.0.1:{}?timeout=1s", proxy.port())).await;
    let direct = consul(&agent.url()).await;
    let held = hold(&*direct, "a").await;
    let late = proxy.inject(Fault::HoldRequest, |command| command.contains("\"unlock\""));
    let answer = store.revoke(&held, &claim("a")).await;
    assert_eq!(answer.unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(direct.release(&held).await.unwrap(), Released::Released);
    let held = hold(&*direct, "a").await;
    late.release();
    assert_eq!(holder(&*direct, "a").await.unwrap().id, Some(held.id));
    assert!(matches!(renewed(&*direct, &held).await.unwrap(), Renewal::Renewed(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_end_of_the_old_session_on_consul_ends_nothing_of_the_revokers_and_no_lock_delay_comes_between() {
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
    assert_eq!(renewed(&*store, &held).await.unwrap(), Renewal::Lost);
    assert_eq!(store.release(&known(&by)).await.unwrap(), Released::Released);
    let next = granted(&*store, &claim("a")).await;
    assert!(Some(next.token) > seen.token, "at once, and with a larger token");
}
