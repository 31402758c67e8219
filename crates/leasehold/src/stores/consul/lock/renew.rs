//! Renews held locks. The leader confirms every lock, and a session is renewed after a third of its TTL.
//! Shared sessions are normally renewed earlier, in the background.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::members::Documents;
use crate::clock::host::{self, Branch};
use crate::clock::{self, Instant};
use crate::store::check_ttl;
use crate::stores::common::shared_lease::{Renewals, Tenancy, renew_each};
use crate::stores::consul::ConsulStore;
use crate::stores::consul::client::connection::MAX_TXN_OPS;
use crate::stores::consul::format::keys::{
    Occupant, Value, encode_value, has_queue, holder_value, is_member, transfer, version_of,
};
use crate::stores::consul::format::messages::{Entry, Txn, Version};
use crate::stores::consul::state::claims::{ClaimView, Granted};
use crate::stores::consul::state::extra_sessions::renew_extra;
use crate::stores::consul::state::leases::{Consul, Purpose, Session, whole_millis};
use crate::types::{Binding, Claim, Error, ErrorKind, FencingToken, Held, Renewal, Result};

/// A held lock that the leader has confirmed.
struct Confirmed {
    entry: Entry,
    token: FencingToken,
    view: ClaimView,
    record: String,
}

/// What it takes to renew a lock.
enum Action {
    /// Move the lock to a dedicated session with this TTL.
    Move(Duration),
    /// Renew the lock's session.
    Renew,
    Nothing,
}

impl ConsulStore {
    /// Reads the keys in batches, then renews each session that is due.
    pub(crate) async fn renew_all(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let started = clock::now();
        let longest = held.iter().filter_map(|held| held.extend).max();
        let timeout =
            self.client.timeout_for(longest.unwrap_or(Duration::MAX).max(self.guarantees.least_ttl));
        let documents = self.read_documents(held, timeout).await;
        let reads = held.chunks(MAX_TXN_OPS).map(|batch| self.confirm_batch(batch, &documents, timeout));
        let reads: Vec<_> = join_all(reads).await.into_iter().flatten().collect();
        let renewed = self.renew_sessions(held, &reads, started, timeout).await;
        let renewed = &renewed;
        let replies = held.iter().zip(reads).map(|(held, read)| async move {
            match read? {
                Some(confirmed) => self.renew_one(held, &confirmed, renewed, started, timeout).await,
                None => Ok(Renewal::Lost),
            }
        });
        join_all(replies).await
    }

    /// Reads each lock's key. `None` means that the lock is lost.
    async fn confirm_batch(
        &self,
        held: &[Held],
        documents: &Documents,
        timeout: Duration,
    ) -> Vec<Result<Option<Confirmed>>> {
        let keys: Vec<_> = held.iter().map(|it| self.keyspace.holder_key(&it.name, it.id, it.mode)).collect();
        let versions: Vec<_> = held.iter().map(|held| self.claims.version(held)).collect();
        let entries = self.read_batch(&keys, timeout).await;
        let mut confirmed = Vec::with_capacity(held.len());
        for ((held, before), entry) in held.iter().zip(versions).zip(entries) {
            let entry = match entry {
                Ok(Some(entry)) if is_member(held.mode) => {
                    self.if_listed(held, entry, documents, timeout).await
                }
                entry => entry,
            };
            confirmed.push(entry.map(|entry| self.confirm(held, entry, before)));
        }
        confirmed
    }

    pub(crate) async fn read_batch(&self, keys: &[String], timeout: Duration) -> Vec<Result<Option<Entry>>> {
        self.renew_client.entries(keys, timeout).await.unwrap_or_else(|error| vec![Err(error); keys.len()])
    }

