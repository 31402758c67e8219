//! The rules by which the callers of an overloaded lock share claims. `ordinary_programs` and `slow_holders` have those
//! that must not.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all, join3};
use leasehold::clock::host::Branch;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::keyed::KeyedLocks;
use leasehold::store::Name;
use leasehold::{ErrorKind, Fairness, Guard, Mode, Mutex, NoneIfBusy, Owner, Retry};
use leasehold_sim::network::Direction::Down;
use leasehold_sim::network::Fate::{Lost, Slow};
use leasehold_sim::network::{self, connections};
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::redis::Redis;
use leasehold_sim::{backend, checks, scripted, scripted_with_grace};

use crate::timed_calls::{Call, Fleet, Outcome, holding_back, served_and_busy, servers};

/// The limit of the callers in a flood, in milliseconds like all times here.
const LIMIT: u64 = 200;
/// In a flood, the callers that began with claims of their own have timed out by then.
const SETTLED: u64 = 2 * LIMIT + 10;
/// The claims that hopeless callers share. The second shows whether the holder is slow.
const SHARED: usize = 2;

/// The first process gets a caller every 20 ms, so that ten wait at a time.
async fn flood(fleet: &Fleet, span: Range<u64>) -> Vec<Call> {
    join_all(span.step_by(20).map(|at| fleet.call(0, at, LIMIT, 1))).await
}

async fn within_limit(mutex: Mutex) -> leasehold::Result<Option<Guard>> {
    mutex.lock_for(ms(LIMIT)).await.none_if_busy()
}

fn claims_so_far() -> usize {
    checks::claims_on(&Name::new("a").unwrap()).len()
}

/// Runs `script` beside a flood that lasts until `end`, on a lock that others use throughout.
fn during_a_flood(end: u64, script: impl AsyncFnOnce(&Fleet) + 'static) {
    holding_back(async move {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let _turns = fleet.take_turns(end + LIMIT).await;
        let (calls, ()) = join(flood(&fleet, 0..end), script(&fleet)).await;
        assert_eq!(served_and_busy(&calls), (0, calls.len()));
        assert!(
            calls.iter().all(|call| (LIMIT..LIMIT + 10).contains(&(call.answered - call.began))),
            "{calls:?}"
        );
    });
}

#[test]
fn hopeless_callers_share_two_claims() {
    during_a_flood(1000, async |fleet| {
        assert_eq!(fleet.queued_at(LIMIT - 10).await, 10);
        assert_eq!(fleet.queued_at(SETTLED + 100).await, SHARED);
        let before = claims_so_far();
        fleet.sleep_until(SETTLED + 100 + 2 * LIMIT).await;
        assert_eq!(claims_so_far() - before, 2 * SHARED);
    });
}

#[test]
fn callers_are_held_back_before_any_timeout_if_the_store_is_slow_to_answer() {
    holding_back(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let _held = fleet.hold().await;
        network::set_distance(fleet.processes[0].machine, servers()[0], ms(30));
        let calls = join_all((0..90).map(|n| fleet.call(0, 10 * n, 1000, 1))).await;
        assert_eq!(served_and_busy(&calls), (0, 90));
        assert!(claims_so_far() < 45, "{}", claims_so_far());
    });
}

#[test]
fn answer_that_a_caller_has_not_read_is_not_late() {
    let report = scripted(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let _held = fleet.hold().await;
        let first = fleet.call_with(0, 0, 0, async |mutex| mutex.lock_for(ms(500)).await.none_if_busy());
        let stalled = fleet.call_with(0, 0, 0, async |mutex| {
            let mut calls =
                Box::pin(join_all([(); 3].map(|()| mutex.lock_for(ms(500)).map(NoneIfBusy::none_if_busy))));
            assert!((&mut calls).now_or_never().is_none());
            sleep(ms(300)).await;
            calls.await.pop().unwrap()
        });
        join3(first, stalled, fleet.call(0, 200, 500, 0)).await;
    });
    assert_eq!(report.branches.get(&Branch::HeldBack), None);
}

