//! A Redis master that is replaced while it runs, with fixed seeds. Each test needs one of the rules for that.

use std::cell::RefCell;

use futures_util::future::join_all;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::{Locks, NoneIfBusy, Status};
use leasehold_sim::backend::{Backend as _, add};
use leasehold_sim::machine::elapsed;
use leasehold_sim::moves::Absence::{Down, DownWithoutDns, Removed, Slow};
use leasehold_sim::moves::Ending::{Demoted, Stays, Stopped};
use leasehold_sim::moves::Event::{
    self, CallOff, Freeze, Missing, Move, MoveBack, MoveBackUnderNewcomer, MoveUnderHolder, MoveWhileIdle,
};
use leasehold_sim::moves::Scenario;
use leasehold_sim::network::set_distance;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::Executor;
use leasehold_sim::scripted;
use leasehold_sim::stores::redis::{Cluster, Named};

fn scenario(event: Event) -> Scenario {
    Scenario { event, replicas: 1, ttl: secs(10), latency: ms(2) }
}

/// Returns how many locks the runs have reclaimed.
#[track_caller]
fn passes(scenario: Scenario, seeds: u64) -> u64 {
    let run = |seed| {
        let report = scenario.run(seed);
        assert_eq!(report.failure, None, "seed {seed}");
        assert!(report.grants > 0, "seed {seed}");
        report.default_reclaims
    };
    (0..seeds).map(run).sum()
}

#[test]
fn clients_follow_a_name_that_moves() {
    for ending in [Stays, Stopped, Demoted] {
        passes(scenario(Move(ending)), 1);
    }
}

#[test]
fn lone_holder_follows_a_name_that_moves() {
    assert!(passes(scenario(MoveUnderHolder), 1) > 0);
}

#[test]
fn holder_of_a_long_lease_follows_a_name_that_moves() {
    assert!(passes(Scenario { ttl: secs(300), ..scenario(MoveUnderHolder) }, 1) > 0);
}

#[test]
fn holder_leaves_a_master_that_keeps_another_replica() {
    assert!(passes(Scenario { replicas: 2, ..scenario(MoveUnderHolder) }, 1) > 0);
}

#[test]
fn idle_clients_get_no_held_lock_from_the_old_master() {
    passes(scenario(MoveWhileIdle), 8);
}

#[test]
fn name_that_moves_back_leads_to_no_held_lock() {
    passes(scenario(MoveBack), 3);
}

#[test]
fn holder_marks_an_old_master_that_it_has_never_used() {
    passes(scenario(MoveBackUnderNewcomer), 1);
}

