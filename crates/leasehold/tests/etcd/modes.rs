//! Readers and permits on etcd: beside `etcdctl lock`, under faults, and what they cost.

use std::sync::Arc;
use std::thread;

use futures_util::future::join_all;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use leasehold::admin::Query;
use leasehold::store::Mode::{self, Exclusive, Shared};
use leasehold::store::{Acquired, Claim, ClaimId, Held, Renewal, Store, Ticket, Woken};
use leasehold::stores::etcd::EtcdStore;
use leasehold::{ErrorKind, Guard, Locks, Loss, NoneIfBusy, Released, clock};
use leasehold_chaos::etcd::{EtcdServer, Version};
use leasehold_chaos::grpc::{Fault, GrpcProxy, Message};
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use pollster::block_on;

use crate::claims::open_store;
use crate::common::{
    ProxiedCluster, ProxiedServer, compact, keys, scan, url_via, wait_for_renewal, wait_until_free,
};
use crate::faults::wait_for_loss;
use crate::peers::{Etcdctl, wait_for_keys};
use crate::support::faults::{Waiter, abandon, connect, lock_soon, ms, unlock};
use crate::support::requests::etcd::{acquires, keeps_alive, releases};
use crate::support::store_calls::{busy, hold, queued, release, view};

const ONE_OF_TWO: Mode = one_of(2);
/// Long enough not to occur in a message by chance.
const NAME: &str = "jobs";

const fn one_of(of: u32) -> Mode {
    Mode::Permit { count: 1, of }
}

fn client(server: &EtcdServer) -> Locks {
    connect(&format!("{}?timeout=30s", server.url()))
}

fn take(locks: &Locks, mode: Mode) -> Guard {
    lock_soon(&locks.mutex(NAME).mode(mode))
}

fn try_take(locks: &Locks, mode: Mode) -> Option<Guard> {
    block_on(locks.mutex(NAME).mode(mode).try_lock()).none_if_busy().unwrap()
}

fn wait(locks: &Locks, mode: Mode) -> Waiter {
    Waiter::start(&locks.mutex(NAME).mode(mode))
}

fn claim_on(name: &str, mode: Mode) -> Claim {
    Claim::new(name.parse().unwrap(), clock::claim_id(), ms(600_000)).with_mode(mode).with_renewals(true)
}

fn claim(mode: Mode) -> Claim {
    claim_on(NAME, mode)
}

/// A claim whose key tries this slot first.
fn claim_in_slot(mode: Mode, slot: u32) -> Claim {
    let mut claim = claim(mode);
    let id = u128::from_be_bytes(*claim.id.as_bytes()) << 32 | u128::from(slot);
    claim.id = ClaimId::from_bytes(id.to_be_bytes());
    claim
}

/// Matches a read of the lock's whole range outside a transaction.
fn reads_queue(message: &Message) -> bool {
    message.method == "Range" && message.has("jobs0")
}

/// A store that connects through a proxy and already has a lease.
struct Counted {
    server: EtcdServer,
    proxy: GrpcProxy,
    store: Arc<EtcdStore>,
}

impl Counted {
    async fn start(version: Version) -> Self {
        let server = EtcdServer::builder().version(version).start();
        let proxy = GrpcProxy::start(server.port());
        let store = open_store(&url_via(std::slice::from_ref(&proxy), "?timeout=30s")).await;
        proxy.wait_for(1, |message| message.method == "LeaseRevoke");
        release(&store, &hold(&store, &claim(Exclusive)).await).await;
        proxy.forget();
        Self { server, proxy, store }
    }

    /// The methods called since the last call of this.
    fn requests(&self) -> Vec<String> {
        let methods = self.proxy.methods();
        self.proxy.forget();
        methods
    }

    async fn hold_all(&self, claims: impl Iterator<Item = Claim>) -> Vec<Held> {
        stream::iter(claims).map(async |claim| hold(&self.store, &claim).await).buffered(32).collect().await
    }

