//! Infers events from successive snapshots of the held locks, for `watch` and `top`. Does no I/O.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use leasehold::FencingToken;
use leasehold::admin::{Holder, LockView};
use leasehold::clock::Instant;
use leasehold::store::{ClaimId, Name};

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
    /// By token, and never empty.
    pub(crate) members: Vec<TrackedHolder>,
    pub(crate) waiters: u64,
}

impl TrackedLock {
    /// `old` is the same lock in the previous snapshot.
    fn new(view: LockView, at: Instant, old: Option<&Self>) -> Self {
        let known: HashMap<_, _> =
            members(old).iter().map(|seen| (GrantKey::of(&seen.holder), seen.longest)).collect();
        let members = view.holder.into_iter().chain(view.other_holders).map(|holder| {
            let longest =
                holder.remaining.max(known.get(&GrantKey::of(&holder)).copied()).unwrap_or_default();
            TrackedHolder { holder, at, longest }
        });
        Self { name: view.name, members: members.collect(), waiters: view.waiters }
    }

    pub(crate) fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.members.iter().map(|seen| &seen.holder)
    }

    pub(crate) fn oldest(&self) -> &Holder {
        &self.members[0].holder
    }

    pub(crate) fn next_to_expire(&self) -> &TrackedHolder {
        self.members.iter().min_by_key(|seen| seen.expiry()).unwrap_or(&self.members[0])
    }
}

/// The last known state of a grant.
#[derive(Clone, Debug)]
pub(crate) struct TrackedHolder {
    pub(crate) holder: Holder,
    /// The time just before the request. Counting from here never overestimates the remaining lease.
    pub(crate) at: Instant,
    /// The longest remaining lease seen for this grant, which approximates its TTL.
    pub(crate) longest: Duration,
}

impl TrackedHolder {
    /// The remaining lease, assuming no renewal since the snapshot.
    pub(crate) fn left(&self, now: Instant) -> Option<Duration> {
        Some(self.holder.remaining?.saturating_sub(now.since(self.at)))
    }

    /// When the lease expires, assuming no renewal since the snapshot.
    pub(crate) fn expiry(&self) -> Instant {
        self.holder.remaining.map_or(Instant::FAR, |left| self.at.plus(left))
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
    /// A reader or permit holder was added to others.
    Joined,
    /// A reader or permit holder other than the last is gone.
    Left,
    /// Like `Left`, because its lease expired.
    Lapsed,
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
        let is_first = !self.has_snapshot;
        let mut compare = |name: &Name, old: Option<&TrackedLock>, new: Option<&TrackedLock>| {
            let [waiters_before, waiters] = [old, new].map(|lock| lock.map_or(0, |lock| lock.waiters));
            let (old, new) = (members(old), members(new));
            let mut changes = holder_changes(old, new, ended);
            if changes.is_empty() && waiters != waiters_before {
                changes.push((EventKind::Waiters, old.first(), new.first()));
            }
            events.extend(changes.into_iter().map(|(kind, old, new)| Event {
                wall,
                name: name.clone(),
                kind: if is_first { EventKind::Held } else { kind },
                before: old.map(|seen| seen.holder.clone()),
                holder: new.map(|seen| seen.holder.clone()),
                waiters_before,
                waiters,
            }));
        };
        for (at, view) in found {
            if view.holder.is_none() || self.locks.contains_key(&view.name) {
                continue;
            }
            let old = before.remove(&view.name);
            let new = TrackedLock::new(view, at, old.as_ref());
            compare(&new.name, old.as_ref(), Some(&new));
            self.locks.insert(new.name.clone(), new);
        }
        for (name, old) in &before {
            compare(name, Some(old), None);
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

fn members(lock: Option<&TrackedLock>) -> &[TrackedHolder] {
    lock.map_or(&[], |lock| &lock.members)
}

/// An event with its previous and its new holder.
type Change<'a> = (EventKind, Option<&'a TrackedHolder>, Option<&'a TrackedHolder>);

/// Departures, then hand-offs, then arrivals. Each holder that came or went appears once.
fn holder_changes<'a>(old: &'a [TrackedHolder], new: &'a [TrackedHolder], now: Instant) -> Vec<Change<'a>> {
    let (gone, added) = (difference(old, new), difference(new, old));
    // Permits pass on one by one. Otherwise the lock changes hands only if no holder stays.
    let is_semaphore = old.iter().chain(new).all(|seen| seen.holder.mode.permits() > 0);
    let max_hand_offs = if is_semaphore { usize::MAX } else { usize::from(gone.len() == old.len()) };
    let hand_offs = max_hand_offs.min(gone.len()).min(added.len());
    let (departed, from) = gone.split_at(gone.len() - hand_offs);
    let (to, arrived) = added.split_at(hand_offs);
    let mut changes = Vec::new();
    for (index, &seen) in departed.iter().enumerate() {
        let frees_lock = new.is_empty() && index + 1 == departed.len();
        let kind = match (frees_lock, seen.expired(now)) {
            (true, true) => EventKind::Expired,
            (true, false) => EventKind::Ended,
            (false, true) => EventKind::Lapsed,
            (false, false) => EventKind::Left,
        };
        changes.push((kind, Some(seen), None));
    }
    for (&from, &to) in from.iter().zip(to) {
        let kind = if from.expired(now) { EventKind::TakenOver } else { EventKind::PassedOn };
        changes.push((kind, Some(from), Some(to)));
    }
    for (index, &seen) in arrived.iter().enumerate() {
        let kind = if old.is_empty() && index == 0 { EventKind::Acquired } else { EventKind::Joined };
        changes.push((kind, None, Some(seen)));
    }
    changes
}

/// The grants in `all` that are not in `except`.
fn difference<'a>(all: &'a [TrackedHolder], except: &[TrackedHolder]) -> Vec<&'a TrackedHolder> {
    let except: HashSet<_> = except.iter().map(|seen| GrantKey::of(&seen.holder)).collect();
    all.iter().filter(|seen| !except.contains(&GrantKey::of(&seen.holder))).collect()
}

/// Identifies a grant across snapshots.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) enum GrantKey<'a> {
    Claim(ClaimId),
    /// Locks of other libraries have no claim id, and are compared by token and value.
    Foreign(Option<FencingToken>, Option<&'a str>),
}

impl<'a> GrantKey<'a> {
    pub(crate) fn of(holder: &'a Holder) -> Self {
        holder.id.map_or(Self::Foreign(holder.token, holder.foreign.as_deref()), Self::Claim)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use leasehold::Mode;
    use leasehold::admin::Record;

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
        assert_eq!(tracker.get(&Name::new("a").unwrap()).unwrap().next_to_expire().left(at(99)), None);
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
        let seen = tracker.held().next().unwrap().next_to_expire();
        assert_eq!(seen.left(at(0)), Some(Duration::from_secs(3)));
        assert_eq!(seen.left(at(1000)), Some(Duration::from_secs(2)));
        assert_eq!(seen.left(at(90_000)), Some(Duration::ZERO));
        assert_eq!(seen.longest, Duration::from_secs(3));
    }

