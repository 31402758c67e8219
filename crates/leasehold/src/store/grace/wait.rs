//! Waiting out a grace period, for a call whose limit is meant for a busy lock.
//!
//! The time in a grace period postpones the deadline of such a call, and a single attempt is repeated afterwards.
//! Otherwise a nightly job would start the grace period that refuses it, on every host.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::known::KnownGrace;
use crate::clock::task::locked;
use crate::clock::{Clock, Instant};
use crate::types::{Error, Setback};

/// Asking this often keeps a database awake that sleeps when idle. It would start another grace on waking.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The time that one call has spent in grace periods. The steps of the call share it through clones.
///
/// The call outlasts two periods in a row, as on a changing ring, but not a server that keeps restarting. After
/// those two, its time counts again.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct GraceWait {
    clock: Clock,
    max_pause: Duration,
    tally: Arc<Mutex<Tally>>,
}

#[derive(Debug, Default)]
struct Tally {
    total: Duration,
    /// The part of `total` that is from the latest periods in a row, and the longest of those.
    in_a_row: Duration,
    longest: Duration,
    /// The end of the time that has been counted, which includes the next pause.
    until: Option<Instant>,
    /// The end of the latest period, unless the store has served the call since.
    end: Option<Instant>,
    /// For how long after a default grace period the call lets earlier calls go first.
    delay: Option<Duration>,
}

impl Tally {
    fn is_used_up(&self) -> bool {
        self.in_a_row > self.longest * 2 + GraceWait::MARGIN
    }
}

impl GraceWait {
    /// Allows for the requests around the start and the end of a grace period.
    pub const MARGIN: Duration = Duration::from_secs(5);

    /// For a call that begins now.
    pub fn new(clock: &Clock) -> Self {
        Self { clock: clock.clone(), max_pause: MAX_PAUSE, tally: Arc::default() }
    }

    pub(crate) fn pausing_at_most(self, pause: Duration) -> Self {
        Self { max_pause: pause.min(MAX_PAUSE), ..self }
    }

    /// By how much the call's deadline has been postponed so far.
    pub fn postponement(&self) -> Duration {
        locked(&self.tally).total
    }

    /// Whether the call is in a grace period or has just left one. It may have no time left, but awaits replies
    /// until the returned instant.
    pub fn margin_end(&self) -> Option<Instant> {
        let Tally { until, end, .. } = *locked(&self.tally);
        let end = until.max(end)?.plus(Self::MARGIN);
        (self.clock.now() < end).then_some(end)
    }

    /// Counts a grace period that has held the call up `since` some time, and has `left` to go. Returns when to ask
    /// again, or `None` if the call has waited enough.
    pub fn count(&self, since: Instant, left: Duration) -> Option<Instant> {
        self.count_until(since, self.clock.now().plus(left))
    }

    /// The same for a default grace period, which is too short to need polling. Returns the call's turn.
    pub(crate) fn count_in_order(&self, since: Instant, end: Instant, known: KnownGrace) -> Option<Instant> {
        // A call that is refused again has found a longer period, or another node's. It keeps its place.
        let delay = *locked(&self.tally).delay.get_or_insert(known.delay_of(since));
        let turn = end.plus(delay);
        self.count_span(since, turn, turn)
    }

    pub(crate) fn has_counted(&self) -> bool {
        locked(&self.tally).until.is_some()
    }

    /// Counts the time since the last refusal for a store that is now down, as far as that period was to last.
    pub fn count_outage(&self) {
        self.count_rest(Instant::FAR);
    }

    /// The same for a store that has served the call, which shows that the period is over.
    pub(crate) fn count_answer(&self) {
        self.count_rest(self.clock.now());
        locked(&self.tally).end = None;
    }

    fn count_rest(&self, at_most_until: Instant) {
        let Tally { until: Some(until), end: Some(end), .. } = *locked(&self.tally) else { return };
        if until < end.min(at_most_until) {
            self.count_until(until, end.min(at_most_until));
        }
    }

    /// Counts what the process knows of a grace period, for a call that has not asked the store since it `began`.
    pub(crate) fn count_known(&self, began: Instant, known: KnownGrace) {
        if began < known.end {
            self.count_until(known.met.max(began), known.end);
        }
    }

    fn count_until(&self, from: Instant, end: Instant) -> Option<Instant> {
        self.count_span(from, end, end.min(self.clock.now().plus(self.max_pause)))
    }

    fn count_span(&self, from: Instant, end: Instant, again: Instant) -> Option<Instant> {
        let again = again.plus(Duration::from_millis(1));
        let mut tally = locked(&self.tally);
        if tally.is_used_up() {
            return None;
        }
        let until = tally.until.unwrap_or(from);
        if from > until.plus(Self::MARGIN) {
            (tally.in_a_row, tally.longest) = (Duration::ZERO, Duration::ZERO);
        }
        let span = again.since(from.max(until));
        tally.total += span;
        tally.in_a_row += span;
        tally.longest = tally.longest.max(end.since(from));
        (tally.until, tally.end) = (Some(again.max(until)), Some(end));
        Some(again)
    }

    /// For a loop without a deadline. If a grace period has caused `error`, pauses and returns true: the caller
    /// tries again.
    pub async fn outlasts(&self, error: &Error) -> bool {
        let Setback::Grace(left) = error.setback() else { return false };
        let since = locked(&self.tally).until.unwrap_or_else(|| self.clock.now());
        let Some(again) = self.count(since, left) else { return false };
        self.clock.sleep_until(again).await;
        true
    }
}
