//! Renewal. The leader confirms every lock, and a session is renewed after a third of its TTL. Shared
//! sessions are normally renewed earlier, in the background.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;

use super::ConsulStore;
use super::claims::Hold;
use super::connection::TXN_OPS;
use super::error::Effect;
use super::keys::{LOCK_FLAGS, Occupant, value_of};
use super::leases::{Session, whole_millis};
use super::messages::{Entry, Op, Txn};
use crate::clock::{self, Instant};
use crate::store::check_ttl;
use crate::types::{Binding, Error, ErrorKind, FencingToken, Held, Renewal, Result};

/// A held lock that the leader has confirmed.
struct Confirmed {
    entry: Entry,
    token: FencingToken,
    hold: Hold,
    record: String,
}

/// What it takes to renew a lock.
enum Need {
    /// Move it to a dedicated session with this TTL.
    Move(Duration),
    /// Renew its session.
    Renewal,
    Nothing,
}

/// For each renewed session ID, whether the session still existed.
type Renewed = HashMap<String, Result<bool>>;

impl ConsulStore {
    /// Reads the keys in batches, then renews each session that is due.
    pub(super) async fn renew_all(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let began = clock::now();
        let longest = held.iter().filter_map(|held| held.extend).max();
        let within = self.api.within(longest.map(|ttl| ttl.max(self.guarantees.least_ttl)));
        let looks = held.chunks(TXN_OPS).map(|batch| self.look_at_holds(batch, within));
        let looks: Vec<_> = join_all(looks).await.into_iter().flatten().collect();
        let renewed = self.renew_sessions(held, &looks, (began, within)).await;
        let renewed = &renewed;
        let answers = held.iter().zip(looks).map(|(held, look)| async move {
            match look? {
                Some(confirmed) => self.renew_one(held, &confirmed, renewed, (began, within)).await,
                None => Ok(Renewal::Lost),
            }
        });
        join_all(answers).await
    }

    /// Reads each lock's key. `None` means that the lock is lost.
    async fn look_at_holds(&self, held: &[Held], within: Duration) -> Vec<Result<Option<Confirmed>>> {
        let keys: Vec<String> = held.iter().map(|held| self.keyspace.key(&held.name)).collect();
        let asked: Vec<&str> = keys.iter().map(String::as_str).collect();
        let entries = match self.keeping.entries(&asked, within).await {
            Ok(entries) => entries,
            Err(error) => return held.iter().map(|_| Err(error.clone())).collect(),
        };
        held.iter().zip(entries).map(|(held, entry)| Ok(self.confirmed(held, entry?))).collect()
    }

    /// Returns `None` if `entry` shows that the lock is lost.
    fn confirmed(&self, held: &Held, entry: Option<Entry>) -> Option<Confirmed> {
        let entry = entry.filter(|entry| entry.session().is_some());
        let known = self.claims.hold(&held.name, held.id);
        let ours = match (Occupant::of(entry.as_ref()), &entry) {
            (Occupant::Claim { value, token }, _) if value.id == held.id => {
                let record = value.record.map(|record| record.encode()).unwrap_or_default();
                Some((token, value.ttl, value.is_shared, record))
            }
            // The value was overwritten, but the session still identifies the holder.
            (_, Some(entry)) => known.as_ref().and_then(|hold| {
                let session = hold.session_of(entry)?;
                Some((hold.token?, session.ttl, session.is_shared, String::new()))
            }),
            (_, None) => None,
        };
        let ours = ours.filter(|(token, ..)| held.token.is_none_or(|held| held == *token));
        let (Some(entry), Some((token, ttl, is_shared, record))) = (entry, ours) else {
            self.lost(held, known.as_ref());
            return None;
        };
        let id = entry.session().unwrap_or_default();
        let session = known.as_ref().and_then(|hold| hold.session(id).cloned());
        // An unknown session belongs to the process that handed the claim over.
        let session = session.unwrap_or_else(|| Session::strange(id, ttl, is_shared));
        let hold = self.claims.adopt(held, token, entry.grip(), &session);
        Some(Confirmed { entry, token, hold, record })
    }

    /// Forgets a lost claim, unless it has since been granted again with another token. The session is left
    /// to expire: if it did still hold the lock, destroying it would free the lock before the holder is
    /// notified.
    fn lost(&self, held: &Held, known: Option<&Hold>) {
        let Some(hold) = known.filter(|hold| hold.is_clean) else { return };
        if hold.token.is_some() && (held.token.is_none() || hold.token == held.token) {
            self.claims.forget(&held.name, held.id);
        }
    }

    /// Renews each due session once, however many locks it holds.
    async fn renew_sessions(
        &self,
        held: &[Held],
        looks: &[Result<Option<Confirmed>>],
        (began, within): (Instant, Duration),
    ) -> Renewed {
        let mut due: HashMap<&str, &Arc<Session>> = HashMap::new();
        for (held, look) in held.iter().zip(looks) {
            let Ok(Some(Confirmed { hold, .. })) = look else { continue };
            if matches!(need(held, &hold.session, began), Need::Renewal) {
                due.insert(&hold.session.id, &hold.session);
            }
        }
        let renewals = due.into_values().map(|session| async move {
            let sent = clock::now();
            let is_there = self.keeping.renew_session(&session.id, within).await;
            match is_there {
                Ok(true) => session.renewed(sent),
                Ok(false) => self.pool.forget(session),
                Err(_) => {}
            }
            (session.id.clone(), is_there)
        });
        join_all(renewals).await.into_iter().collect()
    }

