//! One run for each tick, and the exceptions that `docs/reference/schedules.md` and the README of `once` admit.

use std::ops::Range;
use std::time::Duration;

use leasehold::once::{History, Schedule, State};
use leasehold::{ErrorKind, FencingToken};

use crate::plan::{Weather, plan};
use crate::random::ms;
use crate::report::{self, Violation, fail};

/// How long a replaced master may go on answering.
pub(super) const STALE_MASTER: Duration = Duration::from_secs(12);

/// What `run_once` returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Answer {
    Recorded,
    Skipped,
    Paused,
    Failed(ErrorKind),
}

/// One call, in true time.
#[derive(Debug, Default)]
pub(super) struct Call {
    pub(super) tick: u32,
    /// The Unix time of the call, by its host's clock.
    pub(super) wall: Duration,
    /// The Unix times of the period that it runs for, if it or an earlier call has waited too long for its own. The
    /// `tick` of such a call is the number of that period.
    pub(super) moved_to: Option<Range<Duration>>,
    /// Whether it has returned so late that the record of its own tick may have expired.
    pub(super) is_late: bool,
    /// Whether it waits for the lock and the store without a limit.
    pub(super) waits: bool,
    pub(super) made: Duration,
    pub(super) started: Option<Duration>,
    pub(super) token: Option<FencingToken>,
    /// When its job ended, and whether that succeeded.
    pub(super) ended: Option<(Duration, bool)>,
    /// `None` after a crash.
    pub(super) answer: Option<(Duration, Answer)>,
    /// Whether it has returned without meeting a fault, so that all its writes have arrived.
    pub(super) was_undisturbed: bool,
    /// From when a stop may have settled its tick.
    pub(super) settled: Option<Duration>,
    /// When the stop began that took its lock.
    pub(super) stopped: Option<Duration>,
}

impl Call {
    /// When its job ended in a way that makes another run unnecessary.
    fn completed(&self, schedule: &Schedule) -> Option<Duration> {
        self.ended.filter(|(_, succeeded)| *succeeded || !schedule.retries_failed()).map(|(at, _)| at)
    }
}

pub(super) fn ticks(calls: &[Call], schedule: &Schedule) {
    for call in calls {
        if let Some(earlier) = calls.iter().find(|earlier| repeats(call, earlier, schedule)) {
            fail(Violation::RepeatedTick, format!("{call:?} ran after {earlier:?}"));
        }
        match call.answer {
            Some((at, Answer::Skipped))
                if !calls.iter().any(|other| covers(other, call, at, schedule))
                    && !may_miss_retry(call, at, calls) =>
            {
                fail(Violation::LostTick, format!("{call:?} was skipped, but its tick had not run"));
            }
            Some((_, Answer::Failed(ErrorKind::Unavailable | ErrorKind::Unknown)))
                if call.waits && call.started.is_none() =>
            {
                fail(Violation::NeedlessError, format!("{call:?} did not wait for the store"));
            }
            Some((_, Answer::Failed(ErrorKind::Busy))) if call.waits && !call.is_late => {
                fail(Violation::LostTick, format!("{call:?} gave up its tick"));
            }
            _ => {}
        }
    }
}

/// The history invents no result. Without faults it has every run.
pub(super) fn history(calls: &[Call], history: &History) {
    let result = |call: &Call| Some((call.token?, State::of_code(u8::from(!call.ended?.1))));
    let results: Vec<_> = calls.iter().filter_map(result).collect();
    let shown: Vec<_> = history.runs().iter().map(|run| (run.token, run.state)).collect();
    let invents =
        shown.iter().any(|run| matches!(run.1, State::Succeeded | State::Failed) && !results.contains(run));
    if invents || plan().weather == Weather::Calm && results.iter().any(|run| !shown.contains(run)) {
        fail(Violation::WrongHistory, format!("it shows {shown:?} for {results:?}"));
    }
}

/// Whether `call` started although `earlier` had recorded the same tick or a later one.
fn repeats(call: &Call, earlier: &Call, schedule: &Schedule) -> bool {
    let (Some(started), Some(_), Some((_, Answer::Recorded))) =
        (call.started, earlier.completed(schedule), earlier.answer)
    else {
        return false;
    };
    // A replaced master goes on answering for a while, and what it is told is lost too.
    let may_be_lost = report::lost_data(earlier.made.saturating_sub(STALE_MASTER)..started);
    earlier.tick >= call.tick && earlier.started < call.started && !may_be_lost
}

/// Whether the run of `other` is a reason to have skipped `call` at this time.
fn covers(other: &Call, call: &Call, at: Duration, schedule: &Schedule) -> bool {
    let (mut is_later, mut is_same) = (other.tick > call.tick, other.tick == call.tick);
    // A scheduler that fires just before each boundary calls in the period before that of its tick's number.
    if let Some(period) = other.moved_to.as_ref().filter(|_| schedule.cron_line().is_none()) {
        let drift = call.made.mul_f64(f64::from(plan().drift) * 2e-6);
        let called = call.wall.saturating_sub(plan().skew * 2 + drift + ms(1));
        is_later |= period.start > called;
        is_same |= period.end > called + schedule.window();
    }
    let ended = if is_later { other.ended.map(|(at, _)| at) } else { other.completed(schedule) };
    (is_later || is_same) && ended.into_iter().chain(other.settled).any(|time| time <= at)
}

/// After a loss of data, a failed run can count for the period of an earlier success, which `call` still sees.
fn may_miss_retry(call: &Call, at: Duration, calls: &[Call]) -> bool {
    let ended = |tick: u32, with_success: bool| {
        calls
            .iter()
            .any(|it| it.tick == tick && it.ended.is_some_and(|end| end.0 <= at && end.1 == with_success))
    };
    report::lost_data(call.made..at) && ended(call.tick, false) && call.tick > 0 && ended(call.tick - 1, true)
}
