//! A process's waiters for one mutex, and when each may try it. This module does no I/O.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::reading::Reading;
use crate::clock::{self, Instant};
use crate::stores::consul::format::keys::GrantMark;
use crate::stores::consul::format::line::{Line, Place, Rank};
use crate::stores::consul::lock::places::Overdue;
use crate::types::{Claim, ClaimId};

/// For how long the second place leaves a free lock to the first, whose process may be dead.
pub(super) const TURN: Duration = Duration::from_secs(1);
/// What each further place adds to that, so that they do not all claim at once.
const TURN_STEP: Duration = Duration::from_millis(250);
const MAX_TURN: Duration = Duration::from_secs(2);
/// How much of its turn the first place loses when somebody else takes the lock, however briefly that was free.
const MISSED_GRANT: Duration = Duration::from_millis(500);
/// The turn that a cancelled waiter allows the places ahead of it.
const SHORT_TURN: Duration = Duration::from_millis(250);
/// This many places watch the lock. Each of the others watches the place that is this far ahead of it.
const FRONT: usize = 4;

/// The waiters for one lock, in order of arrival.
#[derive(Debug, Default)]
pub(super) struct Watch {
    pub(super) waiters: VecDeque<Waiter>,
    pub(super) notify: Arc<Notify>,
    pub(super) has_watcher: bool,
    /// The latest index at which the lock was seen held.
    pub(super) seen: u64,
    /// Set when a waiter hits a lock-delay, to that waiter's own lock-delay.
    pub(super) delayed: Option<Duration>,
    /// A waiter that holds the lock, and has not been told since it last tried.
    pub(super) late_holder: Option<ClaimId>,
    pub(super) line: Line,
    /// The index of the read that showed `line`, or 0 if there is none to rely on.
    pub(super) line_index: u64,
    /// When the lock was last seen free, unless it has been seen held since.
    pub(super) free_since: Option<Instant>,
    /// How much of its turn the first place had used before that, in free time and missed grants. Without this sum,
    /// callers that ignore the line and keep taking the lock would keep a dead waiter from ever being passed.
    turn_used: Duration,
    /// The lock's last grant, if the latest read showed its key.
    grant: Option<GrantMark>,
}

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) id: ClaimId,
    pub(super) notify: Arc<Notify>,
    pub(super) listeners: u32,
    arrived: Instant,
    pub(super) last_active: Instant,
    pub(super) is_woken: bool,
    /// When it was woken or began an attempt, unless it has reported back since.
    pub(super) trying_since: Option<Instant>,
    /// `None` if it ignores the line.
    pub(super) in_line: Option<InLine>,
}

#[derive(Debug)]
pub(super) struct InLine {
    pub(super) claim: Claim,
    /// The index is 0 until one is known.
    pub(super) rank: Rank,
    /// From then on, the waiter races for a free lock.
    pub(super) patient_until: Instant,
}

/// What a watcher waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// A change of the lock's key.
    Lock,
    /// A change of the lock's key or of its line.
    Line,
    /// The deletion of a place further ahead, or that time.
    Place(Place, Instant),
}

impl Watch {
    pub(super) fn find(&mut self, id: ClaimId) -> Option<&mut Waiter> {
        self.waiters.iter_mut().find(|waiter| waiter.id == id)
    }

    /// Finds a claim's waiter, or appends a new one.
    pub(super) fn waiter(&mut self, id: ClaimId, in_line: Option<InLine>) -> &mut Waiter {
        let at = self.waiters.iter().position(|waiter| waiter.id == id).unwrap_or_else(|| {
            self.waiters.push_back(Waiter {
                id,
                notify: Arc::default(),
                listeners: 0,
                arrived: clock::now(),
                last_active: clock::now(),
                is_woken: false,
                trying_since: None,
                in_line,
            });
            self.waiters.len() - 1
        });
        &mut self.waiters[at]
    }

    pub(super) fn leave(&mut self, id: ClaimId) -> Option<Waiter> {
        let at = self.waiters.iter().position(|waiter| waiter.id == id)?;
        // If this waiter had been woken, the next one must be.
        self.notify.notify_one();
        self.waiters.remove(at)
    }

    /// Records that an attempt has found the lock held at `index`, or has taken it.
    pub(super) fn saw_held(&mut self, index: u64, now: Instant) {
        self.seen = self.seen.max(index);
        // The watcher may have seen the next release already.
        if index > self.line_index {
            self.end_free_time(now);
        }
    }

    fn end_free_time(&mut self, now: Instant) {
        self.turn_used += self.free_since.take().map_or(Duration::ZERO, |since| now.since(since));
    }

    pub(super) fn record(&mut self, reading: &Reading, now: Instant) {
        self.end_free_time(now);
        let earlier = self.grant;
        self.grant = reading.lock.as_ref().map(GrantMark::of);
        let is_new = self.grant.is_some_and(|grant| earlier.is_none_or(|earlier| grant.follows(earlier)));
        if is_new && reading.is_held() {
            self.turn_used += MISSED_GRANT;
        }
        if reading.line.first() != self.line.first() {
            self.turn_used = Duration::ZERO;
        }
        self.free_since = (!reading.is_held()).then_some(now);
        self.line = reading.line.clone();
        self.line_index = reading.index;
        for in_line in self.waiters.iter_mut().filter_map(|waiter| waiter.in_line.as_mut()) {
            if in_line.rank.index == 0 {
                in_line.rank.index = reading.index;
            }
        }
    }

