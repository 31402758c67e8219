//! The waiters of this process. Each lock that is waited for has one blocking query, whoever waits for it; when it tells that
//! the lock is free, one waiter is called, and tries.
//!
//! There is no line over processes: the first waiter of each tries, and whoever comes first has it. One that was beaten lets
//! the others a little more time at the next.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use reqwest::StatusCode;
use tokio::sync::{Notify, Semaphore};

use super::connection::{Answer, Api, Entry};
use super::limiter::Line;
use crate::clock::{self, Instant};
use crate::types::{ClaimId, Error, ErrorKind, Name, Result};

/// How long the server may hold a query back. One whose answer is lost on the way is noticed only when it is over.
const QUERY_FOR: Duration = Duration::from_secs(8);
/// ... and by how much longer at random, so that those of many processes do not end together.
const QUERY_JITTER: Duration = Duration::from_secs(4);
/// Queries at a time: each keeps a connection. Whoever comes after them asks again and again.
const QUERIES: usize = 32;
/// Looks at a time, that are answered at once: what all ask when the agent is back, and those without a query now and then.
const LOOKS: usize = 8;
/// How often those ask.
const POLL: Duration = Duration::from_millis(500);
/// Between two answers that tell the same: a key that is not there is told of whenever one beside it changes.
const CALM: Duration = Duration::from_millis(100);
/// When the next waiter is called, if the one before neither took the lock nor said why not.
const NEXT_AFTER: Duration = Duration::from_secs(1);
/// How much longer a process holds back for each time it was beaten, and for how many of them.
const HOLD_BACK: Duration = Duration::from_millis(2);
const MOST_BEATEN: u32 = 8;
/// How often a lock is tried that Consul keeps shut, where it is not known since when.
const SHUT: Duration = Duration::from_secs(1);
/// Where it is known, each try is so many times later than the one before by a power of two, up to this one: the lock-delay is
/// the holder's, which may be shorter than ours.
const MOST_DOUBLED: u32 = 3;
/// For how long a seat is kept for one that went to try.
const SEAT_FOR: Duration = Duration::from_secs(60);
/// After so many errors in a row everybody looks, and bears it for as long as it will; before, one does.
const OUTAGE: u32 = 4;
const BACK_OFF_LEAST: Duration = Duration::from_millis(100);
const BACK_OFF_MOST: Duration = Duration::from_secs(2);

/// All waiters of one store.
#[derive(Debug)]
pub(super) struct Waiting {
    api: Arc<Api>,
    watches: Mutex<HashMap<Name, Watch>>,
    queries: Arc<Semaphore>,
    looks: Line,
}

/// The waiters for one lock, in the order in which they came.
#[derive(Debug, Default)]
struct Watch {
    seats: VecDeque<Seat>,
    bell: Arc<Notify>,
    is_served: bool,
    /// As of which index it was last seen held.
    seen: u64,
    beaten: u32,
    /// Somebody found it kept shut, and would keep one of its own shut for so long.
    delayed: Option<Duration>,
}

#[derive(Debug)]
struct Seat {
    id: ClaimId,
    bell: Arc<Notify>,
    listeners: u32,
    heard: Instant,
    is_called: bool,
}

/// What the one who serves a lock finds to do.
#[derive(Debug, PartialEq, Eq)]
enum News {
    /// Nobody waits any more.
    Over,
    /// Whoever was called found that Consul keeps the lock shut: for how long from its release, as far as it knows.
    Delayed(Duration),
    /// Somebody is there to be called, and nobody is trying.
    Somebody,
    None,
}

impl Waiting {
    pub(super) fn new(api: Arc<Api>) -> Self {
        let (queries, looks) = (Arc::new(Semaphore::new(QUERIES)), Line::new(LOOKS));
        Self { api, watches: Mutex::default(), queries, looks }
    }

    fn watches(&self) -> MutexGuard<'_, HashMap<Name, Watch>> {
        self.watches.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many waiters are remembered.
    pub(super) fn len(&self) -> usize {
        self.watches().values().map(|watch| watch.seats.len()).sum()
    }

