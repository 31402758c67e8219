//! Giving a lock back.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::Notify;

use super::claims::{Hold, Passed};
use super::connection::{Effect, Entry, Grip, Op, Txn};
use super::keys::Occupant;
use super::leases::Session;
use super::{ConsulStore, TRIES, says};
use crate::clock;
use crate::types::{ClaimId, Error, ErrorKind, Held, Released, Result};

/// How often claims on shared sessions are looked over whose time may be over.
const REAPED_EVERY: Duration = Duration::from_secs(1);
/// How long one is left alone that may wait still, until it is looked at again.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

impl ConsulStore {
    pub(super) async fn release_once(&self, held: &Held) -> Result<Released> {
        if held.suspect {
            self.claims.withdraw(held.id);
        }
        let within = self.api.within(None);
        let key = self.keyspace.key(&held.name);
        let hold = self.claims.hold(&held.name, held.id);
        let plain = hold.as_ref().filter(|hold| hold.is_clean && !held.suspect && !hold.session.is_strange);
        let answer = match plain.and_then(|hold| Some((hold, hold.grip?))) {
            Some((hold, grip)) => self.give_up(&key, held, (hold, grip), within).await,
            None => self.take_back(&key, held, (hold.as_ref(), false), within).await,
        };
        if answer.is_ok() {
            self.waiting.forget(&held.name, held.id);
        }
        answer
    }

    /// The common case: all requests of the claim were answered, and its session is none of another process. The key goes if it is
    /// as this claim wrote it: a request that comes late, or twice, touches no later hold.
    async fn give_up(
        &self,
        key: &str,
        held: &Held,
        (hold, grip): (&Hold, Grip),
        within: Duration,
    ) -> Result<Released> {
        let ops = [Op::new("check-index", key).at(grip.index), Op::new("delete", key)];
        if let Txn::Done(_) = self.giving_back.txn(&ops, (Effect::Writes, within)).await? {
            self.claims.forget(&held.name, held.id);
            self.give_back(hold.session.clone());
            return Ok(Released::Released);
        }
        self.take_back(key, held, (Some(hold), false), within).await
    }

    /// Whatever may have become of the claim: takes back what it holds, and sees to it that nothing of it that comes late can lock.
    /// A session of its own is ended for that, last, for Consul's lock-delay strikes a lock that is held when its session ends. From one
    /// that others have the claim is barred, first, so that nothing comes between the look at the key and that.
    async fn take_back(
        &self,
        key: &str,
        held: &Held,
        (hold, is_reaped): (Option<&Hold>, bool),
        within: Duration,
    ) -> Result<Released> {
        if let Some(hold) = hold
            && (held.suspect || !hold.is_clean)
        {
            for session in hold.sessions().filter(|session| session.is_shared && !session.is_strange) {
                self.bar(held.id, session, within).await?;
            }
        }
        let answer = self.take_key(key, held, (hold, is_reaped), within).await?;
        for session in hold.into_iter().flat_map(Hold::sessions).filter(|session| !session.is_shared) {
            // If its maker has given the claim back, it may hold another lock by now.
            if session.is_strange && answer != Some(Released::Released) {
                continue;
            }
            let ended = self.giving_back.destroy_session(&session.id, within).await;
            ended.map_err(|error| match answer {
                // The lock is given back, and what may come late is not shut out yet.
                Some(Released::Released) => {
                    let what = "the lock was given back, and its session could not be ended";
                    Error::new(ErrorKind::Unknown, what).caused_by(error)
                }
                _ => error,
            })?;
        }
        // By a shared session it may hold still, and is known then by its grip alone, should its value be written over.
        let changing = "the key changed again and again while the lock was given back";
        let answer = answer.ok_or_else(|| Error::new(ErrorKind::Unavailable, changing))?;
        self.claims.forget(&held.name, held.id);
        Ok(answer)
    }

