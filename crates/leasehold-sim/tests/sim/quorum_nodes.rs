//! A quorum with a node that is slow, freezes or returns, and with a burst of callers.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::admin::Broken;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Held, Renewal, Store as _};
use leasehold::{ErrorKind, Guard, NoneIfBusy, Released};
use leasehold_sim::backend::{Backend as _, add};
use leasehold_sim::machine::elapsed;
use leasehold_sim::network::Fate::{Delivered, Late, Slow, SlowReply};
use leasehold_sim::network::{crash, script, set_distance, take_down};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, pick, secs};
use leasehold_sim::stores::redis::Redis;
use leasehold_sim::{scripted, scripted_with_grace};

use crate::claims::{claim, nodes, on, quorum, take};
use crate::fleet::{Fleet, name, with_fleet};
use crate::quorum_queue::{client_at, near, occupy, only_winner, time_to_lock, try_lock};
use crate::setup::holders;

/// A client at these distances that has had time to measure them.
async fn settled_at(fleet: &Rc<Fleet>, distances: [u64; 3]) -> Rc<Process> {
    let client = client_at(fleet, distances).await;
    for _ in 0..6 {
        assert!(fleet.call(&client, secs(5)).await);
        sleep(secs(1)).await;
    }
    client
}

fn hold(client: &Rc<Process>, ttl: Duration) -> impl Future<Output = Guard> + use<> {
    client.run(async move |it| it.locks.mutex("a").ttl(ttl).lock().await.unwrap())
}

fn is_held_everywhere(fleet: &Fleet) -> bool {
    let first = holders(&*fleet.nodes[0], &name());
    !first.is_empty() && fleet.nodes.iter().all(|node| holders(&**node, &name()) == first)
}

#[test]
fn lagging_node_gets_the_hold_and_counts_when_it_is_needed() {
    with_fleet(3, async |fleet| {
        let client = settled_at(&fleet, [100, 0, 0]).await;
        assert!(time_to_lock(&fleet, &client).await < ms(5));
        let guard = hold(&client, secs(30)).await;
        sleep(secs(1)).await;
        assert!(is_held_everywhere(&fleet));
        client.run(async |_| guard.unlock().await.unwrap()).await;
        for node in [1, 2] {
            sleep(secs(10)).await;
            occupy(node, secs(10)).await;
            only_winner(std::slice::from_ref(&client)).await;
            assert!(fleet.call(&client, secs(3)).await);
        }
        sleep(secs(10)).await;
        take_down(fleet.server(1), secs(60));
        assert!(time_to_lock(&fleet, &client).await < ms(210));
    });
}

#[test]
fn split_vote_has_one_winner_before_a_lagging_node_answers() {
    with_fleet(3, async |fleet| {
        let clients = [settled_at(&fleet, [100, 0, 2]).await, settled_at(&fleet, [100, 2, 0]).await];
        let tries = clients.each_ref().map(try_lock);
        let began = elapsed();
        let guards = join_all(tries).await;
        assert_eq!(guards.iter().filter(|it| it.as_ref().unwrap().is_some()).count(), 1);
        assert!(elapsed() < began + ms(60));
    });
}

#[test]
fn claim_that_overtakes_its_clients_release_needs_a_lagging_node_only_if_that_stays_away() {
    for (delay, ttl, most) in
        [(ms(20), secs(30), ms(60)), (ms(900), secs(30), ms(450)), (ms(900), ms(900), ms(250))]
    {
        scripted(async move {
            let [lagging, _, late] = nodes();
            on(quorum(0), async move |it| {
                set_distance(it.machine, lagging.machine, ms(100));
                let mutex = it.locks.mutex("a").ttl(secs(600));
                for _ in 0..6 {
                    mutex.lock().await.unwrap().unlock().await.unwrap();
                    sleep(secs(1)).await;
                }
                let guard = mutex.lock().await.unwrap();
                sleep(secs(1)).await;
                script(late.machine, [Slow(delay)]);
                let _unlocking = it.run(async |_| guard.unlock().await.unwrap());
                sleep(ms(5)).await;
                assert_eq!(late.holds(&name()).len(), 1);
                let began = elapsed();
                assert!(mutex.ttl(ttl).try_lock().await.none_if_busy().unwrap().is_some());
                assert!(elapsed() < began + most, "{delay:?}, {ttl:?}");
            })
            .await;
        });
    }
}

