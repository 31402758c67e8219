//! The local state of each claim: its session, its expiry, and whether a request may still be in flight.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use super::connection::Client;
use super::leases::{Session, SessionRef};
use super::messages::{Entry, Op, Txn, Version};
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::types::{Binding, Claim, ClaimId, Error, ErrorKind, FencingToken, Held, Mode, Name, Result};

/// How long a withdrawn claim is rejected.
const TOMBSTONE_TTL: Duration = Duration::from_secs(3600);
/// The table is not swept while it is smaller than this.
const MIN_SWEEP_SIZE: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Claims {
    table: Mutex<Table>,
    /// Notified when a claim joins a shared session.
    pub(super) new_shared_claim: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Table {
    tracked: HashMap<(Name, ClaimId), Tracked>,
    /// Withdrawn claims, and until when they are rejected.
    withdrawn: HashMap<ClaimId, Instant>,
    sweep_at: usize,
}

#[derive(Debug)]
struct Tracked {
    mode: Mode,
    session: SessionRef,
    /// Other sessions that hold the lock or may yet do so, because a move or acquire request went unanswered.
    others: Vec<SessionRef>,
    token: Option<FencingToken>,
    version: Option<Version>,
    /// The number of attempts in progress.
    attempts: u32,
    /// Whether a request that could take the lock went unanswered.
    is_tainted: bool,
    /// When a claim on a shared session expires unless it is renewed. Otherwise `Instant::FAR`.
    expires_at: Instant,
    /// The lock was left to expire or handed over, so another process may be renewing it.
    is_detached: bool,
    /// The claim has expired and is being released. It must not be granted or renewed.
    is_expired: bool,
}

/// A snapshot of a claim's local state.
#[derive(Clone, Debug)]
pub(super) struct ClaimState {
    pub(super) session: Arc<Session>,
    pub(super) others: Vec<Arc<Session>>,
    pub(super) token: Option<FencingToken>,
    pub(super) version: Option<Version>,
    /// Whether every request of the claim has been answered.
    pub(super) is_clean: bool,
}

/// An overdue claim on a shared session.
#[derive(Debug)]
pub(super) struct Overdue {
    pub(super) held: Held,
    pub(super) state: ClaimState,
    /// Whether the claim was granted or withdrawn. Otherwise a waiter may still be using it.
    pub(super) is_final: bool,
}

impl ClaimState {
    pub(super) fn sessions(&self) -> impl Iterator<Item = &Arc<Session>> {
        std::iter::once(&self.session).chain(&self.others)
    }

    /// The session of this claim that holds the key, regardless of the key's value.
    pub(super) fn session_of(&self, entry: &Entry) -> Option<&Arc<Session>> {
        let session = self.session(entry.session()?)?;
        // A shared session may hold the key for another claim.
        let is_own = !session.is_shared || self.version.is_some_and(|version| version.matches(entry));
        is_own.then_some(session)
    }

    pub(super) fn session(&self, id: &str) -> Option<&Arc<Session>> {
        self.sessions().find(|session| session.id == id)
    }
}

impl Claims {
    /// Begins an attempt with the claim's existing session. Returns `None` if it has none.
    ///
    /// # Errors
    /// `Rejected` if the claim was withdrawn, `Unavailable` while it is being reaped.
    pub(super) fn resume(&self, claim: &Claim) -> Result<Option<Attempt<'_>>> {
        let mut table = locked(&self.table);
        table.reject_if_withdrawn(claim)?;
        let Some(tracked) = table.tracked.get_mut(&(claim.name.clone(), claim.id)) else { return Ok(None) };
        tracked.begin(claim)?;
        Ok(Some(Attempt::new(self, claim, tracked.session.session().clone())))
    }

    /// Begins an attempt with the given session, unless the claim got another in the meantime.
    ///
    /// # Errors
    /// See [`resume`](Self::resume). The caller must then recycle the session.
    pub(super) fn begin(&self, claim: &Claim, session_ref: SessionRef) -> Result<Attempt<'_>> {
        let mut table = locked(&self.table);
        table.reject_if_withdrawn(claim)?;
        table.sweep();
        if session_ref.session().is_shared {
            self.new_shared_claim.notify_one();
        }
        let tracked = table
            .tracked
            .entry((claim.name.clone(), claim.id))
            .or_insert_with(|| Tracked::new(claim.mode, session_ref));
        tracked.begin(claim)?;
        Ok(Attempt::new(self, claim, tracked.session.session().clone()))
    }

    pub(super) fn state(&self, name: &Name, id: ClaimId) -> Option<ClaimState> {
        locked(&self.table).tracked.get(&(name.clone(), id)).map(Tracked::state)
    }

    /// The claim's remaining time. Returns `None` unless only this process renews it.
    pub(super) fn remaining(&self, name: &Name, id: ClaimId) -> Option<Duration> {
        let now = clock::now();
        let table = locked(&self.table);
        let tracked = table.tracked.get(&(name.clone(), id))?;
        let session = tracked.session.session();
        let remaining = session.remaining(now).min(tracked.expires_at.since(now));
        // If the claim has outlived its lease, another process is renewing it.
        (!tracked.is_detached && !session.is_foreign && !remaining.is_zero()).then_some(remaining)
    }

    /// Rejects further attempts with this claim.
    pub(super) fn withdraw(&self, id: ClaimId) {
        let mut table = locked(&self.table);
        table.withdrawn.insert(id, clock::now().plus(TOMBSTONE_TTL));
        table.sweep();
    }

    /// Forgets a claim that was released or lost.
    pub(super) fn forget(&self, name: &Name, id: ClaimId) {
        locked(&self.table).tracked.remove(&(name.clone(), id));
    }

    /// Records that a request of the claim went unanswered.
    pub(super) fn taint(&self, name: &Name, id: ClaimId) {
        if let Some(tracked) = locked(&self.table).tracked.get_mut(&(name.clone(), id)) {
            tracked.is_tainted = true;
        }
    }

    /// Records that `session`, which may be foreign, holds the lock for the claim. Returns the new state.
    pub(super) fn adopt(
        &self,
        held: &Held,
        token: FencingToken,
        version: Version,
        session: &Arc<Session>,
    ) -> ClaimState {
        let mut table = locked(&self.table);
        table.sweep();
        let fresh = || Tracked::new(held.mode, SessionRef::new(session.clone()));
        let tracked = table.tracked.entry((held.name.clone(), held.id)).or_insert_with(fresh);
        (tracked.token, tracked.version) = (Some(token), Some(version));
        tracked.is_detached |= held.binding == Binding::Expiry;
        if !Arc::ptr_eq(tracked.session.session(), session) {
            let old = std::mem::replace(&mut tracked.session, SessionRef::new(session.clone()));
            if tracked.is_tainted {
                tracked.others.push(old);
            }
            tracked.expires_at = Instant::FAR;
        }
        tracked.others.retain(|other| !Arc::ptr_eq(other.session(), session));
        tracked.state()
    }

    /// Records that `session` may come to hold the lock for the claim.
    pub(super) fn add_session(&self, held: &Held, session: &Arc<Session>) {
        if let Some(tracked) = locked(&self.table).tracked.get_mut(&(held.name.clone(), held.id))
            && !tracked.others.iter().any(|other| Arc::ptr_eq(other.session(), session))
        {
            tracked.others.push(SessionRef::new(session.clone()));
        }
    }

    /// Undoes [`add_session`](Self::add_session).
    pub(super) fn remove_session(&self, held: &Held, session: &Arc<Session>) {
        if let Some(tracked) = locked(&self.table).tracked.get_mut(&(held.name.clone(), held.id)) {
            tracked.others.retain(|other| !Arc::ptr_eq(other.session(), session));
        }
    }

    /// Extends a claim to at least `expires_at`. Returns its new expiry, or `None` if it has already expired.
    pub(super) fn extend(&self, held: &Held, expires_at: Instant) -> Option<Instant> {
        let mut table = locked(&self.table);
        let tracked =
            table.tracked.get_mut(&(held.name.clone(), held.id)).filter(|tracked| !tracked.is_expired)?;
        tracked.expires_at = tracked.expires_at.max(expires_at);
        Some(tracked.expires_at)
    }

    /// Marks the overdue claims on shared sessions as expired, so that they cannot be granted or renewed, and
    /// returns them. Also returns whether any claim is on a shared session.
    pub(super) fn expire_overdue(&self, now: Instant) -> (Vec<Overdue>, bool) {
        let mut table = locked(&self.table);
        let Table { tracked, withdrawn, .. } = &mut *table;
        let mut overdue = Vec::new();
        for ((name, id), tracked) in tracked.iter_mut() {
            if tracked.expires_at <= now && tracked.attempts == 0 {
                tracked.is_expired = true;
                let is_final = tracked.token.is_some() || withdrawn.contains_key(id);
                let held = Held {
                    mode: tracked.mode,
                    name: name.clone(),
                    id: *id,
                    token: tracked.token,
                    extend: None,
                    binding: Binding::Process,
                    session: 0,
                    suspect: false,
                    waiting: false,
                };
                overdue.push(Overdue { held, state: tracked.state(), is_final });
            }
        }
        let any_shared = tracked.values().any(|tracked| tracked.expires_at < Instant::FAR);
        (overdue, any_shared)
    }

    /// Makes an expired claim usable again, because a waiter may still submit it.
    pub(super) fn revive(&self, held: &Held, expires_at: Instant) {
        if let Some(tracked) = locked(&self.table).tracked.get_mut(&(held.name.clone(), held.id)) {
            (tracked.is_expired, tracked.expires_at) = (false, expires_at);
        }
    }

    pub(super) fn len(&self) -> usize {
        locked(&self.table).tracked.len()
    }
}

