//! The local state of each claim: its session, its expiry, and whether a request may still be in flight.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::leases::{Seat, Session};
use super::messages::{Entry, Grip};
use crate::clock::{self, Instant};
use crate::types::{Binding, Claim, ClaimId, Error, ErrorKind, FencingToken, Held, Name, Result};

/// How long a withdrawn claim is rejected.
const GONE_FOR: Duration = Duration::from_secs(3600);
/// The table is not swept while it is smaller than this.
const SWEEP_AFTER: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Claims {
    table: Mutex<Table>,
    /// Notified when a claim joins a shared session.
    pub(super) shares: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Table {
    known: HashMap<(Name, ClaimId), Known>,
    /// Withdrawn claims, and until when they are rejected.
    gone: HashMap<ClaimId, Instant>,
    sweep_at: usize,
}

#[derive(Debug)]
struct Known {
    session: Seat,
    /// Other sessions that hold the lock or may yet do so, because a move or acquire request went unanswered.
    others: Vec<Seat>,
    token: Option<FencingToken>,
    grip: Option<Grip>,
    presenting: u32,
    /// Whether a request that could take the lock went unanswered.
    is_tainted: bool,
    /// When a claim on a shared session expires unless it is renewed. Otherwise `Instant::FAR`.
    until: Instant,
    /// The lock was left to expire or handed over, so another process may be renewing it.
    is_let_go: bool,
    /// The claim has expired and is being released. It must not be granted or renewed.
    is_ended: bool,
}

/// A snapshot of a claim's local state.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    pub(super) session: Arc<Session>,
    pub(super) others: Vec<Arc<Session>>,
    pub(super) token: Option<FencingToken>,
    pub(super) grip: Option<Grip>,
    /// Whether every request of the claim has been answered.
    pub(super) is_clean: bool,
}

/// An overdue claim on a shared session.
#[derive(Debug)]
pub(super) struct Passed {
    pub(super) held: Held,
    pub(super) hold: Hold,
    /// Whether the claim was granted or withdrawn. Otherwise a waiter may still be using it.
    pub(super) is_over: bool,
}

impl Hold {
    pub(super) fn sessions(&self) -> impl Iterator<Item = &Arc<Session>> {
        std::iter::once(&self.session).chain(&self.others)
    }

    /// The session of this claim that holds the key, regardless of the key's value.
    pub(super) fn session_of(&self, entry: &Entry) -> Option<&Arc<Session>> {
        let session = self.session(entry.session()?)?;
        // A shared session may hold the key for another claim.
        let is_own = !session.is_shared || self.grip.is_some_and(|grip| grip.is_that_of(entry));
        is_own.then_some(session)
    }

    pub(super) fn session(&self, id: &str) -> Option<&Arc<Session>> {
        self.sessions().find(|session| session.id == id)
    }
}

