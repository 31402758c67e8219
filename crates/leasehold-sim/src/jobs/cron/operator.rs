//! What an operator and a monitor do while the schedulers call the job.

use std::rc::Rc;
use std::time::Duration;

use leasehold::clock::sleep;
use leasehold::once::JobStatus;

use super::TICKS;
use super::stops::Stop;
use super::truth::{Day, Order, Sighting};
use crate::callers::Crowd;
use crate::jobs::{Job, NAME, call};
use crate::machine::elapsed;
use crate::plan::{Weather, plan};
use crate::process::Process;
use crate::random::{chance, pick, secs};
use crate::report::{Violation, fail};
use crate::trace;

/// The operator acts this long after a tick: clear of the tick, and of the moment at which it is overdue.
pub(super) const REACTION: Duration = secs(3);

pub(super) async fn operate(crowd: Rc<Crowd>, process: Rc<Process>, job: Rc<Job>, day: Rc<Day>) {
    if chance(0.5) {
        // The line may have a tick before the first that the schedulers know.
        sleep(day.ticks[0].saturating_sub(elapsed() + REACTION)).await;
        declare(&process, &job, &day).await;
    }
    let mut knows_pause = true;
    for (number, pair) in (0..).zip(day.ticks.windows(2).take(TICKS)) {
        let Some(rest) = (pair[0] + REACTION).checked_sub(elapsed()) else { continue };
        sleep(rest).await;
        if chance(0.3) {
            let (job, process) = (job.clone(), process.clone());
            crowd.spawn(process.machine, async move {
                sleep(REACTION).await;
                Box::pin(call(&job, &job.schedule.clone().by_hand(), &process, number)).await;
            });
        }
        // An order without an answer may arrive at any time, so nothing would be known of a later one.
        if knows_pause {
            knows_pause = order(&process, &day, pair[1].saturating_sub(pair[0])).await;
        }
        if chance(0.3) {
            declare(&process, &job, &day).await;
        }
        if chance(0.3) {
            let asked = elapsed();
            let answer = Box::pin(process.locks.stop_job(NAME, "a test")).await;
            let stop = Stop { during: asked..elapsed(), answer: answer.map_err(|error| error.kind()) };
            trace!("has {stop:?}");
            day.stops.borrow_mut().push(stop);
        }
    }
}

/// May pause or resume the job. Returns false if the store did not confirm that.
async fn order(process: &Process, day: &Day, gap: Duration) -> bool {
    let Some(span) = pick(&[None, Some(Duration::ZERO), Some(Duration::ZERO), Some(gap), Some(secs(600))])
    else {
        return true;
    };
    let asked = elapsed();
    let is_done = if span.is_zero() {
        process.locks.resume_job(NAME).await.is_ok()
    } else {
        process.locks.pause_job(NAME, span, "a test").await.is_ok()
    };
    let order = Order { asked, span, confirmed: is_done.then(elapsed) };
    trace!("gives {order:?}");
    day.orders.borrow_mut().push(order);
    is_done
}

async fn declare(process: &Process, job: &Job, day: &Day) {
    // A declaration would hide a false alarm.
    if let Ok(Some(status)) = process.locks.job(NAME).await {
        check_on_schedule(&status);
    }
    let answer = Box::pin(process.locks.declare_job(NAME, &job.schedule)).await;
    trace!("declares the job: {answer:?}");
    match answer {
        Ok(_) => drop(day.declared.get_or_init(elapsed)),
        Err(error) if plan().weather == Weather::Calm => fail(Violation::NeedlessError, format!("{error:?}")),
        Err(_) => {}
    }
}

pub(super) async fn monitor(process: Rc<Process>, day: Rc<Day>) {
    let is_calm = plan().weather == Weather::Calm;
    while elapsed() < day.ticks[TICKS + 1] {
        sleep(secs(if is_calm { 8 } else { 20 }).mul_f64(fastrand::f64())).await;
        let asked = elapsed();
        let list = match process.locks.jobs().await {
            Ok(list) => list,
            Err(error) if is_calm => return fail(Violation::NeedlessError, format!("{error:?}")),
            Err(_) => continue,
        };
        assert_eq!(list.damaged, []);
        list.jobs.iter().for_each(check_on_schedule);
        let sighting = Sighting { during: asked..elapsed(), state: list.jobs.first().map(|job| job.state) };
        trace!("has {sighting:?}");
        day.sightings.borrow_mut().push(sighting);
    }
}

/// The schedulers all have the job's line.
pub(super) fn check_on_schedule(job: &JobStatus) {
    if let Some(called) = job.off_schedule {
        fail(Violation::WrongRemark, format!("the call at {called:?} was on time"));
    }
}