#[test]
fn held_back_callers_are_served_in_order() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let turns = fleet.take_turns(505).await;
        let calls = join_all((0..100).map(|n| fleet.call(0, 10 * n, LIMIT, 5)));
        let (calls, ()) = join(calls, fleet.release_at(505, turns)).await;
        assert_eq!(served_and_busy(&calls[35..]), (65, 0));
        assert!(calls.iter().filter_map(Call::token).is_sorted());
        // The overload is over, so each caller has its own claim again.
        let _held = fleet.hold().await;
        let calls = join_all((0..20).map(|_| fleet.call(0, 0, LIMIT, 1)));
        assert_eq!(join(calls, fleet.queued_at(fleet.now() + 90)).await.1, 20);
    });
}

#[test]
fn caller_with_a_longer_limit_or_none_joins_the_queue_itself() {
    during_a_flood(700, async |fleet| {
        let cancelled = |limit| {
            fleet.call_with(0, SETTLED + 50, 0, async move |mutex| {
                timeout_at(now().plus(ms(50)), mutex.lock_for(limit).map(NoneIfBusy::none_if_busy))
                    .await
                    .unwrap_or(Ok(None))
            })
        };
        let calls = join_all([ms(LIMIT * 9 / 8), ms(LIMIT * 5 / 4), std::time::Duration::MAX].map(cancelled));
        // A shared claim leaves the queue for a moment when it is replaced.
        let queued = join_all([75, 85, 95].map(|after| fleet.queued_at(SETTLED + after)));
        assert_eq!(join(calls, queued).await.1.into_iter().max(), Some(SHARED + 2));
    });
}

#[test]
fn caller_with_a_longer_limit_or_none_is_served_during_a_flood() {
    holding_back(async {
        let fleet = Fleet::start("memory", 2, 0, 1).await;
        let flood = join_all((0..300).map(|n| fleet.call(0, 5 * n, LIMIT, 20)));
        let longer = join_all([0, 1].map(|process| fleet.call(process, 700, 2 * LIMIT, 1)));
        let endless = |process| fleet.call_with(process, 700, 1, async |mutex| mutex.lock().await.map(Some));
        let (flood, longer, endless) = join3(flood, longer, join_all([0, 1].map(endless))).await;
        assert!(served_and_busy(&flood).1 > 200);
        for call in longer.iter().chain(&endless) {
            assert!(call.token().is_some() && call.answered < 700 + 2 * LIMIT, "{call:?}");
        }
    });
}

#[test]
fn old_timeout_holds_nobody_back() {
    let report = scripted(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let _held = fleet.hold().await;
        let patient = join_all((0..8).map(|_| fleet.call(0, 0, 1000, 1)));
        let hasty = join_all([0, 600, 600].map(|at| fleet.call(0, at, LIMIT, 1)));
        assert_eq!(join3(patient, hasty, fleet.queued_at(700)).await.2, 8 + 2);
    });
    assert_eq!(report.branches.get(&Branch::HeldBack), None);
}

#[test]
fn grant_ends_the_overload_that_a_timeout_has_shown() {
    scripted(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let held = fleet.hold().await;
        let patient = join_all((0..9).map(|_| fleet.call(0, 0, 1000, 200)));
        let hasty = join_all([20, 280, 280].map(|at| fleet.call(0, at, LIMIT, 1)));
        let observer = async {
            fleet.release_at(250, held).await;
            fleet.queued_at(300).await
        };
        assert_eq!(join3(patient, hasty, observer).await.2, 8 + 2);
    });
}

/// Two callers arrive in a flood, with mutexes that `change` has made. Returns how many claims they add to the queue.
fn claims_of_two(change: fn(Mutex) -> Mutex) -> usize {
    let added = Rc::new(std::cell::Cell::new(0));
    let result = added.clone();
    during_a_flood(700, async move |fleet| {
        let call =
            |_| fleet.call_with(0, SETTLED + 50, 0, async move |mutex| within_limit(change(mutex)).await);
        added.set(join(join_all((0..2).map(call)), fleet.queued_at(SETTLED + 90)).await.1 - SHARED);
    });
    result.get()
}

#[test]
fn callers_that_need_their_own_place_are_never_held_back() {
    assert_eq!(claims_of_two(|mutex| mutex), 0);
    assert_eq!(claims_of_two(|mutex| mutex.max_queue(100)), 2);
    assert_eq!(claims_of_two(|mutex| mutex.on_wait(|_| ())), 2);
    assert_eq!(claims_of_two(|mutex| mutex.on_outage(|_| ())), 2);
    assert_eq!(claims_of_two(|mutex| mutex.retry(Retry::constant(ms(50)).at_most(100))), 2);
}