    /// Queues a claim, and starts and cancels its wait.
    async fn queue(&self, claim: Claim) -> (Claim, Ticket) {
        let claim = claim.with_queue(true);
        let ticket = queued(&self.store, &claim).await;
        assert!(self.store.wait_for_grant(&ticket).now_or_never().is_none());
        (claim, ticket)
    }

    async fn admitted(&self, (claim, ticket): &(Claim, Ticket)) -> Held {
        match clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), self.store.wait_for_grant(ticket)).await {
            Some(Woken::Granted { grant, .. }) => Held::new(claim, &grant),
            other => panic!("not admitted: {other:?}"),
        }
    }

    /// Submits a claim, and fails all three attempts to read the queue.
    async fn acquire_without_queue(&self, claim: &Claim) -> leasehold::Result<Acquired> {
        let _cuts = [Fault::CutBeforeRequest; 3].map(|fault| self.proxy.inject(fault, reads_queue));
        self.store.acquire(claim).await
    }

    fn assert_nothing_left(&self) {
        assert_eq!(scan(&self.server, "").0, []);
        eventually("no claim, queue or watch is tracked", || self.store.remembered() == 0);
        eventually("no watch is left", || self.server.metric("etcd_debugging_mvcc_watcher_total", &[]) < 1.0);
    }
}

#[test]
fn etcdctl_and_groups_exclude_each_other_and_take_turns() {
    for version in [Version::V3_4, Version::V3_5] {
        let server = EtcdServer::builder().version(version).start();
        let locks = client(&server);
        for mode in [Shared, one_of(3)] {
            let (first, second) = (take(&locks, mode), take(&locks, mode));
            let mut theirs = Etcdctl::lock(&server, NAME, 30);
            wait_for_keys(&server, NAME, 3);
            assert!(try_take(&locks, mode).is_none(), "{mode} overtook etcdctl");
            // etcdctl watches a key only if it has to wait for it.
            for guard in [second, first] {
                eventually("etcdctl waits", || server.metric("etcd_debugging_mvcc_watcher_total", &[]) > 0.0);
                unlock(guard);
            }
            assert!(theirs.held().starts_with("jobs/"));
            let behind = [wait(&locks, mode), wait(&locks, mode)];
            assert!(try_take(&locks, mode).is_none() && !behind.iter().any(Waiter::has_ended));
            theirs.end();
            behind.map(Waiter::guard).into_iter().for_each(unlock);
            wait_until_free(&server, NAME);
        }
    }
}

#[test]
fn foreign_keys_next_to_those_of_a_group_are_exclusive() {
    let server = EtcdServer::start();
    let locks = client(&server);
    for suffix in ["1", "e", "e00000000000000", "e00001000010000", "e000030000200000", "ffffffffffffffff"] {
        let key = format!("{NAME}/{suffix}");
        server.etcdctl(&["put", &key, "foreign"]);
        assert!(try_take(&locks, Shared).is_none() && try_take(&locks, one_of(9)).is_none(), "{key}");
        server.etcdctl(&["del", &key]);
    }
}

#[test]
fn lost_replies_and_late_requests_affect_only_their_own_claim() {
    for mode in [Shared, ONE_OF_TWO] {
        let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
        let other = take(&client(&server), mode);
        let only_other = keys(&server, NAME);
        let lost = proxy.inject(Fault::CutBeforeReply, acquires(NAME));
        let guard = take(&locks, mode);
        assert!(lost.happened());
        let created: Vec<_> = keys(&server, NAME).iter().map(|key| key.created).collect();
        assert_eq!(created, [&other, &guard].map(|guard| guard.fencing_token().get()));

        let lost = proxy.inject(Fault::CutBeforeReply, releases(NAME));
        let reply = block_on(guard.unlock());
        assert!(lost.happened(), "{reply:?}");
        assert_eq!(keys(&server, NAME), only_other);

        let late =
            proxy.inject(Fault::HoldRequest, |message| acquires(NAME)(message) && message.has("delayed"));
        abandon(locks.mutex(NAME).mode(mode).label("delayed").lock(), || late.happened());
        // Closing waits for the background release.
        block_on(locks.close());
        late.release();
        assert_eq!(keys(&server, NAME), only_other, "the late request created a key");
        unlock(other);
    }
}

