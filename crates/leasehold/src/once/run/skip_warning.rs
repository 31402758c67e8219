//! Skipped calls that point to a mistake: one that fits no tick, or that met a record of another schedule or without a result.

use std::time::{Duration, SystemTime};

use super::job::{Job, LOG_TARGET};
use super::job_snapshot::JobSnapshot;
use super::log::start_timeout;
use crate::once::format::card::{Card, OffSchedule};
use crate::once::format::record::{Run, millis};
use crate::once::rules::deadline::allowance;
use crate::once::rules::tick::Call;
use crate::once::schedule::period::length_text;
use crate::once::schedule::{CalledBy, Schedule};
use crate::store::note;
use crate::types::CARD_KIND;

#[derive(Debug)]
pub(crate) enum SkipWarning {
    /// It was skipped for a record that does not say how its run ended.
    UnknownResult,
    /// It was skipped for a run with this other schedule.
    OtherSchedule(String),
    /// Its tick had succeeded, and it came too late to be another host's call for that tick.
    OffSchedule { tick: SystemTime },
}

impl SkipWarning {
    /// What is wrong with a call that is skipped because of `run`.
    pub(crate) fn of(schedule: &Schedule, call: Call, run: &Run, card: Option<&Card>) -> Option<Self> {
        if run.stored_code().is_none() {
            return Some(Self::UnknownResult);
        }
        if schedule.key.is_some() {
            return None;
        }
        if let Some(theirs) = other_schedule(schedule, call, run, card) {
            return Some(Self::OtherSchedule(theirs));
        }
        if schedule.cron_line().is_none() || schedule.caller == CalledBy::Latecomer || run.code() != 0 {
            return None;
        }
        let tick = schedule.tick_of(call.made).filter(|tick| Some(*tick) == run.counts_for())?;
        let gap = schedule.next_start(tick)?.duration_since(tick).ok()?;
        // Hosts may differ by the window, so an early call counts from its tick, and a late one has at least that long.
        let first_call = run.called()?.max(tick);
        let limit = allowance(schedule.overdue_after, gap).max(schedule.window.min(gap / 4));
        (call.made > first_call.checked_add(limit)?).then_some(Self::OffSchedule { tick })
    }

    pub(crate) fn warning(&self, schedule: &Schedule, call: Call, run: &Run) -> String {
        let name = run.name();
        match self {
            Self::UnknownResult => format!(
                "{name} was skipped for a record that does not say whether its run succeeded; `leasehold jobs clear NAME` \
                 (with its --slot, if it has one) lets it run again"
            ),
            Self::OtherSchedule(theirs) => format!(
                "{name} was skipped for a run with another schedule: the one here is {schedule}, but the run on {} had \
                 {theirs}. A name has one schedule, so use the same one on all hosts. If these are two jobs that must not \
                 overlap, give each its own name and nest a common lock: \
                 leasehold run --cron .. prune -- leasehold run repo -- ..",
                run.host().escape_debug()
            ),
            Self::OffSchedule { tick } => format!(
                "{name} was called off schedule, and skipped: {schedule} has no tick at {}, and the job already ran for \
                 {}. Use the same cron expression and time zone as your scheduler. If it adds a random delay, set \
                 overdue_after (--overdue-after) to cover it; if the call is late on purpose, set may_be_late (--may-be-late)",
                schedule.local_time(call.made),
                schedule.local_time(*tick)
            ),
        }
    }

    /// Leaves the time of a scheduler's call in the job's card, once for each tick. A failure costs only that remark.
    pub(crate) async fn remark(&self, job: &Job, schedule: &Schedule, call: Call, snapshot: &JobSnapshot) {
        let (Self::OffSchedule { tick }, CalledBy::Scheduler) = (self, schedule.caller) else { return };
        let (Some(card), Some(kept_until)) = (&snapshot.card, snapshot.card_kept_until) else { return };
        let remark = OffSchedule { called_ms: millis(call.made), tick_ms: millis(*tick) };
        if card.off_schedule.is_some_and(|earlier| earlier.tick_ms == remark.tick_ms) {
            return;
        }
        let mut card = card.clone();
        card.off_schedule = Some(remark);
        let record = card.encode(kept_until);
        let keep = kept_until.duration_since(call.granted).unwrap_or(Duration::ZERO);
        // Only a swap: a declaration takes no lock, and may have replaced the card since it was read.
        let swap = || note::swap(&*job.store, CARD_KIND, job.name(), snapshot.card_id, &record, keep);
        if let Err(error) = job.retry(job.clock().now().plus(start_timeout(job)), |_| false, swap).await {
            tracing::debug!(target: LOG_TARGET, lock = %job.name(), %error, "could not note the call that was off schedule");
        }
    }
}

/// The schedule of `run`, as far as it is known, if that is not ours.
fn other_schedule(ours: &Schedule, call: Call, run: &Run, card: Option<&Card>) -> Option<String> {
    let theirs = card.filter(|card| !card.has_schedule(ours, call.granted)).and_then(Card::schedule_of_run);
    let their_line = theirs.filter(|theirs| theirs.cron_line().is_some()).map(|theirs| theirs.to_string());
    match (ours.cron_line(), run.period()) {
        // The zone and the start of a period may change at any time.
        (None, Some(_)) => None,
        (Some(_), Some(length)) => Some(format!("every {}", length_text(length))),
        (None, None) => their_line.or(Some("a cron line".into())),
        (Some(_), None) => {
            let is_foreign_tick = run.counts_for().is_some_and(|at| ours.period_start_at(at) != Some(at));
            their_line.or(is_foreign_tick.then(|| "another line or zone".into()))
        }
    }
}