#[test]
fn callers_with_other_terms_share_no_claim() {
    assert_eq!(claims_of_two(|mutex| mutex.mode(Mode::Permit { count: 1, of: 2 })), 2);
    assert_eq!(claims_of_two(|mutex| mutex.ttl(secs(10))), 2);
    assert_eq!(claims_of_two(|mutex| mutex.renew(false)), 2);
    assert_eq!(claims_of_two(|mutex| mutex.max_hold(secs(100))), 2);
    assert_eq!(claims_of_two(|mutex| mutex.label("other")), 2);
}

/// Whether a flood of callers with these mutexes has any held back.
fn is_held_back(store: &'static str, change: fn(Mutex) -> Mutex) -> bool {
    let report = scripted(async move {
        let mut fleet = Fleet::start(store, 1, 0, 1).await;
        // On the memory store, waiters ask again, and so would see a slow holder.
        let _held: Box<dyn Send> = if store == "memory" {
            Box::new(fleet.take_turns(500).await)
        } else {
            Box::new(fleet.hold().await)
        };
        let call = |at| fleet.call_with(0, at, 0, async move |mutex| within_limit(change(mutex)).await);
        // The first come too close together to show that the holder is slow.
        let times = [0].into_iter().chain([20; 9]).chain([LIMIT + 15; 5]);
        assert_eq!(served_and_busy(&join_all(times.map(call)).await), (0, 15));
    });
    report.branches.contains_key(&Branch::HeldBack)
}

#[test]
fn callers_that_wait_for_replicas_are_never_held_back() {
    assert!(!is_held_back("redis", |mutex| mutex.replicas(1, secs(1))));
}

#[test]
fn readers_owners_and_local_queues_are_never_held_back() {
    assert!(!is_held_back("memory", |mutex| mutex.mode(Mode::Shared)));
    assert!(!is_held_back("memory", |mutex| mutex.owner(&Owner::existing("worker").unwrap())));
    assert!(!is_held_back("memory", |mutex| mutex.fairness(Fairness::LocalFirst { max: 3 })));
}

#[test]
fn every_store_with_a_queue_shares_claims_except_a_quorum() {
    for store in ["memory", "redis", "sentinel", "cluster", "redis-ring", "postgres", "etcd"] {
        assert!(is_held_back(store, |mutex| mutex), "{store}");
    }
    for store in ["quorum", "ring-of-quorums", "consul", "kubernetes"] {
        assert!(!is_held_back(store, |mutex| mutex), "{store}");
    }
}

#[test]
fn extra_claims_are_given_up_when_they_time_out() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let turns = fleet.take_turns(500).await;
        let calls = join_all((0..250).map(|n| fleet.call(0, 10 * n, LIMIT, 15)));
        let observer = async {
            fleet.release_at(500, turns).await;
            let most = fleet.queued_at(700).await;
            let _turns = fleet.queue_turns(2000);
            (most, fleet.queued_at(2000).await)
        };
        let (calls, (most, least)) = join(calls, observer).await;
        served_and_busy(&calls);
        assert!(most > 4 && least <= SHARED, "{most}, {least}");
    });
}

#[test]
fn claims_never_outnumber_their_callers() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let turns = fleet.take_turns(SETTLED + 95).await;
        let observer = async {
            fleet.sleep_until(SETTLED + 95).await;
            let before = claims_so_far();
            fleet.release_at(SETTLED + 95, turns).await;
            before
        };
        let (calls, before) = join(flood(&fleet, 0..SETTLED + 90), observer).await;
        assert_eq!(claims_so_far() - before, served_and_busy(&calls).0 - SHARED);
    });
}

/// Two processes flood a lock that takes 20 ms for each caller. The second one's mutexes come from `change`, and it
/// gets a caller every `gap` ms. Returns the calls of both that began once the queue had settled.
fn beside_a_flood(gap: u64, change: fn(Mutex) -> Mutex, check: fn(&[&Call], &[&Call])) {
    holding_back(async move {
        let fleet = Fleet::start("memory", 2, 0, 1).await;
        let flood = join_all((0..600).map(|n| fleet.call(0, 5 * n, LIMIT, 20)));
        let call = |n| fleet.call_with(1, gap * n, 20, async move |mutex| within_limit(change(mutex)).await);
        let (flood, others) = join(flood, join_all((0..3000 / gap).map(call))).await;
        let [flood, others] =
            [&flood, &others].map(|all| all.iter().filter(|it| it.began > 1000).collect::<Vec<_>>());
        check(&flood, &others);
    });
}

