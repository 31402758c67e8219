//! What a client knows about one lease: how long it lasts, and who uses it.

use std::fmt::Debug;
use std::hash::Hash;
use std::ops::Deref;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crate::clock::collections::HashSet;
use crate::clock::task::locked;
use crate::clock::{self, Instant, Now};
use crate::store::drift;
use crate::types::{Binding, Name};

/// What differs between the stores' leases. Each lease has a value of this type, for the store's own data.
pub(crate) trait LeaseKind: Debug + Default + Send + Sync + 'static {
    type Id: Clone + Debug + Eq + Hash + Send + Sync;
    /// New claims use a lease without renewing it until its age exceeds `ttl / FRESH_DIVISOR`.
    const FRESH_DIVISOR: u32;
    /// A lease is renewed in the background once its age reaches `ttl / DUE_DIVISOR`.
    const DUE_DIVISOR: u32;
    /// How long a lease is kept after its last use.
    const IDLE_TIMEOUT: Duration;
}

/// A period that a lease is certain to last.
///
/// Read the term *before* the request that finds the claim's key on the lease. Other claims keep a shared
/// lease alive even after that key has been revoked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Term {
    pub(crate) sent: Now,
    pub(crate) ttl: Duration,
}

impl Term {
    pub(crate) fn end(self) -> Instant {
        self.sent.boot.plus(self.ttl)
    }

    /// The TTL to report to a caller who counts from `from`. The caller's margin for clock drift covers only
    /// that TTL, so the margin for the part that has already passed is deducted here.
    pub(crate) fn rest(self, from: Instant) -> Duration {
        let passed = from.since(self.sent.boot);
        let margin = drift(passed).saturating_sub(drift(Duration::ZERO));
        self.ttl.saturating_sub(passed + margin)
    }
}

/// An etcd lease or a Consul session.
#[derive(Debug)]
pub(crate) struct Lease<K: LeaseKind> {
    pub(crate) id: K::Id,
    /// Whether several claims may use the lease. A shared lease is never destroyed on behalf of one claim.
    pub(crate) is_shared: bool,
    /// Whether another store created the lease. The creator may have other keys on it, reuse it or destroy
    /// it.
    pub(crate) is_foreign: bool,
    pub(crate) kind: K,
    usage: Mutex<Usage>,
}

#[derive(Debug)]
struct Usage {
    ttl: Duration,
    /// The term that the latest confirmed request promises. The term of a foreign lease is zero until this
    /// store renews the lease.
    term: Term,
    phase: Phase,
    seats: usize,
    /// The lock names that are reserved on this lease. See [`ReservedName`].
    names: HashSet<Name>,
    last_used: Instant,
}

/// The phases of a lease, in the order in which it passes through them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Open,
    /// The lease accepts no new claims.
    Closed,
    /// The server no longer has the lease, or is about to drop it.
    Ended,
}

impl<K: LeaseKind> Lease<K> {
    /// A lease that was granted in reply to a request sent at `sent`.
    pub(crate) fn new(id: K::Id, ttl: Duration, is_shared: bool, sent: Now) -> Arc<Self> {
        let usage = Usage::new(ttl, Term { sent, ttl });
        Arc::new(Self { id, is_shared, is_foreign: false, kind: K::default(), usage })
    }

    /// A lease that was found on a key. `ttl` is zero if the key does not state it.
    pub(crate) fn foreign(id: K::Id, ttl: Duration, is_shared: bool) -> Arc<Self> {
        let usage = Usage::new(ttl, Term { sent: clock::read(), ttl: Duration::ZERO });
        Arc::new(Self { id, is_shared, is_foreign: true, kind: K::default(), usage })
    }