    /// Drops the line after a failed read, so that it keeps no waiter from finding out about an outage.
    pub(super) fn forget_line(&mut self) {
        self.line = Line::default();
        self.line_index = 0;
    }

    /// The next waiter to wake while the lock is free, and when.
    pub(super) fn next(&self, now: Instant) -> Option<(usize, Instant)> {
        let mut idle = self.waiters.iter().enumerate().filter(|(_, it)| it.listeners > 0 && !it.is_woken);
        let oldest = idle.next().map(|(at, waiter)| (at, self.due(waiter, now)))?;
        let patient_until = |waiter: &Waiter| waiter.in_line.as_ref().map_or(now, |it| it.patient_until);
        let others = idle.map(|(at, waiter)| (at, patient_until(waiter)));
        std::iter::once(oldest).chain(others).min_by_key(|(_, due)| now.max(*due))
    }

    fn due(&self, waiter: &Waiter, now: Instant) -> Instant {
        let Some(in_line) = waiter.in_line.as_ref().filter(|_| !self.line.has_queue) else { return now };
        let ahead = u32::try_from(self.line.ahead_of(in_line.rank).len()).unwrap_or(u32::MAX);
        let Some(further) = ahead.checked_sub(1) else { return now };
        let since = self.turn_start(now);
        let turn = TURN.saturating_add(TURN_STEP.saturating_mul(further)).min(MAX_TURN);
        since.plus(turn.min(in_line.patient_until.since(since) / 2))
    }

    /// When the first place's turn would have begun, had it used all of it in one stretch.
    fn turn_start(&self, now: Instant) -> Instant {
        self.free_since.unwrap_or(now).minus(self.turn_used)
    }

    /// The places that a waiter deletes if it is cancelled now. The store cannot see a caller's own timeout, so a
    /// caller that always gives up within a turn would otherwise never get past a dead waiter.
    pub(super) fn overdue_places(&self, waiter: &Waiter, now: Instant) -> Overdue {
        let is_overdue = now.since(self.turn_start(now)) > SHORT_TURN.min(now.since(waiter.arrived) / 2);
        let yielding = waiter.in_line.as_ref().filter(|it| now < it.patient_until && !self.line.has_queue);
        let Some(in_line) = yielding else { return Overdue::None };
        let places: Vec<_> = self.line.ahead_of(in_line.rank).iter().map(|place| place.key.clone()).collect();
        if is_overdue {
            return Overdue::Places(places);
        }
        match (self.line.first(), self.grant) {
            (Some(first), Some(grant)) if places.len() >= FRONT => Overdue::IfPassed { places, first, grant },
            _ => Overdue::None,
        }
    }

    /// The waiter that stands in line for the process. One that was woken in vain does not count, because each grant
    /// would have to wait for it.
    fn oldest_in_line(&self, now: Instant) -> Option<(&Waiter, &InLine)> {
        let is_present =
            |waiter: &&Waiter| waiter.trying_since.map_or(waiter.listeners > 0, |at| now.since(at) < TURN);
        self.waiters.iter().filter(is_present).find_map(|waiter| Some((waiter, waiter.in_line.as_ref()?)))
    }

    /// The place that the process should write now.
    pub(super) fn missing_place(&self, now: Instant) -> Option<Rank> {
        let (waiter, InLine { rank, patient_until, .. }) = self.oldest_in_line(now)?;
        // During an attempt, the place may be missing because the attempt has succeeded.
        let wants_place = waiter.trying_since.is_none() && now < *patient_until && rank.index > 0;
        let is_missing = !self.line.has_queue && !self.line.shows(rank.id);
        (wants_place && is_missing).then_some(*rank)
    }

    pub(super) fn target(&self, now: Instant) -> Target {
        if self.waiters.iter().all(|waiter| waiter.in_line.is_none()) {
            return Target::Lock;
        }
        self.distant_place(now).map_or(Target::Line, |(place, until)| Target::Place(place.clone(), until))
    }

    /// Whether the lock is free, or could be without the knowledge of a waiter that is this far back.
    pub(super) fn may_be_free(&self, rank: Rank) -> bool {
        self.free_since.is_some() || self.line.ahead_of(rank).len() >= FRONT
    }

    /// The place to watch if no waiter can have its turn soon, and until when.
    fn distant_place(&self, now: Instant) -> Option<(&Place, Instant)> {
        let (_, InLine { rank, .. }) = self.oldest_in_line(now)?;
        let ahead = self.line.ahead_of(*rank);
        let place = &ahead[ahead.len().checked_sub(FRONT)?];
        let until =
            self.waiters.iter().map(|it| it.in_line.as_ref().map_or(now, |it| it.patient_until)).min()?;
        let is_held = self.line_index > 0 && self.free_since.is_none();
        let is_moving = self.turn_used < MISSED_GRANT;
        (is_held && is_moving && self.line.shows(rank.id) && now < until).then_some((place, until))
    }
}

impl Waiter {
    pub(super) fn wake(&mut self, now: Instant) {
        self.is_woken = true;
        self.trying_since.get_or_insert(now);
        self.notify.notify_one();
    }

    /// Resets the waiter after it has tried the lock.
    pub(super) fn finish_attempt(&mut self) {
        self.last_active = clock::now();
        self.notify = Arc::default();
        self.is_woken = false;
        self.trying_since = None;
    }
}
