//! A grant that arrives when its caller has left, has paused, or can no longer use it.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Acquired, Claim, Held, Store, Withdrawal};
use leasehold::{Error, ErrorKind, Fairness, Locks, NoneIfBusy, Released, Result};
use leasehold_sim::backend::{Backend as _, Layout};
use leasehold_sim::checks::Belief;
use leasehold_sim::network::Direction::Down;
use leasehold_sim::network::Fate::{Delivered, Refused, Slow, SlowReply};
use leasehold_sim::network::{connections, script};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::memory::Memory;
use leasehold_sim::stores::redis::{Cluster, Redis, Sentinel, slot_of};
use leasehold_sim::{report, scripted, scripted_with_preemption};

use crate::claims::{claim, nodes, on, quorum, take};
use crate::etcd::{name, step};
use crate::hooked::{Hooked, Hooks};
use crate::setup::{enqueue, holders, on_memory, on_one, on_one_without_grace};
use crate::timed_calls::{Fleet, holding_back, served_and_busy};

const TTL: Duration = secs(10);

#[test]
fn withdrawal_that_a_release_overlaps_grants_nothing() {
    on_one(Redis::start, async |redis, process| {
        let other = Process::start(process.layout.clone()).await;
        let holder = take(&*other.store, &claim("a", TTL)).await;
        let queued = async || {
            let mine = claim("a", TTL).with_queue(true);
            Held::queued(&mine, enqueue(&*process.store, &mine).await.session)
        };
        // The first withdrawal loads its script.
        assert_eq!(process.store.withdraw(&queued().await).await.unwrap(), Withdrawal::Left);
        let waiter = queued().await;
        // The waiter withdraws before it hears of the hand-off.
        let connection = connections(process.machine)[0];
        connection.hold(Down);
        other.store.release(&holder).await.unwrap();
        let mut withdrawal = process.store.withdraw(&waiter);
        step(&mut withdrawal).await;
        connection.open(Down);
        assert_eq!(process.store.release(&waiter).await.unwrap(), Released::Released);
        assert!(withdrawal.await.unwrap_err().needs_new_claim());
        assert_eq!(holders(&*redis, &name()), []);
    });
}

/// Another claim has had the lock in between, with a larger token.
#[test]
fn withdrawal_does_not_grant_a_released_hold_that_a_failover_brings_back() {
    on_one_without_grace(Sentinel::start, async |sentinel, process| {
        let other = Process::start(process.layout.clone()).await;
        let mine = claim("a", TTL).with_queue(true);
        let first = take(&*process.store, &mine).await;
        sentinel.shard.synchronise();
        sentinel.shard.stall_replication();
        process.store.release(&first).await.unwrap();
        take(&*other.store, &claim("a", TTL)).await;
        let waiter = Held::queued(&mine, enqueue(&*process.store, &mine).await.session);
        sentinel.promote(1);
        sentinel.demote();
        sentinel.announce();
        sleep(secs(1)).await;
        assert_eq!(holders(&*sentinel, &name()), [mine.id]);
        assert!(process.store.withdraw(&waiter).await.unwrap_err().needs_new_claim());
        process.store.release(&waiter).await.unwrap();
        assert_eq!(holders(&*sentinel, &name()), []);
    });
}

/// Applies the first claim, but tells its caller to take a new id.
#[derive(Debug)]
struct RetiringFirstId(Arc<dyn Store>, AtomicBool);

#[async_trait]
impl Hooks for RetiringFirstId {
    fn inner(&self) -> &dyn Store {
        &*self.0
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        let reply = self.0.acquire(claim).await;
        if self.1.swap(true, Ordering::Relaxed) {
            return reply;
        }
        Err(Error::new(ErrorKind::Unknown, "a release may be on its way").with_new_claim())
    }
}

#[test]
fn try_lock_does_not_find_the_lock_busy_with_its_own_former_id() {
    for release in [Slow(ms(500)), Refused] {
        on_memory(async move |memory, process| {
            let store = Hooked(RetiringFirstId(process.store.clone(), AtomicBool::new(false)));
            let locks = Locks::over(Arc::new(store)).unwrap();
            script(memory.machine, [Delivered, release]);
            let outcome = locks.mutex("a").try_lock().await.none_if_busy();
            if release == Refused {
                assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Unknown);
            } else {
                let guard = outcome.unwrap().expect("nobody else wants the lock");
                assert_eq!(holders(&*memory, &name()), [guard.claim_id()]);
            }
            sleep(secs(2)).await;
            assert_eq!(holders(&*memory, &name()), []);
        });
    }
}

/// Lets each withdrawal find that `holder` has handed the lock over, with only `left` of the lease.
#[derive(Debug)]
struct UnnoticedHandOff {
    store: Arc<dyn Store>,
    holder: Held,
    left: Duration,
}

#[async_trait]
impl Hooks for UnnoticedHandOff {
    fn inner(&self) -> &dyn Store {
        &*self.store
    }
    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.store.release(&self.holder).await?;
        let Withdrawal::Granted(mut grant) = self.store.withdraw(held).await? else { panic!("no hand-off") };
        grant.ttl = grant.ttl.min(self.left);
        Ok(Withdrawal::Granted(grant))
    }
}

#[test]
fn waiter_that_gives_up_takes_a_hand_off_only_if_enough_of_its_lease_is_left() {
    for (left, is_taken) in [(TTL / 2, true), (TTL / 4, false)] {
        on_memory(async move |memory, process| {
            let holder = take(&*process.store, &claim("a", TTL)).await;
            let store = Hooked(UnnoticedHandOff { store: process.store.clone(), holder, left });
            let locks = Locks::over(Arc::new(store)).unwrap();
            let guard = locks.mutex("a").ttl(TTL).lock_for(secs(1)).await.none_if_busy().unwrap();
            assert_eq!(guard.is_some(), is_taken);
            sleep(ms(100)).await;
            assert_eq!(holders(&*memory, &name()), Vec::from_iter(guard.map(|guard| guard.claim_id())));
        });
    }
}

