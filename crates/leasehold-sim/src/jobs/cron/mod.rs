//! A job with an uneven cron line. An operator declares, pauses and stops it and runs it by hand, and a monitor lists it.

mod aftermath;
mod operator;
mod stops;
mod truth;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::wall;
use leasehold::once::Schedule;

use self::operator::{REACTION, monitor, operate};
use self::truth::Day;
use super::{Job, PERIOD, check, job_plan, run_schedulers};
use crate::backend::Layout;
use crate::callers::Crowd;
use crate::machine::elapsed;
use crate::plan::{Plan, Weather, plan};
use crate::process::Process;
use crate::random::{chance, ms, pick, secs};
use crate::report::Report;
use crate::run::run;
use crate::stores::StoreKind;
use crate::trace;

/// The first field of a line, and the seconds that it stands for. No gap is shorter than [`PERIOD`].
const LINES: [(&str, &[u64]); 4] =
    [("0,12,40", &[0, 12, 40]), ("5-29/12", &[5, 17, 29]), ("*/45", &[0, 45]), ("*/16", &[0, 16, 32, 48])];
const TICKS: usize = 5;
const LONG_JITTER: Duration = secs(7);
/// Covers that jitter with the skew of the clocks.
const OVERDUE_AFTER: Duration = secs(8);

/// Runs one seed of a job with a cron line on a store.
pub fn simulate_cron(store: &StoreKind, seed: u64) -> Report {
    let (plan, start) = (Plan { storm: secs(100), ..job_plan(store, seed) }, store.start);
    let resolution = if store.name == "kubernetes" { secs(1) } else { Duration::ZERO };
    run(plan, async move { day(start(), resolution).await })
}

async fn day(layout: Layout, resolution: Duration) {
    let mut processes = join_all((0..=plan().processes).map(|_| Process::start(layout.clone()))).await;
    let operator = processes.pop().expect("a process");
    let (field, seconds) = pick(&LINES);
    // The checks take the ticks from here, and not from the library.
    let ticks = (wall().as_secs() + 4..).filter(|time| seconds.contains(&(time % 60))).map(secs);
    let ticks: Vec<_> = ticks.take(100).collect();
    let early = ms(pick(&[0, 0, 30, 1000]));
    let schedule = Schedule::cron_in(&format!("{field} * * * * *"), "UTC").expect("a schedule");
    let jitter = pick(&[ms(0), ms(400), LONG_JITTER]);
    let overdue_after = (jitter == LONG_JITTER || chance(0.2)).then_some(OVERDUE_AFTER);
    let schedule = overdue_after.into_iter().fold(schedule, Schedule::overdue_after);
    let job = Rc::new(Job {
        schedule: schedule.retry_failed(fastrand::bool()),
        // Now and then no scheduler fires.
        ticks: (0..)
            .zip(&ticks[..TICKS])
            .filter(|it| it.0 == 0 || !chance(0.15))
            .map(|(number, tick)| (number, tick.saturating_sub(early)))
            .collect(),
        named_ticks: chance(0.5).then(|| ticks.clone()),
        // The line may have a tick before the first that the checks know.
        replicas: chance(0.35)
            .then(|| ticks[0].saturating_sub(REACTION)..ticks[TICKS].saturating_sub(REACTION)),
        starts: ticks.clone(),
        jitter,
        longest_run: pick(&[ms(10), secs(1), secs(8), secs(40)]),
        failure: pick(&[0.0, 0.4]),
        impatience: pick(&[0.0, 0.0, 0.5]),
        is_stubborn: chance(0.4),
        has_moved: Cell::default(),
        calls: RefCell::default(),
    });
    trace!(
        "{}, ticks {:?}, retries: {}, {:?}",
        job.schedule,
        job.ticks,
        job.schedule.retries_failed(),
        plan()
    );
    let origin = wall().saturating_sub(elapsed());
    let day = Rc::new(Day {
        ticks: ticks.iter().map(|tick| tick.saturating_sub(origin)).collect(),
        overdue_after,
        ..Day::default()
    });
    if let Some(during) = &job.replicas {
        day.declared.get_or_init(|| during.start.saturating_sub(origin));
    }
    let crowd = Rc::new(Crowd::default());
    crowd.spawn(operator.machine, operate(crowd.clone(), operator.clone(), job.clone(), day.clone()));
    crowd.spawn(operator.machine, monitor(operator.clone(), day.clone()));
    if !run_schedulers(&crowd, &job, &processes).await {
        return;
    }
    let mut calls = job.calls.take();
    stops::check(&day.stops.borrow(), &mut calls, PERIOD);
    check::ticks(&calls, &job.schedule);
    day.check_pauses(&calls);
    if plan().weather == Weather::Calm {
        day.check_states(&calls, resolution);
    }
    let sightings = day.sightings.take();
    let inspector = Process::start(layout).await;
    inspector.run(async move |process| aftermath::inspect(&process.locks, sightings, &calls).await).await;
}
