//! Making sessions: in tasks of their own, for whoever began it may be polled no more, and others wait for it too.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};

use super::ConsulStore;
use super::config::{DEFAULT_TIMEOUT, LockDelay};
use super::connection::Client;
use super::leases::{self, Landed, Pool, Room, Session, SessionRef};
use crate::clock;
use crate::types::{Binding, Claim, Error, ErrorKind, Result};

/// What makes the sessions of a store.
#[derive(Clone, Debug)]
pub(super) struct Maker {
    /// For claims.
    pub(super) client: Arc<Client>,
    /// For those that are kept warm.
    pub(super) renew_client: Client,
    pub(super) pool: Arc<Pool>,
    pub(super) lock_delay: LockDelay,
}

impl Maker {
    /// Makes or freshens the session that the claims of a TTL share, for all who wait for it.
    async fn fly(
        self,
        ttl: Duration,
        stale: Option<SessionRef>,
        timeout: Duration,
        tell: watch::Sender<Landed>,
    ) {
        let made = self.shared(ttl, stale, timeout).await;
        self.pool.land(ttl);
        tell.send_replace(Some(made.map(Arc::new)));
    }

    async fn shared(
        &self,
        ttl: Duration,
        stale: Option<SessionRef>,
        timeout: Duration,
    ) -> Result<SessionRef> {
        if let Some(session_ref) = stale {
            let sent = clock::now();
            match self.client.renew_session(&session_ref.session().id, timeout).await {
                Ok(true) => {
                    session_ref.session().record_renewal(sent);
                    return Ok(session_ref);
                }
                Ok(false) => self.pool.forget(session_ref.session()),
                // Nothing was done to the lock.
                Err(error) if error.kind() == ErrorKind::Unknown => return Err(late().caused_by(error)),
                Err(error) => return Err(error),
            }
        }
        let session_ref = SessionRef::new(self.make(&self.client, (ttl, true), timeout).await?);
        self.give(session_ref.session().clone());
        Ok(session_ref)
    }

    /// Puts a session where the next claim finds it.
    pub(super) fn give(&self, session: Arc<Session>) {
        if self.pool.give(session) {
            leases::attend(&self.pool, &self.renew_client);
        }
    }

    /// Makes a session. One that is made when nobody waits for it any more serves the next claim.
    pub(super) async fn make(
        &self,
        client: &Client,
        (ttl, is_shared): (Duration, bool),
        timeout: Duration,
    ) -> Result<Arc<Session>> {
        let permit = client.permit(timeout).await?;
        let (tell, told) = oneshot::channel();
        let (there, maker) = (client.clone(), self.clone());
        let (lock_delay, latest) = (self.lock_delay.for_ttl(ttl), timeout + DEFAULT_TIMEOUT);
        client.runtime().spawn(async move {
            let sent = clock::now();
            let made = there.create_session_from(permit, ttl, lock_delay, latest).await;
            let unwanted = tell.send(made.map(|id| Session::new(id, ttl, is_shared, sent)));
            if let Err(Ok(session)) = unwanted {
                maker.give(session);
            }
        });
        let unmade = || Error::new(ErrorKind::Unavailable, "no session could be made for the lock");
        match clock::timeout_at(clock::now().plus(timeout), pin!(told)).await {
            Some(Ok(Ok(session))) => Ok(session),
            // One that was made all the same ends by its TTL, and holds nothing.
            Some(Ok(Err(error))) if error.kind() == ErrorKind::Unknown => Err(unmade().caused_by(error)),
            Some(Ok(Err(error))) => Err(error),
            Some(Err(error)) => Err(unmade().caused_by(error)),
            None => Err(unmade().caused_by(Error::new(ErrorKind::Unknown, "no answer came in time"))),
        }
    }
}

fn late() -> Error {
    Error::new(ErrorKind::Unavailable, "no session could be had for the lock in time")
}

impl ConsulStore {
    /// A session for a claim.
    pub(super) async fn session_for(
        &self,
        claim: &Claim,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<SessionRef> {
        // One that nobody renews is to end by itself, whatever becomes of others.
        if claim.renewed && claim.binding == Binding::Process {
            return self.shared_session(ttl, timeout).await;
        }
        Ok(SessionRef::new(self.session(&self.client, ttl, timeout).await?))
    }

    /// A session that one claim is to have for itself: a warm one, or one made for it.
    pub(super) async fn session(
        &self,
        client: &Client,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Arc<Session>> {
        match self.maker.pool.take(ttl) {
            Some(session) => Ok(session),
            None => self.maker.make(client, (ttl, false), timeout).await,
        }
    }

    /// A seat on the session that the claims of a TTL share, fresh. Whoever comes first has it made, the others wait for that:
    /// for one request, and its turn in the line.
    pub(super) async fn shared_session(&self, ttl: Duration, timeout: Duration) -> Result<SessionRef> {
        let mut landed = match self.maker.pool.room(ttl) {
            Room::On(session_ref) => return Ok(session_ref),
            Room::Soon(landed) => landed,
            Room::New { stale, tell } => {
                let landed = tell.subscribe();
                self.client.runtime().spawn(self.maker.clone().fly(ttl, stale, timeout, tell));
                landed
            }
        };
        let landed = async { landed.wait_for(Option::is_some).await.ok().and_then(|landed| landed.clone()) };
        let landed = self.client.unless_stalled(timeout, landed).await.ok_or_else(late)?;
        let ended = || Err(Error::new(ErrorKind::Unavailable, "the runtime of the store has ended"));
        // The seat of the flight is there until ours is taken.
        landed.unwrap_or_else(ended).map(|session_ref| SessionRef::new(session_ref.session().clone()))
    }

    /// Puts a session back for the next claim, if it is one of our own and was one claim's.
    pub(super) fn recycle(&self, session: Arc<Session>) {
        if session.is_shared {
            // Others have it still.
        } else if session.is_foreign {
            // Whoever made it would take a loss of the claim for the end of the session, and end it under the next claim.
            self.destroy_in_background(session);
        } else {
            self.maker.give(session);
        }
    }
}
