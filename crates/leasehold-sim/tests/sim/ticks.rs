//! Which tick a call belongs to, and the state of its job. Every job here is due once a minute.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::future::join;
use leasehold::clock::{now, sleep};
use leasehold::once::{Begun, JobState, Outcome, Schedule, TickState, Turn};
use leasehold::{ErrorKind, Locks};
use leasehold_sim::machine::{Machine, elapsed};
use leasehold_sim::network::Fate::{Delivered, Refused, Slow, SlowReply};
use leasehold_sim::network::{script, take_down};
use leasehold_sim::random::{ms, secs};

use crate::setup::on_memory;

fn cron() -> Schedule {
    Schedule::cron_in("* * * * *", "UTC").unwrap()
}

fn period() -> Schedule {
    Schedule::every(secs(60)).unwrap()
}

/// Sleeps until this long after the first full minute of the run.
async fn until(time: Duration) {
    let start = Machine::current().now().wall.saturating_sub(elapsed());
    sleep((secs(60 - start.as_secs() % 60) + time).saturating_sub(elapsed())).await;
}

/// Whether a call at this time runs the job.
async fn runs_at(time: Duration, locks: &Locks, schedule: &Schedule) -> bool {
    until(time).await;
    let outcome = Box::pin(locks.mutex("a").run_once(schedule, async |_| Ok::<_, ()>(()))).await;
    matches!(outcome.unwrap(), Outcome::Ran(_))
}

async fn state_at(time: Duration, locks: &Locks) -> JobState {
    until(time).await;
    locks.job("a").await.unwrap().unwrap().state
}

#[test]
fn early_call_runs_the_coming_tick() {
    for schedule in [cron(), period()] {
        on_memory(async move |_, process| {
            assert!(runs_at(secs(1), &process.locks, &schedule).await);
            assert!(runs_at(ms(59_500), &process.locks, &schedule).await);
            assert!(!runs_at(secs(61), &process.locks, &schedule).await);
        });
    }
}

#[test]
fn calls_on_both_sides_of_a_boundary_are_one_tick() {
    on_memory(async |_, process| {
        assert!(runs_at(ms(59_500), &process.locks, &period()).await);
        assert!(!runs_at(ms(60_500), &process.locks, &period()).await);
    });
}

#[test]
fn call_that_waits_into_the_next_period_belongs_to_its_own() {
    on_memory(async |_, process| {
        assert!(runs_at(secs(1), &process.locks, &period()).await);
        let guard = process.locks.mutex("a").lock().await.unwrap();
        let release = async {
            until(secs(80)).await;
            drop(guard);
        };
        assert!(!join(runs_at(secs(30), &process.locks, &period()), release).await.0);
    });
}

#[test]
fn slow_waiter_does_not_repeat_its_tick_after_the_next_has_failed() {
    on_memory(async |_, process| {
        let (job, schedule) = (process.locks.mutex("a"), period().retry_failed(true));
        assert!(runs_at(ms(59_500), &process.locks, &schedule).await);
        until(ms(60_500)).await;
        let called = now();
        until(ms(119_500)).await;
        let failed = Box::pin(job.run_once(&schedule, async |_| Err::<(), _>(()))).await;
        assert!(matches!(failed, Ok(Outcome::Ran(_))));
        // If both runs begin in one period, the second record replaces the first.
        let first = tick(0).duration_since(UNIX_EPOCH).unwrap().as_secs() / 60;
        process.locks.erase_note("a", &format!("once:period:60000:{first}")).await.unwrap();
        until(secs(130)).await;
        let turn = Turn::check_since(&schedule, &job.lock().await.unwrap(), called).await;
        assert!(matches!(turn, Ok(Turn::Done(_))), "{turn:?}");
    });
}

#[test]
fn look_up_starts_over_after_an_outage_that_outlasts_the_lease() {
    on_memory(async |node, process| {
        let job = process.locks.mutex("a").ttl(secs(2)).wait_for_store(true);
        // The outage begins while the grant is on its way.
        script(node.machine, [SlowReply(ms(50))]);
        let outage = async {
            sleep(ms(20)).await;
            take_down(node.machine, secs(5));
        };
        let begun = join(Box::pin(job.begin_once(&period())), outage).await.0;
        assert!(matches!(begun, Ok(Begun::Due(..))), "{begun:?}");
    });
}