    async fn renew_one(
        &self,
        held: &Held,
        confirmed: &Confirmed,
        renewed: &Renewed,
        (began, within): (Instant, Duration),
    ) -> Result<Renewal> {
        let session = &confirmed.hold.session;
        match (need(held, session, began), renewed.get(&session.id)) {
            (Need::Move(ttl), _) => return self.move_on(held, confirmed, ttl, within).await,
            (Need::Renewal, Some(Err(error))) => return Err(error.clone()),
            (Need::Renewal, Some(Ok(false))) => {
                self.lost(held, Some(&confirmed.hold));
                return Ok(Renewal::Lost);
            }
            _ => {}
        }
        let left = session.left(began);
        if !session.is_shared {
            return Ok(Renewal::Renewed(left));
        }
        // A claim on a shared session has a separate expiry, which this store enforces.
        let wanted = held.extend.map_or(began, |wanted| began.plus(wanted));
        let Some(until) = self.claims.heard(held, wanted) else { return Ok(Renewal::Lost) };
        // The creator of a foreign session will expire the claim at an unknown time.
        let left = if session.is_strange { Duration::ZERO } else { left };
        Ok(Renewal::Renewed(left.min(until.since(began))))
    }

    /// Returns a dedicated session that lasts at least as long as `old` could.
    async fn session_no_shorter(
        &self,
        old: &Session,
        ttl: Duration,
        within: Duration,
    ) -> Result<Arc<Session>> {
        let began = clock::now();
        // A foreign session may have just been renewed.
        let least = if old.is_strange { old.ttl } else { old.left(began) };
        let new = self.session(&self.keeping, ttl, within).await?;
        if new.left(began) >= least {
            return Ok(new);
        }
        let sent = clock::now();
        match self.keeping.renew_session(&new.id, within).await {
            Ok(true) => new.renewed(sent),
            Ok(false) => return self.maker.make(&self.keeping, (ttl, false), within).await,
            Err(error) => {
                self.give_back(new);
                // The lock is unaffected.
                let what = "no session could be had to which the lock would move";
                return Err(Error::new(ErrorKind::Unavailable, what).caused_by(error));
            }
        }
        Ok(new)
    }

    /// Moves a lock to a dedicated session in one transaction, preserving its fencing token in the value.
    /// Needed for a longer TTL, because a session's TTL is fixed, and for leaving a shared session.
    async fn move_on(
        &self,
        held: &Held,
        confirmed: &Confirmed,
        ttl: Duration,
        within: Duration,
    ) -> Result<Renewal> {
        check_ttl(&self.guarantees, ttl)?;
        let key = &self.keyspace.key(&held.name);
        let old = &confirmed.hold.session;
        let new = self.session_no_shorter(old, ttl, within).await?;
        let value = value_of(held.id, (ttl, false), Some(confirmed.token), &confirmed.record);
        let ops = [
            Op::new("check-index", key).at(confirmed.entry.modify_index),
            Op::new("unlock", key).of(&old.id).with(&value, LOCK_FLAGS),
            Op::new("lock", key).of(&new.id).with(&value, LOCK_FLAGS),
        ];
        // Extend the claim first, or the reaper could release it during the move.
        if self.claims.heard(held, clock::now().plus(ttl)).is_none() {
            self.give_back(new);
            return Ok(Renewal::Lost);
        }
        self.claims.moves(held, &new);
        match self.keeping.txn(&ops, (Effect::Writes, within)).await {
            Ok(Txn::Done(entries)) => {
                if self.claims.heard(held, clock::now().plus(ttl)).is_none() {
                    return Ok(Renewal::Lost);
                }
                let grip = entries.last().map_or(confirmed.entry.grip(), Entry::grip);
                self.claims.adopt(held, confirmed.token, grip, &new);
                // If a request on the old session may be in flight, keep tracking it so the release destroys
                // it.
                if confirmed.hold.is_clean {
                    self.give_back(old.clone());
                } else {
                    self.claims.moves(held, old);
                }
                Ok(Renewal::Renewed(new.left(clock::now())))
            }
            Ok(Txn::Conflict(_)) => {
                self.claims.stays(held, &new);
                self.destroy_in_the_background(new);
                Err(Error::new(ErrorKind::Unavailable, "the key changed while its lease was made longer"))
            }
            Err(error) => {
                if error.kind() == ErrorKind::Unknown {
                    self.claims.taint(&held.name, held.id);
                } else {
                    self.claims.stays(held, &new);
                    self.give_back(new);
                }
                Err(error)
            }
        }
    }
}

fn need(held: &Held, session: &Session, began: Instant) -> Need {
    let is_due = match held.extend {
        // Session TTLs are whole milliseconds, so a fraction of one does not count as longer.
        Some(longer) if whole_millis(longer) > session.ttl => return Need::Move(whole_millis(longer)),
        // The lock must last, and expire, independently of the other claims on its session.
        Some(_) if session.is_shared && (session.is_strange || held.binding == Binding::Expiry) => {
            return Need::Move(session.ttl);
        }
        Some(_) => session.age(began) >= session.ttl / 3,
        None => session.left(began).is_zero(),
    };
    if is_due { Need::Renewal } else { Need::Nothing }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Claim, Name};

    #[test]
    fn fractional_millisecond_in_the_ttl_does_not_move_the_lock() {
        let (ttl, now) = (Duration::from_secs(100) / 7, clock::now());
        assert_ne!(ttl, whole_millis(ttl));
        let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), ttl).with_renewals(true);
        let mut held = Held::unanswered(&claim);
        let session = Session::new("one".into(), whole_millis(ttl), true, now);
        assert!(matches!(need(&held, &session, now), Need::Nothing));
        held.extend = Some(ttl + Duration::from_millis(1));
        assert!(matches!(need(&held, &session, now), Need::Move(longer) if longer > session.ttl));
    }
}
