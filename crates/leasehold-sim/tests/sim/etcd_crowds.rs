//! Readers and permit claims of many processes in one long queue on etcd.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::{join_all, join3};
use leasehold::Mode::{self, Exclusive, Shared};
use leasehold::Released;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Claim, Held, Store, Ticket, Withdrawal, Woken};
use leasehold_sim::network::Direction::Down;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, pick, secs};
use leasehold_sim::stores::etcd::recording::{Origin, Step, record};
use leasehold_sim::stores::etcd::{Etcd, Version};
use leasehold_sim::{network, report, scripted};

use crate::claims::{claim, take};
use crate::goodput::{Clients, ONE_OF_THREE};
use crate::setup::{enqueue, holders, on_one};

const ORIGIN: Origin = Origin { version: Version::V3_5, revision: 1 };

fn start() -> Rc<Etcd> {
    report::set_tracing(false);
    Etcd::with_members(1)
}

fn waiter(mode: Mode) -> Claim {
    claim("a", secs(60)).with_mode(mode).with_renewals(true).with_queue(true)
}

/// Queues a claim, and starts and cancels its wait.
async fn queued(store: &dyn Store, mode: Mode) -> (Held, Ticket) {
    let claim = waiter(mode);
    let ticket = enqueue(store, &claim).await;
    assert!(store.wait_for_grant(&ticket).now_or_never().is_none());
    (Held::queued(&claim, ticket.session), ticket)
}

#[test]
fn departure_causes_no_more_events_if_more_processes_wait() {
    let events = |processes: usize| {
        let run = || {
            on_one(start, async move |_, process| {
                take(&*process.store, &waiter(Exclusive)).await;
                let others = join_all((0..processes).map(|_| Process::start(process.layout.clone()))).await;
                for other in &others {
                    other.run(async |other| drop(queued(&*other.store, ONE_OF_THREE).await)).await;
                }
                let (held, _) = queued(&*process.store, ONE_OF_THREE).await;
                sleep(ms(100)).await;
                assert_eq!(process.store.withdraw(&held).await.unwrap(), Withdrawal::Left);
            });
        };
        record(ORIGIN, run).iter().map(Step::events).sum::<usize>()
    };
    let (few, many) = (events(20), events(40));
    assert!((1..=few).contains(&many), "{few} and {many}");
}

#[test]
#[ignore = "takes a minute: scripts/test long"]
fn overloaded_semaphore_of_many_processes_stays_in_use() {
    let steps = record(ORIGIN, || {
        scripted(async {
            let clients = Clients::start(start(), 32, ONE_OF_THREE).await;
            let capacity = clients.capacity().await;
            let goodput = clients.goodput(capacity * 10, secs(1)).await;
            println!("{goodput} of {capacity} a second, with about {} callers", capacity * 31);
            assert!(goodput * 10 >= capacity * 8);
        });
    });
    let mut kinds = BTreeMap::<_, usize>::new();
    for step in &steps {
        *kinds.entry(step.kind()).or_default() += 1;
    }
    println!("{kinds:?}, and {} messages to watches", steps.iter().map(Step::events).sum::<usize>());
}