#[test]
fn flood_leaves_room_for_the_callers_of_another_process() {
    beside_a_flood(
        100,
        |mutex| mutex,
        |_, others| {
            let (served, busy) = served_and_busy(others.iter().copied());
            assert!(served > 2 * busy, "{served}, {busy}");
        },
    );
}

#[test]
fn shared_claims_reach_the_front_beside_callers_that_all_join_the_queue() {
    beside_a_flood(
        15,
        |mutex| mutex.max_queue(1000),
        |flood, _| {
            let (served, _) = served_and_busy(flood.iter().copied());
            assert!(served >= 2, "{served}");
        },
    );
}

#[test]
fn caller_with_a_short_limit_is_busy_while_a_shared_claim_is_queued() {
    during_a_flood(700, async |fleet| {
        let calls = join_all((0..20).map(|n| fleet.call(0, SETTLED + 10 * n, 20, 0))).await;
        assert_eq!(served_and_busy(&calls), (0, 20));
    });
}

#[test]
fn answer_to_a_withdrawal_shows_that_the_lock_was_busy() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 30, 1).await;
        let _turns = fleet.take_turns(2700).await;
        let patient = join_all((0..8).map(|_| fleet.call(0, 0, 5000, 0)));
        // The last limit ends after one claim has left, and before the next has its answer.
        let calls = join_all([400, 1500, 1545].map(|at| fleet.call(0, at, 1000, 1)));
        assert_eq!(served_and_busy(&join(patient, calls).await.1), (0, 3));
    });
}

#[test]
fn flood_on_a_distant_store_finds_the_lock_busy() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 30, 1).await;
        let _turns = fleet.take_turns(3200).await;
        let calls = join_all((0..150).map(|n| fleet.call(0, 14 * n, 1000, 1))).await;
        assert_eq!(served_and_busy(&calls), (0, 150));
    });
}

fn withhold_replies(fleet: &Fleet) {
    for gate in connections(fleet.processes[0].machine) {
        gate.hold(Down);
    }
}

fn kind(call: &Call) -> Option<ErrorKind> {
    if let Outcome::Failed(error) = &call.outcome { Some(error.kind()) } else { None }
}

#[test]
fn silent_store_is_not_reported_as_busy() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let _turns = fleet.take_turns(1200).await;
        let silence = async {
            fleet.sleep_until(500).await;
            withhold_replies(&fleet);
        };
        let (calls, ()) = join(flood(&fleet, 0..1000), silence).await;
        let late: Vec<_> = calls.iter().filter(|call| call.began > 600).collect();
        assert!(late.iter().all(|call| kind(call) == Some(ErrorKind::Unknown)), "{late:?}");
        assert!(late.iter().all(|call| call.answered >= call.began + LIMIT));
    });
}

#[test]
fn answer_that_is_read_late_does_not_make_a_later_caller_busy() {
    holding_back(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let _held = fleet.hold().await;
        let patient = join_all((0..8).map(|_| fleet.call(0, 0, 2000, 0)));
        let first_timeout = fleet.call(0, 20, LIMIT, 0);
        let slow_poller = fleet.call_with(0, 240, 0, async |mutex| {
            let mut call = Box::pin(mutex.lock_for(ms(LIMIT)).map(NoneIfBusy::none_if_busy));
            assert!((&mut call).now_or_never().is_none());
            sleep(ms(170)).await;
            call.await
        });
        let later = async {
            fleet.sleep_until(260).await;
            withhold_replies(&fleet);
            fleet.call(0, 400, LIMIT, 0).await
        };
        let (_, _, (_, later)) = join3(patient, first_timeout, join(slow_poller, later)).await;
        assert_eq!(kind(&later), Some(ErrorKind::Unknown), "{later:?}");
    });
}

