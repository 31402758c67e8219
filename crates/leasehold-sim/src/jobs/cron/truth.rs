//! What pauses and states have to be, worked out from the true times of all events.

use std::cell::{OnceCell, RefCell};
use std::ops::Range;
use std::time::Duration;

use leasehold::once::JobState;

use super::stops::Stop;
use crate::jobs::check::{Answer, Call, STALE_MASTER};
use crate::plan::plan;
use crate::random::{ms, secs};
use crate::report::{self, Violation, fail};

const NEVER: Duration = secs(1_000_000);

/// A pause, or with a span of zero a resumption.
#[derive(Debug)]
pub(super) struct Order {
    pub(super) asked: Duration,
    pub(super) span: Duration,
    pub(super) confirmed: Option<Duration>,
}

/// What a list said of the job.
#[derive(Debug)]
pub(super) struct Sighting {
    pub(super) during: Range<Duration>,
    pub(super) state: Option<JobState>,
}

#[derive(Default)]
pub(super) struct Day {
    pub(super) ticks: Vec<Duration>,
    pub(super) overdue_after: Option<Duration>,
    /// When it was first declared.
    pub(super) declared: OnceCell<Duration>,
    pub(super) stops: RefCell<Vec<Stop>>,
    pub(super) orders: RefCell<Vec<Order>>,
    pub(super) sightings: RefCell<Vec<Sighting>>,
}

/// When a pause was in force: the two differ by the requests that began and ended it.
#[derive(Debug)]
struct Pause {
    surely: Range<Duration>,
    possibly: Range<Duration>,
}

/// How far a host's idea of the time can be off.
fn blur() -> Duration {
    plan().skew + ms(100)
}

impl Day {
    fn pauses(&self) -> Vec<Pause> {
        let orders = self.orders.borrow();
        let pause = |(at, order): (usize, &Order)| {
            let (next, confirmed) = (orders.get(at + 1), order.confirmed.unwrap_or(NEVER));
            Pause {
                surely: confirmed..(order.asked + order.span).min(next.map_or(NEVER, |next| next.asked)),
                possibly: order.asked
                    ..(confirmed + order.span).min(next.and_then(|next| next.confirmed).unwrap_or(NEVER)),
            }
        };
        orders.iter().enumerate().filter(|(_, order)| !order.span.is_zero()).map(pause).collect()
    }

    /// No paused tick runs, nothing runs inside a pause, and nothing else is skipped as paused.
    pub(super) fn check_pauses(&self, calls: &[Call]) {
        let pauses = self.pauses();
        let may_be_lost =
            |pause: &Pause, at| report::lost_data(pause.possibly.start.saturating_sub(STALE_MASTER)..at);
        for call in calls {
            let tick = self.ticks[call.tick as usize];
            if let Some(started) = call.started {
                let forbids = |pause: &&Pause| {
                    let covers =
                        |from, to| pause.surely.start + blur() < from && to + blur() < pause.surely.end;
                    (covers(tick, tick) || covers(call.made, started)) && !may_be_lost(pause, started)
                };
                if let Some(pause) = pauses.iter().find(forbids) {
                    fail(Violation::IgnoredPause, format!("{call:?} ran in spite of {pause:?}"));
                }
            } else if let Some((answered, Answer::Paused)) = call.answer {
                let explains = |pause: &Pause| {
                    let meets =
                        |from, to| pause.possibly.start <= to + blur() && from <= pause.possibly.end + blur();
                    meets(tick, tick)
                        || meets(call.made, answered)
                        || pause.possibly.start <= answered && may_be_lost(pause, answered)
                };
                if !pauses.iter().any(explains) {
                    fail(Violation::LostTick, format!("{call:?} met none of {pauses:?}"));
                }
            }
        }
    }

    /// Each state was true at about the time of its list, by a store whose clock has this resolution.
    pub(super) fn check_states(&self, calls: &[Call], resolution: Duration) {
        let (pauses, certain): (Vec<_>, Vec<_>) =
            self.pauses().into_iter().map(|pause| (pause.possibly, pause.surely)).unzip();
        // A start is written some round trips before the work, and an end some after it.
        let margin = blur() + resolution + plan().latency * 40;
        for Sighting { during, state } in self.sightings.borrow().iter() {
            let near = during.start.saturating_sub(margin)..during.end + margin;
            // A run is listed as failed from some moment of its stop on.
            if self
                .stops
                .borrow()
                .iter()
                .any(|stop| stop.during.start < near.end && near.start < stop.during.end)
            {
                continue;
            }
            let events = calls.iter().flat_map(|call| [call.started, call.ended.map(|end| end.0)]).flatten();
            let moments = events
                .chain(self.declared.get().copied())
                .filter(|at| near.contains(at))
                .chain([near.start, near.end]);
            // One pause can expire a moment before the next is given.
            let orders = self.orders.borrow();
            let expiries = orders.iter().map(|order| order.asked + order.span).filter(|at| near.contains(at));
            let truths: Vec<_> = moments
                .flat_map(|at| [near.start, near.end].map(|now| self.state(calls, &pauses, at, now)))
                .chain(expiries.map(|at| self.state(calls, &certain, at, at)))
                .collect();
            if !truths.contains(state) {
                fail(
                    Violation::WrongState,
                    format!("it was listed as {state:?} during {during:?}, not as {truths:?}"),
                );
            }
        }
    }

    /// The state after the runs up to `at`, by a clock that shows `now`.
    fn state(
        &self,
        calls: &[Call],
        pauses: &[Range<Duration>],
        at: Duration,
        now: Duration,
    ) -> Option<JobState> {
        if pauses.iter().any(|pause| pause.contains(&now)) {
            return Some(JobState::Paused);
        }
        let last = calls
            .iter()
            .filter(|call| call.started.is_some_and(|it| it <= at))
            .max_by_key(|call| call.started);
        let (result, first_owed) = if let Some(last) = last {
            let ended = last.stopped.map(|stopped| (stopped, false)).or(last.ended);
            (ended.filter(|(ended, _)| *ended <= at).map(|(_, succeeded)| succeeded), last.tick as usize + 1)
        } else {
            let declared = self.declared.get().filter(|declared| **declared <= at)?;
            (Some(true), self.ticks.partition_point(|tick| tick <= declared))
        };
        let is_missed = |pair: &[Duration]| {
            let tick = pair[0];
            let deadline = self.overdue_after.map_or((tick + pair[1]) / 2, |limit| tick + limit);
            let is_excused =
                result.is_some() && pauses.iter().any(|pause| pause.start <= deadline && tick < pause.end);
            deadline < now && !is_excused
        };
        Some(match result {
            _ if self.ticks[first_owed..].windows(2).any(is_missed) => JobState::Overdue,
            None => JobState::Running,
            Some(true) => JobState::Ok,
            Some(false) => JobState::Failed,
        })
    }
}