/// The keys ahead of a member leave in random order, some at once. It must enter exactly when the server says so.
fn enters_when_the_keys_ahead_have_left(modes: &'static [Mode], length: usize, has_events: bool) {
    on_one(start, async move |etcd, process| {
        let store = &*process.store;
        let mut ahead = vec![take(store, &waiter(Exclusive)).await];
        for _ in 0..length {
            let claim = waiter(pick(modes));
            ahead.push(Held::queued(&claim, enqueue(store, &claim).await.session));
        }
        let (own, ticket) = queued(store, modes[0]).await;
        sleep(ms(50)).await;
        if !has_events {
            etcd.mute_watches();
        }
        fastrand::shuffle(&mut ahead);
        while !holders(&*etcd, &own.name).contains(&own.id) {
            assert!(timeout_at(now().plus(ms(30)), store.wait_for_grant(&ticket)).await.is_none());
            let leaving = ahead.split_off(ahead.len().saturating_sub(pick(&[1, 1, 3, length / 2])));
            join_all(leaving.iter().map(|held| store.release(held))).await;
        }
        let limit = now().plus(if has_events { ms(50) } else { secs(9) });
        let woken = timeout_at(limit, store.wait_for_grant(&ticket)).await;
        assert!(matches!(woken, Some(Woken::Granted { .. })), "{woken:?} among {modes:?}");
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn member_far_from_the_head_enters_neither_early_nor_late() {
    const MIXED: [Mode; 3] =
        [ONE_OF_THREE, Mode::Permit { count: 2, of: 5 }, Mode::Permit { count: 1, of: 2 }];
    for modes in [&[ONE_OF_THREE][..], &[Shared], &[Shared, Exclusive, ONE_OF_THREE], &MIXED] {
        enters_when_the_keys_ahead_have_left(modes, 30, true);
        enters_when_the_keys_ahead_have_left(modes, 30, false);
    }
    enters_when_the_keys_ahead_have_left(&[ONE_OF_THREE], 130, true);
}

#[test]
fn member_far_from_the_head_enters_whichever_key_stays_ahead_of_it() {
    for stays in 20..30 {
        on_one(start, async move |_, process| {
            let store = &*process.store;
            let mut ahead = vec![take(store, &waiter(Exclusive)).await];
            for _ in 1..30 {
                let claim = waiter(ONE_OF_THREE);
                ahead.push(Held::queued(&claim, enqueue(store, &claim).await.session));
            }
            let (_, ticket) = queued(store, ONE_OF_THREE).await;
            sleep(ms(50)).await;
            ahead.remove(stays);
            join_all(ahead.iter().map(|held| store.release(held))).await;
            let woken = timeout_at(now().plus(ms(50)), store.wait_for_grant(&ticket)).await;
            assert!(matches!(woken, Some(Woken::Granted { .. })), "{woken:?} behind key {stays}");
        });
    }
}

#[test]
fn reader_behind_many_others_enters_promptly_after_many_writers() {
    on_one(start, async |_, process| {
        let store = &*process.store;
        let mut ahead = vec![take(store, &waiter(Exclusive)).await];
        for number in 0..130 {
            let claim = waiter(if number < 20 { Exclusive } else { Shared });
            ahead.push(Held::queued(&claim, enqueue(store, &claim).await.session));
        }
        let (_, ticket) = queued(store, Shared).await;
        sleep(ms(50)).await;
        for writer in &ahead[..=20] {
            store.release(writer).await.unwrap();
        }
        let woken = timeout_at(now().plus(ms(20)), store.wait_for_grant(&ticket)).await;
        assert!(matches!(woken, Some(Woken::Granted { .. })), "{woken:?}");
    });
}

#[test]
fn release_in_an_overloaded_queue_reports_whether_the_member_held_the_lock() {
    on_one(start, async |etcd, process| {
        let store = &*process.store;
        let first = take(store, &waiter(Exclusive)).await;
        let mut queue = Vec::new();
        for _ in 0..40 {
            queue.push(queued(store, ONE_OF_THREE).await.0);
        }
        // The next claim reads the queue, and its withdrawal shows the overload.
        sleep(ms(1100)).await;
        assert_eq!(store.withdraw(&queued(store, ONE_OF_THREE).await.0).await.unwrap(), Withdrawal::Left);
        for _ in 0..10 {
            let (held, ticket) = queued(store, ONE_OF_THREE).await;
            assert_eq!(ticket.ahead(), Some(41), "it has counted the keys");
            queue.push(held);
        }
        etcd.mute_watches();
        store.release(&first).await.unwrap();
        fastrand::shuffle(&mut queue);
        for held in &queue {
            let holds = holders(&*etcd, &held.name).contains(&held.id);
            assert_eq!(
                store.release(held).await.unwrap(),
                if holds { Released::Released } else { Released::HeldByOther }
            );
        }
        assert_eq!(etcd.keys(&first.name), [] as [std::vec::Vec<u8>; 0]);
    });
}

#[test]
fn slow_replies_narrow_a_rush_on_a_semaphore_and_other_locks_pass_it() {
    on_one(start, async |etcd, process| {
        let store = &*process.store;
        let first = take(store, &waiter(Exclusive)).await;
        let gate = network::connections(process.machine)[0];
        for expected in [32, 2] {
            // After prompt replies, the first rush is not narrowed.
            for _ in etcd.keys(&first.name).len()..35 {
                enqueue(store, &waiter(ONE_OF_THREE)).await;
            }
            let before = etcd.keys(&first.name).len();
            let other = claim(if expected == 2 { "b" } else { "c" }, secs(30)).with_renewals(true);
            gate.hold(Down);
            let rush = join_all((0..32).map(async |_| enqueue(store, &waiter(ONE_OF_THREE)).await));
            let observer = async {
                sleep(ms(300)).await;
                assert_eq!(
                    [etcd.keys(&first.name).len() - before, etcd.keys(&other.name).len()],
                    [expected, 1]
                );
                gate.open(Down);
            };
            join3(rush, take(store, &other), observer).await;
        }
    });
}