#[test]
fn scout_leaves_a_mark_even_if_it_makes_no_further_call() {
    scripted(async {
        let named = Named::start(1, true);
        let scout = Process::start(add(named.clone())).await;
        let script = scout.run(async move |scout| {
            named.promote();
            Named::point_at(named.successor());
            // The client still counts as in use, so its claim does not wait for the scout.
            sleep(secs(3)).await;
            assert!(scout.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
            sleep(secs(1)).await;
            Named::point_at(named.first());
            let store = named.open(Executor::Keeper.runtime()).await?;
            let mutex = Locks::over(store)?.mutex("a");
            mutex.try_lock().await.none_if_busy().map(drop)
        });
        let refusal = script.await.unwrap_err().to_string();
        assert!(refusal.contains("has been promoted"), "{refusal}");
    });
}

#[test]
fn old_master_serves_again_after_a_switch_is_called_off() {
    for ending in [Stopped, Demoted] {
        passes(scenario(CallOff(ending)), 1);
    }
}

#[test]
fn holder_that_returns_without_its_lock_stops_before_the_mark_lapses() {
    scripted(async {
        let named = Named::start(1, true);
        let holder = Process::start(add(named.clone())).await;
        let script = holder.run(async move |holder| {
            let guard = holder.locks.mutex("a").ttl(secs(10)).lock().await.unwrap();
            named.promote();
            Named::point_at(named.successor());
            // Its lease on the first master runs out.
            sleep(secs(20)).await;
            let on_successor = guard.status();
            Named::demote(named.successor(), named.first());
            Named::point_at(named.first());
            sleep(ms(2500)).await;
            [on_successor, guard.status()]
        });
        assert_eq!(script.await, [Status::Held, Status::Lost]);
    });
}

#[test]
fn missing_replica_fails_no_call_and_costs_little() {
    for absence in [Down, Slow, Removed] {
        passes(scenario(Missing(absence)), 1);
    }
}

#[test]
fn wait_for_a_scout_counts_towards_no_limit() {
    passes(scenario(Missing(DownWithoutDns)), 2);
}

#[test]
fn slow_check_soon_after_a_grace_period_delays_no_call() {
    scripted(async {
        let named = Named::start(1, true);
        named.promote();
        Named::point_at(named.successor());
        let process = Process::start(add(named.clone())).await;
        set_distance(process.machine, named.successor().machine, ms(15));
        let script = process.run(async |process| {
            assert!(process.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
            // The answer of the last check has just stopped counting.
            sleep(ms(2100)).await;
            let began = elapsed();
            assert!(process.locks.mutex("b").try_lock().await.none_if_busy().unwrap().is_some());
            assert!(elapsed() < began + ms(500), "from {began:?} to {:?}", elapsed());
        });
        script.await;
    });
}

#[test]
fn slow_check_turns_no_try_away() {
    scripted(async {
        let named = Named::start(1, true);
        named.promote();
        Named::point_at(named.successor());
        let process = Process::start(add(named.clone())).await;
        set_distance(process.machine, named.successor().machine, ms(15));
        let script = process.run(async |process| {
            let mutex = process.locks.mutex("a");
            // This call waits for the grace period, and is never polled again.
            let mut neglected = Box::pin(mutex.lock());
            assert!(timeout_at(now().plus(ms(500)), &mut neglected).await.is_none());
            sleep(secs(20)).await;
            drop(process.locks.mutex("b").try_lock().await.unwrap());
            sleep(secs(20)).await;
            drop(mutex.try_lock().await.unwrap());
        });
        script.await;
    });
}

#[test]
fn cluster_master_that_resumes_grants_no_held_lock() {
    passes(scenario(Freeze(ms(100))), 8);
}

#[test]
fn slow_check_keeps_the_order_of_waiters() {
    scripted(async {
        let named = Named::start(1, true);
        named.promote();
        Named::point_at(named.successor());
        let process = Process::start(add(named.clone())).await;
        set_distance(process.machine, named.successor().machine, ms(15));
        let script = process.run(async |process| {
            let (mutex, served) = (process.locks.mutex("a"), RefCell::new(Vec::new()));
            mutex.run(async |_| ()).await.unwrap();
            // The first call must check the master again.
            sleep(secs(10)).await;
            let wait = async |number| mutex.run(async |_| served.borrow_mut().push(number)).await.unwrap();
            join_all((0..8).map(wait)).await;
            assert!(served.borrow().is_sorted(), "{served:?}");
        });
        script.await;
    });
}

#[test]
fn caller_that_polls_late_after_a_slow_check_gets_a_free_lock() {
    // The caller stops polling after each step of the check in turn.
    for step in 1..12 {
        scripted(async move {
            let cluster = Cluster::with_replicas(1);
            let (process, servers) = (Process::start(add(cluster.clone())).await, cluster.servers());
            let script = process.run(async move |process| {
                let mutex = process.locks.mutex("a");
                mutex.run(async |_| ()).await.unwrap();
                for server in servers {
                    set_distance(process.machine, server, ms(15));
                }
                sleep(secs(10)).await;
                let mut call = Box::pin(mutex.lock_for(secs(1)));
                let early = timeout_at(now().plus(ms(5) * step), &mut call).await;
                assert!(early.is_none());
                sleep(secs(2)).await;
                drop(call.await.unwrap());
            });
            script.await;
        });
    }
}
