//! Whether a call runs its job: a pure function of times, records and orders.

use std::time::SystemTime;

use super::tick::Call;
use crate::once::format::orders::{Orders, Pause};
use crate::once::format::record::{Run, Tick};
use crate::once::schedule::Schedule;
use crate::types::{Error, Result};

/// What a caller has to do.
#[derive(Debug)]
pub(crate) enum Verdict<'a> {
    /// Nothing, because of this run.
    Done(&'a Run),
    /// Nothing, because of this pause.
    Paused(Pause),
    /// Run the job, but not before the moment that it counts for.
    Due(Tick),
}

/// Has every rule by which a call is skipped. `now` is when the job would start.
pub(crate) fn decide<'a>(
    schedule: &Schedule,
    call: Call,
    runs: &'a [Run],
    orders: &Orders,
    now: SystemTime,
) -> Result<Verdict<'a>> {
    let place =
        call.place(schedule, runs).ok_or_else(|| Error::invalid("the clock is beyond the year 9999"))?;

    for run in place.runs {
        let has_succeeded = run.code() == 0;
        let needs_operator = run.may_have_finished() && !schedule.is_rerun;
        let failure_counts = !schedule.retry_failed || run.was_stopped() || needs_operator;
        // A past tick is not reopened, neither by a slow waiter nor by a clock that was set back.
        if has_succeeded || failure_counts || place.is_overtaken {
            return Ok(Verdict::Done(run));
        }
    }

    if schedule.key.is_some() {
        // The caller of a slot would take a skip for work that is done.
        if let Some(pause) = orders.current(now) {
            return Err(pause.error());
        }
    } else if let Some(pause) = orders.against(place.tick.counts_for, now) {
        return Ok(Verdict::Paused(pause));
    }
    Ok(Verdict::Due(place.tick))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;
    use crate::once::format::record::encode;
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

    fn of_0_1_1(started: u64, code: u8) -> Run {
        let mut run = ran(0, 0, started, code);
        run.record.metadata.retain(|key, _| key == "code" || key == "started-ms");
        run
    }

    fn due_tick(schedule: &Schedule, called: u64, now: u64, runs: &[Run]) -> Option<Tick> {
        let call = Call { made: at(called), granted: at(now) };
        match decide(schedule, call, runs, &Orders::default(), at(now)).unwrap() {
            Verdict::Due(tick) => Some(tick),
            Verdict::Done(_) | Verdict::Paused(_) => None,
        }
    }

    /// The number of the period that the call runs for.
    fn due(schedule: &Schedule, called: u64, now: u64, runs: &[Run]) -> Option<u64> {
        let tick = due_tick(schedule, called, now, runs)?;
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
            ("overtaken by an early call", 501, 610, vec![ran(599, 599, 605, 3)], None, None),
            ("a waiter behind a late failure", 550, 610, vec![ran(599, 599, 605, 3)], None, Some(5)),
            ("a clock set back", 550, 550, vec![ran(510, 510, 510, 3), of_0_1_1(650, 1)], None, None),
            ("version 0.1.1, same tick", 599, 599, vec![of_0_1_1(598, 0)], None, None),
            ("version 0.1.1, late takeover", 600, 600, vec![of_0_1_1(598, 0)], Some(6), Some(6)),
            ("version 0.1.1, failed takeover", 599, 640, vec![of_0_1_1(630, 1)], None, Some(6)),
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

    /// The runs of each tick. A call is its time, its tick and the delay of its grant.
    fn runs_per_tick(calls: &[(u64, usize, u64)], length: u64) -> [u8; 4] {
        let (mut counts, mut runs, mut now) = ([0; 4], Vec::<Run>::new(), 0);
        for &(called, number, delay) in calls {
            now = now.max(called + delay);
            let Some(tick) = due_tick(&schedule(), called, now, &runs) else { continue };
            now = now.max(tick.counts_for.duration_since(UNIX_EPOCH).unwrap().as_secs());
            runs.push(run(tick, at(now), 0));
            counts[number] += 1;
            now += length;
        }
        counts
    }

    #[test]
    fn every_tick_runs_once() {
        check(3_000, |random| {
            let offset = random.choice([50, 93, 96, 98, 98, 98, 100]).unwrap();
            let length = random.choice([0, 0, 1, 30, 60]).unwrap();
            let mut calls = Vec::new();
            for tick in (0..8).map(|call| call / 2) {
                let delay = random.choice([0, 0, 0, 1, 20]).unwrap();
                calls.push((PERIOD * tick as u64 + offset + random.u64(..5), tick, delay));
            }
            calls.sort_by_key(|call| call.0 + call.2);
            assert_eq!(runs_per_tick(&calls, length), [1; 4], "{calls:?}, {length}");
        });
    }
}
