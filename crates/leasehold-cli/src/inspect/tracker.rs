//! Infers events from successive snapshots of the held locks, for `watch` and `top`. Does no I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold::clock::Instant;
use leasehold::{Holder, LockView, Name};

/// The result of one poll.
#[derive(Debug)]
pub(crate) struct Snapshot {
    /// When the last reply arrived.
    pub(crate) ended: Instant,
    /// The same moment as Unix time.
    pub(crate) wall: Duration,
    /// Each lock, with the time just before it was requested.
    pub(crate) found: Vec<(Instant, LockView)>,
}

/// The last known state of a lock.
#[derive(Clone, Debug)]
pub(crate) struct TrackedLock {
    pub(crate) name: Name,
    pub(crate) holder: Holder,
    pub(crate) waiters: u64,
    /// The time just before the request. Counting from here never overestimates the remaining lease.
    pub(crate) at: Instant,
    /// The longest remaining lease seen for this grant, which approximates its TTL.
    pub(crate) longest: Duration,
}

impl TrackedLock {
    /// The remaining lease, assuming no renewal since the snapshot.
    pub(crate) fn left(&self, now: Instant) -> Option<Duration> {
        Some(self.holder.remaining?.saturating_sub(now.since(self.at)))
    }

    /// Whether the lease was seen running down and was due to expire by `by`. A lease that is being renewed
    /// never falls below half its TTL.
    fn expired(&self, by: Instant) -> bool {
        self.holder.remaining.is_some_and(|left| left < self.longest / 2 && self.at.plus(left) <= by)
    }
}

/// What happened to a lock between two snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    /// Held in the first snapshot.
    Held,
    /// Held, and previously free.
    Acquired,
    /// Held by a different claim.
    PassedOn,
    /// Held by a different claim after the previous lease expired.
    TakenOver,
    /// No longer held.
    Ended,
    /// No longer held, because the lease expired.
    Expired,
    /// Only the number of waiters changed.
    Waiters,
}

#[derive(Clone, Debug)]
pub(crate) struct Event {
    /// When it was observed, as Unix time.
    pub(crate) wall: Duration,
    pub(crate) name: Name,
    pub(crate) kind: EventKind,
    /// The previous holder.
    pub(crate) before: Option<Holder>,
    pub(crate) holder: Option<Holder>,
    pub(crate) waiters_before: u64,
    pub(crate) waiters: u64,
}

impl Event {
    /// Whether the tokens are consecutive, which rules out a holder in between. Most stores leave gaps.
    pub(crate) fn is_direct(&self) -> bool {
        let token = |holder: &Option<Holder>| Some(holder.as_ref()?.token?.get());
        token(&self.before)
            .zip(token(&self.holder))
            .is_some_and(|(before, now)| before.checked_add(1) == Some(now))
    }
}

/// Compares each snapshot with the previous one.
#[derive(Debug, Default)]
pub(crate) struct Tracker {
    locks: BTreeMap<Name, TrackedLock>,
    has_snapshot: bool,
}