#[test]
fn short_wait_gets_a_lock_that_needs_the_lagging_node() {
    for occupied in [1, 2] {
        with_fleet(3, async move |fleet| {
            let client = settled_at(&fleet, [100, 0, 0]).await;
            occupy(occupied, secs(10)).await;
            assert!(fleet.call(&client, ms(600)).await, "node {occupied}");
        });
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn queue_moves_with_its_waiters_while_new_processes_still_use_the_slow_node() {
    with_fleet(3, async |fleet| {
        let clients = [client_at(&fleet, [100, 0, 0]).await, client_at(&fleet, [100, 0, 0]).await];
        let mut calls = Vec::new();
        for number in 1..=100 {
            let client = if number % 20 == 0 { client_at(&fleet, [100, 0, 0]).await } else { pick(&clients) };
            calls.push(fleet.call(&client, secs(10)));
            sleep(ms(150)).await;
        }
        assert!(!join_all(calls).await.contains(&false));
    });
}

#[test]
fn holder_queues_on_a_node_that_once_left_it_without_a_reply() {
    with_fleet(3, async |fleet| {
        let holder = fleet.client().await;
        occupy(2, secs(60)).await;
        fleet.server(2).pause(secs(8));
        let _guard = hold(&holder, secs(30)).await;
        sleep(secs(25)).await;
        assert_eq!(fleet.nodes[2].waiters(&name()).len(), 1);
    });
}

#[test]
fn callers_that_are_cancelled_before_their_turns_send_nothing() {
    with_fleet(3, async |fleet| {
        let client = client_at(&fleet, [20; 3]).await;
        sleep(secs(1)).await;
        let before = fleet.requests();
        let ahead: Vec<_> = (0..32).map(|_| try_lock(&client)).collect();
        sleep(ms(5)).await;
        let cancel =
            async |it: Rc<Process>| drop(timeout_at(now().plus(ms(5)), it.locks.mutex("a").lock()).await);
        join_all((0..20).map(|_| client.run(cancel))).await;
        sleep(ms(10)).await;
        assert_eq!(fleet.requests() - before, ahead.len() * 3);
    });
}

#[test]
fn hiccup_does_not_move_the_queue() {
    with_fleet(3, async |fleet| {
        let client = settled_at(&fleet, [0; 3]).await;
        let _guard = hold(&client, secs(30)).await;
        set_distance(client.machine, fleet.server(0), ms(25));
        let end = elapsed() + ms(800);
        while elapsed() < end {
            assert!(try_lock(&client).await.unwrap().is_none());
        }
        set_distance(client.machine, fleet.server(0), ms(0));
        let _waiting = fleet.call(&client, secs(5));
        sleep(ms(200)).await;
        assert_eq!(fleet.nodes[0].waiters(&name()).len(), 1);
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn regions_that_disagree_about_the_queue_node_are_all_served() {
    with_fleet(3, async |fleet| {
        let clients = [settled_at(&fleet, [35, 0, 0]).await, settled_at(&fleet, [0, 35, 35]).await];
        let mut calls = Vec::new();
        for _ in 0..60 {
            calls.push(fleet.call(&pick(&clients), secs(2)));
            sleep(ms(300).mul_f64(fastrand::f64())).await;
        }
        assert!(!join_all(calls).await.contains(&false));
    });
}

#[test]
fn holder_with_a_long_ttl_keeps_a_node_that_it_is_handed() {
    with_fleet(3, async |fleet| {
        occupy(2, secs(130)).await;
        let holder = fleet.client().await;
        let _guard = hold(&holder, secs(1200)).await;
        sleep(secs(125)).await;
        assert_eq!(fleet.nodes[2].waiters(&name()).len(), 1);
        let view = holder.run(async |it| it.locks.show("a").await.unwrap()).await;
        assert_eq!((view.waiters, view.queue.len()), (0, 0), "the holder is no waiter");
        for _ in 0..12 {
            sleep(secs(15)).await;
            assert!(is_held_everywhere(&fleet));
        }
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn holder_regains_a_node_at_which_many_wait() {
    with_fleet(3, async |fleet| {
        let (holder, rivals) = (fleet.client().await, fleet.clients(30, near).await);
        let _guard = hold(&holder, secs(30)).await;
        sleep(ms(10)).await;
        fleet.nodes[0].flush();
        let _waiting: Vec<_> = rivals.iter().map(|rival| fleet.call(rival, secs(60))).collect();
        sleep(secs(10)).await;
        assert!(is_held_everywhere(&fleet));
    });
}

#[test]
fn waiter_gets_a_released_lock_whenever_its_limit_passes_after_a_freeze() {
    // Some of these limits pass while the waiter checks its place at the frozen node.
    for limit in (10_000..13_500).step_by(500) {
        with_fleet(3, async move |fleet| {
            let (holder, waiter) = (fleet.client().await, fleet.client().await);
            let guard = hold(&holder, secs(30)).await;
            let call = fleet.call(&waiter, ms(limit));
            sleep(ms(limit - 900)).await;
            fleet.server(0).pause(secs(60));
            holder.run(async |_| guard.unlock().await.unwrap()).await;
            assert!(call.await, "{limit} ms");
        });
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn burst_votes_a_few_at_a_time_and_all_of_it_queues() {
    with_fleet(3, async |fleet| {
        let client = client_at(&fleet, [5; 3]).await;
        let guard = hold(&client, secs(30)).await;
        let before = fleet.requests();
        let lock = async |it: Rc<Process>| it.locks.mutex("a").max_queue(80).lock().await?.unlock().await;
        let calls: Vec<_> = (0..100).map(|_| client.run(lock)).collect();
        sleep(ms(5)).await;
        assert_eq!(fleet.requests() - before, 32 * 3);
        sleep(secs(1)).await;
        assert_eq!(fleet.nodes[0].waiters(&name()).len(), 80);
        client.run(async |_| guard.unlock().await.unwrap()).await;
        let errors = join_all(calls).await.into_iter().filter_map(|it| Some(it.err()?.kind()));
        assert_eq!(errors.collect::<Vec<_>>(), [ErrorKind::QueueFull; 20]);
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn burst_whose_limits_pass_before_their_turns_finds_the_lock_busy() {
    with_fleet(3, async |fleet| {
        let client = client_at(&fleet, [15; 3]).await;
        let _guard = hold(&client, secs(30)).await;
        let lock = async |it: Rc<Process>| {
            it.locks.mutex("a").lock_for(ms(200)).await.none_if_busy().unwrap().is_some()
        };
        assert!(!join_all((0..200).map(|_| client.run(lock))).await.contains(&true));
    });
}

#[test]
fn closing_releases_a_claim_that_a_node_has_not_answered() {
    for is_frozen in [false, true] {
        with_fleet(3, async move |fleet| {
            let client = fleet.clients(1, near).await.remove(0);
            sleep(secs(1)).await;
            set_distance(client.machine, fleet.server(2), ms(100));
            fleet.server(2).pause(secs(is_frozen.into()));
            assert!(fleet.call(&client, secs(1)).await);
            let began = elapsed();
            client.run(async |it| it.locks.clone().close().await).await;
            assert!(elapsed() < began + ms(255));
            crash(client.machine);
            sleep(secs(2)).await;
            assert_eq!(fleet.nodes[2].holds(&name()), []);
        });
    }
}

#[test]
fn claim_that_a_node_applies_after_its_ttl_is_still_released() {
    scripted(async {
        let nodes = nodes::<3>();
        on(quorum(0), async move |it| {
            script(nodes[2].machine, [Late(secs(20))]);
            let held = take(&*it.store, &claim("a", secs(10))).await;
            take_down(nodes[2].machine, ms(19_900));
            it.store.release(&held).await.unwrap();
            sleep(secs(25)).await;
            assert_eq!(nodes[2].holds(&name()), []);
        })
        .await;
    });
}

#[test]
fn break_frees_a_node_that_was_away() {
    scripted(async {
        let nodes = nodes::<3>();
        let holder = Process::start(quorum(0)).await;
        let held = holder.run(async |it| take(&*it.store, &claim("a", secs(3600))).await).await;
        sleep(secs(1)).await;
        crash(holder.machine);
        on(quorum(0), async move |it| {
            take_down(nodes[2].machine, secs(5));
            let outcome = it.locks.break_lock("a", held.token.unwrap(), "a test", secs(1)).await.unwrap();
            assert!(matches!(outcome, Broken::Broken { .. }), "{outcome:?}");
            assert_eq!(holders(&*nodes[2], &name()), [held.id]);
            sleep(secs(10)).await;
            assert_eq!(nodes[2].holds(&name()), []);
        })
        .await;
    });
}

#[test]
fn late_release_finds_a_holder_whose_majority_includes_a_slower_node() {
    with_fleet(3, async |fleet| {
        let (client, holder) = (client_at(&fleet, [0, 0, 20]).await, fleet.client().await);
        let held = client.run(async |it| take(&*it.store, &claim("a", secs(1))).await).await;
        sleep(secs(2)).await;
        holder.run(async |it| take(&*it.store, &claim("a", secs(30))).await).await;
        sleep(ms(10)).await;
        fleet.nodes[1].flush();
        assert_eq!(
            client.run(async move |it| it.store.release(&held).await.unwrap()).await,
            Released::HeldByOther
        );
    });
}

#[test]
fn failed_release_names_the_silent_nodes() {
    with_fleet(3, async |fleet| {
        let script = fleet.client().await.run(async move |it| {
            let held = take(&*it.store, &claim("a", secs(30))).await;
            (1..3).for_each(|node| fleet.server(node).pause(secs(60)));
            let error = it.store.release(&held).await.unwrap_err().to_string();
            assert!(error.contains("2 are needed; b, e: timed out"), "{error}");
        });
        script.await;
    });
}

#[test]
fn take_over_fails_if_a_rival_has_had_the_lock_since_it_read_the_nodes() {
    for has_rival in [false, true] {
        scripted(async move {
            let [kept, expiring, free] = nodes();
            on(quorum(0), async move |it| {
                let mutex = it.locks.mutex("a").ttl(secs(10));
                let handle = mutex.lock().await.unwrap().hand_over().await.unwrap();
                let mut own = claim("a", secs(60));
                own.id = handle.claim_id();
                let mut held = Held::unanswered(&own);
                (held.suspect, held.extend) = (false, Some(secs(60)));
                sleep(ms(20)).await;
                assert_eq!(free.release(&held).await.unwrap(), Released::Released);
                // A renewal that failed has reached one node.
                assert_ne!(kept.renew(&[held]).await.remove(0).unwrap(), Renewal::Lost);
                sleep(if has_rival { ms(9_900) } else { secs(5) }).await;
                script(kept.machine, [Delivered, SlowReply(ms(200))]);
                let rival = async {
                    sleep(ms(150)).await;
                    let rival = claim("a", secs(10));
                    for node in [&expiring, &free].into_iter().filter(|_| has_rival) {
                        node.release(&take(&**node, &rival).await).await.unwrap();
                    }
                };
                let (taken, ()) = join(mutex.take_over(&handle), rival).await;
                let error = taken.as_ref().err().map(leasehold::Error::kind);
                assert_eq!(error, has_rival.then_some(ErrorKind::Unknown));
                sleep(secs(1)).await;
                for node in [kept, expiring, free] {
                    assert_eq!(
                        holders(&*node, &name()),
                        taken.iter().map(Guard::claim_id).collect::<Vec<_>>()
                    );
                }
            })
            .await;
        });
    }
}

#[test]
fn take_over_needs_no_node_that_is_down_or_slow() {
    for is_down in [false, true] {
        scripted(async move {
            let [away, _, _] = nodes();
            on(quorum(0), async move |it| {
                let mutex = it.locks.mutex("a").ttl(secs(30));
                let handle = mutex.lock().await.unwrap().hand_over().await.unwrap();
                if is_down {
                    take_down(away.machine, secs(60));
                } else {
                    script(away.machine, [Delivered, Delivered, Slow(secs(5))]);
                }
                assert!(mutex.take_over(&handle).await.unwrap().fencing_token() > handle.fencing_token());
            })
            .await;
        });
    }
}

#[test]
fn take_over_does_not_fail_on_the_grace_of_a_node_that_has_its_token() {
    scripted_with_grace(secs(10), async {
        let [_, restarted, free] = [(); 3].map(|()| Redis::start()).map(|node| (add(node.clone()), node));
        let [taker, on_free] = [Process::start(quorum(0)).await, Process::start(free.0).await];
        sleep(secs(11)).await;
        let handle = hold(&Process::start(quorum(0)).await, secs(10)).await.hand_over().await.unwrap();
        let copy = handle.clone();
        sleep(ms(20)).await;
        assert_eq!(
            on_free.run(async move |it| it.locks.release(&copy).await.unwrap()).await,
            Released::Released
        );
        restarted.1.restart_from(restarted.1.snapshot(), Duration::ZERO);
        sleep(secs(1)).await;
        taker
            .run(async move |it| drop(it.locks.mutex("a").ttl(secs(10)).take_over(&handle).await.unwrap()))
            .await;
    });
}