    /// Deletes the key if the claim holds it; `None` if it changed each time before that was done. One that is `reaped` may be
    /// held by it through another process, which renews it there.
    async fn take_key(
        &self,
        key: &str,
        held: &Held,
        (hold, is_reaped): (Option<&Hold>, bool),
        within: Duration,
    ) -> Result<Option<Released>> {
        for _ in 0..TRIES {
            let entry = self.giving_back.entry(key, within).await?;
            let (is_ours, is_shared) = match (&Occupant::of(entry.as_ref()), &entry) {
                (Occupant::Claim { value, .. }, _) if value.id == held.id => (true, value.is_shared),
                // Somebody wrote over the value; the session still says whose it is.
                (_, Some(entry)) => (hold.is_some_and(|hold| hold.session_of(entry).is_some()), true),
                (_, None) => (false, true),
            };
            let is_known = |session: &str| hold.is_some_and(|hold| hold.session(session).is_some());
            let is_ours =
                is_ours && (!is_reaped || entry.as_ref().and_then(Entry::session).is_some_and(is_known));
            let Some(entry) = entry.as_ref().filter(|_| is_ours) else {
                return Ok(Some(without_it(entry.as_ref())));
            };
            let ops = [Op::new("check-index", key).at(entry.modify_index), Op::new("delete", key)];
            if let Txn::Done(_) = self.giving_back.txn(&ops, (Effect::Writes, within)).await? {
                // Another process made it, for this claim alone, and will find it lost.
                if let (None, Some(session), false) = (hold, entry.session(), is_shared) {
                    self.destroy_in_the_background(Session::strange(session, Duration::ZERO, false));
                }
                return Ok(Some(Released::Released));
            }
        }
        Ok(None)
    }

    /// Sees to it that no request of the claim which arrives from now on can lock by this session: each asks for a key not to be that
    /// is made here, and ends with the session.
    async fn bar(&self, claim: ClaimId, session: &Arc<Session>, within: Duration) -> Result<()> {
        let key = self.keyspace.bar(claim, &session.id);
        let ops = [Op::new("lock", &key).of(&session.id).with("", 0)];
        match self.giving_back.txn(&ops, (Effect::Writes, within)).await? {
            Txn::Done(_) => {
                if session.bars() {
                    self.pool.close(session);
                }
                Ok(())
            }
            // It has ended, and nothing can be locked by it any more.
            Txn::Conflict(errors) if says(&errors, "invalid session") => {
                self.pool.forget(session);
                Ok(())
            }
            Txn::Conflict(_) => {
                let what = "the claim could not be barred from the session that others have too";
                Err(Error::new(ErrorKind::Unavailable, what))
            }
        }
    }

    /// Ends a session that nothing waits for. Should that fail, its TTL ends it.
    pub(super) fn destroy_in_the_background(&self, session: Arc<Session>) {
        let api = self.api.clone();
        self.api.runtime().spawn(async move {
            if let Err(error) = api.destroy_session(&session.id, api.within(None)).await {
                tracing::debug!(%error, "a session is left to end by its TTL");
            }
        });
    }

    /// Gives back what claims on shared sessions have whose renewals failed to come, as a session of their own would; whether there
    /// are other such claims.
    async fn reap_once(&self) -> bool {
        let (passed, is_any) = self.claims.passed(clock::now());
        let ends = passed.iter().map(|Passed { held, hold, is_over }| async move {
            let (key, within) = (self.keyspace.key(&held.name), self.api.within(None));
            let answer = if *is_over {
                self.take_back(&key, held, (Some(hold), true), within).await.map(drop)
            } else {
                self.take_key(&key, held, (Some(hold), true), within).await.map(drop)
            };
            match answer {
                Ok(()) if !is_over => self.claims.goes_on(held, clock::now().plus(LOOK_AGAIN)),
                Ok(()) => {}
                Err(error) => {
                    tracing::debug!(lock = %held.name, claim = %held.id, %error, "could not end a claim");
                    if !is_over {
                        self.claims.goes_on(held, clock::now());
                    }
                }
            }
        });
        join_all(ends).await;
        is_any
    }
}

/// Ends claims on shared sessions that nobody renews, for as long as there is a store.
pub(super) async fn reap(store: Weak<ConsulStore>, shares: Arc<Notify>) {
    loop {
        let Some(store) = store.upgrade() else { return };
        let is_any = store.reap_once().await;
        drop(store);
        if is_any {
            clock::sleep(REAPED_EVERY).await;
        } else {
            shares.notified().await;
        }
    }
}

/// How a lock stands that the claim does not hold.
fn without_it(entry: Option<&Entry>) -> Released {
    match entry.and_then(Entry::session) {
        None => Released::NotHeld,
        Some(_) => Released::HeldByOther,
    }
}
