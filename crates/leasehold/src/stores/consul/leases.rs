//! Sessions, which are Consul's leases.
//!
//! Renewed claims with the same TTL share one session. Every other claim gets a dedicated session, which is
//! kept for reuse afterwards.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::{Notify, watch};

use super::connection::Client;
use crate::clock::{self, Instant};
use crate::types::Result;

/// The limit on idle dedicated sessions per TTL.
const MAX_IDLE: usize = 64;
/// How many of those are renewed, so that new claims find them fresh.
const MAX_WARM: usize = 4;
/// How long a session is kept warm after its last use.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The delay before the first maintenance round. Idle sessions are often reused by then.
const FIRST_SWEEP_DELAY: Duration = Duration::from_secs(1);
/// Tombstones last as long as their shared session, so one with this many is closed to new claims.
const MAX_TOMBSTONES: usize = 64;

pub(super) fn whole_millis(duration: Duration) -> Duration {
    Duration::from_millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// A Consul session: a lease timed by the leader's clock.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: String,
    pub(super) ttl: Duration,
    /// Whether another process created it. That process may still track it for the claim, or reuse it.
    pub(super) is_foreign: bool,
    /// A shared session is never destroyed on behalf of a single claim.
    pub(super) is_shared: bool,
    /// When the latest confirmed create or renew request was sent, if known.
    renewed: Mutex<Option<Instant>>,
    /// The number of claims that use it.
    claims: AtomicUsize,
    tombstones: AtomicUsize,
}

/// A claim's use of a session. The pool never destroys a shared session while one of these exists.
#[derive(Debug)]
pub(super) struct SessionRef(Arc<Session>);

impl SessionRef {
    pub(super) fn new(session: Arc<Session>) -> Self {
        session.claims.fetch_add(1, Ordering::Relaxed);
        Self(session)
    }

    pub(super) fn session(&self) -> &Arc<Session> {
        &self.0
    }
}