impl Claims {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins an attempt with the claim's existing session. Returns `None` if it has none.
    ///
    /// # Errors
    /// `Rejected` if the claim was withdrawn, `Unavailable` while it is being reaped.
    pub(super) fn present_again(&self, claim: &Claim) -> Result<Option<Turn<'_>>> {
        let mut table = self.table();
        table.refuse_the_gone(claim)?;
        let Some(known) = table.known.get_mut(&(claim.name.clone(), claim.id)) else { return Ok(None) };
        known.begin(claim)?;
        Ok(Some(Turn::new(self, claim, known.session.session().clone())))
    }

    /// Begins an attempt with the given session, unless the claim got another in the meantime.
    ///
    /// # Errors
    /// See [`present_again`](Self::present_again). The caller must then recycle the session.
    pub(super) fn present(&self, claim: &Claim, seat: Seat) -> Result<Turn<'_>> {
        let mut table = self.table();
        table.refuse_the_gone(claim)?;
        table.sweep();
        if seat.session().is_shared {
            self.shares.notify_one();
        }
        let known = table.known.entry((claim.name.clone(), claim.id)).or_insert_with(|| Known::new(seat));
        known.begin(claim)?;
        Ok(Turn::new(self, claim, known.session.session().clone()))
    }

    pub(super) fn hold(&self, name: &Name, id: ClaimId) -> Option<Hold> {
        self.table().known.get(&(name.clone(), id)).map(Known::hold)
    }

    /// The claim's remaining time. Returns `None` unless only this process renews it.
    pub(super) fn left(&self, name: &Name, id: ClaimId) -> Option<Duration> {
        let now = clock::now();
        let table = self.table();
        let known = table.known.get(&(name.clone(), id))?;
        let session = known.session.session();
        let left = session.left(now).min(known.until.since(now));
        // If the claim has outlived its lease, another process is renewing it.
        (!known.is_let_go && !session.is_strange && !left.is_zero()).then_some(left)
    }

    /// Rejects further attempts with this claim.
    pub(super) fn withdraw(&self, id: ClaimId) {
        let mut table = self.table();
        table.gone.insert(id, clock::now().plus(GONE_FOR));
        table.sweep();
    }

    /// Forgets a claim that was released or lost.
    pub(super) fn forget(&self, name: &Name, id: ClaimId) {
        self.table().known.remove(&(name.clone(), id));
    }

    /// Records that a request of the claim went unanswered.
    pub(super) fn taint(&self, name: &Name, id: ClaimId) {
        if let Some(known) = self.table().known.get_mut(&(name.clone(), id)) {
            known.is_tainted = true;
        }
    }

    /// Records that `session`, which may be foreign, holds the lock for the claim. Returns the new state.
    pub(super) fn adopt(&self, held: &Held, token: FencingToken, grip: Grip, session: &Arc<Session>) -> Hold {
        let mut table = self.table();
        table.sweep();
        let fresh = || Known::new(Seat::new(session.clone()));
        let known = table.known.entry((held.name.clone(), held.id)).or_insert_with(fresh);
        (known.token, known.grip) = (Some(token), Some(grip));
        known.is_let_go |= held.binding == Binding::Expiry;
        if !Arc::ptr_eq(known.session.session(), session) {
            let old = std::mem::replace(&mut known.session, Seat::new(session.clone()));
            if known.is_tainted {
                known.others.push(old);
            }
            known.until = Instant::FAR;
        }
        known.others.retain(|other| !Arc::ptr_eq(other.session(), session));
        known.hold()
    }

    /// Records that `session` may come to hold the lock for the claim.
    pub(super) fn moves(&self, held: &Held, session: &Arc<Session>) {
        if let Some(known) = self.table().known.get_mut(&(held.name.clone(), held.id))
            && !known.others.iter().any(|other| Arc::ptr_eq(other.session(), session))
        {
            known.others.push(Seat::new(session.clone()));
        }
    }

    /// Undoes [`moves`](Self::moves).
    pub(super) fn stays(&self, held: &Held, session: &Arc<Session>) {
        if let Some(known) = self.table().known.get_mut(&(held.name.clone(), held.id)) {
            known.others.retain(|other| !Arc::ptr_eq(other.session(), session));
        }
    }

    /// Extends a claim to at least `until`. Returns its new expiry, or `None` if it has already expired.
    pub(super) fn heard(&self, held: &Held, until: Instant) -> Option<Instant> {
        let mut table = self.table();
        let known = table.known.get_mut(&(held.name.clone(), held.id)).filter(|known| !known.is_ended)?;
        known.until = known.until.max(until);
        Some(known.until)
    }

    /// Marks the overdue claims on shared sessions as expired, so that they cannot be granted or renewed, and
    /// returns them. Also returns whether any claim is on a shared session.
    pub(super) fn passed(&self, now: Instant) -> (Vec<Passed>, bool) {
        let mut table = self.table();
        let Table { known, gone, .. } = &mut *table;
        let mut passed = Vec::new();
        for ((name, id), known) in known.iter_mut() {
            if known.until <= now && known.presenting == 0 {
                known.is_ended = true;
                let is_over = known.token.is_some() || gone.contains_key(id);
                let held = Held {
                    name: name.clone(),
                    id: *id,
                    token: known.token,
                    extend: None,
                    binding: Binding::Process,
                    session: 0,
                    suspect: false,
                    waiting: false,
                };
                passed.push(Passed { held, hold: known.hold(), is_over });
            }
        }
        let is_any = known.values().any(|known| known.until < Instant::FAR);
        (passed, is_any)
    }

    /// Makes an expired claim usable again, because a waiter may still submit it.
    pub(super) fn goes_on(&self, held: &Held, until: Instant) {
        if let Some(known) = self.table().known.get_mut(&(held.name.clone(), held.id)) {
            (known.is_ended, known.until) = (false, until);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.table().known.len()
    }
}

