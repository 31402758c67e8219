//! What this process knows of its claims: which session each has, until when, and whether a request of it may still be under way.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use super::connection::{Entry, Grip};
use super::leases::{Seat, Session};
use crate::clock::{self, Instant};
use crate::types::{Binding, Claim, ClaimId, Error, ErrorKind, FencingToken, Held, Name, Result};

/// For how long a withdrawn claim is refused.
const GONE_FOR: Duration = Duration::from_secs(3600);
/// So many more things to remember, and what has ended is swept out.
const SWEEP_AFTER: usize = 256;

/// The claims of one store.
#[derive(Debug, Default)]
pub(super) struct Claims {
    table: Mutex<Table>,
    /// Rung when a claim shares a session.
    pub(super) shares: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Table {
    known: HashMap<(Name, ClaimId), Known>,
    /// Claims that were withdrawn, and until when they are refused.
    gone: HashMap<ClaimId, Instant>,
    sweep_at: usize,
}

#[derive(Debug)]
struct Known {
    session: Seat,
    /// Sessions by which it may hold instead, or come to hold: those to which it was to move, no answer having come, and those by
    /// which an unanswered request was to lock.
    others: Vec<Seat>,
    token: Option<FencingToken>,
    grip: Option<Grip>,
    presenting: u32,
    /// Whether a request that could lock went unanswered.
    is_tainted: bool,
    /// On a shared session, which others keep: when the claim is over unless it is renewed.
    until: Instant,
    /// It was left to its end, or handed over: another process may renew it by now.
    is_let_go: bool,
    /// It is over, and what it has is being given back: nothing may be granted or renewed any more.
    is_ended: bool,
}

/// What a claim holds, as far as is known here.
#[derive(Clone, Debug)]
pub(super) struct Hold {
    pub(super) session: Arc<Session>,
    pub(super) others: Vec<Arc<Session>>,
    pub(super) token: Option<FencingToken>,
    pub(super) grip: Option<Grip>,
    /// Whether all of its requests were answered.
    pub(super) is_clean: bool,
}

/// A claim on a shared session whose time is over.
#[derive(Debug)]
pub(super) struct Passed {
    pub(super) held: Held,
    pub(super) hold: Hold,
    /// Whether it is over for good: it held, or was given up. Else somebody may still wait by it.
    pub(super) is_over: bool,
}

impl Hold {
    /// Its sessions.
    pub(super) fn sessions(&self) -> impl Iterator<Item = &Arc<Session>> {
        std::iter::once(&self.session).chain(&self.others)
    }

    /// Its session by which the key is held, if the key is held by one, whatever its value says.
    pub(super) fn session_of(&self, entry: &Entry) -> Option<&Arc<Session>> {
        let session = self.session(entry.session()?)?;
        // By a shared one another claim of the name may hold.
        let is_own = !session.is_shared || self.grip.is_some_and(|grip| grip.is_that_of(entry));
        is_own.then_some(session)
    }

    /// Its session of this id.
    pub(super) fn session(&self, id: &str) -> Option<&Arc<Session>> {
        self.sessions().find(|session| session.id == id)
    }
}

impl Claims {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Begins a presentation of a claim that has a session already; `None` if it has none.
    ///
    /// # Errors
    /// `Rejected` if it was withdrawn, `Unavailable` while it is being ended.
    pub(super) fn present_again(&self, claim: &Claim) -> Result<Option<Turn<'_>>> {
        let mut table = self.table();
        table.refuse_the_gone(claim)?;
        let Some(known) = table.known.get_mut(&(claim.name.clone(), claim.id)) else { return Ok(None) };
        known.begin(claim)?;
        Ok(Some(Turn::new(self, claim, known.session.session().clone())))
    }

    /// Begins a presentation with this session, or the one that it was given meanwhile.
    ///
    /// # Errors
    /// As [`present_again`](Self::present_again); the session is then to be given back.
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

    /// What a claim holds, or may hold.
    pub(super) fn hold(&self, name: &Name, id: ClaimId) -> Option<Hold> {
        self.table().known.get(&(name.clone(), id)).map(Known::hold)
    }

