//! The sessions and the expiry of each claim. Whether a request or a release may still arrive is in the ledger.
//!
//! The ledger is read while the table is locked. A release enters the ledger first and reads the table second,
//! so it sees every session that a live claim has recorded.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Notify;

use super::leases::{Consul, Session};
use crate::clock::host::{self, Branch};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::ledger::Ledger;
use crate::store::swept::Swept;
use crate::stores::common::shared_lease::{Life, Seat, Tenancy, overdue_claim};
use crate::stores::consul::client::connection::Client;
use crate::stores::consul::format::keys::{Value, is_member};
use crate::stores::consul::format::messages::{Entry, Op, Txn, Version};
use crate::types::{
    Binding, Claim, ClaimId, Error, ErrorKind, FencingToken, Grant, Held, Mode, Name, Result,
};

#[derive(Debug, Default)]
pub(crate) struct Claims {
    pub(crate) ledger: Ledger,
    table: Mutex<Table>,
    /// Notified when a claim joins a shared session.
    pub(crate) new_shared_claim: Arc<Notify>,
}

type Table = Swept<BTreeMap<(Name, ClaimId), Tracked>>;

#[derive(Debug)]
struct Tracked {
    mode: Mode,
    /// The claim's session, and the target sessions of its unanswered moves. Nothing renews those targets.
    tenancy: Tenancy<Consul>,
    /// Former sessions, on which an unanswered request may yet take the lock once it is free.
    former: Vec<Seat<Consul>>,
    granted: Option<Granted>,
    /// When this store expires the claim. The life is limited only while the claim is on one of this store's
    /// shared sessions.
    life: Life,
    /// The lock was left to expire or handed over, so another process may be renewing it.
    is_detached: bool,
}

/// The latest known state of a key that the claim holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Granted {
    pub(crate) token: FencingToken,
    pub(crate) version: Version,
}

/// A copy of what is tracked for a claim. While the copy exists, no other claim gets this claim's dedicated
/// sessions.
#[derive(Debug)]
pub(crate) struct ClaimView {
    pub(crate) tenancy: Tenancy<Consul>,
    former: Vec<Seat<Consul>>,
    pub(crate) granted: Option<Granted>,
    /// Whether every request of the claim has been answered.
    pub(crate) is_clean: bool,
    /// Whether the lock was left to expire or handed over.
    pub(crate) is_detached: bool,
}

/// An overdue claim on a shared session.
#[derive(Debug)]
pub(crate) struct Overdue {
    pub(crate) held: Held,
    /// Whether the claim was granted or released. A waiter may still be using a claim that is not final.
    pub(crate) is_final: bool,
}

/// What a late request may have written, if its tombstone was deleted.
#[derive(Clone, Debug)]
pub(crate) enum Leftover {
    Holder(Held),
    /// The key of a place in the queue, which is never used again.
    Waiter(String),
}

impl ClaimView {
    /// The session that holds the key, or is about to.
    pub(crate) fn session(&self) -> &Arc<Session> {
        self.tenancy.lease()
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = &Arc<Session>> {
        self.tenancy.leases().chain(self.former.iter().map(Seat::lease))
    }

    /// The session of this claim that holds a key whose value does not name the claim.
    pub(crate) fn session_of(&self, entry: &Entry) -> Option<&Arc<Session>> {
        let session = self.find(entry.session()?)?;
        // A shared session may hold the key for another claim, and so may a foreign session, which its
        // creator reuses. In a rebuilt cluster, the other claim's key can even have the same version.
        let is_own = !(session.is_shared || session.is_foreign)
            || (Value::of(entry).is_none() && self.granted.is_some_and(|it| it.version.matches(entry)));
        is_own.then_some(session)
    }

    pub(crate) fn find(&self, id: &str) -> Option<&Arc<Session>> {
        self.sessions().find(|session| session.id == id)
    }
}

impl Claims {
    /// Begins an attempt with the claim's existing session. Returns `None` if it has none.
    ///
    /// # Errors
    /// If the claim has been released, returns an error that asks for a new claim.
    pub(crate) fn resume(&self, claim: &Claim) -> Result<Option<Attempt<'_>>> {
        let mut table = locked(&self.table);
        let Some(tracked) = table.get_mut(&(claim.name.clone(), claim.id)) else { return Ok(None) };
        self.ledger.check_live(claim.id)?;
        Ok(Some(self.attempt(claim, tracked)))
    }

