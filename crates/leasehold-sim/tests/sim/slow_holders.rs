//! Timeouts behind a slow holder show no overload, unless the store is late too.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all, join3};
use leasehold::NoneIfBusy;
use leasehold::clock::host::Branch;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::Name;
use leasehold_sim::random::ms;
use leasehold_sim::slow_workers::{Program, Start, simulate_slow_workers};
use leasehold_sim::stores::{STORES, StoreKind};
use leasehold_sim::{checks, network, scripted};

use crate::timed_calls::{Call, Fleet, holding_back, served_and_busy, servers};

/// The callers' limit, in milliseconds like all times here.
const LIMIT: u64 = 1000;

/// The first process gets a caller every 50 ms, so that twenty wait at a time.
async fn trickle(fleet: &Fleet, end: u64) -> Vec<Call> {
    join_all((0..end).step_by(50).map(|at| fleet.call(0, at, LIMIT, 0))).await
}

fn store(name: &str) -> &'static StoreKind {
    STORES.iter().find(|it| it.name == name).unwrap()
}

#[test]
fn program_beside_a_slow_worker_is_served_as_if_nobody_were_held_back() {
    let program = Program {
        processes: 1,
        calls: 12,
        load: 0.05,
        permits: 1,
        workers: 1,
        turn: 2.5,
        is_in_step: true,
        start: Start::Calm,
    };
    assert_eq!(program.compare(store("redis"), 0).failure, None);
}

fn generated_program_is_served_as_if_nobody_were_held_back(seed: u64, name: &str) {
    assert_eq!(simulate_slow_workers(store(name), seed).failure, None, "seed {seed} on {name}");
}

/// Each seed is a test of its own, to stay within the time limit. On etcd, 5 and 11 need an optimised build for that.
macro_rules! generated {
    ($($test:ident $seed:literal $name:literal)*) => {
        $(#[test]
        #[ignore = "needs cpu-time"]
        fn $test() {
            generated_program_is_served_as_if_nobody_were_held_back($seed, $name);
        })*
    };
}

generated! {
    generated_0 0 "redis" generated_1 1 "postgres" generated_2 2 "etcd"
    generated_3 3 "redis" generated_4 4 "postgres"
    generated_6 6 "redis" generated_7 7 "postgres" generated_8 8 "etcd"
    generated_9 9 "redis" generated_10 10 "postgres"
}

#[test]
fn callers_keep_their_places_behind_a_slow_holder() {
    let report = scripted(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let held = fleet.hold().await;
        let (calls, ()) = join(trickle(&fleet, 2500), fleet.release_at(2525, held)).await;
        assert_eq!(served_and_busy(&calls), (19, 31));
    });
    assert_eq!(report.branches.get(&Branch::HeldBack), None);
}

#[test]
fn usual_round_trip_of_a_distant_store_is_not_late() {
    // It exceeds an eighth of the limit.
    let report = scripted(async move {
        let fleet = Fleet::start("redis", 1, 150, 3).await;
        let _held = fleet.hold().await;
        let calls = join_all((0..3000).step_by(100).map(|at| fleet.call(0, at, LIMIT, 0))).await;
        assert_eq!(served_and_busy(&calls), (0, 30));
    });
    assert_eq!(report.branches.get(&Branch::HeldBack), None);
}

#[test]
fn answer_that_is_read_late_does_not_suspend_the_excuse() {
    let report = scripted(async {
        // The claims of a mutex would wait for the one that is not polled.
        let fleet = Fleet::start("redis", 1, 0, 100).await;
        let _held = fleet.hold().await;
        let slow_reader = fleet.call_with(0, 1210, 0, async |mutex| {
            let mut call = Box::pin(mutex.lock_for(ms(LIMIT)).map(NoneIfBusy::none_if_busy));
            assert!((&mut call).now_or_never().is_none());
            sleep(ms(300)).await;
            call.await
        });
        join(trickle(&fleet, 2000), slow_reader).await;
    });
    assert_eq!(report.branches.get(&Branch::HeldBack), None);
}

