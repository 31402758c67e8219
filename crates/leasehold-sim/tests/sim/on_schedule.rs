//! Which ticks `run_on_schedule` runs, and when. Times are seconds after the first full minute of the run.

use std::cell::RefCell;
use std::time::Duration;

use futures_util::future::join;
use leasehold::Locks;
use leasehold::clock::sleep;
use leasehold::once::{JobState, Schedule};
use leasehold_sim::machine::{Machine, elapsed};
use leasehold_sim::network::take_down;
use leasehold_sim::process::Process;
use leasehold_sim::random::secs;

use crate::setup::on_memory;

/// The true time of this many seconds after the first full minute.
fn time(seconds: u64) -> Duration {
    let start = Machine::HARNESS.now().wall.saturating_sub(elapsed());
    secs(60 - start.as_secs() % 60 + seconds)
}

async fn until(seconds: u64) {
    sleep(time(seconds).saturating_sub(elapsed())).await;
}

fn schedules() -> [Schedule; 2] {
    [Schedule::cron_in("* * * * *", "UTC").unwrap(), Schedule::every(secs(60)).unwrap()]
}

/// Runs a replica from 10 s until `end`. `work` gets the second of its tick. Returns the tick and the start of each
/// run that has finished.
async fn replica(locks: &Locks, schedule: &Schedule, end: u64, work: impl AsyncFn(u64)) -> Vec<(u64, u64)> {
    let runs = RefCell::new(Vec::new());
    until(10).await;
    let origin = Machine::HARNESS.now().wall.saturating_sub(elapsed()) + time(0);
    let looping = locks.mutex("a").run_on_schedule(schedule, until(end), async |held| {
        let tick = held.tick().unwrap().duration_since(std::time::UNIX_EPOCH).unwrap();
        let (tick, start) =
            (tick.saturating_sub(origin).as_secs(), elapsed().saturating_sub(time(0)).as_secs());
        work(tick).await;
        runs.borrow_mut().push((tick, start));
        Ok::<_, String>(())
    });
    Box::pin(looping).await.unwrap();
    runs.take()
}

#[test]
fn tick_from_before_the_start_is_not_caught_up() {
    for schedule in schedules() {
        on_memory(async move |_, process| {
            assert_eq!(replica(&process.locks, &schedule, 130, async |_| {}).await, [(60, 60), (120, 120)]);
        });
    }
}

#[test]
fn tick_waits_for_the_store() {
    for schedule in schedules() {
        on_memory(async move |store, process| {
            let outage = async {
                until(55).await;
                take_down(store.machine, secs(50));
            };
            let (runs, ()) = join(replica(&process.locks, &schedule, 130, async |_| {}), outage).await;
            assert!(matches!(runs[..], [(60, 105..110), (120, 120)]), "{runs:?}");
        });
    }
}

#[test]
fn store_may_be_down_from_the_start_until_after_a_tick() {
    for schedule in schedules() {
        on_memory(async move |store, process| {
            take_down(store.machine, time(130).saturating_sub(elapsed()));
            let runs = replica(&process.locks, &schedule, 190, async |_| {}).await;
            assert!(matches!(runs[..], [(120, 130..135), (180, 180)]), "{runs:?}");
        });
    }
}

#[test]
fn wait_for_the_lock_ends_at_the_next_tick() {
    for schedule in schedules() {
        on_memory(async move |_, process| {
            let rival = async {
                let _guard = process.locks.mutex("a").lock().await.unwrap();
                until(130).await;
            };
            let (runs, ()) =
                join(replica(&process.locks, &schedule, 150, async |_| {}), Box::pin(rival)).await;
            assert_eq!(runs, [(120, 130)]);
        });
    }
}

#[test]
fn after_a_slow_run_only_the_latest_tick_runs() {
    for schedule in schedules() {
        on_memory(async move |_, process| {
            // It ends within the window of the coming tick.
            let work = async |tick| sleep(secs(if tick == 60 { 177 } else { 0 })).await;
            assert_eq!(
                replica(&process.locks, &schedule, 250, work).await,
                [(60, 60), (180, 237), (240, 240)]
            );
        });
    }
}

#[test]
fn panic_ends_no_loop() {
    on_memory(async |_, process| {
        let work = async |tick| {
            if tick == 60 {
                std::panic::resume_unwind(Box::new("a bad row"));
            }
        };
        assert_eq!(replica(&process.locks, &schedules()[0], 130, work).await, [(120, 120)]);
    });
}

#[test]
fn shutdown_lets_a_run_finish_and_be_recorded() {
    on_memory(async |_, process| {
        assert_eq!(
            replica(&process.locks, &schedules()[0], 65, async |_| until(130).await).await,
            [(60, 60)]
        );
        assert!(elapsed() < time(131));
        assert!(process.locks.history("a").await.unwrap().last_success().is_some());
    });
}

#[test]
fn shutdown_ends_a_wait_for_the_store() {
    for down_from in [0, 50] {
        on_memory(async move |store, process| {
            let outage = async {
                until(down_from).await;
                take_down(store.machine, secs(100));
            };
            assert_eq!(join(replica(&process.locks, &schedules()[0], 70, async |_| {}), outage).await.0, []);
            assert!(elapsed() < time(71));
        });
    }
}

#[test]
fn job_that_no_replica_runs_is_overdue() {
    on_memory(async |_, process| {
        assert_eq!(replica(&process.locks, &schedules()[0], 20, async |_| {}).await, []);
        until(95).await;
        assert_eq!(process.locks.job("a").await.unwrap().map(|job| job.state), Some(JobState::Overdue));
    });
}

#[test]
fn lost_declaration_is_restored() {
    on_memory(async |_, process| {
        let (locks, yearly) = (&process.locks, Schedule::cron_in("@yearly", "UTC").unwrap());
        let loss = async {
            until(20).await;
            Box::pin(locks.forget_job("a")).await.unwrap();
            assert!(locks.job("a").await.unwrap().is_none());
        };
        join(replica(locks, &yearly, 80, async |_| {}), Box::pin(loss)).await;
        assert!(locks.job("a").await.unwrap().is_some());
    });
}

#[test]
fn host_whose_clock_is_ahead_follows_the_store() {
    for schedule in schedules() {
        on_memory(async move |_, process| {
            let ahead = Process::start(process.layout.clone()).await;
            ahead.machine.set_skew(secs(3620));
            let runs =
                ahead.run(async move |it| replica(&it.locks, &schedule, 130, async |_| {}).await).await;
            assert_eq!(runs, [(60, 60), (120, 120)]);
        });
    }
}

#[test]
fn store_whose_clock_steps_back_leaves_the_lock_free() {
    on_memory(async |store, process| {
        store.machine.set_skew(secs(300));
        let step = async {
            until(75).await;
            store.machine.set_skew(Duration::ZERO);
            until(125).await;
            assert!(process.locks.show("a").await.unwrap().holder.is_none());
        };
        let (runs, ()) =
            join(replica(&process.locks, &schedules()[0], 130, async |_| {}), Box::pin(step)).await;
        assert_eq!(runs, [(360, 60)]);
    });
}
