//! Which period a call belongs to, and whether that has had its run: a pure function of times and records.
//!
//! `docs/adr/0023-ticks-and-history.md` has the reasons for the rules.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use super::record::{Run, Tick};
use super::schedule::Schedule;

/// What a caller has to do.
#[derive(Debug)]
pub(super) enum Verdict<'a> {
    /// Nothing, because of this run.
    Skip(&'a Run),
    /// Run the job, but not before the moment that it counts for.
    Due(Tick),
}

/// Decides for a call that was made at `called`, and has the lock `now`. `None` at the limits of the calendar.
pub(super) fn decide<'a>(
    schedule: &Schedule,
    called: SystemTime,
    now: SystemTime,
    runs: &'a [Run],
) -> Option<Verdict<'a>> {
    let settles = |run: &Run| settles(schedule, run);
    if schedule.key.is_some() {
        let due = Verdict::Due(Tick { called, counts_for: now, dated: now });
        return Some(runs.iter().find(|run| settles(run)).map_or(due, Verdict::Skip));
    }
    if schedule.cron_line().is_some() {
        return decide_by_line(schedule, called, runs);
    }
    let call = Call { at: called, period: schedule.period_at(called)?, window: schedule.window, now };
    let mut tick = call.tick(runs);
    let period = schedule.period_at(tick.counts_for)?;
    let counting = || runs.iter().filter(|run| run.counts_for().is_none_or(|at| at >= period.start));
    // A past period is not reopened, neither by a slow waiter nor by a clock that was set back.
    let is_past = counting().any(|run| run.counts_for() >= Some(period.end) || call.is_overtaken_by(run));
    match counting().max_by_key(|run| weight(run)) {
        Some(run) if is_past || settles(run) => return Some(Verdict::Skip(run)),
        // The retry replaces the record, by which the other callers of that tick know it.
        Some(failed) => tick.called = failed.called().map_or(tick.called, |at| at.max(tick.called)),
        None => {}
    }
    Some(Verdict::Due(tick))
}

/// A tick of a cron line is done if a record counts for it or for a later one.
fn decide_by_line<'a>(schedule: &Schedule, called: SystemTime, runs: &'a [Run]) -> Option<Verdict<'a>> {
    let tick = schedule.period_at(schedule.tick_of(called)?)?;
    // The record of a period has the time of its call, which may be just before the tick.
    let place = |run: &Run| {
        if run.period().is_some() { schedule.tick_of(run.counts_for()?) } else { run.counts_for() }
    };
    let counting = || runs.iter().filter(|run| place(run).is_none_or(|at| at >= tick.start));
    let is_past = counting().any(|run| place(run) >= Some(tick.end));
    let done = counting().max_by_key(|run| weight(run)).filter(|run| is_past || settles(schedule, run));
    Some(done.map_or(Verdict::Due(Tick { called, counts_for: tick.start, dated: tick.start }), Verdict::Skip))
}

fn settles(schedule: &Schedule, run: &Run) -> bool {
    run.code() == 0 || !schedule.retry_failed || run.was_stopped()
}

/// Which record of a tick counts. A failure may still have its record after its retry has succeeded or was stopped.
fn weight(run: &Run) -> impl Ord + use<> {
    (run.code() == 0, run.was_stopped(), run.started())
}

struct Call {
    at: SystemTime,
    /// The period in which it was made.
    period: Range<SystemTime>,
    window: Duration,
    now: SystemTime,
}

