//! A quorum's order and progress: its one queue, split votes, and faults that never end.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::admin::Query;
use leasehold::clock::sleep;
use leasehold::store::{Acquired, Held, Withdrawal};
use leasehold::{ErrorKind, Guard, NoneIfBusy, Result};
use leasehold_sim::backend::{Backend as _, Layout};
use leasehold_sim::machine::elapsed;
use leasehold_sim::network::Fate::{Delivered, Refused, Slow, SlowReply};
use leasehold_sim::network::{cut, script, set_distance, take_down};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, pick, secs};
use leasehold_sim::scripted;

use crate::claims::{claim, nodes, on, quorum, take};
use crate::fleet::{Fleet, name, with_fleet};
use crate::setup::enqueue;

const FOREVER: Duration = secs(3600);
/// The longest time between a waiter's polls, and the time to find that its node is of no use.
const SLOW_POLL: Duration = secs(13);

pub(crate) fn near() -> Duration {
    ms(2).mul_f64(fastrand::f64())
}

fn unequal() -> Duration {
    pick(&[ms(0), ms(2), ms(20), ms(60)])
}

pub(crate) fn try_lock(client: &Rc<Process>) -> impl Future<Output = Result<Option<Guard>>> + use<> {
    client.run(async |it| it.locks.mutex("a").try_lock().await.none_if_busy())
}

/// Gives one node to a claim that does nothing more.
pub(crate) async fn occupy(node: usize, ttl: Duration) {
    Process::start(Layout::Node(node))
        .await
        .run(async move |it| take(&*it.store, &claim("a", ttl)).await)
        .await;
}

/// A client that is this many milliseconds away from each node.
pub(crate) async fn client_at(fleet: &Rc<Fleet>, distances: [u64; 3]) -> Rc<Process> {
    let client = fleet.client().await;
    for (node, distance) in distances.into_iter().enumerate() {
        set_distance(client.machine, fleet.server(node), ms(distance));
    }
    client
}

/// Lets all clients try at once, and returns who has got the lock, after it has unlocked.
pub(crate) async fn only_winner(clients: &[Rc<Process>]) -> usize {
    let outcomes = join_all(clients.iter().map(try_lock)).await.into_iter().enumerate();
    let mut winners: Vec<_> = outcomes.filter_map(|(at, it)| Some((at, it.unwrap()?))).collect();
    assert_eq!(winners.len(), 1);
    let (winner, guard) = winners.remove(0);
    clients[winner].run(async |_| guard.unlock().await.unwrap()).await;
    winner
}

/// How long it takes to get a free lock.
pub(crate) async fn time_to_lock(fleet: &Rc<Fleet>, client: &Rc<Process>) -> Duration {
    let began = elapsed();
    assert!(fleet.call(client, secs(5)).await);
    fleet.grants.borrow().last().unwrap().1.saturating_sub(began)
}