    /// Returns `None` if `entry` shows that the lock is lost. `before` was the known version before the read.
    fn confirm(&self, held: &Held, entry: Option<Entry>, before: Option<Version>) -> Option<Confirmed> {
        let entry = entry.filter(|entry| entry.session().is_some());
        let known = self.claims.view(&held.name, held.id);
        let ours = match (Occupant::of(entry.as_ref()), &entry) {
            (Occupant::Claim { value, token }, _) if value.id == held.id => {
                let record = value.record.map_or_default(|record| record.encode());
                Some((token, value.ttl, value.is_shared, record))
            }
            // The value was overwritten, but the session still identifies the holder.
            (_, Some(entry)) => known.as_ref().and_then(|view| {
                let session = view.session_of(entry)?;
                Some((view.granted?.token, session.ttl(), session.is_shared, String::new()))
            }),
            (_, None) => None,
        };
        let ours = ours.filter(|(token, ..)| held.token.is_none_or(|held| held == *token));
        let (Some(entry), Some((token, ttl, is_shared, record))) = (entry, ours) else {
            self.forget_lost(held, known.as_ref());
            return None;
        };
        // An unknown session belongs to the process that handed the claim over.
        let session = Session::foreign(entry.session().unwrap_or_default().to_owned(), ttl, is_shared);
        let view = self.claims.adopt(held, Granted { token, version: version_of(&entry) }, &session, before);
        Some(Confirmed { entry, token, view, record })
    }

    /// Forgets a lost claim, unless it has since been granted again with another token. The session is left
    /// to expire: if it did still hold the lock, destroying it would free the lock before the holder is
    /// notified.
    fn forget_lost(&self, held: &Held, known: Option<&ClaimView>) {
        if is_member(held.mode) {
            self.groups.record_lost(held.clone());
        }
        let Some(granted) = known.filter(|view| view.is_clean).and_then(|view| view.granted) else { return };
        if held.token.is_none_or(|token| token == granted.token) {
            self.claims.forget(&held.name, held.id);
        }
    }

    /// Renews each due session once, however many locks it holds.
    async fn renew_sessions(
        &self,
        held: &[Held],
        reads: &[Result<Option<Confirmed>>],
        started: Instant,
        timeout: Duration,
    ) -> Renewals<Consul> {
        let mut due = Vec::new();
        for (held, read) in held.iter().zip(reads) {
            let Ok(Some(Confirmed { view, .. })) = read else { continue };
            if matches!(action(held, &view.tenancy, started), Action::Renew) {
                due.push(view.session().clone());
            }
        }
        let client = &self.renew_client;
        renew_each(due, |session| async move { self.sessions.renew(client, &session, timeout).await }).await
    }

    async fn renew_one(
        &self,
        held: &Held,
        confirmed: &Confirmed,
        renewed: &Renewals<Consul>,
        started: Instant,
        timeout: Duration,
    ) -> Result<Renewal> {
        let session = confirmed.view.session();
        if held.binding == Binding::Expiry {
            // Clean up now, because the lock may be released by another process, which does not know the
            // claim's sessions.
            self.block_late_requests(held, &confirmed.view).await?;
            if let Some(group) = self.groups.find(&held.name) {
                self.leave_queue(&group, held).await?;
            }
        }
        match (action(held, &confirmed.view.tenancy, started), renewed.get(&session.id)) {
            (Action::Move(ttl), _) => return self.move_key(held, confirmed, ttl, timeout).await,
            (Action::Renew, Some(Err(error))) => return Err(error.clone()),
            (Action::Renew, Some(Ok(false))) => {
                self.forget_lost(held, Some(&confirmed.view));
                return Ok(Renewal::Lost);
            }
            _ => {}
        }
        if held.mode.permits() > 1
            && let Some(value) = Value::of(&confirmed.entry)
            && !renew_extra(&self.renew_client, &value.extra_sessions, timeout).await?
        {
            self.forget_lost(held, Some(&confirmed.view));
            return Ok(Renewal::Lost);
        }
        let remaining = self.claims.limit_to_moves(&held.name, held.id, session.remaining(started), started);
        if !session.is_shared {
            return Ok(Renewal::Renewed(remaining));
        }
        // A claim on a shared session has a separate expiry, which this store enforces.
        let wanted = held.extend.map_or(started, |wanted| started.plus(wanted));
        let Some(until) = self.claims.extend(held, wanted) else { return Ok(Renewal::Lost) };
        // The creator of a foreign session will expire the claim at an unknown time.
        let remaining = if session.is_foreign { Duration::ZERO } else { remaining };
        Ok(Renewal::Renewed(remaining.min(until.since(started))))
    }