    /// A claim that is to wait found the lock held, as of this index.
    pub(super) fn busy(&self, name: &Name, id: ClaimId, index: u64) {
        let mut watches = self.watches();
        let watch = watches.entry(name.clone()).or_default();
        watch.seen = watch.seen.max(index);
        let was_called = watch.seat(id).tried();
        if was_called {
            watch.beaten = (watch.beaten + 1).min(MOST_BEATEN);
        }
    }

    /// ... found it free, and kept shut. `delay`: how long a lock-delay is as far as the claim knows.
    pub(super) fn delayed(&self, name: &Name, id: ClaimId, delay: Duration) {
        let mut watches = self.watches();
        let watch = watches.entry(name.clone()).or_default();
        watch.seat(id).tried();
        watch.delayed = Some(delay);
        watch.bell.notify_one();
    }

    /// A claim has the lock, by the write of this index.
    pub(super) fn granted(&self, name: &Name, id: ClaimId, index: u64) {
        let mut watches = self.watches();
        if let Some(watch) = watches.get_mut(name) {
            watch.beaten = 0;
            watch.seen = watch.seen.max(index);
            watch.leave(id);
        }
    }

    /// A claim waits no more.
    pub(super) fn forget(&self, name: &Name, id: ClaimId) {
        let mut watches = self.watches();
        let Some(watch) = watches.get_mut(name) else { return };
        watch.leave(id);
        if watch.seats.is_empty() && !watch.is_served {
            watches.remove(name);
        }
    }

    /// Waits until the claim should try again.
    pub(super) async fn wait_for_grant(self: &Arc<Self>, name: &Name, id: ClaimId, key: String) {
        let listening = {
            let mut watches = self.watches();
            let watch = watches.entry(name.clone()).or_default();
            let seat = watch.seat(id);
            seat.listeners += 1;
            let bell = seat.bell.clone();
            if !std::mem::replace(&mut watch.is_served, true) {
                let served = Served { waiting: self.clone(), name: name.clone(), key, seen: watch.seen };
                self.api.runtime().spawn(served.serve(watch.bell.clone()));
            }
            watch.bell.notify_one();
            Listening { waiting: self, name, id, bell }
        };
        listening.bell.notified().await;
    }

    /// Calls the waiter that has been there for longest and was not called yet.
    fn call(&self, name: &Name) {
        let mut watches = self.watches();
        let Some(watch) = watches.get_mut(name) else { return };
        let mut seats = watch.seats.iter_mut().filter(|seat| seat.listeners > 0);
        if let Some(seat) = seats.find(|seat| !seat.is_called) {
            seat.is_called = true;
            seat.bell.notify_one();
            return;
        }
        // All were called, and the lock is still free: once more from the front.
        for seat in &mut watch.seats {
            seat.is_called = false;
        }
    }

    /// Has everybody look: the agent does not answer, and each is to decide for how long it bears that.
    fn call_all(&self, name: &Name) {
        if let Some(watch) = self.watches().get_mut(name) {
            for seat in &mut watch.seats {
                seat.bell.notify_one();
            }
        }
    }

    /// `index`: as of which the lock was seen as the caller knows it.
    fn news(&self, name: &Name, index: u64) -> News {
        let mut watches = self.watches();
        let Some(watch) = watches.get_mut(name) else { return News::Over };
        let now = clock::now();
        watch.seats.retain(|seat| seat.listeners > 0 || now.since(seat.heard) < SEAT_FOR);
        if watch.seats.is_empty() {
            watches.remove(name);
            return News::Over;
        }
        if let Some(delay) = watch.delayed.take() {
            return News::Delayed(delay);
        }
        // Who tried since then knows better: the news of that is on its way.
        let is_late = watch.seen > index;
        let is_tried = watch.seats.iter().any(|seat| seat.is_called);
        let is_listening = watch.seats.iter().any(|seat| seat.listeners > 0);
        if is_late || is_tried || !is_listening { News::None } else { News::Somebody }
    }