#[test]
fn grant_that_is_read_late_does_not_make_a_later_caller_busy() {
    holding_back(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let held = fleet.hold().await;
        let slow_reader = fleet.call_with(0, 0, 300, async |mutex| {
            let mut call = Box::pin(mutex.lock_for(secs(2)).map(NoneIfBusy::none_if_busy));
            assert!(timeout_at(now().plus(ms(30)), &mut call).await.is_none());
            sleep(ms(420)).await;
            call.await
        });
        let others = join(join_all((0..8).map(|_| fleet.call(0, 10, 2000, 0))), fleet.call(0, 30, LIMIT, 0));
        let later = async {
            fleet.release_at(240, held).await;
            fleet.sleep_until(260).await;
            withhold_replies(&fleet);
            fleet.call(0, 400, LIMIT, 0).await
        };
        let (slow_reader, _, later) = join3(slow_reader, others, later).await;
        assert!(slow_reader.token().is_some(), "{slow_reader:?}");
        assert_eq!(kind(&later), Some(ErrorKind::Unknown), "{later:?}");
    });
}

#[test]
fn failed_renewal_of_an_old_grant_does_not_make_a_later_caller_busy() {
    holding_back(async {
        let fleet = Fleet::start("memory", 1, 0, 1).await;
        let lock = async |mutex: Mutex| within_limit(mutex.ttl(ms(240)).wait_for_store(true)).await;
        // An outage gathers a crowd, although the lock is free.
        network::take_down(servers()[0], ms(230));
        let neglected = join_all((0..8).map(|_| {
            fleet.call_with(0, 0, 0, async move |mutex| {
                let mut call = Box::pin(lock(mutex));
                assert!(timeout_at(now().plus(ms(10)), &mut call).await.is_none());
                sleep(secs(1)).await;
                Ok(None)
            })
        }));
        let slow_poller = fleet.call_with(0, 240, 0, async move |mutex| {
            let mut call = Box::pin(lock(mutex));
            assert!((&mut call).now_or_never().is_none());
            sleep(ms(170)).await;
            network::script(servers()[0], [Lost, Slow(secs(1)), Slow(secs(1)), Slow(secs(1))]);
            call.await
        });
        let others = join(neglected, fleet.call_with(0, 20, 0, lock));
        let (_, slow_poller, later) = join3(others, slow_poller, fleet.call_with(0, 400, 0, lock)).await;
        assert!(slow_poller.token().is_some(), "{slow_poller:?}");
        assert_eq!(kind(&later), Some(ErrorKind::Unknown), "{later:?}");
    });
}

#[test]
fn refused_withdrawal_is_not_reported_as_busy() {
    holding_back(async {
        // Unlike the others, this store's client keeps no record of an outage.
        let fleet = Fleet::start("memory", 1, 0, 1).await;
        let _held = fleet.hold().await;
        let others = join(join_all((0..8).map(|_| fleet.call(0, 0, 2000, 0))), fleet.call(0, 20, LIMIT, 0));
        let outage = async {
            fleet.sleep_until(239 + LIMIT).await;
            network::take_down(servers()[0], ms(50));
        };
        let (_, held_back, ()) = join3(others, fleet.call(0, 240, LIMIT, 0), outage).await;
        assert_eq!(kind(&held_back), Some(ErrorKind::Unavailable), "{held_back:?}");
    });
}

#[test]
fn grace_period_that_ended_before_a_call_is_not_its_error() {
    let report = scripted_with_grace(secs(1), async {
        let redis = Redis::start();
        let fleet = Fleet::on(backend::add(redis.clone()), 1, 0, 1).await;
        redis.flush();
        let silence = async {
            fleet.sleep_until(900).await;
            withhold_replies(&fleet);
        };
        let (calls, ()) = join(flood(&fleet, 0..1300), silence).await;
        let blames_grace =
            |call: &Call| matches!(&call.outcome, Outcome::Failed(it) if it.grace_left().is_some());
        assert!(calls.iter().filter(|call| call.began < 600).all(blames_grace), "{calls:?}");
        assert!(!calls.iter().filter(|call| call.began > 1100).any(blames_grace), "{calls:?}");
    });
    assert!(report.branches.contains_key(&Branch::HeldBack));
}

#[test]
fn grace_period_that_refuses_a_try_is_reported_by_held_back_callers() {
    let report = scripted_with_grace(secs(1), async {
        let redis = Redis::start();
        let mut fleet = Fleet::on(backend::add(redis.clone()), 1, 0, 1).await;
        let _turns = fleet.take_turns(700).await;
        let later = async {
            fleet.sleep_until(SETTLED + 80).await;
            redis.flush();
            let tried = fleet.call_with(0, 0, 0, async |mutex| mutex.try_lock().await.none_if_busy()).await;
            [tried, fleet.call(0, 0, 20, 0).await]
        };
        for call in join(flood(&fleet, 0..SETTLED + 80), later).await.1 {
            assert!(matches!(&call.outcome, Outcome::Failed(it) if it.grace_left().is_some()), "{call:?}");
        }
    });
    assert!(report.branches.contains_key(&Branch::HeldBack));
}