impl Drop for SessionRef {
    fn drop(&mut self) {
        self.0.claims.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Session {
    pub(super) fn new(id: String, ttl: Duration, is_shared: bool, sent: Instant) -> Arc<Self> {
        Arc::new(Self { is_shared, renewed: Mutex::new(Some(sent)), ..Self::unknown(id, ttl) })
    }

    /// A session of another process, whose last renewal is unknown.
    pub(super) fn foreign(id: &str, ttl: Duration, is_shared: bool) -> Arc<Self> {
        Arc::new(Self { is_foreign: true, is_shared, ..Self::unknown(id.to_owned(), ttl) })
    }

    fn unknown(id: String, ttl: Duration) -> Self {
        let (is_foreign, is_shared, renewed) = (false, false, Mutex::default());
        Self {
            id,
            ttl,
            is_foreign,
            is_shared,
            renewed,
            claims: AtomicUsize::new(0),
            tombstones: AtomicUsize::new(0),
        }
    }

    fn at(&self) -> MutexGuard<'_, Option<Instant>> {
        self.renewed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that a renewal sent at `sent` succeeded.
    pub(super) fn record_renewal(&self, sent: Instant) {
        let mut renewed = self.at();
        *renewed = (*renewed).max(Some(sent));
    }

    /// The time since the last renewal, or `Duration::MAX` if unknown.
    pub(super) fn age(&self, now: Instant) -> Duration {
        self.at().map_or(Duration::MAX, |renewed| now.since(renewed))
    }

    /// A lower bound on the remaining time.
    pub(super) fn remaining(&self, now: Instant) -> Duration {
        self.ttl.saturating_sub(self.age(now))
    }

    /// Takes in that one more claim is barred from it; true if these are too many.
    pub(super) fn bars(&self) -> bool {
        self.tombstones.fetch_add(1, Ordering::Relaxed) + 1 >= MAX_TOMBSTONES
    }

    /// Whether a new claim can use it without renewing it first.
    fn is_fresh(&self, now: Instant) -> bool {
        self.age(now) <= self.ttl / 6
    }

    fn is_empty(&self) -> bool {
        self.claims.load(Ordering::Relaxed) == 0
    }
}

#[derive(Debug)]
struct Idle {
    session: Arc<Session>,
    used: Instant,
}

/// A session that claims share.
#[derive(Debug)]
struct Shared {
    session: Arc<Session>,
    used: Instant,
    /// Whether it takes no more claims.
    is_closed: bool,
}

/// Sessions that claims share, and those that no claim has and of which no request is under way that could lock.
#[derive(Debug, Default)]
pub(super) struct Pool {
    shelf: Mutex<Shelf>,
    /// Rung when a shared session has ended before its time.
    pub(super) revalidate: Notify,
}

#[derive(Debug, Default)]
struct Shelf {
    idle: HashMap<Duration, Vec<Idle>>,
    shared: Vec<Shared>,
    /// Where a shared session is being made or freshened: one of a TTL is enough.
    flights: HashMap<Duration, watch::Receiver<Landed>>,
    /// Whether somebody looks after them.
    is_attended: bool,
}

/// What came of the making of a shared session, once it is over.
pub(super) type Landed = Option<Result<Arc<SessionRef>>>;

/// Where a claim finds a shared session.
#[derive(Debug)]
pub(super) enum Room {
    /// Here, and it is fresh.
    On(SessionRef),
    /// Where somebody else has one made.
    Soon(watch::Receiver<Landed>),
    /// One is to be made now, or this one freshened.
    New { stale: Option<SessionRef>, tell: watch::Sender<Landed> },
}

/// What is to be done for the idle ones.
#[derive(Debug, Default)]
pub(super) struct Sweep {
    pub(super) renew: Vec<Arc<Session>>,
    pub(super) destroy: Vec<Arc<Session>>,
    /// When to look again; `None` if none is left.
    pub(super) next: Option<Instant>,
}

impl Pool {
    fn shelf(&self) -> MutexGuard<'_, Shelf> {
        self.shelf.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A fresh session of this TTL, the last used first.
    pub(super) fn take(&self, ttl: Duration) -> Option<Arc<Session>> {
        let now = clock::now();
        let mut shelf = self.shelf();
        let sessions = shelf.idle.get_mut(&ttl)?;
        let at = sessions.iter().rposition(|idle| idle.session.is_fresh(now))?;
        Some(sessions.remove(at).session)
    }

    /// A seat on the shared session of this TTL, or what there is to wait for. A seat is taken before anybody can find that the
    /// session is nobody's, and end it.
    pub(super) fn room(&self, ttl: Duration) -> Room {
        let now = clock::now();
        let mut shelf = self.shelf();
        let one = shelf.shared.iter_mut().find(|one| !one.is_closed && one.session.ttl == ttl);
        let stale = one.map(|one| {
            one.used = now;
            SessionRef::new(one.session.clone())
        });
        let stale = match stale {
            Some(session_ref) if session_ref.session().is_fresh(now) => return Room::On(session_ref),
            stale => stale,
        };
        // One that nobody makes any more, its runtime having ended, is made anew.
        if let Some(flight) = shelf.flights.get(&ttl).filter(|flight| flight.has_changed().is_ok()) {
            return Room::Soon(flight.clone());
        }
        let (tell, landed) = watch::channel(None);
        shelf.flights.insert(ttl, landed);
        Room::New { stale, tell }
    }

    /// The making of a shared session of this TTL is over.
    pub(super) fn land(&self, ttl: Duration) {
        self.shelf().flights.remove(&ttl);
    }

    /// Takes in a new shared session, or takes another one back; true if nobody looks after them yet, and the caller is to see
    /// to that.
    pub(super) fn give(&self, session: Arc<Session>) -> bool {
        let used = clock::now();
        let mut shelf = self.shelf();
        if session.is_shared {
            // Of two that were made at a time one is enough.
            let is_closed = shelf.shared.iter().any(|one| !one.is_closed && one.session.ttl == session.ttl);
            shelf.shared.push(Shared { session, used, is_closed });
        } else {
            shelf.idle.entry(session.ttl).or_default().push(Idle { session, used });
        }
        !std::mem::replace(&mut shelf.is_attended, true)
    }

    /// No more claims for this shared session: it ends with those that it has.
    pub(super) fn close(&self, session: &Arc<Session>) {
        let mut shelf = self.shelf();
        for one in shelf.shared.iter_mut().filter(|one| Arc::ptr_eq(&one.session, session)) {
            one.is_closed = true;
        }
    }

    /// Ends the looking after them, if there are none; false if there are.
    fn retire(&self) -> bool {
        let mut shelf = self.shelf();
        let has_idle = shelf.idle.values().any(|sessions| !sessions.is_empty());
        shelf.is_attended = has_idle || !shelf.shared.is_empty();
        !shelf.is_attended
    }

    /// How many there are.
    pub(super) fn len(&self) -> usize {
        let shelf = self.shelf();
        shelf.idle.values().map(Vec::len).sum::<usize>() + shelf.shared.len()
    }

    /// What is due now. What is too old to be used and not kept warm is taken out, to be destroyed.
    pub(super) fn sweep(&self) -> Sweep {
        let now = clock::now();
        let mut sweep = Sweep::default();
        let mut shelf = self.shelf();
        for (ttl, sessions) in &mut shelf.idle {
            let count = sessions.len();
            let mut kept = Vec::with_capacity(count);
            for (at, one) in sessions.drain(..).enumerate() {
                let is_warm = at + MAX_WARM >= count && now.since(one.used) < IDLE_TIMEOUT;
                let is_old = one.session.age(now) > *ttl / 8;
                if at + MAX_IDLE < count || (is_old && !is_warm) {
                    sweep.destroy.push(one.session);
                    continue;
                }
                if is_old {
                    sweep.renew.push(one.session.clone());
                }
                kept.push(one);
            }
            *sessions = kept;
            if !sessions.is_empty() {
                let next = now.plus(*ttl / 32);
                sweep.next = Some(sweep.next.map_or(next, |other| other.min(next)));
            }
        }
        shelf.idle.retain(|_, sessions| !sessions.is_empty());
        shelf.shared.retain(|one| one.is_kept(now, &mut sweep));
        sweep
    }

    /// Takes out one that has ended.
    pub(super) fn forget(&self, session: &Arc<Session>) {
        let mut shelf = self.shelf();
        if let Some(sessions) = shelf.idle.get_mut(&session.ttl) {
            sessions.retain(|idle| !Arc::ptr_eq(&idle.session, session));
        }
        let count = shelf.shared.len();
        shelf.shared.retain(|one| !Arc::ptr_eq(&one.session, session));
        if shelf.shared.len() < count {
            // Whoever has it hears of that at once.
            self.revalidate.notify_one();
        }
    }
}

impl Shared {
    /// Notes what is to be done for it; false if nobody needs it any more. It is fresh at all times, so that claims can begin with
    /// it, however long others have it.
    fn is_kept(&self, now: Instant, sweep: &mut Sweep) -> bool {
        let is_over = self.is_closed || now.since(self.used) >= IDLE_TIMEOUT;
        if is_over && self.session.is_empty() {
            sweep.destroy.push(self.session.clone());
            return false;
        }
        if self.session.age(now) > self.session.ttl / 8 {
            sweep.renew.push(self.session.clone());
        }
        let next = now.plus(self.session.ttl / 32);
        sweep.next = Some(sweep.next.map_or(next, |other| other.min(next)));
        true
    }
}

/// Looks after the sessions of a store that no claim has for itself, as long as there are any.
pub(super) fn attend(pool: &Arc<Pool>, client: &Client) {
    let (pool, there) = (Arc::downgrade(pool), client.clone());
    client.runtime().spawn(async move {
        let mut next = None;
        loop {
            clock::sleep_until(next.unwrap_or_else(|| clock::now().plus(FIRST_SWEEP_DELAY))).await;
            let Some(pool) = pool.upgrade() else { return };
            let sweep = pool.sweep();
            let renewals = sweep.renew.iter().map(|session| async {
                let sent = clock::now();
                match there.renew_session(&session.id, there.timeout_for(Some(session.ttl))).await {
                    Ok(true) => session.record_renewal(sent),
                    Ok(false) => pool.forget(session),
                    Err(error) => tracing::debug!(%error, "a session could not be renewed"),
                }
            });
            join_all(renewals).await;
            for session in &sweep.destroy {
                // It ends by its TTL, if not by this.
                let _ = there.destroy_session(&session.id, there.timeout_for(None)).await;
            }
            if sweep.next.is_none() && pool.retire() {
                return;
            }
            next = sweep.next;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(30);

    fn aged(id: &str, age: Duration) -> Arc<Session> {
        Session::new(id.into(), TTL, false, clock::now().minus(age))
    }

    fn shared(id: &str, age: Duration) -> Arc<Session> {
        Session::new(id.into(), TTL, true, clock::now().minus(age))
    }

    fn session_ref(pool: &Pool) -> SessionRef {
        let Room::On(session_ref) = pool.room(TTL) else { panic!("a fresh one is there") };
        session_ref
    }

    #[test]
    fn one_is_shared_and_kept_fresh_and_a_closed_one_ends_with_the_last_claim_that_has_it() {
        let pool = Pool::default();
        assert!(pool.give(shared("one", Duration::ZERO)));
        let first = session_ref(&pool);
        assert!(matches!(pool.room(TTL * 2), Room::New { stale: None, .. }), "of another TTL");
        assert!(!pool.give(shared("made beside it", Duration::ZERO)));
        let second = session_ref(&pool);
        let one = second.session().clone();
        assert_eq!(one.id, "one");
        let destroyed =
            |pool: &Pool| pool.sweep().destroy.iter().map(|one| one.id.clone()).collect::<Vec<_>>();
        assert_eq!(destroyed(&pool), ["made beside it"]);
        assert_eq!((1..=MAX_TOMBSTONES).filter(|_| one.bars()).count(), 1);
        drop(first);
        pool.close(&one);
        assert!(matches!(pool.room(TTL), Room::New { stale: None, .. }));
        pool.land(TTL);
        assert!(destroyed(&pool).is_empty(), "a claim is about to have it");
        drop(second);
        assert_eq!(destroyed(&pool), ["one"]);
        let _ = pool.give(shared("stale", TTL / 5));
        let Room::New { stale: Some(stale), tell } = pool.room(TTL) else { panic!("it is to be freshened") };
        assert!(matches!(pool.room(TTL), Room::Soon(_)), "once");
        assert_eq!(pool.sweep().renew.len(), 1);
        pool.close(stale.session());
        assert!(destroyed(&pool).is_empty(), "whoever freshens it has it");
        drop(tell);
        assert!(matches!(pool.room(TTL), Room::New { .. }), "its making was given up");
        pool.forget(stale.session());
        assert_eq!(pool.len(), 0);
    }

    #[test]
    fn idle_session_is_reused_once_and_only_while_fresh() {
        let pool = Pool::default();
        assert!(pool.take(TTL).is_none());
        assert!(pool.give(aged("old", TTL / 2)));
        assert!(!pool.give(aged("fresh", Duration::ZERO)));
        assert!(pool.take(TTL * 2).is_none(), "of another TTL");
        assert_eq!(pool.take(TTL).unwrap().id, "fresh");
        assert!(pool.take(TTL).is_none());
    }

    #[test]
    fn most_recently_used_idle_sessions_are_kept_warm() {
        let pool = Pool::default();
        for number in 0..6 {
            let _ = pool.give(aged(&number.to_string(), TTL / 5));
        }
        let sweep = pool.sweep();
        let ids = |sessions: &[Arc<Session>]| sessions.iter().map(|one| one.id.clone()).collect::<Vec<_>>();
        assert_eq!(ids(&sweep.renew), ["2", "3", "4", "5"]);
        assert_eq!(ids(&sweep.destroy), ["0", "1"]);
        assert!(sweep.next.is_some());
        sweep.renew.iter().for_each(|session| session.record_renewal(clock::now()));
        let sweep = pool.sweep();
        assert!(sweep.renew.is_empty() && sweep.destroy.is_empty(), "nothing is due");
        pool.forget(&aged("strange", TTL));
        assert_eq!(pool.len(), 4);
    }

    #[test]
    fn late_renewal_reply_never_shortens_a_session() {
        let session = aged("one", Duration::ZERO);
        let now = clock::now();
        session.record_renewal(now.minus(TTL));
        assert!(session.remaining(now) > TTL / 2);
    }

    #[test]
    fn foreign_session_is_due_immediately_regardless_of_uptime() {
        let ttl = Duration::from_secs(10 * 365 * 24 * 3600);
        let (session, now) = (Session::foreign("x", ttl, false), clock::now());
        assert_eq!(session.remaining(now), Duration::ZERO);
        assert!(session.age(now) >= ttl);
        session.record_renewal(now);
        assert_eq!(session.remaining(now), ttl);
    }
}
