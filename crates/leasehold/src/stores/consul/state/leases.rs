//! Sessions, which are Consul's leases.
//!
//! Renewed claims with the same TTL share one session, except for permits. Every other claim gets a dedicated
//! session, which is kept for reuse afterwards, unless it is [retired](Sessions::retire).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{Notify, oneshot};

use crate::clock::collections::HashMap;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::store::connect::flight::runtime_shut_down;
use crate::stores::common::shared_lease::{Lease, LeaseKind, LeasePool, Seat};
use crate::stores::consul::client::config::{DEFAULT_TIMEOUT, LockDelay};
use crate::stores::consul::client::connection::{Client, MAX_CONCURRENT_RETIREMENTS};
use crate::types::{Binding, Claim, Error, ErrorKind, Mode, Result};

/// The limit on idle dedicated sessions per TTL.
const MAX_IDLE: usize = 64;
/// How many idle dedicated sessions per TTL are renewed, so that new claims find them fresh.
const MAX_WARM: usize = 4;
/// The delay before the first maintenance round. Idle sessions are often reused by then.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(1);
/// How often a retired session is checked for operations that still use it.
const RETIREMENT_POLL: Duration = Duration::from_millis(100);
/// Tombstones last as long as their shared session, so a session with this many tombstones is closed to new
/// claims.
const MAX_TOMBSTONES: usize = 64;

pub(crate) fn whole_millis(duration: Duration) -> Duration {
    Duration::from_millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// What a session may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    SharedLocks,
    OneLock,
}

#[derive(Debug, Default)]
pub(crate) struct Consul {
    tombstones: AtomicUsize,
}

impl LeaseKind for Consul {
    type Id = String;
    const FRESH_DIVISOR: u32 = 6;
    const DUE_DIVISOR: u32 = 8;
    const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
}

/// A lease timed by the leader's clock. A closed one is destroyed after its last claim.
pub(crate) type Session = Lease<Consul>;

impl Session {
    pub(crate) fn purpose(&self) -> Purpose {
        if self.is_shared { Purpose::SharedLocks } else { Purpose::OneLock }
    }

    /// Restores the full TTL. Returns false if the session no longer exists.
    pub(crate) async fn renew(&self, client: &Client, timeout: Duration) -> Result<bool> {
        let sent = clock::read();
        let exists = client.renew_session(&self.id, timeout).await?;
        if exists {
            self.record_renewal(sent, self.ttl());
        }
        Ok(exists)
    }

    /// Renews the session if less than half its TTL is left at `now`, as when a claim has kept the session
    /// since an unanswered request. Returns false if the session turns out to be gone.
    pub(crate) async fn renew_if_old(
        &self,
        client: &Client,
        now: Instant,
        timeout: Duration,
    ) -> Result<bool> {
        Ok(self.remaining(now) >= self.ttl() / 2 || self.renew(client, timeout).await?)
    }

    pub(crate) fn record_tombstone(&self) {
        if self.kind.tombstones.fetch_add(1, Ordering::Relaxed) + 1 >= MAX_TOMBSTONES {
            self.close();
        }
    }

    /// Whether a dedicated session is safe from being destroyed by the release of its last claim. A release
    /// closes the session before destroying it.
    fn is_reusable(&self) -> bool {
        self.is_empty() && self.is_open()
    }

    /// Whether a shared session has no claims and is not expected to get any.
    fn is_obsolete(&self, now: Instant) -> bool {
        self.is_empty() && !(self.is_open() && self.is_recently_used(now))
    }
}

/// The sessions that are kept for future claims.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    shared: LeasePool<Consul>,
    /// Dedicated sessions with no claim and no request in flight, by TTL, least recently used first.
    idle: Mutex<HashMap<Duration, Vec<Arc<Session>>>>,
}