#[test]
fn recorded_run_starts_over_after_an_outage_only_if_it_waits_for_the_store() {
    for waits in [true, false] {
        on_memory(async move |node, process| {
            let job = process.locks.mutex("a").ttl(secs(2)).wait_for_store(waits);
            // The outage begins while the grant is on its way.
            script(node.machine, [SlowReply(ms(50))]);
            let outage = async {
                sleep(ms(20)).await;
                take_down(node.machine, secs(5));
            };
            let result = join(Box::pin(job.run_recorded(async |_| Ok::<_, ()>(()))), outage).await.0;
            assert_eq!(result.is_ok(), waits, "{result:?}");
        });
    }
}

#[test]
fn run_that_outlasts_the_next_tick_is_overdue() {
    on_memory(async |_, process| {
        until(secs(1)).await;
        let _hung = process.locks.mutex("a").begin_once(&cron()).await.unwrap();
        assert_eq!(state_at(secs(50), &process.locks).await, JobState::Running);
        assert_eq!(state_at(secs(100), &process.locks).await, JobState::Overdue);
    });
}

#[test]
fn paused_tick_is_neither_run_nor_missed_after_the_pause() {
    on_memory(async |_, process| {
        assert!(runs_at(secs(1), &process.locks, &cron()).await);
        process.locks.pause_job("a", secs(70), "a test").await.unwrap();
        assert!(!runs_at(secs(80), &process.locks, &cron()).await);
        assert_eq!(state_at(secs(110), &process.locks).await, JobState::Ok);
    });
}

#[test]
fn resumed_job_runs_before_the_planned_end_of_its_pause() {
    on_memory(async |_, process| {
        assert!(runs_at(secs(1), &process.locks, &cron()).await);
        process.locks.pause_job("a", secs(600), "a test").await.unwrap();
        until(secs(30)).await;
        process.locks.resume_job("a").await.unwrap();
        assert!(runs_at(secs(61), &process.locks, &cron()).await);
    });
}

#[test]
fn overtaken_waiter_finds_a_long_run_that_was_not_recorded_as_the_latest() {
    for (schedule, latest) in [(cron(), "once-latest:cron"), (period(), "once-latest:60000")] {
        on_memory(async move |_, process| {
            assert!(runs_at(secs(10), &process.locks, &schedule).await);
            let (job, called) = (process.locks.mutex("a"), now());
            until(secs(250)).await;
            let long = job.run_once(&schedule, async |_| {
                until(secs(610)).await;
                Ok::<_, ()>(())
            });
            assert!(matches!(Box::pin(long).await, Ok(Outcome::Ran(_))));
            process.locks.erase_note("a", latest).await.unwrap();
            let turn = Turn::check_since(&schedule, &job.lock().await.unwrap(), called).await;
            assert!(matches!(turn, Ok(Turn::Done(_))), "{turn:?}");
        });
    }
}

#[test]
fn call_off_schedule_is_skipped_even_if_its_remark_cannot_be_written() {
    on_memory(async |node, process| {
        assert!(runs_at(secs(1), &process.locks, &cron()).await);
        until(secs(40)).await;
        // The lock and four reads come before the remark.
        script(node.machine, [Delivered, Delivered, Delivered, Delivered, Delivered, Refused]);
        assert!(!runs_at(secs(40), &process.locks, &cron()).await);
        assert_eq!(process.locks.job("a").await.unwrap().unwrap().off_schedule, None);
        assert!(!runs_at(secs(45), &process.locks, &cron()).await);
        assert!(process.locks.job("a").await.unwrap().unwrap().off_schedule.is_some());
    });
}

#[test]
fn declaration_keeps_what_a_run_stores_meanwhile() {
    on_memory(async |node, process| {
        until(secs(1)).await;
        // The run ends between the declaration's read and its write.
        script(node.machine, [Delivered, Slow(ms(300))]);
        let line = cron();
        let declaring = Box::pin(process.locks.declare_job("a", &line));
        let (declared, ran) = join(declaring, runs_at(ms(1050), &process.locks, &period())).await;
        assert!(declared.is_ok() && ran);
        process.locks.erase_note("a", "once-history").await.unwrap();
        assert!(!runs_at(secs(10), &process.locks, &cron()).await);
    });
}