    /// Begins an attempt with the given session, unless the claim got another in the meantime.
    ///
    /// # Errors
    /// See [`resume`](Self::resume). The caller must then recycle the session.
    pub(crate) fn begin(&self, claim: &Claim, seat: Seat<Consul>) -> Result<Attempt<'_>> {
        let mut table = locked(&self.table);
        self.ledger.check_live(claim.id)?;
        self.sweep(&mut table);
        let tracked =
            table.entry((claim.name.clone(), claim.id)).or_insert_with(|| Tracked::new(claim.mode, seat));
        Ok(self.attempt(claim, tracked))
    }

    fn attempt(&self, claim: &Claim, tracked: &mut Tracked) -> Attempt<'_> {
        self.start_lease(tracked, claim.ttl);
        let (key, session) = ((claim.name.clone(), claim.id), tracked.session().clone());
        Attempt { claims: self, key, ttl: claim.ttl, session }
    }

    /// Makes a claim on one of this store's shared sessions expire, but not before `ttl` has passed.
    fn start_lease(&self, tracked: &mut Tracked, ttl: Duration) {
        if !tracked.session().is_shared || tracked.session().is_foreign {
            // Lift the limit even if the claim's life was over, because another process may have moved the
            // lock to this session, and may still rely on the lock.
            tracked.life = Life::UNLIMITED;
        } else if tracked.life == Life::UNLIMITED {
            tracked.life = Life::Until(clock::now().plus(ttl));
            self.new_shared_claim.notify_one();
        } else {
            tracked.life.extend(clock::now().plus(ttl));
        }
    }

    /// Calls `access` if the claim is tracked.
    fn with<T>(&self, name: &Name, id: ClaimId, access: impl FnOnce(&mut Tracked) -> T) -> Option<T> {
        locked(&self.table).get_mut(&(name.clone(), id)).map(access)
    }

    pub(crate) fn view(&self, name: &Name, id: ClaimId) -> Option<ClaimView> {
        self.with(name, id, |tracked| self.view_of(id, tracked))
    }

    fn view_of(&self, id: ClaimId, tracked: &Tracked) -> ClaimView {
        ClaimView {
            tenancy: tracked.tenancy.clone(),
            former: tracked.former.clone(),
            granted: tracked.granted,
            is_clean: tracked.has_one_session() && !self.ledger.state(id).is_suspect(),
            is_detached: tracked.is_detached,
        }
    }

    /// The claim's remaining time. Returns `None` unless only this process renews it.
    pub(crate) fn remaining(&self, name: &Name, id: ClaimId) -> Option<Duration> {
        let now = clock::now();
        self.with(name, id, |tracked| {
            let remaining = tracked.session().remaining(now).min(tracked.life.remaining(now));
            // If the claim has outlived its lease, another process is renewing it.
            (!tracked.is_detached && !tracked.session().is_foreign && !remaining.is_zero())
                .then_some(remaining)
        })?
    }

    /// Whether another claim has been granted the same key on `session`. The other claim's key may even have
    /// the same index:
    /// 1. `held` is granted after a backup, and the cluster is rebuilt from that backup;
    /// 2. the other claim gets the lock, with the same session and a repeated index.
    pub(crate) fn has_rival(&self, held: &Held, session: &Session) -> bool {
        let [first, last] = [0, u8::MAX].map(|byte| (held.name.clone(), ClaimId::from_bytes([byte; 16])));
        !is_member(held.mode)
            && locked(&self.table).range(first..=last).any(|((_, id), it)| {
                *id != held.id && it.granted.is_some() && !is_member(it.mode) && it.session().id == session.id
            })
    }

    /// Forgets a claim that was released or lost.
    pub(crate) fn forget(&self, name: &Name, id: ClaimId) {
        locked(&self.table).remove(&(name.clone(), id));
    }

    /// The latest known version of the claim's key.
    pub(crate) fn version(&self, held: &Held) -> Option<Version> {
        self.with(&held.name, held.id, |tracked| Some(tracked.granted?.version))?
    }

    /// Records that `session` holds the lock for the claim. A session that the claim has not recorded counts as foreign.
    ///
    /// `before` is the [`version`](Self::version) from before the request. Only a later version that was recorded
    /// since then outdates the reply, because a restore can put an earlier one back.
    pub(crate) fn adopt(
        &self,
        held: &Held,
        granted: Granted,
        session: &Session,
        before: Option<Version>,
    ) -> ClaimView {
        let mut table = locked(&self.table);
        self.sweep(&mut table);
        let unknown = || Seat::new(Session::foreign(session.id.clone(), session.ttl(), session.is_shared));
        let fresh = || Tracked::new(held.mode, unknown());
        let tracked = table.entry((held.name.clone(), held.id)).or_insert_with(fresh);
        tracked.is_detached |= held.binding == Binding::Expiry;
        let newer = tracked.granted.filter(|known| Some(known.version) != before);
        if newer.is_none_or(|known| known.version.index <= granted.version.index) {
            tracked.granted = Some(granted);
            if tracked.session().id != session.id {
                let Tracked { tenancy, former, .. } = tracked;
                let (left, void) = tenancy.moved_to(&session.id, || {
                    let known = former.extract_if(.., |seat| seat.id == session.id).next();
                    known.unwrap_or_else(unknown)
                });
                former.extend(void);
                if self.ledger.state(held.id).is_suspect() {
                    former.push(left);
                }
                self.start_lease(tracked, session.ttl());
            }
        }
        self.view_of(held.id, tracked)
    }

    /// Keeps tracking a session that the lock has left, so that the release blocks late requests on it.
    pub(crate) fn keep_session(&self, held: &Held, session: &Arc<Session>) {
        self.with(&held.name, held.id, |tracked| {
            if !tracked.former.iter().any(|seat| Arc::ptr_eq(seat.lease(), session)) {
                tracked.former.push(Seat::new(session.clone()));
            }
        });
    }

    /// See [`Tenancy::begin_move`].
    pub(crate) fn begin_move(&self, held: &Held, target: &Arc<Session>) {
        self.with(&held.name, held.id, |tracked| tracked.tenancy.begin_move(Seat::new(target.clone())));
    }

    /// Records that the move to `target` will never happen: see [`Tenancy::cancel_move`]. Another move may
    /// have made this one void already, so `target` is also removed from the former sessions.
    pub(crate) fn cancel_move(&self, held: &Held, target: &Arc<Session>) {
        self.with(&held.name, held.id, |tracked| {
            tracked.tenancy.cancel_move(target);
            tracked.former.retain(|seat| !Arc::ptr_eq(seat.lease(), target));
        });
    }

    /// See [`Tenancy::limit`].
    pub(crate) fn limit_to_moves(&self, name: &Name, id: ClaimId, lease: Duration, now: Instant) -> Duration {
        self.with(name, id, |tracked| tracked.tenancy.limit(lease, now)).unwrap_or(lease)
    }

    /// Extends a claim to at least `until`. Returns its new end, or `None` if it is being released.
    pub(crate) fn extend(&self, held: &Held, until: Instant) -> Option<Instant> {
        self.with(&held.name, held.id, |tracked| {
            self.ledger.check_live(held.id).ok()?;
            tracked.life.extend(until)
        })?
    }

    /// The overdue claims on shared sessions, and whether any claim is on a shared session. A claim is overdue
    /// even during an attempt, whose caller may have stopped polling it.
    pub(crate) fn overdue(&self, now: Instant) -> (Vec<Overdue>, bool) {
        let table = locked(&self.table);
        let overdue = table.iter().filter(|(_, tracked)| tracked.life.ends_by(now));
        let overdue = overdue.map(|((name, id), Tracked { mode, granted, life, .. })| Overdue {
            held: overdue_claim(name, *id, *mode, granted.map(|granted| granted.token)),
            is_final: granted.is_some() || *life == Life::Over || self.ledger.check_live(*id).is_err(),
        });
        (overdue.collect(), table.values().any(|tracked| tracked.life != Life::UNLIMITED))
    }

    /// Ends the life of a claim that is still overdue. The claim is retired in the ledger at once, so that no
    /// attempt adds a session that the returned view lacks.
    pub(crate) fn expire(&self, held: &Held) -> Option<ClaimView> {
        self.with(&held.name, held.id, |tracked| {
            tracked.life.ends_by(clock::now()).then(|| {
                tracked.life = Life::Over;
                self.ledger.retire(held.id);
                self.view_of(held.id, tracked)
            })
        })?
    }

    /// Sets when to look again at an overdue claim that holds nothing.
    pub(crate) fn postpone(&self, held: &Held, until: Instant) {
        self.with(&held.name, held.id, |tracked| {
            if tracked.life.ends_by(clock::now()) {
                tracked.life.extend(until);
            }
        });
    }

    /// Forgets claims that expired without a release. The margin is wide because Consul keeps a session for
    /// twice its TTL, and longer after a leader change.
    fn sweep(&self, table: &mut Table) {
        table.sweep(|all| {
            let now = clock::now();
            all.retain(|(_, id), tracked| {
                tracked.life != Life::UNLIMITED
                    || tracked.session().age(now) < tracked.session().ttl() * 5
                    || self.ledger.state(*id).is_in_flight()
            });
        });
    }

    pub(crate) fn len(&self) -> usize {
        locked(&self.table).len()
    }
}