/// The maintenance that is due.
#[derive(Debug, Default)]
struct Sweep {
    renew: Vec<Arc<Session>>,
    /// The sessions to destroy, which have already been removed from the pool.
    destroy: Vec<Arc<Session>>,
    /// When to sweep again, or `None` if the pool is empty.
    next: Option<Instant>,
}

impl Pool {
    /// Takes the most recently used idle session that is fresh.
    fn take_idle(&self, ttl: Duration) -> Option<Arc<Session>> {
        let now = clock::now();
        let mut idle = locked(&self.idle);
        let sessions = idle.get_mut(&ttl)?;
        let index = sessions.iter().rposition(|it| it.is_fresh(now) && it.is_reusable())?;
        Some(sessions.remove(index))
    }

    fn insert(&self, session: Arc<Session>) {
        session.touch();
        if session.is_shared {
            self.shared.with_leases(|shared| {
                // A request that timed out can still create a session. One per TTL is enough.
                if shared.iter().any(|other| other.is_open_for(session.ttl())) {
                    session.close();
                }
                shared.push(session);
            });
        } else {
            locked(&self.idle).entry(session.ttl()).or_default().push(session);
        }
    }

    /// Returns whether the session was a shared one in the pool.
    fn remove(&self, session: &Arc<Session>) -> bool {
        // A renewal that is just completing could put the session back. Closing it ensures that it accepts no
        // new claims even then.
        session.close();
        if let Some(idle) = locked(&self.idle).get_mut(&session.ttl()) {
            idle.retain(|other| !Arc::ptr_eq(other, session));
        }
        self.shared
            .with_leases(|shared| shared.extract_if(.., |other| Arc::ptr_eq(other, session)).count() > 0)
    }

    pub(crate) fn count(&self) -> usize {
        let idle: usize = locked(&self.idle).values().map(Vec::len).sum();
        idle + self.shared.count()
    }

    /// Removes the sessions that are no longer needed. The others are kept fresh for new claims.
    fn sweep(&self, now: Instant) -> Sweep {
        let (mut destroy, mut kept): (Vec<_>, Vec<_>) = self.shared.with_leases(|shared| {
            (shared.extract_if(.., |session| session.is_obsolete(now)).collect(), shared.clone())
        });
        locked(&self.idle).retain(|_, sessions| {
            let mut more_recent = sessions.len();
            destroy.extend(sessions.extract_if(.., |session| {
                more_recent -= 1;
                let is_warm = more_recent < MAX_WARM && session.is_recently_used(now);
                let is_closed = session.is_empty() && !session.is_open();
                is_closed || more_recent >= MAX_IDLE || (session.due() < now && !is_warm)
            }));
            kept.extend_from_slice(sessions);
            !sessions.is_empty()
        });
        let next = kept.iter().map(|session| now.plus(session.ttl() / 32)).min();
        let renew = kept.into_iter().filter(|session| session.due() < now).collect();
        Sweep { renew, destroy, next }
    }
}

/// Creates, reuses and maintains a store's sessions.
#[derive(Debug)]
pub(crate) struct Sessions {
    client: Arc<Client>,
    renew_client: Client,
    retire_client: Client,
    pub(crate) lock_delay: LockDelay,
    pub(crate) pool: Pool,
    /// Whether the task that sweeps the pool is running. It runs only while the pool has sessions.
    is_maintained: Mutex<bool>,
    /// Notified when a shared session turns out to be gone, and with it the locks that it held.
    pub(crate) revalidate: Notify,
}

impl Sessions {
    pub(crate) fn new(client: Arc<Client>, renew_client: Client, lock_delay: LockDelay) -> Arc<Self> {
        let (pool, is_maintained, revalidate) = Default::default();
        let retire_client = client.with_limit(MAX_CONCURRENT_RETIREMENTS);
        Arc::new(Self { client, renew_client, retire_client, lock_delay, pool, is_maintained, revalidate })
    }

