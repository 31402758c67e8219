//! The leases that keys rest on. Those of claims that their holders renew are shared: many locks, one keep-alive.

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

/// How often a keep-alive is sent whose stream ended before the answer.
const BEATS: usize = 3;
/// A shared lease that nobody used for so long is let go.
const IDLE: Duration = Duration::from_secs(15);
/// Tombstones of so long a time share a lease of [`GRAVE_TTL`].
const GRAVE_SHARED: Duration = Duration::from_secs(600);
/// How long a tombstone stays at least, less [`GRAVE_SHARED`]: longer than any request can be on its way.
const GRAVE_TTL: Duration = Duration::from_secs(3600);

/// A lease.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) id: i64,
    /// Whether claims of several names may rest on it.
    pub(super) is_shared: bool,
    /// Whether another store was granted it: nobody knows here what else rests on it.
    is_found: bool,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// What the server said last, and when that was asked.
    ttl: Duration,
    sent: Now,
    is_over: bool,
    /// The names whose keys are called after it: at most one claim of each.
    names: HashSet<Name>,
    /// Those of them whose keys rest on another lease now.
    moved: HashSet<Name>,
    used: Instant,
}

impl Lease {
    /// One that was granted in answer to a question of that time.
    pub(super) fn new(id: i64, ttl: Duration, sent: Now, is_shared: bool) -> Arc<Self> {
        let state = State::new(ttl, sent);
        Arc::new(Self { id, is_shared, is_found: false, state: Mutex::new(state) })
    }