#[test]
#[ignore = "needs cpu-time"]
fn hundred_waiters_are_served_in_order_and_looping_workers_overtake_none() {
    with_fleet(3, async |fleet| {
        let (clients, worker, trier) =
            (fleet.clients(100, unequal).await, fleet.client().await, fleet.client().await);
        // It hears from a majority long before it hears from the queue node.
        set_distance(worker.machine, fleet.server(0), ms(30));
        let (guard, mut calls) = (try_lock(&worker).await.unwrap().unwrap(), Vec::new());
        for client in &clients {
            calls.push(fleet.call(client, secs(300)));
            while fleet.nodes.iter().map(|node| node.waiters(&name()).len()).sum::<usize>() < calls.len() {
                sleep(ms(50)).await;
            }
        }
        worker.run(async |_| guard.unlock().await.unwrap()).await;
        calls.push(fleet.call(&worker, secs(300)));
        while fleet.grants.borrow().len() < 20 {
            assert!(try_lock(&trier).await.unwrap().is_none());
            sleep(ms(20)).await;
        }
        join_all(calls).await;
        let served: Vec<_> = fleet.grants.borrow().iter().map(|(client, _)| *client).collect();
        assert_eq!(served, clients.iter().chain([&worker]).map(|it| it.machine).collect::<Vec<_>>());
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn waiters_are_served_promptly_when_a_minority_dies() {
    for (nodes, dead) in [(3, &[0][..]), (3, &[1]), (3, &[2]), (5, &[0, 1])] {
        with_fleet(nodes, async move |fleet| {
            let kill = async |_| dead.iter().for_each(|node| take_down(fleet.server(*node), FOREVER));
            assert!(fleet.serve(&fleet.clients(40, near).await, kill).await < secs(2));
        });
    }
}

#[test]
fn waiters_are_served_when_a_node_freezes() {
    for (frozen, limit) in [(0, SLOW_POLL), (1, secs(1))] {
        with_fleet(3, async move |fleet| {
            let freeze = async |_| fleet.server(frozen).pause(FOREVER);
            assert!(fleet.serve(&fleet.clients(20, near).await, freeze).await < limit);
        });
    }
}

#[test]
fn waiters_are_served_when_only_some_reach_the_queue_node() {
    with_fleet(3, async |fleet| {
        let clients = fleet.clients(20, near).await;
        for client in &clients[..10] {
            cut(client.machine, fleet.server(0), FOREVER);
        }
        assert!(fleet.serve(&clients, async |_| ()).await < secs(1));
    });
}

#[test]
fn release_that_the_queue_node_misses_blocks_nobody() {
    with_fleet(3, async |fleet| {
        let miss = async |holder| cut(holder, fleet.server(0), FOREVER);
        assert!(fleet.serve(&fleet.clients(20, near).await, miss).await < SLOW_POLL);
        assert_eq!(fleet.nodes[0].holds(&name()).len(), 1);
        let newcomer = fleet.client().await;
        assert!(time_to_lock(&fleet, &newcomer).await < secs(1));
        assert!(time_to_lock(&fleet, &newcomer).await < ms(10), "a client finds that out only once");
        assert!(try_lock(&fleet.client().await).await.unwrap().is_some());
    });
}

/// A process that exits while its claim is on the way to a distant node leaves such a hold.
#[test]
fn hold_that_is_left_on_another_node_delays_no_waiter() {
    for node in [1, 2] {
        with_fleet(3, async move |fleet| {
            let mut clients = Vec::new();
            for distances in [[20, 0, 0], [0, 20, 0], [0, 0, 20]].repeat(7) {
                clients.push(client_at(&fleet, distances).await);
            }
            let leave = async |holder| cut(holder, fleet.server(node), FOREVER);
            assert!(fleet.serve(&clients, leave).await < ms(500));
            assert_eq!(fleet.nodes[node].holds(&name()).len(), 1);
        });
    }
}

#[test]
fn short_wait_gets_a_free_lock_whose_queue_node_has_missed_a_release() {
    with_fleet(3, async |fleet| {
        let miss = async |holder| cut(holder, fleet.server(0), FOREVER);
        fleet.serve(&fleet.clients(1, near).await, miss).await;
        for limit in [ms(50), ms(400)] {
            assert!(fleet.call(&fleet.client().await, limit).await, "{limit:?}");
        }
    });
}

#[test]
fn short_wait_gets_a_free_lock_whose_queue_node_is_silent() {
    with_fleet(3, async |fleet| {
        let client = fleet.client().await;
        cut(client.machine, fleet.server(0), FOREVER);
        assert!(fleet.call(&client, ms(100)).await);
    });
}

#[test]
fn try_finds_a_lock_busy_although_its_queue_node_is_silent() {
    with_fleet(3, async |fleet| {
        let (holder, client) = (fleet.client().await, fleet.client().await);
        let _guard = try_lock(&holder).await.unwrap().unwrap();
        cut(client.machine, fleet.server(0), FOREVER);
        for limit in [ms(320), ms(20)] {
            sleep(ms(10)).await;
            let began = elapsed();
            assert!(try_lock(&client).await.unwrap().is_none());
            assert!(elapsed() < began + limit);
        }
    });
}

#[test]
fn waiter_that_reaches_only_the_queue_node_blocks_nobody() {
    with_fleet(3, async |fleet| {
        let (clients, isolated) = (fleet.clients(10, unequal).await, fleet.client().await);
        let wait_first = async {
            while fleet.nodes.iter().any(|node| node.holds(&name()).is_empty()) {
                sleep(ms(1)).await;
            }
            assert!(!fleet.call(&isolated, secs(10)).await);
        };
        let isolate = async |_| (1..3).for_each(|node| cut(isolated.machine, fleet.server(node), FOREVER));
        assert!(join(fleet.serve(&clients, isolate), wait_first).await.0 < secs(2));
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn clients_that_rank_the_nodes_differently_are_all_served() {
    for (rankings, waiters, dead) in [(2, 30, None), (3, 30, None), (2, 30, Some(2)), (2, 2, Some(2))] {
        with_fleet(3, async move |fleet| {
            let mut clients = Vec::new();
            for number in 0..waiters {
                clients.push(fleet.client_ranking(number % rankings).await);
            }
            let kill = async |_| dead.into_iter().for_each(|node| take_down(fleet.server(node), FOREVER));
            assert!(fleet.serve(&clients, kill).await < secs(2));
        });
    }
}

/// Runs `round` twenty times on five clients, each time with a new `distance` to each node.
fn at_random_distances(
    nodes: usize,
    dead: Option<usize>,
    distance: fn() -> Duration,
    round: impl AsyncFn(&[Rc<Process>]) + 'static,
) {
    with_fleet(nodes, async move |fleet| {
        let clients = fleet.clients(5, near).await;
        if let Some(node) = dead {
            take_down(fleet.server(node), FOREVER);
        }
        for _ in 0..20 {
            for client in &clients {
                (0..nodes).for_each(|node| set_distance(client.machine, fleet.server(node), distance()));
            }
            round(&clients).await;
        }
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn exactly_one_of_simultaneous_tries_wins() {
    for (nodes, dead) in [(3, None), (3, Some(0)), (4, None), (5, Some(1))] {
        at_random_distances(
            nodes,
            dead,
            || near() * 3,
            async |clients| {
                let began = elapsed();
                only_winner(clients).await;
                assert!(elapsed() < began + ms(250), "nobody waits for the holder");
                sleep(ms(100)).await;
            },
        );
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn exactly_one_of_simultaneous_tries_wins_at_any_distances() {
    for (nodes, dead) in [(3, None), (3, Some(2)), (5, None), (5, Some(0))] {
        at_random_distances(
            nodes,
            dead,
            || unequal() * 2,
            async |clients| {
                only_winner(&clients[..fastrand::usize(2..=5)]).await;
                sleep(secs(2)).await;
            },
        );
    }
}

#[test]
fn lock_that_another_task_takes_and_releases_during_a_try_is_no_error() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |it| {
            let decide = |fate| nodes.iter().for_each(|node| script(node.machine, [fate]));
            // The try's first round meets an earlier release, and its replies are slow.
            let earlier = take(&*it.store, &claim("a", secs(30))).await;
            sleep(ms(10)).await;
            decide(Slow(ms(10)));
            decide(SlowReply(ms(100)));
            let trying = async {
                sleep(ms(2)).await;
                it.store.acquire(&claim("a", ms(600))).await
            };
            let other_task = async {
                it.store.release(&earlier).await.unwrap();
                sleep(ms(10)).await;
                let held = take(&*it.store, &claim("a", secs(30))).await;
                sleep(ms(50)).await;
                decide(Slow(ms(200)));
                it.store.release(&held).await.unwrap();
            };
            let reply = join(trying, other_task).await.0;
            assert!(matches!(reply, Ok(Acquired::Busy(_))), "{reply:?}");
        })
        .await;
    });
}

#[test]
fn leader_outlasts_a_distant_rival_that_looks_like_a_holder() {
    with_fleet(3, async |fleet| {
        let clients = [client_at(&fleet, [0, 3, 0]).await, client_at(&fleet, [3, 0, 0]).await];
        take_down(fleet.server(2), FOREVER);
        let delay_reply = async {
            sleep(ms(2)).await;
            set_distance(clients[1].machine, fleet.server(0), ms(200));
        };
        assert_eq!(join(only_winner(&clients), delay_reply).await.0, 0);
    });
}

#[test]
fn try_that_reaches_the_queue_node_first_wins_although_it_hears_of_a_rival_sooner() {
    with_fleet(3, async |fleet| {
        let clients = [client_at(&fleet, [20, 5, 5]).await, client_at(&fleet, [30, 0, 0]).await];
        assert_eq!(only_winner(&clients).await, 0);
    });
}

#[test]
fn try_that_is_granted_a_majority_does_not_report_a_holder() {
    with_fleet(3, async |fleet| {
        let client = client_at(&fleet, [20; 3]).await;
        let rivals = Process::start(Layout::Node(0)).await.run(async |it| {
            let held = take(&*it.store, &claim("a", FOREVER)).await;
            enqueue(&*it.store, &claim("a", secs(30)).with_queue(true)).await;
            sleep(ms(50)).await;
            it.store.release(&held).await.unwrap();
            sleep(secs(2)).await;
        });
        assert!(join(try_lock(&client), rivals).await.0.unwrap().is_some());
    });
}

#[test]
fn try_soon_reports_a_holder_that_lacks_the_queue_node() {
    with_fleet(3, async |fleet| {
        let (holder, client) = (fleet.client().await, fleet.client().await);
        cut(holder.machine, fleet.server(0), FOREVER);
        let (_guard, began) = (try_lock(&holder).await.unwrap().unwrap(), elapsed());
        assert!(try_lock(&client).await.unwrap().is_none());
        assert!(elapsed() < began + ms(400));
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn holder_gets_the_queue_node_back_although_others_keep_trying() {
    with_fleet(3, async |fleet| {
        let (holder, client) = (fleet.client().await, fleet.client().await);
        occupy(0, secs(2)).await;
        let (guard, began) = (try_lock(&holder).await.unwrap().unwrap(), elapsed());
        let mut tries = Vec::new();
        while elapsed() < began + secs(10) {
            tries.push(try_lock(&client));
            sleep(ms(20)).await;
        }
        assert!(join_all(tries).await.into_iter().all(|tried| tried.unwrap().is_none()));
        take_down(fleet.server(1), FOREVER);
        holder.run(async move |_| guard.extend(secs(30)).await.unwrap()).await;
    });
}

#[test]
fn queue_limit_does_not_stop_the_winner_of_a_split_vote() {
    with_fleet(3, async |fleet| {
        let client = fleet.client().await;
        join(occupy(1, ms(100)), occupy(2, ms(100))).await;
        client.run(async |it| it.locks.mutex("a").max_queue(0).lock().await.map(drop)).await.unwrap();
    });
}

/// Takes the lock while a dead claim has the queue node, and waits until the holder has queued there.
async fn hold_without_the_queue_node(fleet: &Rc<Fleet>) -> (Rc<Process>, Guard) {
    let holder = fleet.client().await;
    occupy(0, FOREVER).await;
    let guard = try_lock(&holder).await.unwrap().unwrap();
    sleep(secs(15)).await;
    assert_eq!(fleet.nodes[0].waiters(&name()).len(), 1);
    (holder, guard)
}

#[test]
fn holder_that_lacks_the_queue_node_is_not_listed_as_a_waiter() {
    with_fleet(3, async |fleet| {
        let (_held, client) = (hold_without_the_queue_node(&fleet).await, fleet.client().await);
        let listed = || {
            client.run(async |it| {
                let query = Query::Prefix { prefix: b"a".to_vec(), after: None, limit: 10 };
                it.locks.inspect(&query).await.unwrap().items[0].waiters
            })
        };
        assert_eq!(listed().await, 0);
        let _call = fleet.call(&client, secs(30));
        sleep(ms(100)).await;
        assert_eq!(listed().await, 1);
    });
}

#[test]
fn holder_that_lacks_the_queue_node_does_not_count_towards_the_queue_limit() {
    for limit in 0..3 {
        with_fleet(3, async move |fleet| {
            let ((holder, guard), client) = (hold_without_the_queue_node(&fleet).await, fleet.client().await);
            let mut calls = Vec::new();
            for _ in 0..=limit {
                calls.push(client.run(async move |it| {
                    let locked = it.locks.mutex("a").max_queue(limit).lock_for(secs(60)).await.none_if_busy();
                    locked.map(|guard| guard.is_some()).map_err(|error| error.kind())
                }));
                sleep(ms(20)).await;
            }
            assert_eq!(calls.pop().unwrap().await, Err(ErrorKind::QueueFull));
            holder.run(async |_| guard.unlock().await.unwrap()).await;
            for served in join_all(calls).await {
                assert_eq!(served, Ok(true), "with a limit of {limit}");
            }
        });
    }
}

#[test]
fn split_vote_is_unknown_within_a_short_limit() {
    with_fleet(3, async |fleet| {
        join(occupy(1, FOREVER), occupy(2, FOREVER)).await;
        let locking = fleet
            .client()
            .await
            .run(async |it| it.locks.all(["a", "b"]).lock_for(ms(200)).await.none_if_busy());
        assert_eq!(locking.await.unwrap_err().kind(), ErrorKind::Unknown);
    });
}

#[test]
fn place_of_a_winner_that_is_never_renewed_blocks_nobody_and_expires() {
    const TTL: Duration = secs(3);
    // The third node is handed to it early, just before its lease ends, or never.
    for rival_ttl in [secs(1), ms(2800), secs(4), FOREVER] {
        with_fleet(3, async move |fleet| {
            let (winner, next) = (fleet.client().await, fleet.client().await);
            join(occupy(1, ms(50)), occupy(2, rival_ttl)).await;
            let id = winner.run(async |it| take(&*it.store, &claim("a", TTL)).await.id).await;
            assert_eq!(fleet.nodes[2].waiters(&name()), [id]);
            sleep(TTL).await;
            assert!(time_to_lock(&fleet, &next).await < ms(10));
            sleep(TTL * 2).await;
            assert!(fleet.nodes[2].holds(&name()).iter().all(|hold| hold.id != id));
            if rival_ttl < FOREVER {
                // Whatever is left of its entry is passed over.
                occupy(2, TTL).await;
            }
            sleep(secs(300)).await;
            assert_eq!(fleet.nodes[2].waiters(&name()), [], "{rival_ttl:?}");
        });
    }
}

#[test]
fn waiter_that_is_woken_early_sends_no_scout_while_its_queue_moves() {
    with_fleet(3, async |fleet| {
        let script = fleet.client().await.run(async move |it| {
            let held = take(&*it.store, &claim("a", secs(30))).await;
            let waiters = [(); 2].map(|()| claim("a", secs(30)).with_queue(true));
            for waiter in &waiters {
                enqueue(&*it.store, waiter).await;
            }
            it.store.release(&held).await.unwrap();
            sleep(ms(10)).await;
            let before = fleet.requests();
            enqueue(&*it.store, &waiters[1]).await;
            assert_eq!(fleet.requests(), before + 1);
        });
        script.await;
    });
}

#[test]
fn distant_waiter_that_is_handed_its_node_at_its_limit_has_time_for_a_round() {
    with_fleet(3, async |fleet| {
        let (holder, waiter) = (fleet.client().await, client_at(&fleet, [40; 3]).await);
        let guard = try_lock(&holder).await.unwrap().unwrap();
        let call = fleet.call(&waiter, secs(1));
        sleep(ms(1020)).await;
        holder.run(async |_| guard.unlock().await.unwrap()).await;
        assert!(call.await);
    });
}

/// Hands one node to the first of this many waiters, none of which is ever polled again.
async fn hand_to_a_hung_waiter(node: usize, waiters: usize) {
    on(Layout::Node(node), async move |it| {
        let held = take(&*it.store, &claim("a", secs(30))).await;
        for _ in 0..waiters {
            enqueue(&*it.store, &claim("a", secs(30)).with_queue(true)).await;
        }
        it.store.release(&held).await.unwrap();
    })
    .await;
}

#[test]
fn try_finds_a_lock_busy_whose_nodes_are_split_between_hung_waiters() {
    for (waiters, ttl) in [(1, secs(30)), (2, secs(30)), (1, secs(3))] {
        for taken in [[1, 2], [0, 1]] {
            with_fleet(3, async move |fleet| {
                let client = fleet.client().await;
                join_all(taken.map(|node| hand_to_a_hung_waiter(node, waiters))).await;
                let began = elapsed();
                let tried = client
                    .run(async move |it| it.locks.mutex("a").ttl(ttl).try_lock().await.none_if_busy())
                    .await;
                assert!(matches!(tried, Ok(None)), "{taken:?}, {waiters} waiters, {ttl:?}: {tried:?}");
                assert!(elapsed() < began + secs(1));
            });
        }
    }
}

#[test]
fn try_that_is_too_short_to_see_a_stall_does_not_call_a_split_lock_busy() {
    with_fleet(3, async |fleet| {
        let client = fleet.client().await;
        join(occupy(1, FOREVER), occupy(2, FOREVER)).await;
        let tried =
            client.run(async |it| it.locks.mutex("a").ttl(ms(400)).try_lock().await.none_if_busy()).await;
        assert_eq!(tried.unwrap_err().kind(), ErrorKind::Unknown);
    });
}

#[test]
fn set_finds_a_lock_busy_whose_nodes_stay_split_until_its_limit() {
    with_fleet(3, async |fleet| {
        join(occupy(1, FOREVER), occupy(2, FOREVER)).await;
        let locking = fleet
            .client()
            .await
            .run(async |it| it.locks.all(["a", "b"]).lock_for(secs(3)).await.none_if_busy());
        assert!(locking.await.unwrap().is_none());
    });
}

#[test]
fn set_with_a_short_limit_does_not_wait_out_a_stalled_leader() {
    with_fleet(3, async |fleet| {
        occupy(0, FOREVER).await;
        // The queue node answers first, so that no round ends without its reply.
        let client = client_at(&fleet, [0, 5, 5]).await;
        let locking = client.run(async |it| it.locks.all(["a", "b"]).lock_for(ms(200)).await.none_if_busy());
        assert!(locking.await.unwrap().is_some());
    });
}

#[test]
fn new_holder_takes_a_node_that_was_busy_without_waiting_for_a_renewal() {
    // The node refuses before the grant, or after it.
    for distant in [1, 2] {
        with_fleet(3, async move |fleet| {
            let client = fleet.client().await;
            set_distance(client.machine, fleet.server(distant), ms(5));
            occupy(2, ms(30)).await;
            let guard = try_lock(&client).await.unwrap().unwrap();
            sleep(ms(150)).await;
            take_down(fleet.server(0), FOREVER);
            client.run(async move |_| guard.extend(secs(30)).await.unwrap()).await;
        });
    }
}

#[test]
fn free_lock_takes_one_round_trip_to_the_queue_node_until_that_is_set_aside() {
    with_fleet(3, async |fleet| {
        let client = fleet.client().await;
        set_distance(client.machine, fleet.server(2), ms(40));
        assert!(time_to_lock(&fleet, &client).await < ms(5));
        set_distance(client.machine, fleet.server(2), ms(0));
        set_distance(client.machine, fleet.server(0), ms(40));
        sleep(secs(1)).await;
        assert!(time_to_lock(&fleet, &client).await < ms(85));
        sleep(secs(1)).await;
        fleet.server(0).pause(FOREVER);
        assert!(time_to_lock(&fleet, &client).await < ms(255));
        assert!(time_to_lock(&fleet, &client).await < ms(5));
    });
}

#[test]
fn waiter_that_withdraws_after_its_hand_off_gets_a_majority() {
    with_fleet(3, async |fleet| {
        let client = fleet.client().await;
        let script = client.run(async move |it| {
            let held = take(&*it.store, &claim("a", secs(30))).await;
            let mut waiters = Vec::new();
            for _ in 0..2 {
                let mine = claim("a", secs(30)).with_queue(true);
                waiters.push(Held::queued(&mine, enqueue(&*it.store, &mine).await.session));
            }
            it.store.release(&held).await.unwrap();
            sleep(ms(10)).await;
            let before = fleet.requests();
            assert_eq!(it.store.withdraw(&waiters[1]).await.unwrap(), Withdrawal::Left);
            assert_eq!(fleet.requests(), before + 1);
            assert!(matches!(it.store.withdraw(&waiters[0]).await, Ok(Withdrawal::Granted(_))));
            sleep(ms(10)).await;
            assert!(fleet.nodes.iter().all(|node| node.holds(&name()).len() == 1));
        });
        script.await;
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn contended_grants_are_cheap_and_go_on_at_ten_times_the_capacity() {
    with_fleet(5, async |fleet| {
        let clients = fleet.clients(8, || ms(4)).await;
        let grants_in_second = |from: Duration| {
            fleet.grants.borrow().iter().filter(|(_, at)| (from..from + secs(1)).contains(at)).count()
        };
        let (began, before) = (elapsed(), fleet.requests());
        let repeat = async |client| {
            while elapsed() < began + secs(3) {
                assert!(fleet.call(client, secs(60)).await);
            }
        };
        join_all(clients.iter().map(repeat)).await;
        let capacity = grants_in_second(began + secs(1));
        let cost = (fleet.requests() - before) / fleet.grants.borrow().len();

        let (began, mut calls) = (elapsed(), Vec::new());
        let mean_gap = ms(100) / u32::try_from(capacity).unwrap();
        while elapsed() < began + secs(3) {
            calls.push(fleet.call(&pick(&clients), secs(1)));
            sleep(mean_gap.mul_f64(-(1.0 - fastrand::f64()).ln())).await;
        }
        join_all(calls).await;
        let goodput = grants_in_second(began + secs(2));
        println!("{capacity} grants a second with {cost} requests each, and {goodput} under overload");
        assert!(cost <= 13 && goodput * 10 >= capacity * 6);
    });
}

#[test]
fn failed_revocation_names_a_shared_cause_once() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |process| {
            let held = take(&*process.store, &claim("a", secs(30))).await;
            sleep(ms(10)).await;
            for node in &nodes {
                script(node.machine, [Delivered, Refused]);
            }
            let error = process.store.revoke(&held, &claim("a", secs(30))).await.unwrap_err().to_string();
            assert!(error.contains("revoked on 0 of 3 nodes"), "{error}");
            assert_eq!(error.matches("refused").count(), 1, "{error}");
        })
        .await;
    });
}
