//! Leases. Claims that their holders renew share a lease, so one keep-alive covers many locks.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::stream;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::connection::{Effect, Line, Link};
use super::error::Trouble;
use super::messages::{LeaseGrantRequest, LeaseGrantResponse, LeaseId, LeaseRevokeResponse, LeaseTtl};
use super::pool::{Pool, Room};
use crate::clock::{self, Instant, Now};
use crate::types::{Error, ErrorKind, Name, Result};

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";

/// Attempts per keep-alive, if its stream keeps closing before the reply.
const BEATS: usize = 3;
/// A shared lease is revoked after being unused for this long.
const IDLE: Duration = Duration::from_secs(15);
/// Tombstones written within this window share a lease.
const GRAVE_SHARED: Duration = Duration::from_secs(600);
/// A tombstone lasts at least this long, minus [`GRAVE_SHARED`]: longer than any request is in flight.
const GRAVE_TTL: Duration = Duration::from_secs(3600);

#[derive(Debug)]
pub(super) struct Lease {
    pub(super) id: i64,
    /// Whether claims for several locks may use it.
    pub(super) is_shared: bool,
    /// Whether it was granted to another store, and so may have keys that this one does not know about.
    is_found: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The TTL in the server's latest reply, and when that request was sent.
    ttl: Duration,
    sent: Now,
    is_over: bool,
    /// The locks with a claim on this lease. Keys are named after the lease, so each has at most one.
    names: HashSet<Name>,
    /// The subset of `names` whose keys have moved to another lease.
    moved: HashSet<Name>,
    used: Instant,
}

impl Lease {
    /// A lease granted in reply to a request sent at `sent`.
    pub(super) fn new(id: i64, ttl: Duration, sent: Now, is_shared: bool) -> Arc<Self> {
        let state = State::new(ttl, sent);
        Arc::new(Self { id, is_shared, is_found: false, state: Mutex::new(state) })
    }

