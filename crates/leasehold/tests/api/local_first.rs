//! Hand-offs within a process (`Fairness::LocalFirst`): order, tokens, and behaviour under faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use futures_util::FutureExt;
use leasehold::admin::Asked;
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::testing::World;
use leasehold::{
    ErrorKind, Fairness, FencingToken, Guard, Locks, Loss, Mutex, NoneIfBusy, Released, Retry, Status, clock,
};
use leasehold_chaos::servers::RedisServer;

use crate::common::{in_time, memory, ms, started, until};
use crate::support::yielding::{Yielding, drop_after};

fn local(locks: &Locks, max: u32) -> Mutex {
    locks.mutex("a").fairness(Fairness::LocalFirst { max })
}

/// Excludes renewals, whose number depends on timing.
fn calls(store: &MemoryStore) -> u64 {
    [Verb::Acquire, Verb::Release].into_iter().map(|verb| store.calls(verb)).sum()
}

async fn until_free(locks: &Locks) {
    until("there is no holder or waiter", || async {
        let view = locks.show("a").await.unwrap();
        view.holder.is_none() && view.waiters == 0
    })
    .await;
}

async fn until_queued(locks: &Locks, waiters: u64) {
    until("the waiters are queued", || async { locks.show("a").await.unwrap().waiters == waiters }).await;
}

/// A waiter that has been polled once, and so has joined the queue.
fn waiter(mutex: &Mutex) -> impl Future<Output = leasehold::Result<Guard>> + use<> {
    let mutex = mutex.clone();
    started(async move { mutex.lock().await })
}