impl Known {
    fn new(session: Seat) -> Self {
        Self {
            session,
            others: Vec::new(),
            token: None,
            grip: None,
            presenting: 0,
            is_tainted: false,
            until: Instant::FAR,
            is_let_go: false,
            is_ended: false,
        }
    }

    fn begin(&mut self, claim: &Claim) -> Result<()> {
        if self.is_ended {
            let what = "the time of the claim ran out, and what it has is being given back";
            return Err(Error::new(ErrorKind::Unavailable, what));
        }
        let session = self.session.session();
        if session.is_shared && !session.is_strange {
            let until = clock::now().plus(claim.ttl);
            self.until = if self.until == Instant::FAR { until } else { self.until.max(until) };
        }
        self.presenting += 1;
        Ok(())
    }

    fn hold(&self) -> Hold {
        Hold {
            session: self.session.session().clone(),
            others: self.others.iter().map(|other| other.session().clone()).collect(),
            token: self.token,
            grip: self.grip,
            is_clean: !self.is_tainted && self.presenting == 0 && self.others.is_empty(),
        }
    }
}

impl Table {
    fn refuse_the_gone(&self, claim: &Claim) -> Result<()> {
        if self.gone.get(&claim.id).is_none_or(|until| *until <= clock::now()) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Rejected, "this claim was withdrawn before its request arrived"))
    }

    /// Forgets claims that expired without a release. The margin is wide because Consul keeps a session for
    /// twice its TTL, and longer after a leader change.
    fn sweep(&mut self) {
        if self.known.len() + self.gone.len() < self.sweep_at.max(SWEEP_AFTER) {
            return;
        }
        let now = clock::now();
        self.gone.retain(|_, until| *until > now);
        self.known.retain(|_, known| {
            let session = known.session.session();
            known.presenting > 0 || known.until < Instant::FAR || session.age(now) < session.ttl * 5
        });
        self.sweep_at = 2 * (self.known.len() + self.gone.len());
    }
}

/// One submission of a claim. Dropping it while a reply is outstanding taints the claim, so that its
/// dedicated session is never reused.
#[derive(Debug)]
pub(super) struct Turn<'a> {
    claims: &'a Claims,
    key: (Name, ClaimId),
    pub(super) session: Arc<Session>,
    is_unanswered: bool,
}

impl<'a> Turn<'a> {
    fn new(claims: &'a Claims, claim: &Claim, session: Arc<Session>) -> Self {
        Self { claims, key: (claim.name.clone(), claim.id), session, is_unanswered: false }
    }

    /// Call before sending a request that could take the lock.
    pub(super) fn sent(&mut self) {
        self.is_unanswered = true;
    }

    /// Call once the request is known to have been answered or never sent.
    pub(super) fn answered(&mut self) {
        self.is_unanswered = false;
    }

    /// Replaces a session that can no longer be used.
    pub(super) fn replace(&mut self, seat: Seat) {
        self.session = seat.session().clone();
        if let Some(known) = self.claims.table().known.get_mut(&self.key) {
            known.session = seat;
        }
    }

    /// Switches to `session`, and keeps tracking the previous one.
    pub(super) fn is_held_by(&mut self, session: Arc<Session>) {
        if let Some(known) = self.claims.table().known.get_mut(&self.key) {
            // The release must also block late requests on the previous session.
            let other = std::mem::replace(&mut known.session, Seat::new(session.clone()));
            known.others.push(other);
            known.others.retain(|other| !Arc::ptr_eq(other.session(), &session));
            known.until = Instant::FAR;
        }
        self.session = session;
    }

    pub(super) fn granted(self, token: FencingToken, grip: Grip) {
        if let Some(known) = self.claims.table().known.get_mut(&self.key) {
            (known.token, known.grip) = (Some(token), Some(grip));
        }
    }

    /// Ends an attempt that was not granted. Returns the session for reuse if no request is in flight.
    pub(super) fn refused(self) -> Option<Arc<Session>> {
        let mut table = self.claims.table();
        let known = table.known.get(&self.key)?;
        let is_free = known.presenting == 1 && !known.is_tainted && !self.is_unanswered;
        let is_free = is_free && known.token.is_none() && known.others.is_empty();
        let known = if is_free { table.known.remove(&self.key) } else { None };
        drop(table);
        known.map(|known| known.session.session().clone())
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        if let Some(known) = self.claims.table().known.get_mut(&self.key) {
            known.presenting = known.presenting.saturating_sub(1);
            known.is_tainted |= self.is_unanswered;
        }
    }
}