#[test]
fn repeated_declaration_postpones_no_alarm() {
    on_memory(async |_, process| {
        for time in [1, 80] {
            until(secs(time)).await;
            process.locks.declare_job("a", &cron()).await.unwrap();
        }
        assert_eq!(state_at(secs(100), &process.locks).await, JobState::Overdue);
    });
}

#[test]
fn stop_claims_no_end_for_work_that_goes_on() {
    on_memory(async |_, process| {
        until(secs(1)).await;
        let Begun::Due(guard, mut run) = process.locks.mutex("a").begin_once(&cron()).await.unwrap() else {
            panic!("it is due")
        };
        let cancel = async {
            guard.lost().await;
            run.take_log().unwrap().close(None).await;
        };
        let stopped = join(Box::pin(process.locks.stop_job("a", "a test")), cancel).await.0;
        assert!(!stopped.unwrap().unwrap().has_reported_end());
    });
}

/// The tick that is this many minutes after the first of the run.
fn tick(minutes: u64) -> SystemTime {
    let start = Machine::current().now().wall.saturating_sub(elapsed());
    UNIX_EPOCH + secs((start.as_secs() / 60 + 1 + minutes) * 60)
}

fn named(minutes: u64) -> Schedule {
    cron().for_tick(tick(minutes)).unwrap()
}

#[test]
fn call_that_names_its_tick_neither_repeats_nor_drops_one() {
    on_memory(async |_, process| {
        let locks = &process.locks;
        assert!(runs_at(secs(1), locks, &named(0)).await);
        assert!(runs_at(secs(40), locks, &named(1)).await, "its host is 20 s ahead");
        assert!(UNIX_EPOCH + Machine::current().now().wall >= tick(1), "it has waited for its tick");
        assert!(!runs_at(secs(110), locks, &named(1)).await);
        assert!(!runs_at(secs(130), locks, &named(1)).await, "its start was delayed beyond the next tick");
        assert!(runs_at(secs(131), locks, &named(2)).await);
        assert_eq!(locks.job("a").await.unwrap().unwrap().off_schedule, None);
        assert!(cron().for_tick(tick(0) + secs(1)).is_err() && period().for_tick(tick(0)).is_err());
    });
}

/// The tick that a call at `called` runs for, if the lock is held until `granted`.
async fn tick_after_a_wait(
    locks: &Locks,
    schedule: &Schedule,
    called: Duration,
    granted: Duration,
) -> leasehold::Result<Option<SystemTime>> {
    let job = locks.mutex("a");
    until(called).await;
    let guard = job.lock().await.unwrap();
    let release = async {
        until(granted).await;
        drop(guard);
    };
    let call = Box::pin(job.run_once(schedule, async |held| Ok(held.tick().unwrap())));
    join(call, release).await.0?.into_result()
}

#[test]
fn call_that_outlasts_the_record_of_its_tick_counts_for_the_current_one() {
    for (schedule, called) in [(cron(), 2), (cron(), 50), (period(), 2), (period(), 50)] {
        on_memory(async move |_, process| {
            let locks = &process.locks;
            assert!(runs_at(secs(1), locks, &schedule).await);
            let ran = tick_after_a_wait(locks, &schedule, secs(called), secs(130)).await.unwrap();
            assert_eq!(ran, Some(tick(2)), "{schedule}, called at {called} s");
            assert!(!runs_at(secs(131), locks, &schedule).await);
            assert!(runs_at(secs(180), locks, &schedule).await);
        });
    }
}

#[test]
fn waiter_keeps_its_tick_for_as_long_as_a_record_would_last() {
    for schedule in [cron(), period()] {
        on_memory(async move |_, process| {
            let ran = tick_after_a_wait(&process.locks, &schedule, secs(1), secs(110)).await.unwrap();
            assert_eq!(ran, Some(tick(0)), "{schedule}");
        });
    }
}