#[test]
fn holders_and_waiters_survive_a_killed_leader() {
    let mut env = ProxiedCluster::start();
    let [first, second] = [ONE_OF_TWO; 2].map(|mode| take(&env.locks, mode));
    let [permit, readers @ ..] = [ONE_OF_TWO, Shared, Shared].map(|mode| wait(&env.locks, mode));
    let old = env.cluster.leader();
    env.cluster.members[old].kill9();
    let new = env.cluster.leader_excluding(old);
    wait_for_renewal(&second);
    assert!(!permit.has_ended());
    unlock(first);
    unlock(permit.guard());
    assert!(!readers.iter().any(Waiter::has_ended));
    unlock(second);
    readers.map(Waiter::guard).into_iter().for_each(unlock);
    wait_until_free(&env.cluster.members[new], NAME);
}

#[test]
fn reader_whose_key_is_deleted_learns_that_a_writer_entered() {
    let server = EtcdServer::start();
    let locks = client(&server);
    let (lost, kept) = (take(&locks, Shared), take(&locks, Shared));
    let writer = wait(&client(&server), Exclusive);
    unlock(kept);
    let key = keys(&server, NAME).remove(0).key;
    assert!(!writer.has_ended());
    server.etcdctl(&["del", &key]);
    let writer = writer.guard();
    assert!(writer.fencing_token() > lost.fencing_token());
    assert_eq!(wait_for_loss(&lost), Loss::Removed);
    assert_eq!(block_on(lost.unlock()).unwrap(), Released::HeldByOther);
    unlock(writer);
}

#[test]
fn waiter_sees_a_permit_freed_and_compacted_while_it_was_disconnected() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let held = take(&client(&server), one_of(1));
    let read = proxy.inject(Fault::HoldReply, reads_queue);
    let waiter = wait(&locks, one_of(1));
    read.wait();
    read.release();
    proxy.refuse(true);
    proxy.cut_all();
    unlock(held);
    server.etcdctl(&["put", "other", "1"]);
    compact(&server);
    proxy.refuse(false);
    unlock(waiter.guard());
}

#[test]
fn lost_events_only_delay_a_permit() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let [_kept, freed] = [ONE_OF_TWO; 2].map(|mode| take(&locks, mode));
    proxy.lose(|message| message.method == "Watch" && message.has("jobs/"));
    let read = proxy.inject(Fault::HoldReply, reads_queue);
    let waiter = wait(&locks, ONE_OF_TWO);
    read.wait();
    read.release();
    unlock(freed);
    unlock(waiter.guard());
    eventually("the proxy drops the event", || proxy.lost() > 0);
    assert_eq!(keys(&server, NAME).len(), 1);
}

#[test]
fn waiter_is_not_admitted_with_a_key_whose_deletion_it_missed() {
    let ProxiedServer { server, proxy, locks } = ProxiedServer::start();
    let held = take(&locks, one_of(1));
    let read = proxy.inject(Fault::HoldReply, reads_queue);
    let waiter = wait(&locks, one_of(1));
    read.wait();
    read.release();
    let deleted = keys(&server, NAME).remove(1);
    let key = deleted.key.clone();
    proxy.lose(move |message| message.method == "Watch" && message.has(&key));
    server.etcdctl(&["del", &deleted.key]);
    unlock(held);
    assert!(waiter.guard().fencing_token().get() > deleted.created);
}