    /// How long this process holds back before it tries a lock that has just become free.
    fn hold_back(&self, name: &Name) -> Duration {
        let beaten = self.watches().get(name).map_or(0, |watch| watch.beaten);
        if beaten == 0 { Duration::ZERO } else { clock::jitter(HOLD_BACK * beaten) }
    }
}

impl Watch {
    /// The seat of a claim: its own, or a new one at the end.
    fn seat(&mut self, id: ClaimId) -> &mut Seat {
        let at = self.seats.iter().position(|seat| seat.id == id).unwrap_or_else(|| {
            self.seats.push_back(Seat {
                id,
                bell: Arc::default(),
                listeners: 0,
                heard: clock::now(),
                is_called: false,
            });
            self.seats.len() - 1
        });
        &mut self.seats[at]
    }

    fn leave(&mut self, id: ClaimId) {
        let Some(at) = self.seats.iter().position(|seat| seat.id == id) else { return };
        drop(self.seats.remove(at));
        // Whoever was called and goes leaves the turn to the next.
        self.bell.notify_one();
    }
}

impl Seat {
    /// It was presented: what it was called for is done. True if it had been called.
    fn tried(&mut self) -> bool {
        self.heard = clock::now();
        self.bell = Arc::default();
        std::mem::take(&mut self.is_called)
    }
}

/// Somebody who listens, as long as this lives.
struct Listening<'a> {
    waiting: &'a Waiting,
    name: &'a Name,
    id: ClaimId,
    bell: Arc<Notify>,
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        let mut watches = self.waiting.watches();
        let Some(watch) = watches.get_mut(self.name) else { return };
        if let Some(seat) = watch.seats.iter_mut().find(|seat| seat.id == self.id) {
            seat.listeners = seat.listeners.saturating_sub(1);
            seat.heard = clock::now();
        }
    }
}

/// What was seen of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    Nothing,
    Held,
    /// Since before anybody here looked.
    Free,
    FreeSince(Instant),
}

impl Seen {
    fn then(self, is_held: bool) -> Self {
        match self {
            _ if is_held => Self::Held,
            Self::Free | Self::FreeSince(_) => self,
            Self::Nothing => Self::Free,
            Self::Held => Self::FreeSince(clock::now()),
        }
    }
}

/// Reads a key as soon as it is this one's turn.
///
/// # Errors
/// As [`Api::wait`]; `Unavailable` too if no look at all is answered for as long as one may take.
async fn look(line: &Line, api: &Api, path: &[&str], query: &[(&str, &str)]) -> Result<Answer> {
    let none = || Error::new(ErrorKind::Unavailable, "no look at a lock is answered").on_store(&api.location);
    let _turn = line.turn(api.timeout).await.ok_or_else(none)?;
    let answer = api.wait(path, query, api.timeout).await;
    if answer.is_ok() {
        line.moves();
    }
    answer
}

type Reading = Pin<Box<dyn Future<Output = Result<(Option<Entry>, u64)>> + Send>>;

/// One who serves the waiters for a lock: a task on the store's runtime.
struct Served {
    waiting: Arc<Waiting>,
    name: Name,
    key: String,
    seen: u64,
}