#[test]
fn call_that_moves_on_just_before_a_tick_leaves_that_tick_to_its_scheduler() {
    for schedule in [cron(), period()] {
        on_memory(async move |_, process| {
            let ran = tick_after_a_wait(&process.locks, &schedule, secs(1), secs(178)).await.unwrap();
            assert_eq!(ran, Some(tick(2)), "{schedule}");
            assert!(runs_at(secs(180), &process.locks, &schedule).await);
        });
    }
}

#[test]
fn waiter_behind_a_long_run_of_its_tick_is_skipped() {
    for schedule in [cron(), period()] {
        on_memory(async move |_, process| {
            until(secs(1)).await;
            let job = process.locks.mutex("a");
            let long = Box::pin(job.run_once(&schedule, async |_| {
                until(secs(200)).await;
                Ok::<_, ()>(())
            }));
            assert!(!join(long, runs_at(secs(2), &process.locks, &schedule)).await.1);
        });
    }
}

#[test]
fn waiter_behind_a_long_failure_retries_its_own_tick() {
    on_memory(async |_, process| {
        until(secs(1)).await;
        let (job, schedule) = (process.locks.mutex("a"), cron().retry_failed(true));
        let long = Box::pin(job.run_once(&schedule, async |_| {
            until(secs(200)).await;
            Err::<(), _>(())
        }));
        let retry = async {
            until(secs(2)).await;
            Box::pin(job.run_once(&schedule, async |held| Ok::<_, ()>(held.tick()))).await.unwrap()
        };
        assert!(matches!(join(long, retry).await.1, Outcome::Ran(Ok(ran)) if ran == Some(tick(0))));
    });
}

#[test]
fn call_that_names_a_forgotten_tick_runs_nothing() {
    on_memory(async |_, process| {
        let locks = &process.locks;
        assert!(runs_at(secs(1), locks, &named(0)).await);
        let skipped = tick_after_a_wait(locks, &named(0), secs(2), secs(130)).await.unwrap_err();
        assert_eq!(skipped.kind(), ErrorKind::Busy);
        assert!(runs_at(secs(131), locks, &named(2)).await);
    });
}

#[test]
fn run_that_names_its_tick_keeps_a_schedule_that_is_declared_at_any_moment() {
    for delay in 0..40 {
        on_memory(async move |node, process| {
            let locks = &process.locks;
            let hourly = Schedule::cron_in("@hourly", "UTC").unwrap();
            locks.declare_job("a", &cron()).await.unwrap();
            until(secs(1)).await;
            // One of the run's requests is slow, and the declaration overtakes it.
            script(node.machine, std::iter::repeat_n(Delivered, delay % 20).chain([Slow(ms(300))]));
            let declare = async {
                sleep(ms(if delay < 20 { 0 } else { 150 })).await;
                Box::pin(locks.declare_job("a", &hourly)).await.unwrap();
            };
            assert!(join(runs_at(secs(1), locks, &named(0)), declare).await.0);
            assert!(runs_at(secs(61), locks, &named(1)).await);
            assert_eq!(locks.job("a").await.unwrap().unwrap().schedule.unwrap(), "@hourly (UTC)", "{delay}");
        });
    }
}

#[test]
fn outlook_tells_how_far_a_tick_has_got() {
    on_memory(async |_, process| {
        let locks = &process.locks;
        let state = async |minutes| Box::pin(locks.outlook("a", &cron(), tick(minutes))).await.unwrap().state;
        until(secs(1)).await;
        locks.declare_job("a", &cron()).await.unwrap();
        assert!(matches!(state(0).await, TickState::Undeclared));
        until(secs(61)).await;
        assert!(matches!(state(1).await, TickState::Owed { .. }));
        let begun = locks.mutex("a").begin_once(&named(1)).await.unwrap();
        assert!(matches!(state(1).await, TickState::Unfinished));
        drop(begun);
        until(secs(70)).await;
        assert!(matches!(state(1).await, TickState::Unfinished), "it has left no record");
        assert!(runs_at(secs(71), locks, &named(1)).await);
        assert!(matches!(state(1).await, TickState::Settled(_)));
        locks.clear_runs("a", None).await.unwrap();
        assert!(matches!(state(1).await, TickState::Owed { .. }), "a cleared run has not vanished");
    });
}