#[tokio::test]
async fn local_contention_costs_one_store_call_per_sixty_holds() {
    let (store, locks) = memory();
    let last = Arc::new(AtomicU64::new(0));
    let tasks: Vec<_> = (0..128)
        .map(|_| {
            let (mutex, last) = (local(&locks, 127), last.clone());
            tokio::spawn(async move {
                for _ in 0..100 {
                    let guard = mutex.lock().await.unwrap();
                    let token = guard.fencing_token().get();
                    assert!(last.swap(token, Ordering::SeqCst) < token);
                    // The memory store never yields, so let the other tasks queue up.
                    tokio::task::yield_now().await;
                    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    let calls = calls(&store);
    assert!(calls <= 128 * 100 / 60, "{calls} calls for {} holds", 128 * 100);
    until_free(&locks).await;
}

/// Two simulated processes with eight tasks each. Checks mutual exclusion and increasing tokens.
async fn contend(locks: [Locks; 2], fairness: [Fairness; 2], rounds: usize) {
    let inside = Arc::new(AtomicUsize::new(0));
    let last = Arc::new(AtomicU64::new(0));
    let tasks = locks.iter().zip(fairness).flat_map(|(locks, fairness)| {
        let (inside, last) = (&inside, &last);
        (0..8).map(move |_| {
            let (mutex, inside, last) = (locks.mutex("a").fairness(fairness), inside.clone(), last.clone());
            tokio::spawn(async move {
                for round in 0..rounds {
                    let guard = mutex.lock().await.unwrap();
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                    let before = last.swap(guard.fencing_token().get(), Ordering::SeqCst);
                    assert!(FencingToken::new(before) < guard.fencing_token());
                    tokio::task::yield_now().await;
                    assert_eq!(guard.status(), Status::Held);
                    inside.fetch_sub(1, Ordering::SeqCst);
                    if round % 2 == 0 {
                        assert_eq!(guard.unlock().await.unwrap(), Released::Released);
                    } // else: dropped
                }
            })
        })
    });
    for task in tasks.collect::<Vec<_>>() {
        task.await.unwrap();
    }
    until_free(&locks[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contending_processes_exclude_each_other_and_tokens_grow() {
    let (store, locks) = memory();
    let other = Locks::over(store.clone()).unwrap();
    let first = Fairness::LocalFirst { max: 3 };
    contend([locks.clone(), other.clone()], [first, first], 40).await;
    contend([locks, other], [first, Fairness::Fifo], 40).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis"]
async fn contending_processes_on_redis_exclude_each_other_and_tokens_grow() {
    let server = RedisServer::start();
    let one = leasehold::connect(&server.url()).await.unwrap();
    let two = leasehold::connect(&server.url()).await.unwrap();
    let first = Fairness::LocalFirst { max: 5 };
    contend([one.clone(), two.clone()], [first, first], 100).await;
    assert_remote_waiter_is_served(&one, &two).await;
}

/// With five local waiters, a waiter in another process gets the lock after two local hand-offs.
async fn assert_remote_waiter_is_served(here: &Locks, there: &Locks) {
    let mutex = local(here, 2);
    let guard = mutex.lock().await.unwrap();
    let order = Arc::new(std::sync::Mutex::new(Vec::new()));
    let wait = |mutex: Mutex, process: &'static str| {
        let order = order.clone();
        tokio::spawn(async move {
            let guard = mutex.lock().await.unwrap();
            order.lock().unwrap().push((process, guard.fencing_token(), guard.claim_id()));
            guard.unlock().await.unwrap();
        })
    };
    let mut tasks: Vec<_> = (0..5).map(|_| wait(mutex.clone(), "here")).collect();
    tasks.push(wait(there.mutex("a"), "there"));
    until_queued(here, 1).await;
    let (first, token) = (guard.claim_id(), guard.fencing_token().get());
    let seen = here.show("a").await.unwrap();
    assert_eq!(seen.holder.unwrap().token, Some(guard.fencing_token()));
    // A store that reports the last token of a held lock must include the reserved block.
    assert!(seen.last_token.is_none_or(|last| last.get() >= token + 2), "{:?}", seen.last_token);
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    for task in tasks {
        task.await.unwrap();
    }
    let order = order.lock().unwrap().clone();
    let process: Vec<_> = order.iter().map(|(process, ..)| *process).collect();
    assert_eq!(process, ["here", "here", "there", "here", "here", "here"]);
    let block: Vec<_> = order[..2].iter().map(|(_, token, id)| (token.get(), *id)).collect();
    assert_eq!(block, [(token + 1, first), (token + 2, first)]);
    assert!(order.is_sorted_by(|one, next| one.1 < next.1), "{order:?}");
    assert_ne!(order[3].2, first);
    until_free(here).await;
}

#[tokio::test]
async fn other_processes_get_the_lock_after_max_hand_offs() {
    let (store, locks) = memory();
    assert_remote_waiter_is_served(&locks, &Locks::over(store).unwrap()).await;
}

#[tokio::test]
async fn no_local_hand_off_between_different_options() {
    let (store, locks) = memory();
    let mutex = local(&locks, 9);
    let one = locks.mutex("a");
    let others: [Mutex; 6] = [
        one.clone(),
        local(&locks, 9).label("other"),
        local(&locks, 9).ttl(ms(20_000)),
        local(&locks, 9).max_hold(ms(20_000)),
        local(&locks, 8),
        local(&locks, 9).renew(false),
    ];
    for other in others {
        let guard = mutex.lock().await.unwrap();
        let id = guard.claim_id();
        let waiting = waiter(&other);
        guard.unlock().await.unwrap();
        assert_ne!(waiting.await.unwrap().claim_id(), id, "{other:?}");
    }
    // Options that only affect waiting may differ.
    let guard = mutex.lock().await.unwrap();
    let (id, before) = (guard.claim_id(), calls(&store));
    let waiting = waiter(&local(&locks, 9).retry(Retry::constant(ms(5))).max_wait(ms(9_000)).max_queue(1));
    guard.unlock().await.unwrap();
    let guard = waiting.await.unwrap();
    assert_eq!((guard.claim_id(), calls(&store)), (id, before));
    // Without renewal, or with `max: 0`, every waiter queues at the store.
    for mutex in [local(&locks, 9).renew(false).ttl(ms(21_000)), local(&locks, 0)] {
        drop(mutex.try_lock().await.none_if_busy().unwrap());
        let first = waiter(&mutex);
        let second = waiter(&mutex);
        until_queued(&locks, 2).await;
        drop((first, second));
        until_queued(&locks, 0).await;
    }
}

#[tokio::test]
async fn try_lock_and_timed_out_waiters_get_no_local_hand_off() {
    let (store, locks) = memory();
    let mutex = local(&locks, 9);
    let guard = mutex.lock().await.unwrap();
    let id = guard.claim_id();
    let waiting = waiter(&mutex);
    assert!(mutex.lock_for(ms(20)).await.none_if_busy().unwrap().is_none());
    let few = mutex.clone().retry(Retry::constant(ms(5)).at_most(3));
    assert_eq!(few.lock().await.unwrap_err().kind(), ErrorKind::Busy);
    assert_eq!(store.calls(Verb::Acquire), 1, "the waiters queued locally");
    guard.unlock().await.unwrap();
    // The lock is reserved for the waiter.
    assert!(mutex.try_lock().await.none_if_busy().unwrap().is_none());
    let guard = waiting.await.unwrap();
    assert_eq!(guard.claim_id(), id);
    guard.unlock().await.unwrap();
    let tried = mutex.try_lock().await.unwrap();
    let id = tried.claim_id();
    let waiting = waiter(&mutex);
    tried.unlock().await.unwrap();
    assert_ne!(waiting.await.unwrap().claim_id(), id, "a lock from try_lock is not handed off locally");
}

#[tokio::test]
async fn logging_a_long_local_wait_does_not_shorten_it() {
    let world = World::new();
    // One retry, after a minute. The wait is logged after 10, 20 and 40 seconds.
    let mutex = local(&world.locks(), 9).retry(Retry::constant(ms(60_000)).at_most(1));
    let _held = mutex.lock().await.unwrap();
    let start = world.now();
    let error = world.until(mutex.lock()).await.unwrap_err();
    assert_eq!((error.kind(), world.now().since(start)), (ErrorKind::Busy, ms(60_000)));
}

#[tokio::test]
async fn previous_holder_does_not_see_a_release_request_to_the_next() {
    let (_store, locks) = memory();
    let mutex = local(&locks, 9);
    let first = mutex.lock().await.unwrap();
    let asked = first.asked();
    let waiting = waiter(&mutex);
    first.unlock().await.unwrap();
    let second = waiting.await.unwrap();
    assert!(matches!(locks.ask("a", "the month is over").await.unwrap(), Asked::Asked(_)));
    assert_eq!(second.asked().await.why(), "the month is over");
    assert!(clock::timeout_at(clock::now().plus(ms(50)), asked).await.is_none());
}

#[tokio::test]
async fn task_cancelled_at_any_await_blocks_no_other() {
    let store = Arc::new(MemoryStore::new());
    let locks = Locks::over(Yielding::over(&store)).unwrap();
    let mutex = local(&locks, 2);
    let cycle = || async {
        let guard = mutex.lock().await.unwrap();
        tokio::task::yield_now().await;
        let _ = guard.unlock().await.unwrap();
    };
    let dropping = || async {
        let guard = mutex.lock().await.unwrap();
        tokio::task::yield_now().await;
        drop(guard);
    };
    for polls in 0..24 {
        for others in 0..12 {
            // Cancel a task at the head of the local queue, then one in the middle.
            tokio::join!(drop_after(polls, cycle()), cycle(), drop_after(others, dropping()), cycle());
            tokio::join!(dropping(), drop_after(polls, cycle()), drop_after(others, cycle()), dropping());
            tokio::join!(drop_after(polls, cycle()), drop_after(others, cycle()));
            until_free(&locks).await;
        }
    }
}

#[tokio::test]
async fn next_waiter_queues_at_the_store_when_the_head_is_cancelled() {
    let (store, locks) = memory();
    let there = Locks::over(store).unwrap().mutex("a").lock().await.unwrap();
    let mutex = local(&locks, 9);
    let (head, next) = (waiter(&mutex), waiter(&mutex));
    let head_id = || async { locks.show("a").await.unwrap().queue.first().map(|waiter| waiter.id) };
    until_queued(&locks, 1).await;
    let first = head_id().await;
    drop(head);
    let next = started(next);
    until("the next waiter is queued", || async { head_id().await.is_some_and(|id| Some(id) != first) })
        .await;
    until_queued(&locks, 1).await;
    there.unlock().await.unwrap();
    let guard = next.await.unwrap();
    assert_ne!(Some(guard.claim_id()), first);
}

#[tokio::test]
async fn hand_off_to_a_cancelled_waiter_moves_on_to_the_next() {
    let (store, locks) = memory();
    let mutex = local(&locks, 9);
    let guard = mutex.lock().await.unwrap();
    let (id, before) = (guard.claim_id(), calls(&store));
    let mut waiting: Vec<_> = (0..4).map(|_| waiter(&mutex)).collect();
    drop(waiting.remove(1));
    drop(guard);
    drop(waiting.remove(0));
    let outcome = waiting.remove(0).await.unwrap();
    assert_eq!((outcome.claim_id(), calls(&store)), (id, before), "no call to the store");
    drop(outcome);
    drop(waiting);
    until_free(&locks).await;
    assert_eq!(store.calls(Verb::Release), 1);
}

#[tokio::test]
async fn lost_lock_is_not_handed_off() {
    let (store, locks) = memory();
    let mutex = local(&locks, 9).ttl(ms(5_000));
    for unlocked in [true, false] {
        let guard = mutex.lock().await.unwrap();
        let (id, token) = (guard.claim_id(), guard.fencing_token());
        let waiting = waiter(&mutex);
        store.forget_everything();
        assert_eq!(guard.lost().await, Loss::Removed);
        if unlocked {
            assert_eq!(guard.unlock().await.unwrap(), Released::NotHeld);
        } else {
            drop(guard);
        }
        let next = waiting.await.unwrap();
        assert!(next.claim_id() != id && next.fencing_token() > token);
        assert_eq!((next.status(), next.unlock().await.unwrap()), (Status::Held, Released::Released));
    }
}

#[tokio::test]
async fn unsure_lock_is_released_to_the_store() {
    let world = World::new();
    let (store, locks) = (world.store(), world.locks());
    let mutex = local(&locks, 9).ttl(ms(2_000));
    let guard = mutex.lock().await.unwrap();
    let id = guard.claim_id();
    let waiting = waiter(&mutex);
    store.inject(Verb::Renew, std::iter::repeat_n(Fault::LoseRequest, 1000));
    world.advance(ms(1_500)).await;
    assert_eq!(guard.status(), Status::Unsure);
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    assert_ne!(world.until(waiting).await.unwrap().claim_id(), id);
}

#[tokio::test]
async fn renewal_continues_across_hand_offs() {
    let world = World::new();
    let (store, locks) = (world.store(), world.locks());
    let mutex = local(&locks, 900_000).ttl(ms(2_000));
    let deadline = world.now().plus(ms(8_000));
    let tasks: Vec<_> = (0..4)
        .map(|_| {
            let (mutex, time) = (mutex.clone(), locks.clock().clone());
            tokio::spawn(async move {
                let mut seen = Vec::new();
                while time.now() < deadline {
                    let guard = mutex.lock().await.unwrap();
                    // At this rate the token block grows until one claim outlives its TTL.
                    time.sleep(ms(5)).await;
                    assert_eq!(guard.status(), Status::Held);
                    seen.push((guard.fencing_token(), guard.claim_id(), time.now()));
                    guard.unlock().await.unwrap();
                }
                seen
            })
        })
        .collect();
    world.advance(ms(8_000)).await;
    let mut seen = Vec::new();
    for task in tasks {
        seen.extend(world.until(task).await.unwrap());
    }
    seen.sort_by_key(|(token, ..)| *token);
    let longest =
        seen.chunk_by(|one, next| one.1 == next.1).map(|claim| claim[claim.len() - 1].2.since(claim[0].2));
    let longest = longest.max().unwrap();
    assert!(longest > ms(2_400), "the longest claim lasted {longest:?}, in {} holds", seen.len());
    assert!(store.calls(Verb::Renew) >= 10, "{} renewals", store.calls(Verb::Renew));
    // Renewal also continues for a holder that keeps the lock after a hand-off.
    let guard = mutex.lock().await.unwrap();
    let waiting = waiter(&mutex);
    guard.unlock().await.unwrap();
    let guard = waiting.await.unwrap();
    for _ in 0..15 {
        world.until(guard.changed()).await;
        assert_eq!(guard.status(), Status::Held);
    }
}

#[tokio::test]
async fn max_hold_applies_to_each_holder_separately() {
    let world = World::new();
    let mutex = local(&world.locks(), 16).ttl(ms(700)).max_hold(ms(700));
    let mut guard = mutex.lock().await.unwrap();
    let (id, start) = (guard.claim_id(), world.now());
    for _ in 0..16 {
        let waiting = waiter(&mutex);
        world.until(guard.changed()).await;
        assert_eq!(guard.status(), Status::Held);
        guard.unlock().await.unwrap();
        guard = waiting.await.unwrap();
        assert_eq!(guard.claim_id(), id);
    }
    let all = world.now().since(start);
    assert!(all > ms(700), "the holds together must exceed max_hold: {all:?}");
    assert_eq!(world.until(guard.lost()).await, Loss::MaxHold);
}

#[tokio::test]
async fn loss_is_reported_only_to_the_current_holder() {
    let (store, locks) = memory();
    let mutex = local(&locks, 9).ttl(ms(3_000));
    let first = mutex.lock().await.unwrap();
    // The order matters: a renewal may happen in between.
    let (known_end, lost) = (first.valid_until(), first.lost());
    let waiting = waiter(&mutex);
    first.unlock().await.unwrap();
    let second = waiting.await.unwrap();
    store.forget_everything();
    let lost = tokio::spawn(async move { (lost.await, clock::now()) });
    assert_eq!(second.lost().await, Loss::Removed);
    let (loss, when) = lost.await.unwrap();
    assert_eq!(loss, Loss::Expired);
    assert!(when >= known_end, "reported before the lease would have expired");
}

#[tokio::test]
async fn unpolled_waiter_blocks_other_processes_for_one_lease() {
    let world = World::new();
    let locks = world.locks();
    let mutex = local(&locks, 9).ttl(ms(300));
    let guard = mutex.lock().await.unwrap();
    let id = guard.claim_id();
    let unpolled = waiter(&mutex);
    let there = world.locks().mutex("a");
    guard.unlock().await.unwrap();
    let other = world.until(there.lock_for(ms(400))).await.expect("the lease expires");
    other.unlock().await.unwrap();
    // The unpolled waiter gets a new grant, not the expired one.
    let guard = world.until(unpolled).await.unwrap();
    assert!(guard.claim_id() != id && guard.status() == Status::Held);
}

#[tokio::test]
async fn leaked_lock_is_not_handed_off() {
    let store = Yielding::over(&Arc::new(MemoryStore::new()));
    let locks = Locks::over(store.clone()).unwrap();
    let mutex = local(&locks, 9).ttl(ms(2_000));
    let guard = mutex.lock().await.unwrap();
    let id = guard.claim_id();
    let waiting = waiter(&mutex);
    guard.leak().await.unwrap();
    assert_eq!(locks.show("a").await.unwrap().holder.unwrap().id, Some(id));
    let guard = waiting.await.unwrap();
    assert_ne!(guard.claim_id(), id);
    // The same holds for a cancelled `leak`, which has already stopped renewal.
    let (id, waiting) = (guard.claim_id(), waiter(&mutex));
    store.silent.store(true, Ordering::SeqCst);
    drop(started(guard.leak()));
    store.silent.store(false, Ordering::SeqCst);
    assert_ne!(waiting.await.unwrap().claim_id(), id);
}

#[tokio::test]
async fn outage_fails_new_callers_but_not_waiters() {
    let store = Arc::new(MemoryStore::new());
    let locks = Locks::over(Yielding::over(&store)).unwrap();
    let mutex = local(&locks, 1);
    store.inject(Verb::Acquire, [Fault::Refuse]);
    let callers: Vec<_> = (0..3).map(|_| waiter(&mutex)).collect();
    for caller in callers {
        assert_eq!(caller.await.unwrap_err().kind(), ErrorKind::Unavailable);
    }
    assert_eq!(store.calls(Verb::Acquire), 1, "one failed request fails them all");
    let guard = mutex.lock().await.unwrap();
    let (one, two) = (waiter(&mutex), waiter(&mutex));
    store.inject(Verb::Acquire, [Fault::Refuse, Fault::LoseRequest, Fault::Refuse]);
    guard.unlock().await.unwrap();
    one.await.unwrap().unlock().await.unwrap();
    two.await.unwrap().unlock().await.unwrap();
    // Every caller gets a permanent error.
    let bad = mutex.ttl(ms(1));
    let (one, two) = (bad.lock(), bad.lock());
    let (one, two) = tokio::join!(one, two);
    assert_eq!((one.unwrap_err().kind(), two.unwrap_err().kind()), (ErrorKind::Invalid, ErrorKind::Invalid));
}

#[tokio::test]
async fn waiter_whose_policy_ends_before_a_release_succeeds_fails_alone() {
    let world = World::new();
    let mutex = local(&world.locks(), 1);
    let (first, second) = (mutex.lock().await.unwrap(), waiter(&mutex));
    let (hurried, patient) =
        (waiter(&mutex.clone().retry(Retry::constant(ms(1)).at_most(1))), waiter(&mutex));
    drop(first);
    world.store().inject(Verb::Release, [Fault::Refuse; 6]);
    drop(second.await.unwrap());
    let (hurried, patient) = world.until(async { tokio::join!(hurried, patient) }).await;
    assert!(hurried.unwrap_err().to_string().contains("earlier release"));
    patient.unwrap().unlock().await.unwrap();
}

#[tokio::test]
async fn local_waiter_that_times_out_gets_busy() {
    let store = Yielding::over(&Arc::new(MemoryStore::new()));
    let locks = Locks::over(store.clone()).unwrap();
    let mutex = local(&locks, 1);
    let guard = mutex.lock().await.unwrap();
    let one = waiter(&mutex);
    let two = started(mutex.lock_for(ms(200)).map(NoneIfBusy::none_if_busy));
    guard.unlock().await.unwrap();
    store.silent.store(true, Ordering::SeqCst);
    one.await.unwrap().unlock().await.unwrap();
    assert!(two.await.unwrap().is_none(), "the store did not reply, but the lock was busy before");
    let unanswered = mutex.lock_for(ms(50)).await.none_if_busy().unwrap_err();
    assert_eq!(unanswered.kind(), ErrorKind::Unknown);
}

#[tokio::test]
async fn run_works_with_local_hand_offs() {
    let (store, locks) = memory();
    let mutex = local(&locks, 9);
    let mut tokens = Vec::new();
    for _ in 0..5 {
        tokens.push(mutex.run(async |held| held.fencing_token().get()).await.unwrap());
    }
    assert!(tokens.is_sorted_by(|one, next| one < next));
    let before = store.calls(Verb::Acquire);
    let (one, two) = tokio::join!(
        mutex.run(async |held| {
            tokio::task::yield_now().await;
            held.extend(ms(90_000)).await.unwrap();
            held.claim_id()
        }),
        mutex.run(async |held| {
            assert!(held.remaining() > ms(80_000) && held.ttl().await.unwrap() > ms(80_000));
            held.claim_id()
        })
    );
    assert_eq!((one.unwrap(), store.calls(Verb::Acquire)), (two.unwrap(), before + 1));
}

#[test]
fn blocking_threads_hand_off_locally() {
    let (store, locks) = memory();
    let locks = leasehold::blocking::Locks::from(locks);
    let inside = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mutex = locks.mutex("a").fairness(Fairness::LocalFirst { max: 100 });
                for _ in 0..50 {
                    let guard = mutex.lock().unwrap();
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0);
                    // Let the other threads queue up.
                    pollster::block_on(clock::sleep(ms(1)));
                    inside.fetch_sub(1, Ordering::SeqCst);
                    assert_eq!(guard.unlock().unwrap(), Released::Released);
                }
            });
        }
    });
    assert!(store.calls(Verb::Release) < 400, "{} releases of 400 holds", store.calls(Verb::Release));
}

#[tokio::test]
async fn owner_waiting_for_itself_is_a_deadlock() {
    let (_store, locks) = memory();
    let owner = leasehold::Owner::new("transfer");
    let mutex = local(&locks, 10).owner(&owner).deadlock_after(ms(50));
    let _guard = mutex.lock().await.unwrap();
    let again = in_time("the deadlock error", mutex.lock()).await;
    assert_eq!(again.unwrap_err().kind(), ErrorKind::Deadlock);
}

#[tokio::test]
async fn handle_carries_the_guards_token_after_a_local_hand_off() {
    let (store, locks) = memory();
    let mutex = local(&locks, 10);
    let first = mutex.lock().await.unwrap();
    let next = waiter(&mutex);
    first.unlock().await.unwrap();
    let guard = next.await.unwrap();
    let (token, calls_before) = (guard.fencing_token(), store.calls(Verb::Acquire));
    assert_eq!(calls_before, 1, "the hand-off was local");
    let text = guard.hand_over().await.unwrap().to_string();
    // Another process takes over.
    let handle: leasehold::admin::Handle = text.parse().unwrap();
    assert_eq!(handle.fencing_token(), token);
    let there = Locks::over(store.clone()).unwrap();
    assert!(matches!(there.renew(&handle, ms(60_000)).await.unwrap(), leasehold::store::Renewal::Renewed(_)));
    assert_eq!(there.release(&handle).await.unwrap(), Released::Released);
    assert!(there.mutex("a").lock().await.unwrap().fencing_token() > token);
}