impl Tracked {
    fn new(mode: Mode, session: SessionRef) -> Self {
        Self {
            mode,
            session,
            others: Vec::new(),
            token: None,
            version: None,
            attempts: 0,
            is_tainted: false,
            expires_at: Instant::FAR,
            is_detached: false,
            is_expired: false,
        }
    }

    fn begin(&mut self, claim: &Claim) -> Result<()> {
        if self.is_expired {
            let message = "the claim has expired and is being released";
            return Err(Error::new(ErrorKind::Unavailable, message));
        }
        let session = self.session.session();
        if session.is_shared && !session.is_foreign {
            let expires_at = clock::now().plus(claim.ttl);
            self.expires_at =
                if self.expires_at == Instant::FAR { expires_at } else { self.expires_at.max(expires_at) };
        }
        self.attempts += 1;
        Ok(())
    }

    fn state(&self) -> ClaimState {
        ClaimState {
            session: self.session.session().clone(),
            others: self.others.iter().map(|other| other.session().clone()).collect(),
            token: self.token,
            version: self.version,
            is_clean: !self.is_tainted && self.attempts == 0 && self.others.is_empty(),
        }
    }
}

impl Table {
    fn reject_if_withdrawn(&self, claim: &Claim) -> Result<()> {
        if self.withdrawn.get(&claim.id).is_none_or(|expires_at| *expires_at <= clock::now()) {
            return Ok(());
        }
        Err(Error::withdrawn_claim())
    }