    /// One of which only the id was found in the store.
    pub(super) fn found(id: i64) -> Arc<Self> {
        let state = State::new(Duration::ZERO, clock::look());
        Arc::new(Self { id, is_shared: false, is_found: true, state: Mutex::new(state) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How long it lasts from each keep-alive.
    pub(super) fn ttl(&self) -> Duration {
        self.state().ttl
    }

    /// How much of it is left at least; nothing once the server said that it is over.
    pub(super) fn left(&self, now: Instant) -> Duration {
        let state = self.state();
        if state.is_over { Duration::ZERO } else { state.sent.boot.plus(state.ttl).since(now) }
    }

    /// When the keep-alive was sent that it rests on.
    pub(super) fn sent(&self) -> Now {
        self.state().sent
    }

    /// The server ended it, or does not know it. Whether that is news.
    pub(super) fn end(&self) -> bool {
        !std::mem::replace(&mut self.state().is_over, true)
    }

    fn confirm(&self, sent: Now, ttl: Duration) {
        let mut state = self.state();
        if sent.boot >= state.sent.boot {
            (state.sent, state.ttl) = (sent, ttl);
        }
    }

    /// Makes room for another claim of the name.
    pub(super) fn leave(&self, name: &Name) {
        let mut state = self.state();
        state.names.remove(name);
        state.moved.remove(name);
        state.used = clock::now();
    }

    /// The key of that name, which is called after it, rests on another one now.
    pub(super) fn moves_off(&self, name: &Name) {
        let mut state = self.state();
        if state.names.contains(name) {
            state.moved.insert(name.clone());
        }
        state.used = clock::now();
    }

    /// Whether it was over at that time.
    pub(super) fn was_over(&self, then: Instant) -> bool {
        let state = self.state();
        state.sent.boot.plus(state.ttl) <= then
    }

    /// When it is to be kept alive, if it is to be.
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

    /// Whether no key rests on it.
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

/// All leases of a store, and the stream that keeps them alive.
#[derive(Debug)]
pub(super) struct Leases {
    pub(super) link: Arc<Link>,
    shared: Arc<Pool>,
    grave: Mutex<Option<Arc<Lease>>>,
    beats: Arc<Mutex<Beats>>,
}

/// The stream of keep-alives: what was asked and not answered yet, in order.
#[derive(Debug, Default)]
struct Beats {
    /// The stream of now, by its number.
    ask: Option<(u64, mpsc::UnboundedSender<LeaseId>)>,
    streams: u64,
    /// Who waits for an answer about a lease, on which stream.
    waiting: HashMap<i64, VecDeque<(u64, oneshot::Sender<i64>)>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A TTL in the whole seconds that etcd counts in, never less than was asked.
pub(super) fn seconds(ttl: Duration) -> i64 {
    let whole = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
    i64::try_from(whole).unwrap_or(i64::MAX)
}

impl Leases {
    pub(super) fn new(link: Arc<Link>) -> Self {
        Self { link, shared: Arc::default(), grave: Mutex::default(), beats: Arc::default() }
    }

    /// A lease for a claim of `name`: of its own, or one that several share.
    ///
    /// # Round trips
    /// None where a shared one is warm, else one.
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

    /// A new lease that nothing shares.
    pub(super) async fn grant(&self, ttl: Duration, deadline: Instant) -> Result<Arc<Lease>> {
        let (told, answer) = oneshot::channel();
        let link = self.link.clone();
        // Not dropped with the caller: a lease that nobody knows of would stay for as long as it lasts.
        self.link.runtime.spawn(async move {
            let granted = grant(&link, ttl, false, deadline).await;
            if let Err(Ok(lease)) = told.send(granted) {
                let _ = revoke(&link, lease.id).await;
            }
        });
        let ended = |_| Error::new(ErrorKind::Unavailable, "the runtime of the store has ended");
        answer.await.map_err(ended)?
    }

    /// A lease for tombstones, shared by those of some minutes.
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

    /// Forgets the lease for tombstones: somebody revoked it.
    pub(super) fn open_grave_anew(&self) {
        *locked(&self.grave) = None;
    }

    /// Ends a lease that has no key any more, in the background; should that fail, it ends by itself.
    /// One that was found is left alone.
    pub(super) fn revoke(&self, lease: &Lease) {
        if lease.is_found {
            return;
        }
        lease.end();
        let (link, id) = (self.link.clone(), lease.id);
        self.link.runtime.spawn(async move { revoke(&link, id).await });
    }

    /// Keeps a lease alive; false if there is no such lease.
    ///
    /// # Errors
    /// `Unknown` if no answer came.
    pub(super) async fn keep_alive(&self, lease: &Lease, deadline: Instant) -> Result<bool> {
        for _ in 0..BEATS {
            let (sent, number) = (clock::look(), self.link.number());
            match clock::timeout_at(deadline, self.ask(lease.id)).await {
                Some(Ok(ttl)) if ttl > 0 => {
                    lease.confirm(sent, Duration::from_secs(ttl.unsigned_abs()));
                    return Ok(true);
                }
                Some(Ok(_)) => return Ok(false),
                // The stream has ended: another one may be had.
                Some(Err(_)) => {}
                None => {
                    // A stream may hang where calls do not: all of them are made anew.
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

    /// Sends a keep-alive; the answer is the TTL.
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
        // Under the lock, so that no answer comes before.
        beats.waiting.entry(id).or_default().push_back((stream, told));
        answer
    }

    /// How long a lease has left, by the server; `None` if it would not say.
    pub(super) async fn time_to_live(&self, id: i64, deadline: Instant) -> Option<Duration> {
        let answer =
            self.link.call::<_, LeaseTtl>(TIME_TO_LIVE, LeaseId { id }, Effect::Reads, deadline).await;
        answer.ok().map(|told| Duration::from_secs(u64::try_from(told.ttl).unwrap_or_default()))
    }

    /// The shared leases that rest on nobody's renewals and are to be kept warm, after letting go of the idle ones.
    pub(super) fn warm(&self, now: Instant) -> Vec<Arc<Lease>> {
        let (idle, warm) = self.shared.sort_out(now);
        for lease in &idle {
            self.revoke(lease);
        }
        warm
    }

    /// How many leases are shared: for a test's look.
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
            // A lease that was granted and not heard of holds no key: nothing was done to the lock.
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
    /// Whoever waits for a stream that has ended hears that no answer comes; a later one goes on.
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
        // The server answers one question of a stream after the other.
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