impl Served {
    async fn serve(self, bell: Arc<Notify>) {
        let mut seen = if self.seen == 0 { Seen::Nothing } else { Seen::Held };
        // While Consul keeps the lock shut, only the time counts.
        let (mut call_at, mut is_shut, mut has_called) = (Instant::FAR, false, false);
        let mut refusals = 0;
        let (mut back_off, mut errors) = (BACK_OFF_LEAST, 0);
        let mut index = self.seen;
        let mut reading = self.read(index, Duration::ZERO);
        loop {
            tokio::select! {
                answer = &mut reading => match answer {
                    Ok((entry, now_at)) => {
                        let was = seen;
                        seen = seen.then(entry.is_some_and(|entry| entry.session().is_some()));
                        if seen == Seen::Held {
                            (call_at, is_shut, refusals) = (Instant::FAR, false, 0);
                        } else if seen != was && !is_shut {
                            call_at = clock::now().plus(self.waiting.hold_back(&self.name));
                        }
                        // An index that goes back is another count: what came before means nothing there.
                        index = if now_at < index { 0 } else { now_at };
                        (back_off, errors) = (BACK_OFF_LEAST, 0);
                        // Between two looks at a free lock whoever was called may have had it and given it back.
                        let is_news = seen != was || std::mem::take(&mut has_called);
                        reading = self.read(index, if is_news { Duration::ZERO } else { CALM });
                    }
                    Err(error) => {
                        tracing::debug!(lock = %self.name, %error, "waiting without news from Consul");
                        (seen, call_at, index, is_shut) = (Seen::Nothing, Instant::FAR, 0, false);
                        errors += 1;
                        if errors >= OUTAGE {
                            self.waiting.call_all(&self.name);
                        } else {
                            self.waiting.call(&self.name);
                        }
                        reading = self.read(0, back_off.saturating_add(clock::jitter(back_off)));
                        back_off = (back_off * 2).min(BACK_OFF_MOST);
                    }
                },
                () = clock::sleep_until(call_at) => {
                    self.waiting.call(&self.name);
                    has_called = true;
                    call_at = clock::now().plus(NEXT_AFTER);
                }
                () = bell.notified() => {}
            }
            match (self.waiting.news(&self.name, index), seen) {
                (News::Over, _) => return,
                (News::Delayed(delay), _) => {
                    (call_at, is_shut) = (reopens(seen, delay, refusals), true);
                    refusals = (refusals + 1).min(MOST_DOUBLED);
                }
                (News::Somebody, Seen::Free | Seen::FreeSince(_)) if !is_shut => {
                    call_at = call_at.min(clock::now());
                }
                _ => {}
            }
        }
    }

    /// The key, as soon as it is otherwise than at that index.
    fn read(&self, index: u64, pause: Duration) -> Reading {
        let (api, key) = (self.waiting.api.clone(), self.key.clone());
        let (queries, looks) = (self.waiting.queries.clone(), self.waiting.looks.clone());
        Box::pin(async move {
            if !pause.is_zero() {
                clock::sleep(pause).await;
            }
            let path = ["kv", &key];
            if index == 0 {
                let answer = look(&looks, &api, &path, &[("consistent", "")]).await?;
                return told(&api, &key, answer).await;
            }
            let Ok(permit) = queries.try_acquire() else {
                clock::sleep(POLL + clock::jitter(POLL)).await;
                return told(&api, &key, look(&looks, &api, &path, &[]).await?).await;
            };
            let wait = QUERY_FOR + clock::jitter(QUERY_JITTER);
            let query = [("index", &*index.to_string()), ("wait", &*format!("{}ms", wait.as_millis()))];
            // The server adds a sixteenth at random.
            let most = wait + wait / 8 + api.timeout;
            let answer = api.wait(&path, &query, most).await?;
            drop(permit);
            told(&api, &key, answer).await
        })
    }
}

/// When to try a lock again that Consul keeps shut: when a lock-delay as we know it is over; sooner where it may be another's.
fn reopens(seen: Seen, delay: Duration, refusals: u32) -> Instant {
    let (now, jitter) = (clock::now(), clock::jitter(CALM));
    let soon = now.plus(SHUT).plus(jitter);
    let Seen::FreeSince(since) = seen else { return soon };
    let over = since.plus(delay).plus(jitter);
    if over > now { over.min(now.plus(SHUT * 2_u32.pow(refusals)).plus(jitter)) } else { soon }
}

/// What an answer tells of the key, and as of which index.
async fn told(api: &Api, key: &str, answer: Answer) -> Result<(Option<Entry>, u64)> {
    if answer.refuses_path() {
        clock::sleep(POLL + clock::jitter(POLL)).await;
        let entry = api.entry(key, api.within(None)).await?;
        let index = entry.as_ref().map_or(u64::MAX, |entry| entry.modify_index);
        return Ok((entry, index));
    }
    if answer.status == StatusCode::NOT_FOUND {
        return Ok((None, answer.index.max(1)));
    }
    Ok((answer.json::<Vec<Entry>>()?.pop(), answer.index.max(1)))
}