impl Tracker {
    /// Stores a snapshot and returns the events since the previous one, sorted by name.
    pub(crate) fn update(&mut self, snapshot: Snapshot) -> Vec<Event> {
        let Snapshot { ended, wall, found } = snapshot;
        let mut before = std::mem::take(&mut self.locks);
        let mut events = Vec::new();
        let mut emit = |name: &Name, kind, old: Option<&TrackedLock>, new: Option<&TrackedLock>| {
            events.push(Event {
                wall,
                name: name.clone(),
                kind,
                before: old.map(|seen| seen.holder.clone()),
                holder: new.map(|seen| seen.holder.clone()),
                waiters_before: old.map_or(0, |seen| seen.waiters),
                waiters: new.map_or(0, |seen| seen.waiters),
            });
        };
        for (at, view) in found {
            let Some(holder) = view.holder else { continue };
            let longest = holder.remaining.unwrap_or_default();
            let mut new = TrackedLock { name: view.name, holder, waiters: view.waiters, at, longest };
            match before.remove(&new.name) {
                None if self.locks.contains_key(&new.name) => continue,
                None => {
                    let kind = if self.has_snapshot { EventKind::Acquired } else { EventKind::Held };
                    emit(&new.name, kind, None, Some(&new));
                }
                Some(old) if is_same_grant(&old.holder, &new.holder) => {
                    new.longest = new.longest.max(old.longest);
                    if new.waiters != old.waiters {
                        emit(&new.name, EventKind::Waiters, Some(&old), Some(&new));
                    }
                }
                Some(old) => {
                    let kind = if old.expired(ended) { EventKind::TakenOver } else { EventKind::PassedOn };
                    emit(&new.name, kind, Some(&old), Some(&new));
                }
            }
            self.locks.insert(new.name.clone(), new);
        }
        for (name, old) in &before {
            emit(
                name,
                if old.expired(ended) { EventKind::Expired } else { EventKind::Ended },
                Some(old),
                None,
            );
        }
        self.has_snapshot = true;
        events.sort_by(|one, other| one.name.cmp(&other.name));
        events
    }

    /// The held locks, sorted by name.
    pub(crate) fn held(&self) -> impl ExactSizeIterator<Item = &TrackedLock> {
        self.locks.values()
    }

    pub(crate) fn get(&self, name: &Name) -> Option<&TrackedLock> {
        self.locks.get(name)
    }

    pub(crate) fn has_snapshot(&self) -> bool {
        self.has_snapshot
    }
}