#[test]
fn job_that_is_held_back_waits_out_a_grace_period() {
    let report = scripted_with_grace(secs(1), async {
        let redis = Redis::start();
        let fleet = Fleet::on(backend::add(redis.clone()), 1, 0, 1).await;
        redis.flush();
        let job = async |mutex: Mutex| Box::pin(mutex.max_wait(ms(LIMIT)).lock_for_job()).await.map(Some);
        let (_, job) = join(flood(&fleet, 0..600), fleet.call_with(0, SETTLED + 80, 1, job)).await;
        assert!(job.token().is_some(), "{job:?}");
    });
    assert!(report.branches.contains_key(&Branch::HeldBack));
}

#[test]
fn outage_fails_new_callers_at_once_and_held_back_callers_at_their_limit() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let _turns = fleet.take_turns(900).await;
        let outage = async {
            fleet.sleep_until(505).await;
            network::take_down(servers()[0], secs(2));
        };
        let (calls, ()) = join(flood(&fleet, 0..700), outage).await;
        for call in calls.iter().filter(|call| call.began > 330) {
            assert_eq!(kind(call), Some(ErrorKind::Unavailable), "{call:?}");
            assert_eq!(call.answered >= call.began + LIMIT, call.began < 505, "{call:?}");
        }
    });
}

#[test]
fn held_back_callers_report_the_error_of_a_shared_claim() {
    holding_back(async {
        let mut fleet = Fleet::start("memory", 1, 0, 1).await;
        let _turns = fleet.take_turns(900).await;
        let outage = async {
            fleet.sleep_until(505).await;
            network::take_down(servers()[0], secs(2));
        };
        let (calls, ()) = join(flood(&fleet, 0..700), outage).await;
        for call in calls.iter().filter(|call| call.began > 440) {
            assert_eq!(kind(call), Some(ErrorKind::Unavailable), "{call:?}");
        }
    });
}

#[test]
fn rejection_fails_the_caller_that_polls_at_once() {
    holding_back(async {
        let redis = Redis::start();
        let mut fleet = Fleet::on(backend::add(redis.clone()), 1, 0, 1).await;
        let _turns = fleet.take_turns(800).await;
        let fill = async {
            fleet.sleep_until(SETTLED + 20).await;
            redis.set_full(true);
        };
        let (calls, ()) = join(flood(&fleet, 0..600), fill).await;
        let last = calls.last().unwrap();
        assert!(kind(last) == Some(ErrorKind::Rejected) && last.answered < last.began + LIMIT, "{last:?}");
    });
}

#[test]
fn rejection_before_a_call_is_not_its_error() {
    holding_back(async {
        let redis = Redis::start();
        let fleet = Fleet::on(backend::add(redis.clone()), 1, 0, 1).await;
        let _held = fleet.hold().await;
        let others = join(join_all((0..8).map(|_| fleet.call(0, 0, 2000, 0))), fleet.call(0, 20, LIMIT, 0));
        let faults = async {
            fleet.sleep_until(230).await;
            redis.set_full(true);
            assert_eq!(kind(&fleet.call(0, 240, LIMIT, 0).await), Some(ErrorKind::Rejected));
            redis.set_full(false);
            withhold_replies(&fleet);
        };
        let (_, (), later) = join3(others, faults, fleet.call(0, 300, LIMIT, 0)).await;
        assert_eq!(kind(&later), Some(ErrorKind::Unknown), "{later:?}");
    });
}

#[test]
fn forgotten_future_blocks_later_callers_for_only_two_limits() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 3).await;
        let turns = fleet.take_turns(900).await;
        let forgotten = fleet.call_with(0, SETTLED, 0, async |mutex| {
            let mut call = Box::pin(mutex.lock_for(ms(LIMIT)).map(NoneIfBusy::none_if_busy));
            assert!((&mut call).now_or_never().is_none());
            sleep(secs(2)).await;
            Ok(None)
        });
        let (calls, _, ()) = join3(flood(&fleet, 0..1300), forgotten, fleet.release_at(900, turns)).await;
        assert_eq!(served_and_busy(calls.iter().filter(|call| call.began > 1000)).1, 0);
    });
}

