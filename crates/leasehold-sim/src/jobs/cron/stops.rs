//! A stop tells the truth about the end of its run, and its tick is not repeated.

use std::ops::Range;
use std::time::Duration;

use leasehold::ErrorKind;
use leasehold::once::{Entry, State};

use crate::jobs::check::{Call, STALE_MASTER};
use crate::plan::{Weather, plan};
use crate::random::secs;
use crate::report::{self, Violation, fail};

/// A call of `stop_job`.
#[derive(Debug)]
pub(super) struct Stop {
    pub(super) during: Range<Duration>,
    pub(super) answer: Result<Option<Entry>, ErrorKind>,
}

/// Also tells the calls what the stops have done to them.
pub(super) fn check(stops: &[Stop], calls: &mut [Call], kept: Duration) {
    for stop in stops {
        let run = match &stop.answer {
            Ok(None) => continue,
            Ok(Some(run)) => Some(run),
            Err(_) => None,
        };
        // A store that has lost its data can grant a token again. The stop has then met the later run.
        let is_target = |call: &Call| call.made <= stop.during.end && call.token == run.map(|run| run.token);
        let target = (0..calls.len()).filter(|at| is_target(&calls[*at])).max_by_key(|at| calls[*at].started);
        let (Some(run), Some(target)) = (run, target) else {
            // It failed halfway, or met a run whose work never began.
            for call in calls.iter_mut().filter(|call| call.made <= stop.during.end) {
                call.settled.get_or_insert(stop.during.start);
            }
            continue;
        };
        check_end(stop, run, &calls[target]);
        check_no_repeat(stop, &calls[target], calls, kept);
        calls[target].settled.get_or_insert(stop.during.start);
        if !matches!(run.state, State::Succeeded | State::Failed) {
            calls[target].stopped.get_or_insert(stop.during.start);
        }
    }
}

fn check_end(stop: &Stop, run: &Entry, call: &Call) {
    let ended_by = |time: Duration| call.ended.is_some_and(|(ended, _)| ended <= time);
    if run.has_reported_end() && !ended_by(stop.during.end) {
        fail(Violation::WrongStop, format!("{stop:?} claims the end of {call:?}"));
    }
    let had_time_to_report = ended_by(stop.during.end.saturating_sub(secs(2)));
    if plan().weather == Weather::Calm && had_time_to_report && !run.has_reported_end() {
        fail(Violation::WrongStop, format!("{stop:?} missed the end of {call:?}"));
    }
}

fn check_no_repeat(stop: &Stop, stopped: &Call, calls: &[Call], kept: Duration) {
    let repeats = |call: &&Call| {
        call.started.is_some_and(|started| {
            let may_be_lost = report::lost_data(stopped.made.saturating_sub(STALE_MASTER)..started);
            let is_remembered = (stop.during.end..stop.during.end + kept).contains(&started);
            call.tick == stopped.tick && call.token != stopped.token && is_remembered && !may_be_lost
        })
    };
    if let Some(call) = calls.iter().find(repeats) {
        fail(Violation::RepeatedTick, format!("{call:?} ran after {stop:?}"));
    }
}
