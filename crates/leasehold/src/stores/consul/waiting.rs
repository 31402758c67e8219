//! Waiting for a lock. All local waiters for a lock share one blocking query. When it reports the lock free,
//! one waiter is woken to try it.
//!
//! There is no queue across processes: their first waiters race. A process that loses a race backs off
//! slightly longer before the next.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use reqwest::StatusCode;
use tokio::sync::{Notify, Semaphore};

use super::connection::{Answer, Api};
use super::limiter::Line;
use super::messages::Entry;
use crate::clock::{self, Instant};
use crate::types::{ClaimId, Error, ErrorKind, Name, Result};

/// How long a blocking query may block. A lost reply goes unnoticed for this long.
const QUERY_FOR: Duration = Duration::from_secs(8);
/// Keeps the queries of many processes from ending at the same time.
const QUERY_JITTER: Duration = Duration::from_secs(4);
/// Each blocking query occupies a connection. Locks beyond this limit are polled instead.
const QUERIES: usize = 32;
/// The limit on concurrent non-blocking reads: polls, and the burst when the agent comes back.
const LOOKS: usize = 8;
const POLL: Duration = Duration::from_millis(500);
/// The pause after a reply with no change. A query for a missing key returns whenever another key changes.
const CALM: Duration = Duration::from_millis(100);
/// When to wake the next waiter if the previous one has neither taken the lock nor reported back.
const NEXT_AFTER: Duration = Duration::from_secs(1);
/// The additional back-off for each lost race.
const HOLD_BACK: Duration = Duration::from_millis(2);
const MOST_BEATEN: u32 = 8;
/// The retry interval during a lock-delay whose start is unknown.
const SHUT: Duration = Duration::from_secs(1);
/// If the start is known, the interval doubles up to this many times. Retrying is still necessary, because
/// the previous holder's lock-delay may be shorter than ours.
const MOST_DOUBLED: u32 = 3;
/// How long a waiter keeps its position while it is not listening.
const SEAT_FOR: Duration = Duration::from_secs(60);
/// After this many consecutive errors, all waiters are woken instead of one.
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

/// The waiters for one lock, in order of arrival.
#[derive(Debug, Default)]
struct Watch {
    seats: VecDeque<Seat>,
    bell: Arc<Notify>,
    is_served: bool,
    /// The latest index at which the lock was seen held.
    seen: u64,
    beaten: u32,
    /// Set when a waiter hits a lock-delay, to that waiter's own lock-delay.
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

/// The state of a lock's waiters, as seen by its watcher task.
#[derive(Debug, PartialEq, Eq)]
enum News {
    Over,
    /// A waiter hit a lock-delay, estimated to last this long from when the lock became free.
    Delayed(Duration),
    /// A waiter can be woken, and none is currently trying the lock.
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

    pub(super) fn len(&self) -> usize {
        self.watches().values().map(|watch| watch.seats.len()).sum()
    }

    /// Records that a waiter found the lock held at `index`.
    pub(super) fn busy(&self, name: &Name, id: ClaimId, index: u64) {
        let mut watches = self.watches();
        let watch = watches.entry(name.clone()).or_default();
        watch.seen = watch.seen.max(index);
        let was_called = watch.seat(id).tried();
        if was_called {
            watch.beaten = (watch.beaten + 1).min(MOST_BEATEN);
        }
    }

    /// Records that a waiter hit a lock-delay, estimated to last for `delay`.
    pub(super) fn delayed(&self, name: &Name, id: ClaimId, delay: Duration) {
        let mut watches = self.watches();
        let watch = watches.entry(name.clone()).or_default();
        watch.seat(id).tried();
        watch.delayed = Some(delay);
        watch.bell.notify_one();
    }

    /// Records that a claim took the lock at `index`.
    pub(super) fn granted(&self, name: &Name, id: ClaimId, index: u64) {
        let mut watches = self.watches();
        if let Some(watch) = watches.get_mut(name) {
            watch.beaten = 0;
            watch.seen = watch.seen.max(index);
            watch.leave(id);
        }
    }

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