/// Whether both describe the same grant. Locks of other libraries have no claim id and are compared by token
/// and value.
pub(crate) fn is_same_grant(one: &Holder, other: &Holder) -> bool {
    match (one.id, other.id) {
        (None, None) => (one.token, &one.foreign) == (other.token, &other.foreign),
        (one, other) => one == other,
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use leasehold::{ClaimId, FencingToken, Record};

    use super::*;

    pub(crate) fn at(millis: u64) -> Instant {
        Instant::since_boot(Duration::from_millis(millis))
    }

    /// A lock whose claim id and pid are `who`, with token `who * 1000`.
    pub(crate) fn held(name: &str, who: u8, left_ms: impl Into<Option<u64>>, waiters: u64) -> LockView {
        let mut holder = Holder::default();
        holder.id = Some(ClaimId::from_bytes([who; 16]));
        holder.token = Some(FencingToken::new(u64::from(who) * 1000));
        holder.remaining = left_ms.into().map(Duration::from_millis);
        holder.record = Some(Record { host: "vm".into(), pid: who.into(), ..Record::default() });
        let mut view = LockView::free(Name::new(name).unwrap());
        (view.holder, view.waiters) = (Some(holder), waiters);
        view
    }

    /// A single-page snapshot that took ten milliseconds.
    pub(crate) fn snapshot(began: u64, found: impl IntoIterator<Item = LockView>) -> Snapshot {
        let found = found.into_iter().map(|view| (at(began), view)).collect();
        Snapshot { ended: at(began + 10), wall: Duration::from_millis(1_000_000 + began + 10), found }
    }

    fn summaries(events: &[Event]) -> Vec<String> {
        let token =
            |holder: &Option<Holder>| holder.as_ref().map_or(0, |holder| holder.token.unwrap().get() / 1000);
        let summaries = events.iter().map(|event| {
            let (before, now) = (token(&event.before), token(&event.holder));
            let (waited, wait) = (event.waiters_before, event.waiters);
            format!("{:?} {} {before}>{now} {waited}>{wait}", event.kind, event.name)
        });
        summaries.collect()
    }

    #[test]
    fn first_snapshot_lists_locks_and_later_ones_only_changes() {
        let mut tracker = Tracker::default();
        assert!(!tracker.has_snapshot());
        let first = tracker.update(snapshot(0, [held("b", 1, 30_000, 2), held("a", 2, 30_000, 0)]));
        assert_eq!(summaries(&first), ["Held a 0>2 0>0", "Held b 0>1 0>2"]);
        assert_eq!(first[0].wall, Duration::from_millis(1_000_010));
        let names: Vec<_> = tracker.held().map(|seen| seen.name.to_string()).collect();
        assert_eq!(names, ["a", "b"]);
        // A change in the remaining lease is not an event.
        let same = tracker.update(snapshot(1000, [held("a", 2, 29_000, 0), held("b", 1, 30_000, 2)]));
        assert_eq!(summaries(&same), [""; 0]);
    }

    #[test]
    fn empty_first_snapshot_is_a_baseline() {
        let mut tracker = Tracker::default();
        assert_eq!(summaries(&tracker.update(snapshot(0, []))), [""; 0]);
        assert!(tracker.has_snapshot());
        assert_eq!(
            summaries(&tracker.update(snapshot(1000, [held("a", 1, 30_000, 1)]))),
            ["Acquired a 0>1 0>1"]
        );
    }

    #[test]
    fn holder_changes_are_reported() {
        let mut tracker = Tracker::default();
        tracker
            .update(snapshot(0, [held("a", 1, 30_000, 0), held("b", 1, 30_000, 3), held("c", 1, 30_000, 0)]));
        let events = tracker.update(snapshot(
            1000,
            [held("d", 4, 30_000, 0), held("b", 2, 30_000, 2), held("c", 1, 30_000, 0)],
        ));
        assert_eq!(summaries(&events), ["Ended a 1>0 0>0", "PassedOn b 1>2 3>2", "Acquired d 0>4 0>0"]);
        // An ended lock is reported once, and can be acquired again.
        assert_eq!(summaries(&tracker.update(snapshot(2000, []))).len(), 3);
        assert_eq!(summaries(&tracker.update(snapshot(3000, []))), [""; 0]);
        assert_eq!(
            summaries(&tracker.update(snapshot(4000, [held("a", 1, 30_000, 0)]))),
            ["Acquired a 0>1 0>0"]
        );
    }

    #[test]
    fn waiter_count_changes_are_reported() {
        let mut tracker = Tracker::default();
        tracker.update(snapshot(0, [held("a", 1, 30_000, 0)]));
        assert_eq!(
            summaries(&tracker.update(snapshot(1000, [held("a", 1, 30_000, 2)]))),
            ["Waiters a 1>1 0>2"]
        );
        assert_eq!(
            summaries(&tracker.update(snapshot(2000, [held("a", 1, 30_000, 1)]))),
            ["Waiters a 1>1 2>1"]
        );
        assert_eq!(summaries(&tracker.update(snapshot(3000, [held("a", 1, 30_000, 1)]))), [""; 0]);
    }

    #[test]
    fn expiry_requires_a_lease_seen_running_down() {
        // The remaining lease at polls one second apart, and whether it counts as expired at the next.
        let cases: [(&[u64], bool); 7] = [
            // Never renewed.
            (&[3000, 2000, 980], true),
            // Renewed, then released.
            (&[3000, 2900, 2950], false),
            // Running down, but released or broken before it expired.
            (&[3000, 2000, 1100], false),
            // Renewed, with a TTL shorter than the polling interval.
            (&[500, 480, 490], false),
            // Seen once, so the TTL is unknown.
            (&[500], false),
            // Renewed late.
            (&[3000, 2000, 3000], false),
            (&[9000, 8000, 1], true),
        ];
        for (left, expired) in cases {
            for next in [None, Some(held("a", 2, 3000, 0))] {
                let mut tracker = Tracker::default();
                let mut began = 0;
                for &left in left {
                    tracker.update(snapshot(began, [held("a", 1, left, 0)]));
                    began += 1000;
                }
                let kind = match (expired, &next) {
                    (true, None) => EventKind::Expired,
                    (false, None) => EventKind::Ended,
                    (true, Some(_)) => EventKind::TakenOver,
                    (false, Some(_)) => EventKind::PassedOn,
                };
                let events = tracker.update(snapshot(began, next));
                assert_eq!(events[0].kind, kind, "{left:?}");
            }
        }
    }

    #[test]
    fn outage_does_not_make_renewed_leases_appear_expired() {
        let mut tracker = Tracker::default();
        tracker.update(snapshot(0, [held("a", 1, 30_000, 0), held("b", 2, 30_000, 0)]));
        tracker.update(snapshot(1000, [held("a", 1, 29_500, 0), held("b", 2, 28_990, 0)]));
        let events = tracker.update(snapshot(600_000, [held("a", 3, 30_000, 0)]));
        assert_eq!(summaries(&events), ["PassedOn a 1>3 0>0", "Ended b 2>0 0>0"]);
    }

    #[test]
    fn lease_without_expiry_never_expires() {
        let mut tracker = Tracker::default();
        tracker.update(snapshot(0, [held("a", 1, None, 0)]));
        assert_eq!(tracker.get(&Name::new("a").unwrap()).unwrap().left(at(99)), None);
        assert_eq!(summaries(&tracker.update(snapshot(900_000, []))), ["Ended a 1>0 0>0"]);
    }

    #[test]
    fn consecutive_tokens_mean_a_direct_hand_off() {
        let mut tracker = Tracker::default();
        let with_token = |who, token| {
            let mut view = held("a", who, 30_000, 0);
            view.holder.as_mut().unwrap().token = token;
            snapshot(0, [view])
        };
        let token = |number| Some(FencingToken::new(number));
        for (before, now, direct) in [
            (token(7), token(8), true),
            (token(7), token(9), false),
            (token(9), token(8), false),
            (token(u64::MAX), token(0), false),
            (None, token(1), false),
        ] {
            tracker.update(with_token(1, before));
            let events = tracker.update(with_token(2, now));
            assert_eq!(events[0].is_direct(), direct, "{before:?} {now:?}");
        }
    }

    #[test]
    fn grants_are_compared_by_claim_or_foreign_value() {
        let mut tracker = Tracker::default();
        tracker.update(snapshot(0, [held("a", 1, 30_000, 0)]));
        // A quorum may raise the token of a grant.
        let mut raised = held("a", 1, 30_000, 0);
        raised.holder.as_mut().unwrap().token = Some(FencingToken::new(1_234_000));
        assert_eq!(summaries(&tracker.update(snapshot(1000, [raised]))), [""; 0]);
        let foreign = |text: &str| {
            let mut view = held("a", 1, 30_000, 0);
            let holder = view.holder.as_mut().unwrap();
            (holder.id, holder.record, holder.foreign) = (None, None, Some(text.into()));
            snapshot(2000, [view])
        };
        let kinds = |events: Vec<Event>| events.iter().map(|event| event.kind).collect::<Vec<_>>();
        assert_eq!(kinds(tracker.update(foreign("one"))), [EventKind::PassedOn]);
        assert_eq!(kinds(tracker.update(foreign("one"))), []);
        assert_eq!(kinds(tracker.update(foreign("other"))), [EventKind::PassedOn]);
    }

    #[test]
    fn duplicates_and_free_locks_are_ignored() {
        let mut tracker = Tracker::default();
        let free = LockView::free(Name::new("free").unwrap());
        let events = tracker.update(snapshot(0, [held("a", 1, 30_000, 0), held("a", 2, 30_000, 0), free]));
        assert_eq!(summaries(&events), ["Held a 0>1 0>0"]);
        assert_eq!(tracker.held().len(), 1);
    }

    #[test]
    fn remaining_lease_counts_from_before_the_request() {
        let mut tracker = Tracker::default();
        tracker.update(snapshot(0, [held("a", 1, 3000, 0)]));
        let seen = tracker.held().next().unwrap();
        assert_eq!(seen.left(at(0)), Some(Duration::from_secs(3)));
        assert_eq!(seen.left(at(1000)), Some(Duration::from_secs(2)));
        assert_eq!(seen.left(at(90_000)), Some(Duration::ZERO));
        assert_eq!(seen.longest, Duration::from_secs(3));
    }
}