/// Pauses a process past the limits of its held-back callers, and frees the lock meanwhile. Returns how many are
/// served.
fn served_after_a_pause(pause_at: u64) -> usize {
    let served = Rc::new(Cell::new(0));
    let count = served.clone();
    holding_back(async move {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let turns = fleet.take_turns(pause_at).await;
        let pause = async {
            fleet.sleep_until(pause_at).await;
            let paused = fleet.processes[0].machine;
            paused.pause(ms(600));
            drop(turns);
            // Its callers run before it has read the message about the hand-off.
            let gates = connections(paused);
            for gate in &gates {
                gate.hold(Down);
            }
            sleep(ms(605)).await;
            for gate in &gates {
                gate.open(Down);
            }
        };
        let calls = join_all((0..pause_at).step_by(20).map(|at| fleet.call(0, at, 200, 1)));
        count.set(served_and_busy(&join(calls, pause).await.0).0);
        sleep(ms(200)).await;
        assert!(fleet.call(0, fleet.now(), 100, 0).await.token().is_some(), "a claim was left behind");
    });
    served.get()
}

/// Only a caller that has heard nothing from the store waits for the claim, which depends on when the pause begins.
#[test]
fn shared_claim_that_is_granted_during_a_pause_serves_a_caller_or_is_released() {
    let served = [620, 670, 720, 780].map(served_after_a_pause);
    assert!(served.iter().any(|count| *count > 0), "{served:?}");
}

/// The waiter must leave between two steps of the holder's thread, so this tries many schedules.
#[test]
fn lock_is_released_if_its_last_local_waiter_leaves_during_the_hand_off() {
    let script = async |memory: Rc<Memory>, process: Rc<Process>| {
        report::set_tracing(false);
        let mutex = process.locks.mutex("a").fairness(Fairness::LocalFirst { max: 8 });
        let mut served = 0;
        for round in 0..100 {
            let guard = mutex.lock().await.unwrap();
            let believed = Belief::of(&guard, &process.layout).grant();
            let (mutex, end) = (mutex.clone(), now().plus(ms(20)));
            let waiter =
                process.run(async move |_| timeout_at(end, mutex.lock()).await.map(Result::unwrap).is_some());
            sleep(end.since(now())).await;
            drop(believed);
            if round % 2 == 0 {
                assert_eq!(guard.unlock().await.unwrap(), Released::Released);
            } else {
                drop(guard);
            }
            served += u32::from(waiter.await);
            sleep(ms(50)).await;
            assert_eq!(holders(&*memory, &name()), [], "round {round}");
        }
        assert!((1..100).contains(&served), "the two did not race: {served}");
    };
    scripted_with_preemption(async move {
        let [memory] = nodes();
        on(Layout::Node(0), async move |process| script(memory, process).await).await;
    });
}

#[test]
fn majority_that_is_counted_after_the_lease_grants_nothing() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            let mine = claim("a", TTL);
            let mut call = process.store.acquire(&mine);
            assert!((&mut call).now_or_never().is_none());
            sleep(Duration::from_micros(100)).await;
            // The replies wait until the client's margin for drift has ended the lease. The nodes still have it.
            process.machine.pause(TTL.saturating_sub(ms(50)));
            let error = call.await.unwrap_err();
            assert!(
                error.kind() == ErrorKind::Unknown && error.to_string().contains("too slowly"),
                "{error}"
            );
            sleep(ms(20)).await;
            assert!(nodes.iter().all(|node| node.holds(&name()).is_empty()));
        })
        .await;
    });
}

#[test]
fn majority_that_is_counted_after_a_release_grants_nothing() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            for node in &nodes {
                script(node.machine, [SlowReply(ms(20))]);
            }
            let mine = claim("a", TTL);
            let (held, mut call) = (Held::unanswered(&mine), pin!(process.store.acquire(&mine)));
            assert!((&mut call).now_or_never().is_none());
            sleep(ms(10)).await;
            let (released, reply) = join(process.store.release(&held), call).await;
            released.unwrap();
            assert!(reply.unwrap_err().needs_new_claim());
            sleep(ms(100)).await;
            assert!(nodes.iter().all(|node| node.holds(&name()).is_empty()));
        })
        .await;
    });
}

/// The slot's new node does not have the claim's tombstone yet.
#[test]
fn released_claim_does_not_follow_a_redirect_into_a_migrating_slot() {
    on_one(Cluster::start, async |cluster, process| {
        let (store, slot) = (&*process.store, slot_of(b"a"));
        take(store, &claim("a", secs(60))).await;
        let [first, second, late] = [(); 3].map(|()| claim("a", secs(60)).with_queue(true));
        let other = Process::start(process.layout.clone()).await;
        for waiter in [first.clone(), second.clone()] {
            other.run(async move |other| drop(enqueue(&*other.store, &waiter).await)).await;
        }
        let mut asking = store.acquire(&late);
        assert!((&mut asking).now_or_never().is_none());
        sleep(ms(50)).await;
        store.release(&Held::unanswered(&late)).await.unwrap();
        let migration = cluster.begin_move(slot, (cluster.shard_of(slot) + 1) % 3);
        cluster.move_keys(migration, |key| !key.contains(":gone:"));
        assert!(asking.await.is_err());
        cluster.move_keys(migration, |_| true);
        cluster.end_move(migration).await;
        assert_eq!(cluster.waiters(&late.name), [first.id, second.id]);
    });
}