impl Call {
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
            // Releases 1 to 3 record only the start. One just before the boundary may be a late takeover.
            (None, Some(started)) => {
                (self.period.start..=self.now + self.window).contains(&started)
                    && started + self.window >= self.at
            }
            (None, None) => false,
        }
    }

    fn is_overtaken_by(&self, run: &Run) -> bool {
        run.called() > Some(self.at + self.window) && run.counts_for() >= Some(self.period.end)
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;
    use crate::once::record::encode;
    use crate::types::arbitrary::check;
    use crate::types::{FencingToken, Name, Record};

    const PERIOD: u64 = 100;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn schedule() -> Schedule {
        Schedule::every(Duration::from_secs(PERIOD)).unwrap()
    }

    fn run(tick: Tick, started: SystemTime, code: u8) -> Run {
        let record = encode(String::new(), FencingToken::new(9), code, tick, started..started);
        Run { name: Name::new("x").unwrap(), kind: String::new(), record }
    }

    fn ran(called: u64, counts_for: u64, started: u64, code: u8) -> Run {
        run(Tick { called: at(called), counts_for: at(counts_for), dated: at(started) }, at(started), code)
    }

    fn of_release_3(started: u64, code: u8) -> Run {
        let mut run = ran(0, 0, started, code);
        run.record.metadata.retain(|key, _| key == "code" || key == "started-ms");
        run
    }

    /// The number of the period that the call runs for.
    fn due(schedule: &Schedule, called: u64, now: u64, runs: &[Run]) -> Option<u64> {
        let Verdict::Due(tick) = decide(schedule, at(called), at(now), runs).unwrap() else { return None };
        Some(tick.counts_for.duration_since(UNIX_EPOCH).unwrap().as_secs() / PERIOD)
    }

    #[test]
    fn call_belongs_to_its_tick() {
        let unreadable = Run { record: Record::default(), ..ran(0, 0, 0, 0) };
        for (what, called, now, runs, plain, with_retry) in [
            ("the first run", 599, 599, vec![], Some(5), Some(5)),
            ("last second, every time", 599, 599, vec![ran(499, 499, 499, 0)], Some(5), Some(5)),
            ("last second, after a takeover", 599, 599, vec![ran(499, 499, 530, 0)], Some(5), Some(5)),
            ("a waiter", 550, 610, vec![ran(540, 540, 540, 0)], None, None),
            ("a waiter behind a failure", 550, 610, vec![ran(540, 540, 540, 3)], None, Some(5)),
            ("a retried failure", 550, 550, vec![ran(510, 510, 510, 0), ran(520, 520, 520, 3)], None, None),
            ("across the boundary", 601, 601, vec![ran(599, 599, 599, 3)], None, Some(5)),
            ("across it backwards", 599, 602, vec![ran(601, 601, 601, 3)], None, Some(6)),
            ("beyond the window", 605, 605, vec![ran(599, 599, 599, 0)], Some(6), Some(6)),
            ("early", 599, 599, vec![ran(500, 500, 500, 3)], Some(6), Some(6)),
            ("too early", 594, 594, vec![ran(500, 500, 500, 0)], None, None),
            ("overtaken", 599, 710, vec![ran(699, 699, 699, 3)], None, None),
            ("a clock set back", 550, 550, vec![ran(510, 510, 510, 3), of_release_3(650, 1)], None, None),
            ("release 3, same tick", 599, 599, vec![of_release_3(598, 0)], None, None),
            ("release 3, late takeover", 600, 600, vec![of_release_3(598, 0)], Some(6), Some(6)),
            ("release 3, failed takeover", 599, 640, vec![of_release_3(630, 1)], None, Some(6)),
            ("unreadable", 550, 550, vec![unreadable], None, None),
        ] {
            let due = |retry| due(&schedule().retry_failed(retry), called, now, &runs);
            assert_eq!((due(false), due(true)), (plain, with_retry), "{what}");
        }
    }

    #[test]
    fn without_a_window_only_the_time_of_the_call_counts() {
        let strict = schedule().tick_window(Duration::ZERO).unwrap();
        assert_eq!(due(&strict, 600, 600, &[ran(599, 599, 599, 0)]), Some(6));
        assert_eq!(due(&strict, 599, 610, &[ran(500, 500, 500, 0)]), None);
    }

    /// The runs of each tick. A call is its time, its tick, its host and the delay of its grant.
    fn runs_per_tick(calls: &[(u64, usize, usize, u64)], length: u64, upgraded_hosts: usize) -> [u8; 4] {
        let (mut counts, mut runs, mut now) = ([0; 4], Vec::<Run>::new(), 0);
        for &(called, number, host, delay) in calls {
            now = now.max(called + delay);
            if host >= upgraded_hosts {
                if runs.iter().any(|run| run.dated() >= Some(at(now - now % PERIOD))) {
                    continue;
                }
                runs.push(of_release_3(now, 0));
            } else {
                let Some(Verdict::Due(tick)) = decide(&schedule(), at(called), at(now), &runs) else {
                    continue;
                };
                now = now.max(tick.counts_for.duration_since(UNIX_EPOCH).unwrap().as_secs());
                runs.push(run(tick, at(now), 0));
            }
            counts[number] += 1;
            now += length;
        }
        counts
    }

    #[test]
    fn every_tick_runs_once_and_release_3_is_no_worse_off() {
        check(3_000, |random| {
            let offset = random.choice([50, 93, 96, 98, 98, 98, 100]).unwrap();
            let length = random.choice([0, 0, 1, 30, 60]).unwrap();
            let mut calls = Vec::new();
            for (tick, host) in (0..8).map(|call| (call / 2, call % 2)) {
                let delay = random.choice([0, 0, 0, 1, 20]).unwrap();
                calls.push((PERIOD * tick as u64 + offset + random.u64(..5), tick, host, delay));
            }
            calls.sort_by_key(|call| call.0 + call.3);
            let [old, mixed, new] = [0, 1, 2].map(|upgraded| runs_per_tick(&calls, length, upgraded));
            assert_eq!(new, [1; 4], "{calls:?}, {length}");
            // The known exception: a tick from before the window, with a grant after the boundary.
            let strays = offset == 93 && calls.iter().any(|call| call.3 == 20);
            let is_comparable = old == [1; 4] && !strays;
            assert!(!is_comparable || mixed == old, "{mixed:?}: {calls:?}, {length}");
        });
    }
}