    /// Forgets claims that expired without a release. The margin is wide because Consul keeps a session for
    /// twice its TTL, and longer after a leader change.
    fn sweep(&mut self) {
        if self.tracked.len() + self.withdrawn.len() < self.sweep_at.max(MIN_SWEEP_SIZE) {
            return;
        }
        let now = clock::now();
        self.withdrawn.retain(|_, expires_at| *expires_at > now);
        self.tracked.retain(|_, tracked| {
            let session = tracked.session.session();
            tracked.attempts > 0 || tracked.expires_at < Instant::FAR || session.age(now) < session.ttl * 5
        });
        self.sweep_at = 2 * (self.tracked.len() + self.withdrawn.len());
    }
}

/// One submission of a claim. Dropping it while a reply is outstanding taints the claim, so that its
/// dedicated session is never reused.
#[derive(Debug)]
pub(super) struct Attempt<'a> {
    claims: &'a Claims,
    key: (Name, ClaimId),
    pub(super) session: Arc<Session>,
    is_unanswered: bool,
}

impl<'a> Attempt<'a> {
    fn new(claims: &'a Claims, claim: &Claim, session: Arc<Session>) -> Self {
        Self { claims, key: (claim.name.clone(), claim.id), session, is_unanswered: false }
    }

    /// Sends a transaction that could take the lock.
    pub(super) async fn write(&mut self, client: &Client, ops: &[Op<'_>], timeout: Duration) -> Result<Txn> {
        self.track(client.write(ops, timeout)).await
    }

    /// Awaits a transaction that could take the lock.
    pub(super) async fn track(&mut self, txn: impl Future<Output = Result<Txn>>) -> Result<Txn> {
        self.is_unanswered = true;
        let reply = txn.await;
        self.is_unanswered = match &reply {
            Ok(Txn::Done(entries)) => entries.is_empty(),
            Ok(Txn::Conflict(_)) => false,
            Err(error) => error.kind() == ErrorKind::Unknown,
        };
        reply
    }

    /// Replaces a session that can no longer be used.
    pub(super) fn replace(&mut self, session_ref: SessionRef) {
        self.session = session_ref.session().clone();
        if let Some(tracked) = locked(&self.claims.table).tracked.get_mut(&self.key) {
            tracked.session = session_ref;
        }
    }

    /// Switches to `session`, and keeps tracking the previous one.
    pub(super) fn switch_to(&mut self, session: Arc<Session>) {
        if let Some(tracked) = locked(&self.claims.table).tracked.get_mut(&self.key) {
            // The release must also block late requests on the previous session.
            let other = std::mem::replace(&mut tracked.session, SessionRef::new(session.clone()));
            tracked.others.push(other);
            tracked.others.retain(|other| !Arc::ptr_eq(other.session(), &session));
            tracked.expires_at = Instant::FAR;
        }
        self.session = session;
    }

    pub(super) fn granted(self, token: FencingToken, version: Version) {
        if let Some(tracked) = locked(&self.claims.table).tracked.get_mut(&self.key) {
            (tracked.token, tracked.version) = (Some(token), Some(version));
        }
    }

    /// Ends an attempt that was not granted. Returns the session for reuse if no request is in flight.
    pub(super) fn not_granted(self) -> Option<Arc<Session>> {
        let mut table = locked(&self.claims.table);
        let tracked = table.tracked.get(&self.key)?;
        let is_free = tracked.attempts == 1 && !tracked.is_tainted && !self.is_unanswered;
        let is_free = is_free && tracked.token.is_none() && tracked.others.is_empty();
        let tracked = if is_free { table.tracked.remove(&self.key) } else { None };
        drop(table);
        tracked.map(|tracked| tracked.session.session().clone())
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if let Some(tracked) = locked(&self.claims.table).tracked.get_mut(&self.key) {
            tracked.attempts = tracked.attempts.saturating_sub(1);
            tracked.is_tainted |= self.is_unanswered;
        }
    }
}