/// Callers are held back in an overload, which `workers` with turns of this length follow. Returns how many places they
/// have at the end.
async fn places_beside_workers(workers: u64, turn: u64) -> usize {
    let mut fleet = Fleet::start("redis", 1, 0, 1).await;
    let turns = fleet.take_turns(2200).await;
    let work = async |_| {
        fleet.sleep_until(2100).await;
        while fleet.now() < 5000 {
            let held = fleet.hold().await;
            fleet.release_at(fleet.now() + turn, held).await;
        }
    };
    let overload = async {
        assert!(fleet.queued_at(2150).await <= 2);
        fleet.release_at(2200, turns).await;
        fleet.queued_at(4900).await
    };
    join3(trickle(&fleet, 5000), join_all((0..workers).map(work)), overload).await.2
}

#[test]
fn callers_regain_their_places_when_a_claim_near_the_front_times_out() {
    // Their two claims are too far apart to see such a turn twice.
    holding_back(async { assert!(places_beside_workers(7, 145).await >= 15) });
}

#[test]
fn callers_far_back_in_the_queue_regain_their_places_with_a_second_claim() {
    holding_back(async { assert!(places_beside_workers(10, 900).await >= 15) });
}

#[test]
fn callers_regain_their_places_soon_after_a_stall() {
    holding_back(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let held = fleet.hold().await;
        let observer = async {
            fleet.sleep_until(1100).await;
            // Only short turns follow the stall, so what was seen before it must still count.
            let _turns = fleet.queue_turns(2000);
            fleet.release_at(1210, held).await;
            fleet.sleep_until(1212).await;
            servers()[0].pause(ms(300));
            fleet.queued_at(1990).await
        };
        let places = join(trickle(&fleet, 2000), observer).await.1;
        assert!(places >= 15, "{places}");
    });
}

#[test]
fn excuse_ends_one_limit_after_the_slow_holder() {
    holding_back(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let (held, _turns) = (fleet.hold().await, fleet.queue_turns(3500));
        let observer = async {
            let behind_the_holder = fleet.queued_at(1480).await;
            fleet.release_at(1480, held).await;
            (behind_the_holder, fleet.queued_at(3900).await)
        };
        assert_eq!(join(trickle(&fleet, 4000), observer).await.1, (20, 2));
    });
}

/// Returns how many claims a flood from `start` on sends, behind a holder that was seen to be slow.
async fn claims_of_a_flood(fleet: &Fleet, start: u64) -> usize {
    let claims = || checks::claims_on(&Name::new("a").unwrap()).len();
    let slowdown = async {
        fleet.sleep_until(start).await;
        network::set_distance(fleet.processes[0].machine, servers()[0], ms(80));
        claims()
    };
    let flood = join_all((0..80).map(|n| fleet.call(0, start + 10 * n, LIMIT, 0)));
    let (_, before, _) = join3(trickle(fleet, start), slowdown, flood).await;
    claims() - before
}

#[test]
fn late_answer_to_a_permit_suspends_the_excuse() {
    holding_back(async {
        // These claims do not wait for each other, so only their own answers can be late.
        let fleet = Fleet::start("redis", 1, 0, 100).await;
        let _held = fleet.hold().await;
        let claims = claims_of_a_flood(&fleet, 1200).await;
        assert!(claims < 40, "{claims}");
    });
}

#[test]
fn overdue_answer_suspends_the_excuse() {
    let report = scripted(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let _held = fleet.hold().await;
        let stall = async {
            fleet.sleep_until(1210).await;
            servers()[0].pause(ms(600));
        };
        let cancelled = join_all([1220, 1230].map(|at| {
            fleet.call_with(0, at, 0, async |mutex| {
                timeout_at(now().plus(ms(200)), mutex.lock_for(ms(LIMIT)).map(NoneIfBusy::none_if_busy))
                    .await
                    .unwrap_or(Ok(None))
            })
        }));
        // The first finds an answer overdue. When the second arrives, nobody awaits that answer any more.
        let later = join_all([1400, 1450].map(|at| fleet.call(0, at, LIMIT, 0)));
        join3(join(trickle(&fleet, 1200), stall), cancelled, later).await;
    });
    assert_eq!(report.branches.get(&Branch::HeldBack), Some(&2));
}