    /// The lock `a`, with the number and remaining lease of each holder.
    fn group(mode: Mode, members: impl IntoIterator<Item = (u8, u64)>) -> LockView {
        let holders = members.into_iter().map(|(who, left_ms)| {
            let mut holder = held("a", who, left_ms, 0).holder.unwrap();
            holder.mode = mode;
            holder
        });
        LockView::free(Name::new("a").unwrap()).with_holders(holders.collect())
    }

    #[test]
    fn each_member_of_a_group_is_reported_once() {
        let permit = Mode::Permit { count: 1, of: 3 };
        let mut tracker = Tracker::default();
        for (mode, holders, expected) in [
            (Mode::Shared, &[1, 2][..], "Held a 0>1, Held a 0>2"),
            (Mode::Shared, &[1, 2], ""),
            (Mode::Shared, &[2, 3], "Left a 1>0, Joined a 0>3"),
            (Mode::Exclusive, &[4], "Left a 2>0, PassedOn a 3>4"),
            (permit, &[5, 6], "PassedOn a 4>5, Joined a 0>6"),
            (permit, &[5, 7], "PassedOn a 6>7"),
            (permit, &[], "Left a 5>0, Ended a 7>0"),
            (permit, &[8, 9], "Acquired a 0>8, Joined a 0>9"),
        ] {
            let view = group(mode, holders.iter().map(|&who| (who, 30_000)));
            let events = tracker.update(snapshot(0, [view]));
            assert_eq!(summaries(&events).join(", ").replace(" 0>0", ""), expected);
        }
    }

    #[test]
    fn each_member_of_a_group_has_its_own_lease() {
        let mut tracker = Tracker::default();
        tracker.update(snapshot(0, [group(Mode::Shared, [(1, 30_000), (2, 3000), (3, 900)])]));
        tracker.update(snapshot(2500, [group(Mode::Shared, [(1, 30_000), (2, 500), (3, 900)])]));
        assert_eq!(tracker.held().next().unwrap().next_to_expire().expiry(), at(3000));
        let events = tracker.update(snapshot(5000, [group(Mode::Shared, [(1, 30_000)])]));
        assert_eq!(summaries(&events), ["Lapsed a 2>0 0>0", "Left a 3>0 0>0"]);
    }
}