    /// What is left of the lease of a claim; `None` if this process does not keep it, or not alone.
    pub(super) fn left(&self, name: &Name, id: ClaimId) -> Option<Duration> {
        let now = clock::now();
        let table = self.table();
        let known = table.known.get(&(name.clone(), id))?;
        let session = known.session.session();
        let left = session.left(now).min(known.until.since(now));
        // One that is there after its time has somebody else who renews it.
        (!known.is_let_go && !session.is_strange && !left.is_zero()).then_some(left)
    }

    /// Withdraws a claim for good.
    pub(super) fn withdraw(&self, id: ClaimId) {
        let mut table = self.table();
        table.gone.insert(id, clock::now().plus(GONE_FOR));
        table.sweep();
    }

    /// Forgets a claim: what it had is given back, or has ended.
    pub(super) fn forget(&self, name: &Name, id: ClaimId) {
        self.table().known.remove(&(name.clone(), id));
    }

    /// A request of a claim went unanswered.
    pub(super) fn taint(&self, name: &Name, id: ClaimId) {
        if let Some(known) = self.table().known.get_mut(&(name.clone(), id)) {
            known.is_tainted = true;
        }
    }

    /// Takes in that a claim holds by this session, which another process may have made; gives what is known of it now.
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

    /// Notes that a hold is about to move to this session.
    pub(super) fn moves(&self, held: &Held, session: &Arc<Session>) {
        if let Some(known) = self.table().known.get_mut(&(held.name.clone(), held.id))
            && !known.others.iter().any(|other| Arc::ptr_eq(other.session(), session))
        {
            known.others.push(Seat::new(session.clone()));
        }
    }

    /// It does not move there.
    pub(super) fn stays(&self, held: &Held, session: &Arc<Session>) {
        if let Some(known) = self.table().known.get_mut(&(held.name.clone(), held.id)) {
            known.others.retain(|other| !Arc::ptr_eq(other.session(), session));
        }
    }

    /// A claim on a shared session was renewed, to last so long at least: until when it lasts; `None` if it has been ended.
    pub(super) fn heard(&self, held: &Held, until: Instant) -> Option<Instant> {
        let mut table = self.table();
        let known = table.known.get_mut(&(held.name.clone(), held.id)).filter(|known| !known.is_ended)?;
        known.until = known.until.max(until);
        Some(known.until)
    }

    /// Takes the claims on shared sessions whose time is over: from here on they are granted and renewed nothing. The second is
    /// whether there are others.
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

    /// One that had passed may be presented again: somebody may still wait by it.
    pub(super) fn goes_on(&self, held: &Held, until: Instant) {
        if let Some(known) = self.table().known.get_mut(&(held.name.clone(), held.id)) {
            (known.is_ended, known.until) = (false, until);
        }
    }

    /// How many things are remembered.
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

    /// Forgets what ended without a release: Consul keeps a session for twice its TTL, and its leader may have changed.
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

/// One presentation of a claim. Dropped while an answer is due, it taints the claim: its session is never used for another.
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

    /// A request that could lock is about to be sent.
    pub(super) fn sent(&mut self) {
        self.is_unanswered = true;
    }

    /// It was answered, or was never sent.
    pub(super) fn answered(&mut self) {
        self.is_unanswered = false;
    }

    /// The session has ended: the claim goes on with this one.
    pub(super) fn replace(&mut self, seat: Seat) {
        self.session = seat.session().clone();
        if let Some(known) = self.claims.table().known.get_mut(&self.key) {
            known.session = seat;
        }
    }

    /// The session is not the one that holds: this is.
    pub(super) fn is_held_by(&mut self, session: Arc<Session>) {
        if let Some(known) = self.claims.table().known.get_mut(&self.key) {
            // What may come late by the other is shut out at the release.
            let other = std::mem::replace(&mut known.session, Seat::new(session.clone()));
            known.others.push(other);
            known.others.retain(|other| !Arc::ptr_eq(other.session(), &session));
            known.until = Instant::FAR;
        }
        self.session = session;
    }

    /// The claim holds the lock.
    pub(super) fn granted(self, token: FencingToken, grip: Grip) {
        if let Some(known) = self.claims.table().known.get_mut(&self.key) {
            (known.token, known.grip) = (Some(token), Some(grip));
        }
    }

    /// The claim holds nothing: its session, if nothing else of the claim is under way, for the next.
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