    /// Wakes the oldest waiter that has not been woken yet.
    fn call(&self, name: &Name) {
        let mut watches = self.watches();
        let Some(watch) = watches.get_mut(name) else { return };
        let mut seats = watch.seats.iter_mut().filter(|seat| seat.listeners > 0);
        if let Some(seat) = seats.find(|seat| !seat.is_called) {
            seat.is_called = true;
            seat.bell.notify_one();
            return;
        }
        // All have been woken and the lock is still free. Start again from the front.
        for seat in &mut watch.seats {
            seat.is_called = false;
        }
    }

    /// Wakes every waiter during an outage, so that each can apply its own retry policy.
    fn call_all(&self, name: &Name) {
        if let Some(watch) = self.watches().get_mut(name) {
            for seat in &mut watch.seats {
                seat.bell.notify_one();
            }
        }
    }

    /// `index` is that of the caller's latest read.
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
        // A waiter has seen a newer state, which the query is about to report.
        let is_late = watch.seen > index;
        let is_tried = watch.seats.iter().any(|seat| seat.is_called);
        let is_listening = watch.seats.iter().any(|seat| seat.listeners > 0);
        if is_late || is_tried || !is_listening { News::None } else { News::Somebody }
    }

    /// How long this process waits before trying a lock that has just become free.
    fn hold_back(&self, name: &Name) -> Duration {
        let beaten = self.watches().get(name).map_or(0, |watch| watch.beaten);
        if beaten == 0 { Duration::ZERO } else { clock::jitter(HOLD_BACK * beaten) }
    }
}

impl Watch {
    /// Finds a claim's waiter, or appends a new one.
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
        // If this waiter had been woken, the next one must be.
        self.bell.notify_one();
    }
}

impl Seat {
    /// Resets the waiter after it has tried the lock. Returns whether it had been woken.
    fn tried(&mut self) -> bool {
        self.heard = clock::now();
        self.bell = Arc::default();
        std::mem::take(&mut self.is_called)
    }
}

/// Counts as a listener of a waiter until dropped.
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

/// The last observed state of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    Nothing,
    Held,
    /// Already free at the first read.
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

/// A non-blocking read, subject to the limiter.
///
/// # Errors
/// See [`Api::wait`]. Also `Unavailable` if no read gets a reply within the timeout.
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

/// The task that watches one lock and wakes its waiters.
struct Served {
    waiting: Arc<Waiting>,
    name: Name,
    key: String,
    seen: u64,
}

impl Served {
    async fn serve(self, bell: Arc<Notify>) {
        let mut seen = if self.seen == 0 { Seen::Nothing } else { Seen::Held };
        // During a lock-delay, only the timer wakes waiters.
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
                        // An index that goes backwards has been reset, so start over.
                        index = if now_at < index { 0 } else { now_at };
                        (back_off, errors) = (BACK_OFF_LEAST, 0);
                        // A woken waiter may have taken and released the lock between two reads that show it
                        // free.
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

    /// Reads the key once it has changed since `index`.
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
            // The server adds up to a sixteenth as jitter.
            let most = wait + wait / 8 + api.timeout;
            let answer = api.wait(&path, &query, most).await?;
            drop(permit);
            told(&api, &key, answer).await
        })
    }
}

/// When to retry during a lock-delay: at its estimated end, or earlier in case it is shorter.
fn reopens(seen: Seen, delay: Duration, refusals: u32) -> Instant {
    let (now, jitter) = (clock::now(), clock::jitter(CALM));
    let soon = now.plus(SHUT).plus(jitter);
    let Seen::FreeSince(since) = seen else { return soon };
    let over = since.plus(delay).plus(jitter);
    if over > now { over.min(now.plus(SHUT * 2_u32.pow(refusals)).plus(jitter)) } else { soon }
}

/// Extracts the key and the index from a reply, or polls by transaction if the agent rejected the path.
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