#[test]
fn lone_held_back_caller_takes_a_hand_off_that_crosses_its_withdrawal() {
    let report = scripted(async {
        let fleet = Fleet::start("redis", 1, 20, 1).await;
        let held = fleet.hold().await;
        let earlier = join_all((0..9).map(|n| fleet.call(0, 40 * n.min(1), 400, 0)));
        let (_, last, ()) = join3(earlier, fleet.call(0, 430, 400, 0), fleet.release_at(832, held)).await;
        assert!(last.token().is_some() && last.answered > 830, "{last:?}");
    });
    assert_eq!(report.branches.get(&Branch::HeldBack), Some(&1));
}

#[test]
fn cancelled_callers_leave_nothing_in_the_store_or_in_memory() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let turns = fleet.take_turns(510).await;
        let crowds = || format!("{:?}", fleet.processes[0].locks).contains("Crowds(1)");
        let cancel_at_500 = |at: u64| {
            fleet.call_with(0, at, 0, async move |mutex| {
                timeout_at(now().plus(ms(500 - at)), within_limit(mutex)).await.unwrap_or(Ok(None))
            })
        };
        let observer = async { (fleet.queued_at(490).await, crowds()) };
        assert_eq!(join(join_all((0..500).step_by(20).map(cancel_at_500)), observer).await.1, (SHARED, true));
        assert_eq!((fleet.queued_at(510).await, crowds()), (0, false));
        fleet.release_at(510, turns).await;
        fleet.sleep_until(600).await;
        checks::nothing_is_left(|_| false);
    });
}

#[test]
fn panic_of_the_callers_task_leaves_nothing_after_close() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let _turns = fleet.take_turns(600).await;
        let fleet = Rc::new(fleet);
        let task = fleet.processes[0].clone().run(async move |process| {
            let mutex = process.locks.mutex("a");
            let call = async |at| {
                sleep(ms(at)).await;
                if at == 500 {
                    assert_eq!(fleet.queued(), SHARED);
                    resume_unwind(Box::new(()));
                }
                mutex.lock_for(ms(LIMIT)).await.none_if_busy()
            };
            let calls = AssertUnwindSafe(join_all((0..=500).step_by(20).map(call)));
            assert!(calls.catch_unwind().await.unwrap_err().is::<()>());
            process.locks.clone().close().await;
            assert_eq!(fleet.queued(), 0);
            assert!(format!("{:?}", process.locks).contains("Crowds(0)"));
        });
        task.await;
    });
}

/// Callers of the keyed adapter arrive every 20 ms, and each makes five tries in `LIMIT`.
async fn keyed_flood(fleet: &Fleet, end: u64) -> Vec<Call> {
    let keys = Arc::new(KeyedLocks::new(&fleet.processes[0].locks).tries(5, ms(LIMIT / 4)));
    let call = |at| {
        let keys = keys.clone();
        fleet.call_with(0, at, 0, async move |_| keys.acquire("a").await.map(|_| None))
    };
    join_all((0..end).step_by(20).map(call)).await
}

#[test]
fn keyed_callers_share_claims() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let _turns = fleet.take_turns(1000).await;
        let (calls, queued) = join(keyed_flood(&fleet, 700), fleet.queued_at(SETTLED + 100)).await;
        assert_eq!(queued, SHARED);
        assert!(calls.iter().all(|it| kind(it) == Some(ErrorKind::Busy) && it.answered >= it.began + LIMIT));
    });
}

#[test]
fn keyed_caller_waits_for_an_answer_that_takes_longer_than_its_tries() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let _turns = fleet.take_turns(1300).await;
        let stall = async {
            fleet.sleep_until(500).await;
            servers()[0].pause(ms(700));
        };
        let (calls, ()) = join(keyed_flood(&fleet, 900), stall).await;
        assert!(calls.iter().all(|call| kind(call) == Some(ErrorKind::Busy)), "{calls:?}");
        // Those whose tries have run out during the stall do not begin them again.
        assert!(calls.iter().all(|call| call.answered < 1200 + LIMIT / 2), "{calls:?}");
    });
}
