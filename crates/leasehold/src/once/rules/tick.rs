//! Which tick a call belongs to, and which records count for that: pure functions of times and records.
//!
//! `docs/adr/0023-ticks-and-history.md` has the reasons for the rules.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use crate::once::format::record::{Run, Tick};
use crate::once::schedule::Schedule;

/// A call of a job, by the store's clock where it has one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    /// When it began to wait for the lock, or the tick that it names.
    pub(crate) made: SystemTime,
    /// When it had the lock.
    pub(crate) granted: SystemTime,
}

/// Where a call stands in its schedule.
pub(crate) struct Place<'a> {
    pub(crate) tick: Tick,
    /// The records that count for the tick.
    pub(crate) runs: Vec<&'a Run>,
    /// Whether a later tick has had a run.
    pub(crate) is_overtaken: bool,
}

impl Call {
    /// A call that names its tick counts as made at that very moment, so that no clock and no delay can move it.
    pub(crate) fn named_by(self, schedule: &Schedule) -> Self {
        Self { made: schedule.named_tick.unwrap_or(self.made), ..self }
    }

    /// `None` at the limits of the calendar.
    pub(crate) fn place<'a>(self, schedule: &Schedule, runs: &'a [Run]) -> Option<Place<'a>> {
        if schedule.key.is_some() {
            let tick = Tick { called: self.made, counts_for: self.granted, dated: self.granted };
            Some(Place { tick, runs: runs.iter().collect(), is_overtaken: false })
        } else if schedule.cron_line().is_some() {
            self.place_on_line(schedule, runs)
        } else {
            self.place_in_period(schedule, runs)
        }
    }

    /// The start of the period that it counts for; `None` for a slot.
    pub(crate) fn period_start(self, schedule: &Schedule, runs: &[Run]) -> Option<SystemTime> {
        schedule.period_start_at(self.place(schedule, runs)?.tick.counts_for)
    }

    /// The start of the current period, if the call's own tick has no record, but may have had one that has expired.
    pub(crate) fn outlasts(self, schedule: &Schedule, runs: &[Run]) -> Option<SystemTime> {
        let place = self.place(schedule, runs)?;
        let period = schedule.period_at(place.tick.counts_for)?;
        if schedule.key.is_some() || !place.runs.is_empty() || self.granted < period.end {
            return None;
        }
        // From the start of the period, because that run may have been much earlier than this call.
        let kept = schedule.two_periods(period.start);
        // Its host may have been ahead, or have called just before the period began.
        let margin = schedule.window.min(kept / 8);
        if self.granted + margin < period.start + kept {
            return None;
        }
        schedule.period_start_at(self.granted)
    }

    /// A record counts for a tick of a cron line if it is that tick's, or a later one's.
    fn place_on_line<'a>(self, schedule: &Schedule, runs: &'a [Run]) -> Option<Place<'a>> {
        let period = schedule.period_at(schedule.tick_of(self.made)?)?;
        // The record of a period has the time of its call, which may be just before the tick.
        let tick_of = |run: &Run| {
            if run.period().is_some() { schedule.tick_of(run.counts_for()?) } else { run.counts_for() }
        };
        let counting = || runs.iter().filter(|run| tick_of(run).is_none_or(|at| at >= period.start));
        Some(Place {
            tick: Tick { called: self.made, counts_for: period.start, dated: period.start },
            runs: Vec::from_iter(counting().max_by_key(|run| weight(run))),
            is_overtaken: counting().any(|run| tick_of(run) >= Some(period.end)),
        })
    }

    fn place_in_period<'a>(self, schedule: &Schedule, runs: &'a [Run]) -> Option<Place<'a>> {
        let call = PeriodCall {
            at: self.made,
            period: schedule.period_at(self.made)?,
            window: schedule.window,
            now: self.granted,
        };
        let mut tick = call.tick(runs);
        let period = schedule.period_at(tick.counts_for)?;
        let counting = || runs.iter().filter(|run| run.counts_for().is_none_or(|at| at >= period.start));
        let decisive = counting().max_by_key(|run| weight(run));
        // A retry replaces the record, by which the other callers of that tick know it.
        if let Some(earlier_call) = decisive.and_then(Run::called) {
            tick.called = tick.called.max(earlier_call);
        }
        let is_later = |run: &Run| run.counts_for() >= Some(period.end) || call.is_overtaken_by(run);
        Some(Place { tick, runs: Vec::from_iter(decisive), is_overtaken: counting().any(is_later) })
    }
}

/// Which record of a tick counts. A failure may still have its record after its retry has succeeded or was stopped.
fn weight(run: &Run) -> impl Ord + use<> {
    (run.code() == 0, run.was_stopped(), run.may_have_finished(), run.started())
}

/// A call of a job with periods.
struct PeriodCall {
    at: SystemTime,
    /// The period in which it was made.
    period: Range<SystemTime>,
    window: Duration,
    now: SystemTime,
}

impl PeriodCall {
    fn tick(&self, runs: &[Run]) -> Tick {
        let same = runs.iter().filter(|run| self.is_tick_of(run)).max_by_key(|run| run.counts_for());
        let is_early = same.is_none() && self.at + self.window >= self.period.end;
        let early_after = |time: fn(&Run) -> Option<SystemTime>| {
            (is_early && runs.iter().any(|run| time(run) >= Some(self.period.start)))
                .then_some(self.period.end)
        };
        let counts_for = same.and_then(Run::counts_for).or(early_after(Run::counts_for)).unwrap_or(self.at);
        let dated = same.and_then(Run::dated).or(early_after(Run::dated)).unwrap_or(counts_for);
        let called = same.and_then(Run::called).unwrap_or(self.at);
        Tick { called, counts_for, dated: dated.max(self.now) }
    }

    fn is_tick_of(&self, run: &Run) -> bool {
        match (run.called(), run.started()) {
            (Some(other), _) => {
                !self.window.is_zero() && self.at.max(other) <= self.at.min(other) + self.window
            }
            // Versions 0.1.0 and 0.1.1 record only the start of a run. A start just before the boundary may
            // be a late takeover.
            (None, Some(started)) => {
                (self.period.start..=self.now + self.window).contains(&started)
                    && started + self.window >= self.at
            }
            (None, None) => false,
        }
    }

    fn is_overtaken_by(&self, run: &Run) -> bool {
        // Calls at the two ends of a period are two ticks, and the later may have replaced the earlier one's record.
        let spans_period =
            self.at < self.period.start + self.window && run.called() >= Some(self.period.end - self.window);
        spans_period
            || run.called() > Some(self.at + self.window) && run.counts_for() >= Some(self.period.end)
    }
}