#[test]
fn try_acquire_takes_a_permit_that_its_key_hid_from_others() {
    let server = EtcdServer::start();
    let proxy = GrpcProxy::start(server.port());
    let (slow, locks) = (connect(&url_via(std::slice::from_ref(&proxy), "?timeout=30s")), client(&server));
    let [_kept, freed] = [ONE_OF_TWO; 2].map(|mode| take(&locks, mode));
    let reply = proxy.inject(Fault::HoldReply, acquires(NAME));
    let trying = thread::spawn(move || try_take(&slow, ONE_OF_TWO));
    reply.wait();
    unlock(freed);
    assert!(try_take(&locks, ONE_OF_TWO).is_none());
    reply.release();
    unlock(trying.join().unwrap().expect("both attempts failed although a permit was free"));
    assert_eq!(keys(&server, NAME).len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_and_leaving_a_group_take_one_request_each() {
    for version in [Version::V3_4, Version::V3_5] {
        let env = Counted::start(version).await;
        for (mode, first) in
            [(Shared, Shared), (one_of(50), one_of(50)), (one_of(52), Mode::Permit { count: 3, of: 52 })]
        {
            let mut held = vec![hold(&env.store, &claim_in_slot(first, 0)).await];
            held.extend(env.hold_all((1..50).map(|slot| claim_in_slot(mode, slot))).await);
            assert_eq!(env.requests(), ["Txn"; 50], "{mode}");
            busy(&env.store, &claim(if mode == Shared { one_of(99) } else { mode })).await;
            env.requests();
            join_all(held.iter().map(|held| release(&env.store, held))).await;
            assert_eq!(env.requests(), ["Txn"; 50], "{mode}");
        }
        let writer = hold(&env.store, &claim(Exclusive)).await;
        let before = scan(&env.server, "");
        assert_eq!(busy(&env.store, &claim(Shared)).await.id, Some(writer.id));
        assert_eq!(
            (env.requests().len(), scan(&env.server, "")),
            (2, before),
            "a busy reader writes nothing"
        );
        release(&env.store, &writer).await;
        env.assert_nothing_left();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn freed_permit_wakes_one_waiter_through_one_watch() {
    let env = Counted::start(Version::V3_5).await;
    let mut holders = env.hold_all((0..3).map(|_| claim(one_of(3)))).await;
    let mut waiters = Vec::new();
    for ahead in 0..60 {
        let waiter = env.queue(claim(one_of(3))).await;
        assert_eq!(waiter.1.ahead(), Some(ahead));
        waiters.push(waiter);
    }
    let over_limit = claim(one_of(3)).with_queue(true).with_queue_limit(60);
    assert_eq!(env.store.acquire(&over_limit).await.unwrap_err().kind(), ErrorKind::QueueFull);
    waiters.push(env.queue(claim(one_of(3)).with_queue_limit(61)).await);
    env.proxy.wait_for(1, |message| message.method == "Watch");
    assert_eq!(env.requests().iter().filter(|method| *method == "Watch").count(), 1);
    let mut waits: stream::FuturesUnordered<_> = waiters.iter().map(|waiter| env.admitted(waiter)).collect();
    for (turn, (claim, _)) in waiters.iter().enumerate() {
        release(&env.store, &holders.remove(turn % 3)).await;
        holders.push(waits.next().await.unwrap());
        assert_eq!(holders[2].id, claim.id);
    }
    let scans = env.proxy.count(reads_queue);
    assert!(scans <= 5, "the queue was read {scans} times");
    assert_eq!(env.proxy.count(|message| message.method == "Range"), scans, "no key is read on its own");
    let proofs = env.proxy.count(|message| message.method == "Txn" && message.has("jobs0"));
    assert_eq!(proofs, 61, "one read per hand-off");
    join_all(holders.iter().map(|held| release(&env.store, held))).await;
    env.assert_nothing_left();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_readers_cost_no_more_than_a_thousand_locks() {
    const COUNT: u32 = 1_000;
    let env = Counted::start(Version::V3_5).await;
    let sent = || env.server.metric("etcd_network_client_grpc_sent_bytes_total", &[]);
    let hold_and_renew = async |claim: fn(u32) -> Claim| {
        let (started, before) = (clock::now(), sent());
        let held = env.hold_all((0..COUNT).map(claim)).await;
        let bytes = (sent() - before) / f64::from(COUNT);
        println!("{}: {:.1?}, {bytes:.0} bytes per reply", held[0].mode, clock::now().since(started));
        assert_eq!(env.requests().len(), held.len());
        assert!(env.store.renew(&held).await.iter().all(|reply| matches!(reply, Ok(Renewal::Renewed(_)))));
        assert_eq!((env.proxy.count(keeps_alive), env.requests().len()), (1, 1 + held.len() / 100));
        (held, bytes)
    };
    hold_and_renew(|number| claim_on(&number.to_string(), Exclusive)).await;
    let (mut readers, bytes) = hold_and_renew(|slot| claim_in_slot(Shared, slot)).await;
    assert!(bytes < 200.0, "readers must not read each other's keys");

    let writer = env.queue(claim(Exclusive)).await;
    assert_eq!(writer.1.ahead(), Some(0));
    fastrand::Rng::with_seed(6).shuffle(&mut readers);
    let leaving = stream::iter(&readers).for_each_concurrent(16, |held| release(&env.store, held));
    let entering = async {
        env.admitted(&writer).await;
        assert_eq!(view(&env.store, &writer.0.name).await.holder.unwrap().id, Some(writer.0.id));
    };
    tokio::join!(leaving, entering);
    let scans = env.proxy.count(reads_queue);
    assert!(scans <= 15, "the writer read the queue {scans} times");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn colliding_slots_and_nested_names_do_not_affect_a_group() {
    let env = Counted::start(Version::V3_5).await;
    for count in [1, 40] {
        env.hold_all((0..count).map(|number| claim_on(&format!("{NAME}/{count}-{number}"), Exclusive))).await;
        for mode in [Shared, ONE_OF_TWO] {
            let held = env.hold_all((0..2).map(|_| claim_in_slot(mode, 7))).await;
            assert_eq!(busy(&env.store, &claim_in_slot(ONE_OF_TWO, 7)).await.mode, mode);
            join_all(held.iter().map(|held| release(&env.store, held))).await;
        }
    }
    assert_eq!(keys(&env.server, NAME).len(), 41);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_with_a_smaller_limit_is_not_overtaken_and_sees_all_holders() {
    let env = Counted::start(Version::V3_5).await;
    let holders = env.hold_all((0..3).map(|_| claim(one_of(9)))).await;
    let waiter = env.queue(claim(one_of(3))).await;
    busy(&env.store, &claim(one_of(9))).await;
    env.store.announce(&waiter.1, "me").await.unwrap();
    let waits = async || env.store.inspect(&Query::Waits { owner: "me".into() }).await.unwrap().items;
    let shown = waits().await.remove(0);
    assert_eq!((shown.holders().count(), shown.queue[0].mode), (3, one_of(3)));
    release(&env.store, &holders[0]).await;
    let (admitted, later) = (env.admitted(&waiter).await, hold(&env.store, &claim(one_of(9))).await);
    assert!(waits().await.is_empty());
    join_all([&holders[1], &holders[2], &admitted, &later].map(|held| release(&env.store, held))).await;
    env.assert_nothing_left();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_is_found_although_its_owner_holds_a_hundred_locks_that_it_waited_for() {
    let env = Counted::start(Version::V3_5).await;
    let wait_for = async |number: u8| {
        let mut mine = claim_on(&format!("{NAME}-{number}"), Exclusive);
        let other = hold(&env.store, &claim_on(&mine.name.to_string(), Exclusive)).await;
        // The last claim's wait key sorts last.
        mine.id = ClaimId::from_bytes([number; 16]);
        let waiter = env.queue(mine).await;
        env.store.announce(&waiter.1, "me").await.unwrap();
        (other, waiter)
    };
    let take_over = async |number| {
        let (other, waiter) = wait_for(number).await;
        release(&env.store, &other).await;
        env.admitted(&waiter).await
    };
    let _held: Vec<_> = stream::iter(1..=100).map(take_over).buffered(32).collect().await;
    let (_other, (last, _)) = wait_for(101).await;
    let waits = env.store.inspect(&Query::Waits { owner: "me".into() }).await.unwrap().items;
    assert_eq!(waits.iter().map(|view| &view.name).collect::<Vec<_>>(), [&last.name]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claim_whose_key_is_deleted_before_it_reads_the_queue_is_not_granted() {
    let env = Counted::start(Version::V3_5).await;
    let other = open_store(&format!("{}?timeout=30s", env.server.url())).await;
    for mode in [Exclusive, ONE_OF_TWO] {
        // Too many keys for the transaction to read.
        env.hold_all((0..33).map(|_| claim(Shared))).await;
        let read = env.proxy.inject(Fault::HoldRequest, reads_queue);
        let (store, late) = (env.store.clone(), claim(mode).with_queue(true));
        let joining = tokio::spawn(async move { queued(&store, &late).await });
        read.wait();
        env.server.etcdctl(&["del", "--prefix", "jobs/"]);
        let holder = hold(&other, &claim(Exclusive)).await;
        read.release();
        let ticket = joining.await.unwrap();
        let woken =
            clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), env.store.wait_for_grant(&ticket)).await;
        assert!(matches!(woken, Some(Woken::Look)), "{mode}: {woken:?}");
        release(&other, &holder).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attempt_that_cannot_read_the_queue_leaves_no_key() {
    let env = Counted::start(Version::V3_5).await;
    env.hold_all((0..33).map(|_| claim(one_of(33)))).await;
    let holders = keys(&env.server, NAME);
    for mode in [one_of(33), Exclusive] {
        let claim = claim(mode);
        if mode == Exclusive {
            // It reads the queue only if it already has a key, and the queue has changed since.
            queued(&env.store, &claim.clone().with_queue(true)).await;
            env.server.etcdctl(&["put", "other", "1"]);
        }
        assert_eq!(env.acquire_without_queue(&claim).await.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(keys(&env.server, NAME), holders, "{mode}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resent_holder_keeps_its_key_if_the_queue_cannot_be_read() {
    let env = Counted::start(Version::V3_5).await;
    let reader = claim(Shared);
    let held = hold(&env.store, &reader).await;
    queued(&env.store, &claim(Exclusive).with_queue(true)).await;
    let before = keys(&env.server, NAME);
    let reply = env.acquire_without_queue(&reader).await;
    assert_eq!(keys(&env.server, NAME), before, "the writer was let in");
    assert!(matches!(reply, Ok(Acquired::Granted(grant)) if Some(grant.token) == held.token));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claim_resent_during_an_outage_keeps_its_only_key() {
    let env = Counted::start(Version::V3_5).await;
    for mode in [ONE_OF_TWO, Shared, Exclusive] {
        let holder = hold(&env.store, &claim(Exclusive)).await;
        let waiter = claim(mode).with_queue(true);
        queued(&env.store, &waiter).await;
        let before = keys(&env.server, NAME);
        env.proxy.refuse(true);
        env.proxy.cut_all();
        // The store notices the closed connection, so the claim is certain not to be sent.
        env.store.inspect(&Query::One(waiter.name.clone())).await.unwrap_err();
        assert_eq!(env.store.acquire(&waiter).await.unwrap_err().kind(), ErrorKind::Unavailable);
        env.proxy.refuse(false);
        eventually("the store reconnects", || block_on(env.store.acquire(&waiter)).is_ok());
        assert_eq!(keys(&env.server, NAME), before, "{mode}");
        release(&env.store, &holder).await;
        release(&env.store, &hold(&env.store, &waiter).await).await;
        env.assert_nothing_left();
    }
}