    /// Returns a fresh session for a claim.
    pub(crate) async fn for_claim(
        self: &Arc<Self>,
        claim: &Claim,
        timeout: Duration,
    ) -> Result<Seat<Consul>> {
        let ttl = whole_millis(claim.ttl);
        // Only a claim that this process renews can share a session. Any other claim must expire on the
        // server, independently of the rest.
        let is_renewed = claim.renewed && claim.binding == Binding::Process;
        // A semaphore counts sessions, so its permits cannot share one.
        if is_renewed && !matches!(claim.mode, Mode::Permit { of: 2.., .. }) {
            return self.shared(ttl, timeout).await;
        }
        Ok(Seat::new(self.dedicated(&self.client, ttl, timeout).await?))
    }

    /// Reuses an idle session, or creates one.
    pub(crate) async fn dedicated(
        self: &Arc<Self>,
        client: &Client,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Arc<Session>> {
        match self.pool.take_idle(ttl) {
            Some(session) => Ok(session),
            None => self.create(client, ttl, Purpose::OneLock, timeout).await,
        }
    }

    /// Joins the shared session with this TTL, renewing or creating it first if necessary.
    pub(crate) async fn shared(self: &Arc<Self>, ttl: Duration, timeout: Duration) -> Result<Seat<Consul>> {
        let join = self.pool.shared.join(None, ttl, &self.client.runtime, |shared| {
            // Take the seat while the pool is locked, so that the session cannot be destroyed during the
            // renewal.
            let stale = shared.iter().find(|session| session.is_open_for(ttl)).cloned().map(Seat::new);
            self.clone().renew_or_create(stale, ttl, timeout)
        });
        // Wait a little longer than the shared request does, so that a retry does not join that request just
        // before it times out.
        self.client.limiter.unless_stalled(timeout + timeout / 16, join).await.ok_or_else(timed_out)?
    }

    async fn renew_or_create(
        self: Arc<Self>,
        stale: Option<Seat<Consul>>,
        ttl: Duration,
        timeout: Duration,
    ) -> Result<Seat<Consul>> {
        if let Some(stale) = stale {
            match self.renew(&self.client, stale.lease(), timeout).await {
                Ok(true) => return Ok(stale),
                Ok(false) => {}
                // An unanswered session renewal does not affect the lock, so report `Unavailable`.
                Err(error) if error.kind() == ErrorKind::Unknown => return Err(timed_out().caused_by(error)),
                Err(error) => return Err(error),
            }
        }
        let created = Seat::new(self.create(&self.client, ttl, Purpose::SharedLocks, timeout).await?);
        self.keep(created.lease().clone());
        Ok(created)
    }

    /// Creates a session. If the caller is cancelled or times out, the session is kept for the next claim.
    pub(crate) async fn create(
        self: &Arc<Self>,
        client: &Client,
        ttl: Duration,
        purpose: Purpose,
        timeout: Duration,
    ) -> Result<Arc<Session>> {
        let permit = client.permit(timeout).await?;
        let (sender, receiver) = oneshot::channel();
        let (client, sessions) = (client.clone(), self.clone());
        let lock_delay = self.lock_delay.for_ttl(ttl);
        spawn_boxed(&self.client.runtime, async move {
            let sent = clock::read();
            let id = client.create_session(permit, ttl, lock_delay, timeout + DEFAULT_TIMEOUT).await;
            let session = id.map(|id| Session::new(id, ttl, purpose == Purpose::SharedLocks, sent));
            if let Err(Ok(unwanted)) = sender.send(session) {
                sessions.keep(unwanted);
            }
        });
        let cause = match self.client.within(clock::now(), timeout, receiver).await {
            // If the session was created after all, it holds nothing and will expire.
            Some(Ok(Err(error))) if error.kind() == ErrorKind::Unknown => error,
            Some(Ok(result)) => return result,
            Some(Err(_)) => runtime_shut_down(),
            None => Error::unknown("the request timed out"),
        };
        Err(Error::unavailable("could not create a session for the lock").caused_by(cause))
    }

    /// Like [`Session::renew`], but also forgets a session that no longer exists.
    pub(crate) async fn renew(
        &self,
        client: &Client,
        session: &Arc<Session>,
        timeout: Duration,
    ) -> Result<bool> {
        let exists = session.renew(client, timeout).await?;
        if !exists {
            self.forget(session);
        }
        Ok(exists)
    }

    /// Forgets a session that no longer exists.
    pub(crate) fn forget(&self, session: &Arc<Session>) {
        if self.pool.remove(session) {
            self.revalidate.notify_one();
        }
    }

    /// Disposes of a session that a claim no longer needs and has no request in flight for.
    pub(crate) fn recycle(self: &Arc<Self>, session: Arc<Session>) {
        if session.is_shared {
            // A shared session stays as it is, because other claims still use it.
        } else if session.is_foreign {
            // A foreign session cannot be reused, because its creator may destroy it on finding the claim
            // lost.
            self.destroy_in_background(&session.id);
        } else {
            self.keep(session);
        }
    }

    /// Like [`recycle`](Self::recycle), for a session that a backup may show with the key of a handle. Whoever
    /// releases or moves that handle after a restore destroys the session, so no other lock may get it.
    ///
    /// A dedicated session is destroyed as soon as no operation uses it.
    pub(crate) fn retire(self: &Arc<Self>, session: Arc<Session>) {
        if session.is_shared || session.is_foreign {
            return self.recycle(session);
        }
        session.close();
        let client = self.retire_client.clone();
        spawn_boxed(&self.client.runtime, async move {
            while !session.is_empty() {
                clock::sleep(RETIREMENT_POLL).await;
            }
            destroy(&client, &session.id).await;
        });
    }

    /// Destroys a session in a background task.
    pub(crate) fn destroy_in_background(&self, id: &str) {
        let (client, id) = (self.client.clone(), id.to_owned());
        spawn_boxed(&self.client.runtime, async move { destroy(&client, &id).await });
    }

    fn keep(self: &Arc<Self>, session: Arc<Session>) {
        // Insert first: the task exits only if it finds the pool empty while holding `is_maintained`.
        self.pool.insert(session);
        if !std::mem::replace(&mut *locked(&self.is_maintained), true) {
            spawn_boxed(&self.client.runtime, maintain(Arc::downgrade(self)));
        }
    }
}

/// Destroys a session, or leaves it to expire if the request fails.
async fn destroy(client: &Client, id: &str) {
    if let Err(error) = client.destroy_session(id, client.timeout).await {
        tracing::debug!(%error, "could not destroy a session, leaving it to expire");
    }
}

/// Sweeps the pool until it is empty or the store is dropped.
async fn maintain(sessions: Weak<Sessions>) {
    let mut next = None;
    loop {
        clock::sleep_until(next.unwrap_or_else(|| clock::now().plus(FIRST_SWEEP_DELAY))).await;
        let Some(sessions) = sessions.upgrade() else { return };
        let (sweep, client) = (sessions.pool.sweep(clock::now()), &sessions.renew_client);
        let renewals = sweep.renew.iter().map(|session| async {
            if let Err(error) = sessions.renew(client, session, client.timeout_for(session.ttl())).await {
                tracing::debug!(%error, "could not renew a session");
            }
        });
        join_all(renewals).await;
        for session in &sweep.destroy {
            sessions.destroy_in_background(&session.id);
        }
        next = sweep.next;
        let mut is_maintained = locked(&sessions.is_maintained);
        if sessions.pool.count() == 0 && next.is_none() {
            *is_maintained = false;
            return;
        }
    }
}

fn timed_out() -> Error {
    Error::unavailable("timed out waiting for a session").without_reply()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Now;

    const TTL: Duration = Duration::from_secs(30);

    fn ago(age: Duration) -> Now {
        let now = clock::read();
        Now { boot: now.boot.minus(age), ..now }
    }

    fn aged(id: &str, age: Duration) -> Arc<Session> {
        Session::new(id.into(), TTL, false, ago(age))
    }

    fn shared(id: &str, age: Duration) -> Arc<Session> {
        Session::new(id.into(), TTL, true, ago(age))
    }

    fn ids(sessions: &[Arc<Session>]) -> Vec<&str> {
        sessions.iter().map(|session| &*session.id).collect()
    }

    fn accepts(session: &Session, ttl: Duration) -> bool {
        session.accepts(None, ttl, clock::now())
    }

    #[test]
    fn one_shared_session_per_ttl_is_kept_fresh() {
        let (pool, first) = (Pool::default(), shared("first", TTL / 5));
        pool.insert(first.clone());
        pool.insert(shared("duplicate", Duration::ZERO));
        assert!(!accepts(&first, TTL), "it must be renewed first");
        let sweep = pool.sweep(clock::now());
        assert_eq!((ids(&sweep.renew), ids(&sweep.destroy)), (vec!["first"], vec!["duplicate"]));
        first.record_renewal(clock::read(), TTL);
        assert!(accepts(&first, TTL) && !accepts(&first, TTL * 2));
        assert!(pool.remove(&first) && !pool.remove(&first));
        assert_eq!(pool.count(), 0);
    }

    #[test]
    fn session_with_too_many_tombstones_is_closed_and_destroyed_after_its_last_claim() {
        let (pool, session) = (Pool::default(), shared("one", Duration::ZERO));
        pool.insert(session.clone());
        let claim = Seat::new(session.clone());
        for _ in 0..MAX_TOMBSTONES {
            assert!(accepts(&session, TTL));
            session.record_tombstone();
        }
        assert!(!accepts(&session, TTL));
        assert!(pool.sweep(clock::now().plus(Consul::IDLE_TIMEOUT)).destroy.is_empty());
        drop(claim);
        assert_eq!(ids(&pool.sweep(clock::now()).destroy), ["one"]);
    }

    #[test]
    fn idle_session_is_reused_once_and_only_while_fresh() {
        let pool = Pool::default();
        assert!(pool.take_idle(TTL).is_none());
        pool.insert(aged("old", TTL / 2));
        pool.insert(aged("fresh", Duration::ZERO));
        assert!(pool.take_idle(TTL * 2).is_none());
        assert_eq!(pool.take_idle(TTL).unwrap().id, "fresh");
        assert!(pool.take_idle(TTL).is_none());
    }

    #[test]
    fn most_recently_used_idle_sessions_are_kept_warm_until_the_idle_timeout() {
        let pool = Pool::default();
        (0..6).for_each(|number| pool.insert(aged(&number.to_string(), TTL / 5)));
        let sweep = pool.sweep(clock::now());
        assert_eq!(ids(&sweep.renew), ["2", "3", "4", "5"]);
        assert_eq!(ids(&sweep.destroy), ["0", "1"]);
        assert!(sweep.next.is_some());
        sweep.renew.iter().for_each(|session| session.record_renewal(clock::read(), TTL));
        let sweep = pool.sweep(clock::now());
        assert!(sweep.renew.is_empty() && sweep.destroy.is_empty());
        assert!(!pool.remove(&aged("unknown", TTL)));
        assert_eq!(pool.count(), 4);
        let sweep = pool.sweep(clock::now().plus(Consul::IDLE_TIMEOUT));
        assert_eq!((sweep.destroy.len(), sweep.next), (4, None));
    }

    #[test]
    fn idle_sessions_beyond_the_limit_are_destroyed_even_if_fresh() {
        let pool = Pool::default();
        (0..=MAX_IDLE).for_each(|number| pool.insert(aged(&number.to_string(), Duration::ZERO)));
        assert_eq!(ids(&pool.sweep(clock::now()).destroy), ["0"]);
    }
}