impl Tracked {
    fn new(mode: Mode, seat: Seat<Consul>) -> Self {
        let (tenancy, former) = (Tenancy::new(seat), Vec::new());
        Self { mode, tenancy, former, granted: None, life: Life::UNLIMITED, is_detached: false }
    }

    fn session(&self) -> &Arc<Session> {
        self.tenancy.lease()
    }

    fn has_one_session(&self) -> bool {
        self.former.is_empty() && self.tenancy.targets().next().is_none()
    }
}

/// One submission of a claim. If it is dropped, the claim keeps its session until it is released.
#[derive(Debug)]
pub(crate) struct Attempt<'a> {
    claims: &'a Claims,
    key: (Name, ClaimId),
    ttl: Duration,
    pub(crate) session: Arc<Session>,
}

impl Attempt<'_> {
    /// Sends a transaction that could take the lock.
    pub(crate) async fn write(&self, client: &Client, ops: &[Op<'_>], timeout: Duration) -> Result<Txn> {
        self.check_live()?;
        client.write(ops, timeout).await
    }

    /// Like [`write`](Self::write), for a transaction whose last operation checks the claim's tombstone. An
    /// ACL token for single locks may be denied that check. On a dedicated session, the transaction is then
    /// repeated without the check, because destroying the session also stops late requests.
    pub(crate) async fn write_unless_withdrawn(
        &self,
        client: &Client,
        ops: &[Op<'_>],
        timeout: Duration,
    ) -> Result<Txn> {
        match self.write(client, ops, timeout).await {
            Err(error) if error.kind() == ErrorKind::Rejected && !self.session.is_shared => {
                self.write(client, &ops[..ops.len() - 1], timeout).await
            }
            reply => reply,
        }
    }

    /// Fails if the claim has been released, because the release may not know the attempt's current session.
    pub(crate) fn check_live(&self) -> Result<()> {
        self.claims.ledger.check_live(self.key.1)
    }

    /// Replaces a session that can no longer be used.
    pub(crate) fn replace(&mut self, seat: Seat<Consul>) {
        host::reached(Branch::ConsulReplacedSession);
        self.session = seat.lease().clone();
        self.claims.with(&self.key.0, self.key.1, |tracked| {
            let left = tracked.tenancy.replace(seat);
            // The replaced session may still be alive, if only the session of a further permit has ended.
            if !left.is_foreign && self.claims.ledger.is_doubtful(self.key.1) {
                tracked.former.push(left);
            }
            self.claims.start_lease(tracked, self.ttl);
        });
    }

    /// Switches to a dedicated or foreign session that is new to the claim. Keeps tracking the previous one.
    pub(crate) fn switch_to(&mut self, session: Arc<Session>) {
        debug_assert!(session.is_foreign || !session.is_shared, "this store does not expire the claim");
        self.claims.with(&self.key.0, self.key.1, |tracked| {
            // The release must also block late requests on the previous session.
            tracked.former.push(tracked.tenancy.replace(Seat::new(session.clone())));
            tracked.life = Life::UNLIMITED;
        });
        self.session = session;
    }

    /// Ends an attempt that was granted `lease`, which counts from `started`.
    pub(crate) fn granted(self, granted: Granted, lease: Duration, started: Instant) -> Grant {
        let limited = self.claims.with(&self.key.0, self.key.1, |tracked| {
            tracked.granted = Some(granted);
            tracked.tenancy.limit(lease, started)
        });
        Grant { token: granted.token, ttl: limited.unwrap_or(lease).min(self.ttl), session: 0 }
    }

    /// Ends an attempt that was not granted, perhaps because of `error`. Returns the session for reuse if no
    /// request may still arrive.
    pub(crate) fn not_granted(self, error: Option<&Error>) -> Option<Arc<Session>> {
        let mut table = locked(&self.claims.table);
        let tracked = table.get(&self.key)?;
        let is_doubtful = error.is_some_and(|error| error.kind() == ErrorKind::Unknown)
            || self.claims.ledger.is_doubtful(self.key.1);
        let is_free = !is_doubtful && tracked.granted.is_none() && tracked.has_one_session();
        let tracked = if is_free { table.remove(&self.key) } else { None };
        drop(table);
        tracked.map(|tracked| tracked.session().clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_claim_that_another_process_has_moved_is_not_reaped() {
        let (claims, ttl) = (Claims::default(), Duration::from_secs(10));
        let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::ZERO);
        let shared = Session::new("shared".into(), ttl, true, clock::read());
        let _attempt = claims.begin(&claim, Seat::new(shared)).unwrap();
        let held = Held::unanswered(&claim);
        assert!(claims.expire(&held).is_some());
        let entry: Entry = serde_json::from_str(r#"{"Key": "a", "ModifyIndex": 7}"#).unwrap();
        let granted = Granted { token: FencingToken::new(7), version: entry.version() };
        claims.adopt(&held, granted, &Session::foreign("theirs".into(), ttl, false), None);
        assert!(claims.expire(&held).is_none());
    }
}