    /// A lease known only by the ID on a key.
    pub(super) fn found(id: i64) -> Arc<Self> {
        let state = State::new(Duration::ZERO, clock::look());
        Arc::new(Self { id, is_shared: false, is_found: true, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn ttl(&self) -> Duration {
        self.state().ttl
    }

    /// A lower bound on the remaining time. Zero once the server has reported the lease expired.
    pub(super) fn left(&self, now: Instant) -> Duration {
        let state = self.state();
        if state.is_over { Duration::ZERO } else { state.sent.boot.plus(state.ttl).since(now) }
    }

    /// When the latest confirmed keep-alive was sent.
    pub(super) fn sent(&self) -> Now {
        self.state().sent
    }

    /// Records that the server no longer has the lease. Returns false if that was already known.
    pub(super) fn end(&self) -> bool {
        !std::mem::replace(&mut self.state().is_over, true)
    }

    fn confirm(&self, sent: Now, ttl: Duration) {
        let mut state = self.state();
        if sent.boot >= state.sent.boot {
            (state.sent, state.ttl) = (sent, ttl);
        }
    }

    pub(super) fn leave(&self, name: &Name) {
        let mut state = self.state();
        state.names.remove(name);
        state.moved.remove(name);
        state.used = clock::now();
    }

    /// Records that the key for `name` has moved to another lease, but is still named after this one.
    pub(super) fn moves_off(&self, name: &Name) {
        let mut state = self.state();
        if state.names.contains(name) {
            state.moved.insert(name.clone());
        }
        state.used = clock::now();
    }

    pub(super) fn was_over(&self, then: Instant) -> bool {
        let state = self.state();
        state.sent.boot.plus(state.ttl) <= then
    }

    /// When the next keep-alive is due.
    pub(super) fn due(&self) -> Instant {
        let state = self.state();
        if state.is_over { Instant::FAR } else { state.sent.boot.plus(state.ttl / 5) }
    }

    /// Whether a claim of that name and TTL finds room on it; it is noted there then.
    pub(super) fn takes(&self, name: &Name, wanted: i64, now: Instant) -> bool {
        let mut state = self.state();
        let left = state.sent.boot.plus(state.ttl).since(now);
        let fits = !state.is_over && seconds(state.ttl) == wanted && left >= state.ttl / 3 * 2;
        let takes = fits && state.names.insert(name.clone());
        if takes {
            state.used = now;
        }
        takes
    }

    /// Notes claims of these names.
    pub(super) fn seat(&self, names: HashSet<Name>) {
        self.state().names.extend(names);
    }

    /// Whether no key is attached.
    pub(super) fn is_empty(&self) -> bool {
        self.state().is_empty()
    }

    pub(super) fn is_idle(&self, now: Instant) -> bool {
        let state = self.state();
        state.is_over
            || state.sent.boot.plus(state.ttl) <= now
            || (state.is_empty() && now.since(state.used) > IDLE)
    }
}

impl State {
    fn new(ttl: Duration, sent: Now) -> Self {
        let (names, moved) = (HashSet::new(), HashSet::new());
        Self { ttl, sent, is_over: false, names, moved, used: sent.boot }
    }

    fn is_empty(&self) -> bool {
        self.names.len() == self.moved.len()
    }
}

/// A store's leases and the stream that keeps them alive.
#[derive(Debug)]
pub(super) struct Leases {
    pub(super) link: Arc<Link>,
    shared: Arc<Pool>,
    grave: Mutex<Option<Arc<Lease>>>,
    beats: Arc<Mutex<Beats>>,
}

#[derive(Debug, Default)]
struct Beats {
    /// The stream of now, by its number.
    ask: Option<(u64, mpsc::UnboundedSender<LeaseId>)>,
    streams: u64,
    /// The unanswered keep-alives of each lease, in order, each with the number of its stream.
    waiting: HashMap<i64, VecDeque<(u64, oneshot::Sender<i64>)>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Rounds a TTL up to whole seconds, etcd's unit.
pub(super) fn seconds(ttl: Duration) -> i64 {
    let whole = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
    i64::try_from(whole).unwrap_or(i64::MAX)
}

impl Leases {
    pub(super) fn new(link: Arc<Link>) -> Self {
        Self { link, shared: Arc::default(), grave: Mutex::default(), beats: Arc::default() }
    }

    /// Returns a shared or dedicated lease for a claim on `name`.
    ///
    /// # Round trips
    /// None if a fresh shared lease is available, otherwise one.
    pub(super) async fn take(
        &self,
        name: &Name,
        ttl: Duration,
        is_shared: bool,
        deadline: Instant,
    ) -> Result<Arc<Lease>> {
        if !is_shared {
            return self.grant(ttl, deadline).await;
        }
        match self.shared.room(name, ttl, clock::now()) {
            Room::On(lease) => Ok(lease),
            Room::Soon(seat) => seat.taken().await,
            Room::New(seat) => {
                let (link, pool, flight) = (self.link.clone(), self.shared.clone(), seat.flight());
                self.link.runtime.spawn(async move {
                    let granted = grant(&link, ttl, true, deadline).await;
                    pool.land(&flight, granted);
                });
                seat.taken().await
            }
        }
    }

    /// Creates a dedicated lease.
    pub(super) async fn grant(&self, ttl: Duration, deadline: Instant) -> Result<Arc<Lease>> {
        let (told, answer) = oneshot::channel();
        let link = self.link.clone();
        // Spawned so that the lease is revoked, not leaked, if the caller is cancelled.
        self.link.runtime.spawn(async move {
            let granted = grant(&link, ttl, false, deadline).await;
            if let Err(Ok(lease)) = told.send(granted) {
                let _ = revoke(&link, lease.id).await;
            }
        });
        let ended = |_| Error::new(ErrorKind::Unavailable, "the runtime of the store has ended");
        answer.await.map_err(ended)?
    }

    /// Returns the ID of a lease for tombstones.
    pub(super) async fn grave(&self, deadline: Instant) -> Result<i64> {
        let now = clock::now();
        let known = locked(&self.grave).clone();
        if let Some(lease) = known.filter(|lease| lease.left(now).saturating_add(GRAVE_SHARED) > GRAVE_TTL) {
            return Ok(lease.id);
        }
        let lease = self.grant(GRAVE_TTL, deadline).await?;
        let id = lease.id;
        *locked(&self.grave) = Some(lease);
        Ok(id)
    }

    /// Called when the tombstone lease turns out to have been revoked.
    pub(super) fn open_grave_anew(&self) {
        *locked(&self.grave) = None;
    }

    /// Revokes a lease that has no keys left, in the background. If that fails, the lease expires. Foreign
    /// leases are never revoked.
    pub(super) fn revoke(&self, lease: &Lease) {
        if lease.is_found {
            return;
        }
        lease.end();
        let (link, id) = (self.link.clone(), lease.id);
        self.link.runtime.spawn(async move { revoke(&link, id).await });
    }

    /// Sends a keep-alive. Returns false if the lease no longer exists.
    ///
    /// # Errors
    /// `Unknown` if there is no reply.
    pub(super) async fn keep_alive(&self, lease: &Lease, deadline: Instant) -> Result<bool> {
        for _ in 0..BEATS {
            let (sent, number) = (clock::look(), self.link.number());
            match clock::timeout_at(deadline, self.ask(lease.id)).await {
                Some(Ok(ttl)) if ttl > 0 => {
                    lease.confirm(sent, Duration::from_secs(ttl.unsigned_abs()));
                    return Ok(true);
                }
                Some(Ok(_)) => return Ok(false),
                // The stream closed. Retry on a new one.
                Some(Err(_)) => {}
                None => {
                    // A stream can hang while unary calls still work, so replace the whole connection.
                    if let Some(number) = number {
                        self.link.give_up_number(number);
                    }
                    break;
                }
            }
        }
        let what = "etcd did not answer a keep-alive";
        Err(Error::new(ErrorKind::Unknown, what).on_store(&self.link.location))
    }

    /// The reply is the lease's TTL.
    fn ask(&self, id: i64) -> oneshot::Receiver<i64> {
        let (told, answer) = oneshot::channel();
        let mut beats = locked(&self.beats);
        let question = LeaseId { id };
        let unsent = match &beats.ask {
            Some((_, ask)) => ask.send(question).err().map(|error| error.0),
            None => Some(question),
        };
        if let Some(question) = unsent {
            let (ask, asked) = mpsc::unbounded_channel();
            let _ = ask.send(question);
            beats.streams += 1;
            beats.ask = Some((beats.streams, ask));
            let work = beat(self.link.clone(), Arc::downgrade(&self.beats), beats.streams, asked);
            self.link.runtime.spawn(work);
        }
        let stream = beats.streams;
        // Registered under the lock, so the reply cannot arrive first.
        beats.waiting.entry(id).or_default().push_back((stream, told));
        answer
    }

    /// Asks the server for a lease's remaining time. Returns `None` if the call fails.
    pub(super) async fn time_to_live(&self, id: i64, deadline: Instant) -> Option<Duration> {
        let answer =
            self.link.call::<_, LeaseTtl>(TIME_TO_LIVE, LeaseId { id }, Effect::Reads, deadline).await;
        answer.ok().map(|told| Duration::from_secs(u64::try_from(told.ttl).unwrap_or_default()))
    }

    /// Revokes idle shared leases. Returns the remaining ones without keys, which no holder keeps alive.
    pub(super) fn warm(&self, now: Instant) -> Vec<Arc<Lease>> {
        let (idle, warm) = self.shared.sort_out(now);
        for lease in &idle {
            self.revoke(lease);
        }
        warm
    }

    /// The number of shared leases.
    pub(super) fn count(&self) -> usize {
        self.shared.count()
    }
}

async fn grant(link: &Arc<Link>, ttl: Duration, is_shared: bool, deadline: Instant) -> Result<Arc<Lease>> {
    let sent = clock::look();
    let request = LeaseGrantRequest { ttl: seconds(ttl) };
    let answer = link.call::<_, LeaseGrantResponse>(GRANT, request, Effect::Writes, deadline).await;
    let granted = answer.map_err(|trouble| {
        let error = Error::from(trouble);
        match error.kind() {
            // Even if the lease was granted, it has no keys, so the lock is unaffected.
            ErrorKind::Unknown => {
                Error::new(ErrorKind::Unavailable, "etcd granted no lease in time").caused_by(error)
            }
            _ => error,
        }
    })?;
    let ttl = u64::try_from(granted.ttl).unwrap_or_default();
    if granted.id == 0 || ttl == 0 {
        return Err(Error::new(ErrorKind::Rejected, format!("etcd grants no lease: {}", granted.error)));
    }
    Ok(Lease::new(granted.id, Duration::from_secs(ttl), sent, is_shared))
}

async fn revoke(link: &Arc<Link>, id: i64) -> Result<(), Trouble> {
    let deadline = link.deadline(None);
    link.call::<_, LeaseRevokeResponse>(REVOKE, LeaseId { id }, Effect::Writes, deadline).await.map(drop)
}

/// Sends keep-alives and tells their answers, until the connection is over or nobody asks any more.
async fn beat(
    link: Arc<Link>,
    beats: Weak<Mutex<Beats>>,
    number: u64,
    asked: mpsc::UnboundedReceiver<LeaseId>,
) {
    let deadline = link.deadline(None);
    if let Ok(line) = link.line(deadline).await
        && let Err(status) = answers(&line, &beats, number, asked).await
    {
        tracing::debug!(%status, "the stream of keep-alives ended");
        link.hear(&line, status).await;
    }
    if let Some(beats) = beats.upgrade() {
        locked(&beats).end(number);
    }
}

async fn answers(
    line: &Line,
    beats: &Weak<Mutex<Beats>>,
    number: u64,
    asked: mpsc::UnboundedReceiver<LeaseId>,
) -> Result<(), Status> {
    let questions = stream::unfold(asked, |mut asked| async move { Some((asked.recv().await?, asked)) });
    let work = async {
        let mut answers = line.stream::<LeaseId, LeaseTtl>(KEEP_ALIVE, questions).await?;
        while let Some(answer) = answers.message().await? {
            let Some(beats) = beats.upgrade() else { break };
            locked(&beats).hear(number, &answer);
        }
        Ok(())
    };
    tokio::select! {
        ended = work => ended,
        () = line.over() => Ok(()),
    }
}

impl Beats {
    /// Fails the keep-alives that were sent on this stream.
    fn end(&mut self, number: u64) {
        if self.ask.as_ref().is_some_and(|(stream, _)| *stream == number) {
            self.ask = None;
        }
        self.waiting.retain(|_, waiting| {
            waiting.retain(|(stream, _)| *stream != number);
            !waiting.is_empty()
        });
    }

    fn hear(&mut self, number: u64, answer: &LeaseTtl) {
        let Some(waiting) = self.waiting.get_mut(&answer.id) else { return };
        // The server replies in order within a stream.
        if let Some(at) = waiting.iter().position(|(stream, _)| *stream == number)
            && let Some((_, told)) = waiting.remove(at)
        {
            let _ = told.send(answer.ttl);
        }
        if waiting.is_empty() {
            self.waiting.remove(&answer.id);
        }
    }
}