#[test]
fn each_relapse_suspends_the_excuse_for_longer() {
    holding_back(async {
        let fleet = Fleet::start("redis", 1, 0, 1).await;
        let _held = fleet.hold().await;
        let observer = async {
            for at in [1210, 2210, 3210, 4210] {
                fleet.sleep_until(at).await;
                servers()[0].pause(ms(300));
            }
            (fleet.queued_at(5450).await, fleet.queued_at(6990).await)
        };
        let (suspended, afterwards) = join(trickle(&fleet, 7000), observer).await.1;
        assert!(suspended <= 1 && afterwards >= 15, "{suspended}, {afterwards}");
    });
}

/// Polls `work` only `lag` after each of its wake-ups, as a busy event loop does.
async fn lagging<T>(lag: u64, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        let mut is_polled = false;
        let step = poll_fn(|cx| {
            if std::mem::replace(&mut is_polled, true) {
                Poll::Ready(None)
            } else {
                work.as_mut().poll(cx).map(Some)
            }
        });
        match step.await {
            Some(output) => return output,
            None => sleep(ms(lag)).await,
        }
    }
}

#[test]
fn new_claims_do_not_keep_a_caller_of_a_busy_executor_beyond_its_limit() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let _turns = fleet.take_turns(2200).await;
        let call = |at| {
            fleet.call_with(0, at, 0, async |mutex| {
                lagging(20, mutex.lock_for(ms(LIMIT)).map(NoneIfBusy::none_if_busy)).await
            })
        };
        // A slow holder follows the overload, so the claims grow while callers time out.
        let (_held, calls) = join(fleet.hold(), join_all((0..4500).step_by(50).map(call))).await;
        let longest = calls.iter().map(|call| call.answered - call.began).max().unwrap();
        assert!(longest <= LIMIT + 150, "{longest}");
    });
}

#[test]
fn flood_behind_a_stuck_lock_is_held_back_and_is_served_once_the_lock_is_free() {
    holding_back(async {
        let fleet = Fleet::start("redis", 2, 10, 1).await;
        let held = fleet.hold().await;
        // Each process gets more than twice as many callers as it can queue one after another.
        let flood = join_all((0..1600).map(|n| fleet.call((n % 2).try_into().unwrap(), n * 5 / 2, 500, 5)));
        let release = async {
            fleet.release_at(2500, held).await;
            checks::claims_on(&Name::new("a").unwrap()).len()
        };
        let (calls, claims) = join(flood, release).await;
        served_and_busy(&calls);
        let (served, _) = served_and_busy(calls.iter().filter(|call| (3000..4000).contains(&call.answered)));
        // A turn and its hand-off take 17 ms.
        assert!(claims < 500 && served >= 50, "{claims}, {served}");
    });
}

#[test]
fn paused_process_finds_the_lock_busy() {
    for pause_at in [2300, 2600, 2900] {
        holding_back(async move {
            let mut fleet = Fleet::start("redis", 1, 0, 1).await;
            let _turns = fleet.take_turns(4200).await;
            let pause = async {
                fleet.sleep_until(pause_at).await;
                fleet.processes[0].machine.pause(ms(LIMIT * 3 / 4));
            };
            let (calls, ()) = join(trickle(&fleet, pause_at), pause).await;
            assert_eq!(served_and_busy(&calls), (0, calls.len()));
            let resumed = pause_at + LIMIT * 3 / 4;
            assert!(calls.iter().all(|it| it.answered <= resumed.max(it.began + LIMIT) + 101), "{calls:?}");
        });
    }
}

#[test]
fn short_timeouts_do_not_renew_that_of_a_patient_caller() {
    holding_back(async {
        let mut fleet = Fleet::start("redis", 1, 0, 1).await;
        let _turns = fleet.take_turns(3600).await;
        let hasty = join_all((0..2700).step_by(20).map(|at| fleet.call(0, at, 200, 0)));
        let patient = join_all([0, 2400, 2400].map(|at| fleet.call(0, at, LIMIT, 0)));
        assert_eq!(join3(hasty, patient, fleet.queued_at(2450)).await.2, 2 + 2);
    });
}
