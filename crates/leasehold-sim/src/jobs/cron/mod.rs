//! A job with an uneven cron line. An operator pauses it and runs it by hand, and a monitor lists its state.

mod truth;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::{sleep, wall};
use leasehold::once::Schedule;

use self::truth::{Day, Order, Sighting};
use super::{Job, NAME, PERIOD, call, check, job_plan, run_schedulers};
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
/// The operator acts this long after a tick: clear of the tick, and of the moment at which it is overdue.
const REACTION: Duration = secs(3);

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
    let job = Rc::new(Job {
        schedule: schedule.retry_failed(fastrand::bool()),
        // Now and then no scheduler fires.
        ticks: (0..)
            .zip(&ticks[..TICKS])
            .filter(|it| it.0 == 0 || !chance(0.15))
            .map(|(number, tick)| (number, tick.saturating_sub(early)))
            .collect(),
        kept: PERIOD,
        jitter: pick(&[ms(0), ms(400), secs(7)]),
        longest_run: pick(&[ms(10), secs(1), secs(8), secs(40)]),
        failure: pick(&[0.0, 0.4]),
        impatience: pick(&[0.0, 0.0, 0.5]),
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
        ..Day::default()
    });
    let crowd = Rc::new(Crowd::default());
    crowd.spawn(operator.machine, operate(crowd.clone(), operator.clone(), job.clone(), day.clone()));
    if plan().weather == Weather::Calm {
        crowd.spawn(operator.machine, monitor(operator.clone(), day.clone()));
    }
    if run_schedulers(&crowd, &job, &processes).await {
        let calls = job.calls.take();
        check::ticks(&calls, &job.schedule, job.kept);
        day.check_pauses(&calls);
        day.check_states(&calls, resolution);
    }
}

async fn operate(crowd: Rc<Crowd>, process: Rc<Process>, job: Rc<Job>, day: Rc<Day>) {
    for (number, pair) in (0..).zip(day.ticks.windows(2).take(TICKS)) {
        let Some(rest) = (pair[0] + REACTION).checked_sub(elapsed()) else { continue };
        sleep(rest).await;
        if chance(0.3) {
            let (job, process) = (job.clone(), process.clone());
            crowd.spawn(process.machine, async move {
                sleep(REACTION).await;
                Box::pin(call(&job, &process, number)).await;
            });
        }
        let (asked, gap) = (elapsed(), pair[1].saturating_sub(pair[0]));
        let Some(span) =
            pick(&[None, Some(Duration::ZERO), Some(Duration::ZERO), Some(gap), Some(secs(600))])
        else {
            continue;
        };
        let is_done = if span.is_zero() {
            process.locks.resume_job(NAME).await.is_ok()
        } else {
            process.locks.pause_job(NAME, span, "a test").await.is_ok()
        };
        let order = Order { asked, span, confirmed: is_done.then(elapsed) };
        trace!("gives {order:?}");
        day.orders.borrow_mut().push(order);
        if !is_done {
            // It may arrive at any time, so nothing would be known of a later one.
            return;
        }
    }
}

async fn monitor(process: Rc<Process>, day: Rc<Day>) {
    while elapsed() < day.ticks[TICKS + 1] {
        sleep(secs(8).mul_f64(fastrand::f64())).await;
        let asked = elapsed();
        let list = process.locks.jobs().await.expect("a list on a calm day");
        assert_eq!(list.damaged, []);
        let sighting = Sighting { during: asked..elapsed(), state: list.jobs.first().map(|job| job.state) };
        trace!("has {sighting:?}");
        day.sightings.borrow_mut().push(sighting);
    }
}