    /// Begins a move to a dedicated session that outlasts every lease that was given on `old`.
    async fn begin_move(
        &self,
        held: &Held,
        old: &Session,
        mut new: Arc<Session>,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Arc<Session>> {
        let (client, started) = (&self.renew_client, clock::now());
        for is_replacement in [false, true] {
            if is_replacement {
                new = self.sessions.create(client, ttl, Purpose::OneLock, timeout).await?;
            }
            // From here on, no renewal reports more than is left of the new session.
            self.claims.begin_move(held, &new);
            let outlasts = new.outlasts(old, started, clock::now());
            match if outlasts { Ok(true) } else { new.renew(client, timeout).await } {
                Ok(true) => return Ok(new),
                Ok(false) => self.claims.cancel_move(held, &new),
                Err(error) => {
                    self.give_up_move(held, new);
                    return Err(no_target().caused_by(error));
                }
            }
        }
        Err(no_target())
    }

    /// Ends a move that was not sent, or had no effect.
    fn give_up_move(&self, held: &Held, target: Arc<Session>) {
        self.claims.cancel_move(held, &target);
        self.sessions.recycle(target);
    }

    async fn write_move(
        &self,
        held: &Held,
        confirmed: &Confirmed,
        new: &Session,
        timeout: Duration,
    ) -> Result<Txn> {
        let Confirmed { entry, token, view, record } = confirmed;
        if is_member(held.mode) {
            let claim = Claim::new(held.name.clone(), held.id, new.ttl()).with_mode(held.mode);
            return self
                .replace_member(entry, &claim.with_record(record.as_str().into()), Some(*token), new)
                .await;
        }
        let value =
            holder_value(held.mode, &[], encode_value(held.id, new.ttl(), false, Some(*token), record));
        let (client, old) = (&self.renew_client, &view.session().id);
        let reply = client.write(&transfer(entry, old, &new.id, &value), timeout).await?;
        // A waiter may have marked the key since it was read.
        if matches!(reply, Txn::Conflict(_))
            && let Some(marked) = client.entry(&entry.key, timeout).await?
            && has_queue(&marked)
            && entry.version().matches(&marked)
        {
            return client.write(&transfer(&marked, old, &new.id, &value), timeout).await;
        }
        Ok(reply)
    }

    /// Moves a lock to a dedicated session in one transaction, preserving its fencing token in the value.
    /// A lock must move to get a longer TTL, because a session's TTL is fixed, and to leave a shared session.
    async fn move_key(
        &self,
        held: &Held,
        confirmed: &Confirmed,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Renewal> {
        check_ttl(&self.guarantees, ttl)?;
        let started = clock::now();
        let mut target = self.sessions.dedicated(&self.renew_client, ttl, timeout).await?;
        // Only an error matters here. If the idle session has ended, `move_to` detects that.
        if lacks_time(held, &target, started)
            && let Err(error) = target.renew(&self.renew_client, timeout).await
        {
            self.sessions.recycle(target);
            return Err(no_target().caused_by(error));
        }
        for is_replacement in [false, true] {
            if is_replacement {
                target = self.sessions.create(&self.renew_client, ttl, Purpose::OneLock, timeout).await?;
            }
            if let Some(renewal) = self.move_to(held, confirmed, target.clone(), ttl, timeout).await? {
                return Ok(renewal);
            }
        }
        Err(no_target())
    }

    /// Moves the lock to `target`. Returns `None`, with the lock unchanged, if the target has ended, as an
    /// idle session may without notice.
    async fn move_to(
        &self,
        held: &Held,
        confirmed: &Confirmed,
        target: Arc<Session>,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Option<Renewal>> {
        let old = confirmed.view.session();
        let new = self.begin_move(held, old, target, ttl, timeout).await?;
        // Extend the claim first, or the reaper could release it during the move.
        if self.claims.extend(held, clock::now().plus(ttl)).is_none() {
            self.give_up_move(held, new);
            return Ok(Some(Renewal::Lost));
        }
        host::reached(Branch::ConsulMovedSession);
        let before = self.claims.version(held);
        match self.write_move(held, confirmed, &new, timeout).await {
            Ok(Txn::Done(entries)) => {
                if self.claims.extend(held, clock::now().plus(ttl)).is_none() {
                    return Ok(Some(Renewal::Lost));
                }
                let version = entries.last().map_or(confirmed.entry.version(), Entry::version);
                self.claims.adopt(held, Granted { token: confirmed.token, version }, &new, before);
                // If a request on the old session may be in flight, keep tracking the session, so that the
                // release destroys it or writes a tombstone on it.
                if confirmed.view.is_clean {
                    // Do not reuse the old session: any lock may yet become a handle, and a restore can put
                    // its key back on that session.
                    self.sessions.retire(old.clone());
                } else {
                    self.claims.keep_session(held, old);
                }
                Ok(Some(Renewal::Renewed(new.remaining(clock::now()))))
            }
            Ok(Txn::Conflict(errors))
                if errors.iter().any(|it| it.mentions("invalid session") && it.message.contains(&new.id)) =>
            {
                self.claims.cancel_move(held, &new);
                Ok(None)
            }
            Ok(Txn::Conflict(_)) => {
                self.claims.cancel_move(held, &new);
                self.sessions.destroy_in_background(&new.id);
                // Most likely the lock was broken since it was read, which must be reported as a lost lock
                // and not as an outage.
                let entry = self.renew_client.entry(&confirmed.entry.key, timeout).await?;
                if self.confirm(held, entry, before).is_none() {
                    return Ok(Some(Renewal::Lost));
                }
                Err(Error::unavailable("the key changed while the lock was being moved to another session"))
            }
            Err(error) => {
                // After an unanswered move, the claim keeps both sessions.
                if error.kind() != ErrorKind::Unknown {
                    self.give_up_move(held, new);
                }
                Err(error)
            }
        }
    }
}

/// Returns the error for a move that got no target session. The error is `Unavailable`, because the lock is
/// unaffected.
fn no_target() -> Error {
    Error::unavailable("could not get a session to move the lock to")
}

/// Whether a guard or a handle asks for more time than `session` has left, and no later renewal will make up
/// the difference.
fn lacks_time(held: &Held, session: &Session, started: Instant) -> bool {
    let wanted = held.extend.filter(|_| held.is_relied_on && !held.is_renewed);
    wanted.is_some_and(|wanted| session.remaining(started) < whole_millis(wanted))
}

fn action(held: &Held, tenancy: &Tenancy<Consul>, started: Instant) -> Action {
    let is_due = |session: &Session| match held.extend {
        Some(_) => session.age(started) >= session.ttl() / 3 || lacks_time(held, session, started),
        None => session.remaining(started).is_zero(),
    };
    let session = tenancy.lease();
    // Session TTLs are whole milliseconds, so a fraction of one does not count as longer.
    if let Some(ttl) = held.extend.and_then(|wanted| session.must_move(whole_millis(wanted), held.binding)) {
        return Action::Move(ttl);
    }
    // An unanswered move limits the lease, and no other process knows of that move. A new move keeps the
    // unanswered one from taking effect.
    if tenancy.targets().any(|target| held.binding == Binding::Expiry || is_due(target)) {
        return Action::Move(session.ttl());
    }
    // No later renewal would make up for the time that a fixed lease lacks.
    let is_short = !held.is_renewed && held.extend.is_some() && session.age(started) >= session.ttl() / 10;
    if is_due(session) || is_short { Action::Renew } else { Action::Nothing }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::common::shared_lease::Seat;
    use crate::types::{Claim, Name};

    #[test]
    fn fractional_millisecond_in_the_ttl_does_not_move_the_lock() {
        let (ttl, now) = (Duration::from_secs(100) / 7, clock::now());
        assert_ne!(ttl, whole_millis(ttl));
        let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), ttl).with_renewals(true);
        let mut held = Held::unanswered(&claim);
        let session = Session::new("one".into(), whole_millis(ttl), true, clock::read());
        let tenancy = Tenancy::new(Seat::new(session.clone()));
        assert!(matches!(action(&held, &tenancy, now), Action::Nothing));
        held.extend = Some(ttl + Duration::from_millis(1));
        assert!(matches!(action(&held, &tenancy, now), Action::Move(longer) if longer > session.ttl()));
    }
}
