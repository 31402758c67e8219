//! Waiters that give up on etcd, and what a rush costs.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::Mode::{self, Exclusive, Shared};
use leasehold::admin::Query;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Claim, Held, Store, Withdrawal, Woken};
use leasehold_sim::backend::Backend as _;
use leasehold_sim::network::Direction::Down;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::etcd::recording::{Origin, Step, record};
use leasehold_sim::stores::etcd::{Etcd, Version};
use leasehold_sim::{network, report, scripted};

use crate::claims::{claim, take};
use crate::goodput::{Clients, ONE_OF_THREE};
use crate::setup::{enqueue, holders, on_one};

fn start() -> Rc<Etcd> {
    Etcd::with_members(1)
}

fn waiter(mode: Mode) -> Claim {
    claim("a", secs(60)).with_mode(mode).with_renewals(true).with_queue(true)
}

/// Queues a claim, and starts and cancels its wait.
async fn queued(store: &dyn Store, mode: Mode) -> Held {
    let claim = waiter(mode);
    let ticket = enqueue(store, &claim).await;
    assert!(store.wait_for_grant(&ticket).now_or_never().is_none());
    Held::queued(&claim, ticket.session)
}

fn rush(mode: Mode) {
    scripted(async move {
        let clients = Clients::start(start(), 8, mode).await;
        let capacity = clients.capacity().await;
        let goodput = clients.goodput(capacity * 10, ms(150)).await;
        assert!(goodput * 10 >= capacity * 9, "{goodput} of {capacity}");
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn mutex_keeps_its_capacity() {
    rush(Exclusive);
}

#[test]
#[ignore = "needs cpu-time"]
fn semaphore_keeps_its_capacity() {
    rush(ONE_OF_THREE);
}

/// Withdraws all claims of a queue from the back, after `released` of them have left its head unnoticed.
fn withdraw_all(modes: Vec<Mode>, released: usize) {
    on_one(start, async move |etcd, process| {
        let store = &*process.store;
        let mut queue = vec![take(store, &waiter(Exclusive)).await];
        for mode in modes {
            queue.push(queued(store, mode).await);
        }
        sleep(ms(50)).await;
        etcd.mute_watches();
        for held in queue.drain(..=released) {
            store.release(&held).await.unwrap();
        }
        let name = &queue[0].name;
        let expected = holders(&*etcd, name);
        for held in queue.iter().rev() {
            let is_granted = matches!(store.withdraw(held).await.unwrap(), Withdrawal::Granted(_));
            assert_eq!(is_granted, expected.contains(&held.id), "{held:?}");
        }
        assert!(matches!(store.withdraw(&queue[0]).await, Ok(Withdrawal::Granted(_))), "it is repeated");
        assert_eq!((holders(&*etcd, name), etcd.waiters(name)), (expected, Vec::new()));
    });
}

#[test]
fn withdrawal_removes_exactly_the_claims_that_still_wait() {
    let one_of = |of| Mode::Permit { count: 1, of };
    withdraw_all(vec![Exclusive; 3], 0);
    withdraw_all(vec![Exclusive; 40], 37);
    withdraw_all(vec![Shared, Shared, Exclusive, Shared], 0);
    withdraw_all(vec![ONE_OF_THREE; 8], 2);
    withdraw_all(vec![ONE_OF_THREE; 56], 50);
    withdraw_all(vec![one_of(9), one_of(9), one_of(2), one_of(9)], 0);
    for of in [24, 25] {
        withdraw_all(vec![one_of(of); 28], 1);
    }
}

#[test]
fn waiter_behind_others_leaves_in_one_round_trip_although_the_holders_have_changed() {
    on_one(start, async |etcd, process| {
        let store = &*process.store;
        let held = join_all((0..3).map(async |_| take(store, &waiter(ONE_OF_THREE)).await)).await;
        join_all((0..3).map(|_| queued(store, ONE_OF_THREE))).await;
        let last = queued(store, ONE_OF_THREE).await;
        sleep(ms(50)).await;
        etcd.mute_watches();
        join_all(held.iter().map(|held| store.release(held))).await;
        network::set_distance(process.machine, etcd.servers()[0], ms(20));
        let began = now();
        assert_eq!(store.withdraw(&last).await.unwrap(), Withdrawal::Left);
        assert!(now().since(began) < ms(60));
    });
}

/// In a crowd, this is how most permit claims time out, and a search of the queue holds up all of etcd's writes.
#[test]
fn member_whose_key_is_kept_although_it_waits_leaves_without_a_search() {
    let searches = |withdraws: bool| {
        let run = || {
            on_one(start, async move |etcd, process| {
                let store = &*process.store;
                let mut ahead = Vec::new();
                for _ in 0..3 {
                    ahead.push(take(store, &waiter(ONE_OF_THREE)).await);
                }
                for _ in 0..27 {
                    let claim = waiter(ONE_OF_THREE);
                    ahead.push(Held::queued(&claim, enqueue(store, &claim).await.session));
                }
                let last = queued(store, ONE_OF_THREE).await;
                sleep(ms(50)).await;
                etcd.mute_watches();
                // The first holder and the waiters that stand in for it leave.
                join_all(ahead.iter().step_by(3).map(|held| store.release(held))).await;
                if withdraws {
                    assert_eq!(store.withdraw(&last).await.unwrap(), Withdrawal::Left);
                }
            });
        };
        record(Origin { version: Version::V3_5, revision: 1 }, run).iter().map(Step::searches).sum::<usize>()
    };
    assert_eq!(searches(true), searches(false));
}

/// The requests and watch messages for each grant, if `length` claims queue one by one.
fn cost_of_a_grant(length: usize, work: Duration) -> usize {
    let run = || {
        on_one(start, async move |_, process| {
            report::set_tracing(false);
            let first = take(&*process.store, &waiter(Exclusive)).await;
            let mut waits = Vec::new();
            for _ in 0..length {
                let claim = waiter(Exclusive);
                let ticket = enqueue(&*process.store, &claim).await;
                waits.push(process.run(async move |process| {
                    let Woken::Granted { grant, .. } = process.store.wait_for_grant(&ticket).await else {
                        panic!()
                    };
                    if !work.is_zero() {
                        sleep(work).await;
                    }
                    process.store.release(&Held::new(&claim, &grant)).await.unwrap();
                }));
            }
            process.store.release(&first).await.unwrap();
            join_all(waits).await;
        });
    };
    record(Origin { version: Version::V3_5, revision: 1 }, run).len() / length
}

#[test]
fn waiters_that_leave_do_not_each_wake_the_queue_behind_them() {
    const BEHIND: usize = 40;
    let requests = |leaving: usize| {
        let run = || {
            on_one(start, async move |_, process| {
                let store = &*process.store;
                let mut ahead = vec![take(store, &waiter(Exclusive)).await];
                // Behind these, a claim no longer reads the queue when it joins.
                for _ in 0..32 {
                    ahead.push(queued(store, Exclusive).await);
                }
                let tickets =
                    join_all((0..BEHIND).map(async |_| enqueue(store, &waiter(Exclusive)).await)).await;
                let waits = join_all(tickets.iter().map(|ticket| store.wait_for_grant(ticket)));
                let departures = async {
                    for held in ahead.iter().rev().take(leaving) {
                        sleep(ms(50)).await;
                        assert_eq!(store.withdraw(held).await.unwrap(), Withdrawal::Left);
                    }
                };
                join(timeout_at(now().plus(secs(1)), waits), departures).await;
            });
        };
        record(Origin { version: Version::V3_5, revision: 1 }, run).len()
    };
    let (one, five) = (requests(1), requests(5));
    assert!(five < one + BEHIND, "{one} requests with one departure, and {five} with five");
}

#[test]
#[ignore = "needs cpu-time"]
fn grant_costs_no_more_in_a_long_queue() {
    let (short, long) = (cost_of_a_grant(50, ms(5)), cost_of_a_grant(150, ms(5)));
    assert!(long <= short + 2, "{short} and {long}");
}

#[test]
fn grant_costs_no_more_after_a_brief_hold() {
    let (brief, slow) = (cost_of_a_grant(50, Duration::ZERO), cost_of_a_grant(50, ms(5)));
    assert!(brief <= slow, "{brief} and {slow}");
}

#[test]
fn rush_waits_in_the_client_where_other_locks_pass_it() {
    on_one(start, async |etcd, process| {
        report::set_tracing(false);
        let store = &*process.store;
        let (first, other) = (take(store, &waiter(Shared)).await, claim("b", secs(30)).with_renewals(true));
        let gate = network::connections(process.machine)[0];
        gate.hold(Down);
        let rush = join_all((0..200).map(async |_| take(store, &waiter(Shared)).await));
        let observer = async {
            sleep(ms(100)).await;
            let arrived = [&first.name, &other.name].map(|name| etcd.keys(name).len());
            assert!(matches!(arrived, [..=129, 1]), "{arrived:?}");
            gate.open(Down);
        };
        join(join(rush, take(store, &other)), observer).await;
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn replies_to_cancelled_calls_do_not_close_the_connection() {
    on_one(start, async |_, process| {
        report::set_tracing(false);
        let (store, query) = (&*process.store, Query::One("a".parse().unwrap()));
        let gate = network::connections(process.machine)[0];
        gate.hold(Down);
        // h2 remembers the last 8,192 cancelled calls, and tolerates 1,024 replies to older ones.
        for _ in 0..95 {
            let mut calls: Vec<_> = (0..100).map(|_| store.inspect(&query)).collect();
            assert!(calls.iter_mut().all(|call| call.now_or_never().is_none()));
            sleep(ms(4)).await;
            drop(calls);
            sleep(ms(1)).await;
        }
        gate.open(Down);
        store.inspect(&query).await.unwrap();
        assert_eq!(network::connections(process.machine), [gate]);
    });
}

#[test]
fn cancelled_claim_keeps_its_turn_until_the_server_has_answered() {
    on_one(start, async |etcd, process| {
        let store = &*process.store;
        let first = take(store, &waiter(ONE_OF_THREE)).await;
        network::connections(process.machine)[0].hold(Down);
        let give_up = async |number: u64| {
            timeout_at(now().plus(ms(10 + number * 5)), store.acquire(&waiter(ONE_OF_THREE))).await;
        };
        join_all((0..60).map(give_up)).await;
        assert_eq!(etcd.keys(&first.name).len(), 1 + 2 * 16);
    });
}