    fn usage(&self) -> MutexGuard<'_, Usage> {
        locked(&self.usage)
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.usage().ttl
    }

    /// Returns the confirmed lifetime of this lease, which is zero once it has ended.
    pub(crate) fn term(&self) -> Term {
        let usage = self.usage();
        if usage.phase == Phase::Ended { Term { ttl: Duration::ZERO, ..usage.term } } else { usage.term }
    }

    /// A lower bound on the remaining time.
    pub(crate) fn remaining(&self, now: Instant) -> Duration {
        self.term().rest(now)
    }

    /// Whether the last confirmed term was over at `then`. The full term counts even if the lease ended
    /// early.
    pub(crate) fn had_expired_at(&self, then: Instant) -> bool {
        self.usage().term.end() <= then
    }

    /// The time since the last renewal, or `Duration::MAX` if that is unknown.
    pub(crate) fn age(&self, now: Instant) -> Duration {
        self.usage().age(now)
    }

    /// Whether a new claim can use this lease without renewing it first.
    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        self.usage().is_fresh::<K>(now)
    }

    /// Returns when this lease must be renewed to stay fresh.
    pub(crate) fn due(&self) -> Instant {
        let Usage { term, phase, .. } = *self.usage();
        if phase == Phase::Ended { Instant::FAR } else { term.sent.boot.plus(term.ttl / K::DUE_DIVISOR) }
    }

    /// Records that a renewal sent at `sent` has succeeded. A late reply changes nothing.
    pub(crate) fn record_renewal(&self, sent: Now, ttl: Duration) {
        let mut usage = self.usage();
        if sent.boot >= usage.term.sent.boot {
            (usage.term, usage.ttl) = (Term { sent, ttl }, ttl);
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.usage().phase == Phase::Open
    }

    pub(crate) fn is_open_for(&self, ttl: Duration) -> bool {
        self.is_open() && self.ttl() == ttl
    }

    /// Whether a new claim with this TTL can join the lease now, and reserve `name`.
    pub(crate) fn accepts(&self, name: Option<&Name>, ttl: Duration, now: Instant) -> bool {
        // Lock the mutex only once, because a claim may check thousands of leases: etcd needs one lease per
        // exclusive claim on a name.
        let usage = self.usage();
        (usage.phase, usage.ttl) == (Phase::Open, ttl)
            && usage.is_fresh::<K>(now)
            && !name.is_some_and(|name| usage.names.contains(name))
    }

    /// Stops this lease from accepting new claims.
    pub(crate) fn close(&self) {
        self.advance(Phase::Closed);
    }

    /// Records that the server no longer has this lease. Returns false if that was already known.
    pub(crate) fn end(&self) -> bool {
        self.advance(Phase::Ended)
    }

    fn advance(&self, phase: Phase) -> bool {
        let mut usage = self.usage();
        let is_new = usage.phase < phase;
        usage.phase = usage.phase.max(phase);
        is_new
    }

    /// Whether no [`Seat`] on this lease exists.
    pub(crate) fn is_empty(&self) -> bool {
        self.usage().seats == 0
    }

    pub(crate) fn touch(&self) {
        self.usage().last_used = clock::now();
    }

    pub(crate) fn is_recently_used(&self, now: Instant) -> bool {
        now.since(self.usage().last_used) < K::IDLE_TIMEOUT
    }

    /// If a lock must move off this lease in order to be extended by `wanted`, returns the TTL that its new
    /// lease needs. Round `wanted` to the server's unit first.
    pub(crate) fn must_move(&self, wanted: Duration, binding: Binding) -> Option<Duration> {
        let ttl = self.ttl();
        // On a shared lease, other claims would keep the lock from expiring. If the lease is also foreign,
        // its creator would reap the lock.
        let must_be_alone = self.is_shared && (binding == Binding::Expiry || self.is_foreign);
        (wanted > ttl || must_be_alone).then(|| wanted.max(ttl))
    }

    /// Whether a lock can move from `old` to this lease without ending sooner than its holder may believe. A
    /// longer TTL alone is not enough. If the result is false, renew this lease first. The move began at
    /// `started`.
    pub(crate) fn outlasts(&self, old: &Self, started: Instant, now: Instant) -> bool {
        // Another process may have renewed a foreign lease just before the move began.
        self.remaining(now) >= old.remaining(now) && (!old.is_foreign || self.remaining(started) >= old.ttl())
    }
}

impl Usage {
    fn new(ttl: Duration, term: Term) -> Mutex<Self> {
        let (names, last_used) = (HashSet::default(), clock::now());
        Mutex::new(Self { ttl, term, phase: Phase::Open, seats: 0, names, last_used })
    }

    fn age(&self, now: Instant) -> Duration {
        if self.term.ttl.is_zero() { Duration::MAX } else { now.since(self.term.sent.boot) }
    }

    fn is_fresh<K: LeaseKind>(&self, now: Instant) -> bool {
        self.age(now) <= self.ttl / K::FRESH_DIVISOR
    }
}

/// One use of a lease, by a claim or by an operation on it. A clone is another use, without the name.
#[derive(Debug)]
pub(crate) struct Seat<K: LeaseKind> {
    lease: Arc<Lease<K>>,
    name: Option<ReservedName<K>>,
}

impl<K: LeaseKind> Seat<K> {
    pub(crate) fn new(lease: Arc<Lease<K>>) -> Self {
        Self::reserving(lease, None)
    }

    pub(super) fn reserving(lease: Arc<Lease<K>>, name: Option<&Name>) -> Self {
        let mut usage = lease.usage();
        usage.seats += 1;
        let is_unique = name.is_none_or(|name| usage.names.insert(name.clone()));
        drop(usage);
        debug_assert!(is_unique, "a name is reserved once per lease");
        let name = name.map(|name| ReservedName { lease: lease.clone(), name: Some(name.clone()) });
        Self { lease, name }
    }

    pub(crate) fn lease(&self) -> &Arc<Lease<K>> {
        &self.lease
    }

    /// Lets the name stay reserved for longer than the seat exists.
    pub(crate) fn take_name(&mut self) -> Option<ReservedName<K>> {
        self.name.take()
    }
}

impl<K: LeaseKind> Clone for Seat<K> {
    fn clone(&self) -> Self {
        Self::new(self.lease.clone())
    }
}

impl<K: LeaseKind> Deref for Seat<K> {
    type Target = Lease<K>;

    fn deref(&self) -> &Lease<K> {
        &self.lease
    }
}

impl<K: LeaseKind> Drop for Seat<K> {
    fn drop(&mut self) {
        let mut usage = self.lease.usage();
        usage.seats -= 1;
        usage.last_used = clock::now();
    }
}

/// Keeps other claims on the same lock off a shared lease, for a store that names keys after their lease.
#[derive(Debug)]
pub(crate) struct ReservedName<K: LeaseKind> {
    lease: Arc<Lease<K>>,
    /// The reserved name, or `None` once the reservation is abandoned.
    name: Option<Name>,
}

impl<K: LeaseKind> ReservedName<K> {
    /// Leaves the name reserved and the lease in use, for a key that belongs to an unknown claim.
    pub(crate) fn abandon(mut self) {
        self.name = None;
        self.lease.usage().seats += 1;
    }
}

impl<K: LeaseKind> Drop for ReservedName<K> {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            self.lease.usage().names.remove(name);
        }
    }
}
