//! The states of a job in spite of faults, and once they are over.

use std::time::Duration;

use leasehold::clock::{sleep, wall};
use leasehold::once::{JobState, JobStatus, Outcome, Schedule};
use leasehold::{Locks, Result};

use super::operator::check_on_schedule;
use super::truth::Sighting;
use crate::jobs::check::{Answer, Call, STALE_MASTER};
use crate::jobs::{NAME, raise_stored_tokens};
use crate::machine::elapsed;
use crate::plan::plan;
use crate::random::{chance, secs};
use crate::report::{self, Violation, fail};
use crate::trace;

pub(super) async fn inspect(locks: &Locks, sightings: Vec<Sighting>, calls: &[Call]) {
    for sighting in &sightings {
        check_result(sighting, calls);
    }
    if let Err(error) = Box::pin(next_minutes(locks, calls)).await {
        fail(Violation::NeedlessError, format!("after the last fault: {error:?}"));
    }
}

/// A fault can keep a run out of the store. But the state is never older than the last run that met none.
fn check_result(sighting: &Sighting, calls: &[Call]) {
    let Sighting { during, state } = sighting;
    let is_stored = |call: &&Call| {
        call.was_undisturbed
            && call.answer.is_some_and(|(at, answer)| at < during.start && answer == Answer::Recorded)
            && !report::lost_data(call.made.saturating_sub(STALE_MASTER)..during.end + STALE_MASTER)
    };
    let Some(stored) = calls.iter().filter(is_stored).max_by_key(|call| call.started) else { return };
    let may_be_last = |call: &&Call| {
        let may_have_begun = call.started.is_some() || !call.was_undisturbed || call.settled.is_some();
        call.made <= during.end && may_have_begun && call.started.is_none_or(|at| Some(at) >= stored.started)
    };
    let mut last_runs = calls.iter().filter(may_be_last);
    let has_succeeded = |call: &Call| call.ended.is_some_and(|(at, succeeded)| succeeded && at <= during.end);
    let is_known_to = |call: &Call| {
        has_succeeded(call) && call.was_undisturbed && call.answer.is_some_and(|it| it.1 == Answer::Recorded)
    };
    let is_possible = match state {
        None => false,
        Some(JobState::Ok) => last_runs.any(has_succeeded),
        Some(JobState::Failed) => last_runs.any(|call| !is_known_to(call) || call.settled.is_some()),
        Some(_) => true,
    };
    if !is_possible {
        fail(Violation::WrongState, format!("it had {sighting:?} after {stored:?}"));
    }
}

/// The job gets another line, fails and is repaired. Then its scheduler calls it more often than that line says.
async fn next_minutes(locks: &Locks, calls: &[Call]) -> Result<()> {
    sleep(plan().storm_end().saturating_sub(elapsed()) + plan().longest_delay * 4).await;
    let job = locks.mutex(NAME).ttl(plan().ttl).wait_for_store(true);
    job.lock().await?.unlock().await?;
    locks.resume_job(NAME).await?;
    locks.job(NAME).await?.iter().for_each(check_on_schedule);

    let line = Schedule::cron_in("* * * * *", "UTC")?.retry_failed(true);
    locks.declare_job(NAME, &line).await?;
    let asked = elapsed();
    let state = locks.job(NAME).await?.map(|job| job.state);
    check_result(&Sighting { during: asked..elapsed(), state }, calls);
    if !matches!(state, Some(JobState::Ok | JobState::Failed)) {
        fail(Violation::WrongState, format!("it is {state:?} after its declaration"));
    }

    if chance(0.5) {
        trace!("the job is copied to a store with smaller tokens");
        Box::pin(raise_stored_tokens(locks)).await?;
    }
    // By a store whose clock is ahead, an earlier tick could fall into the pause that has just ended.
    let tick = secs(((wall() + plan().skew * 2).as_secs() + 1).next_multiple_of(60));
    until(tick + secs(2)).await;
    let _ = job.run_once(&line, async |_| Err::<(), _>(())).await?;
    expect(locks, JobState::Failed, true).await?;
    let retry = job.run_once(&line, async |_| expect(locks, JobState::Running, true).await).await?;
    if retry.into_result()?.is_none() {
        fail(Violation::LostTick, "the retry was skipped".into());
    }
    check_on_schedule(&expect(locks, JobState::Ok, false).await?);

    until(tick + secs(45)).await;
    let stale = job.run_once(&line, async |_| Ok::<_, ()>(())).await?;
    if !matches!(stale, Outcome::Skipped(_)) {
        fail(Violation::RepeatedTick, "the call of a stale schedule ran".into());
    }
    if expect(locks, JobState::Ok, false).await?.off_schedule.is_none() {
        fail(Violation::WrongRemark, "the call of a stale schedule was not reported".into());
    }

    until(tick + secs(93)).await;
    locks.declare_job(NAME, &line).await?;
    check_on_schedule(&expect(locks, JobState::Overdue, true).await?);
    Ok(())
}

async fn until(time: Duration) {
    sleep(time.saturating_sub(wall())).await;
}

async fn expect(locks: &Locks, state: JobState, is_trouble: bool) -> Result<JobStatus> {
    let job = locks.job(NAME).await?.expect("a declared job");
    trace!("sees {job:?}");
    if (job.state, job.is_trouble()) != (state, is_trouble) {
        fail(Violation::WrongState, format!("after the last fault, it is not {state}: {job:?}"));
    }
    Ok(job)
}
