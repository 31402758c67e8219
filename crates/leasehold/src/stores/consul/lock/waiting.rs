//! Waiting for a lock. All local waiters for a lock share one blocking query. When it reports the lock free,
//! one waiter is woken to try it.
//!
//! There is no queue across processes: their first waiters race. `streaks` gives a distant one its chance.
//! Waiters that meet a group or its queue move to `groups`.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use reqwest::StatusCode;
use tokio::sync::{Notify, Semaphore};

use crate::clock::collections::HashMap;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::stores::common::limiter::Limiter;
use crate::stores::consul::client::connection::{Client, Reply};
use crate::stores::consul::format::keys::{Value, has_queue};
use crate::stores::consul::format::messages::Entry;
use crate::types::{ClaimId, Error, Name, Result};

/// How long a blocking query may block. A lost reply goes unnoticed for this long.
const QUERY_WAIT: Duration = Duration::from_secs(8);
/// Keeps the queries of many processes from ending at the same time.
const QUERY_JITTER: Duration = Duration::from_secs(4);
/// Each blocking query occupies a connection. Locks beyond this limit are polled instead.
const MAX_BLOCKING_QUERIES: usize = 32;
/// The limit on concurrent non-blocking reads: polls, and the burst when the agent comes back.
const MAX_CONCURRENT_READS: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a reply with no change. A query for a missing key returns whenever another key changes.
const NO_CHANGE_PAUSE: Duration = Duration::from_millis(100);
/// When to wake the next waiter if the previous one has neither taken the lock nor reported back.
const WAKE_NEXT_AFTER: Duration = Duration::from_secs(1);
/// The retry interval during a lock-delay whose start is unknown.
const LOCK_DELAY_RETRY: Duration = Duration::from_secs(1);
/// If the start is known, the interval doubles up to this many times. Retrying is still necessary, because
/// the previous holder's lock-delay may be shorter than ours.
const MAX_DOUBLINGS: u32 = 3;
/// How long a waiter keeps its position while it is not listening.
const WAITER_TIMEOUT: Duration = Duration::from_secs(60);
/// After this many consecutive errors, all waiters are woken instead of one.
const OUTAGE_ERRORS: u32 = 4;
pub(crate) const MIN_BACKOFF: Duration = Duration::from_millis(100);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// All waiters of one store.
#[derive(Debug)]
pub(crate) struct Waiting {
    client: Arc<Client>,
    watches: Mutex<HashMap<Name, Watch>>,
    queries: Arc<Semaphore>,
    reads: Limiter,
}

/// The waiters for one lock, in order of arrival.
#[derive(Debug, Default)]
struct Watch {
    waiters: VecDeque<Waiter>,
    notify: Arc<Notify>,
    has_watcher: bool,
    /// The latest index at which the lock was seen held.
    seen: u64,
    /// Set when a waiter hits a lock-delay, to that waiter's own lock-delay.
    delayed: Option<Duration>,
    /// A waiter that holds the lock, and has not been told since it last tried.
    late_holder: Option<ClaimId>,
}

#[derive(Debug)]
struct Waiter {
    id: ClaimId,
    notify: Arc<Notify>,
    listeners: u32,
    last_active: Instant,
    is_woken: bool,
}

/// The state of a lock's waiters, as seen by its watcher task.
#[derive(Debug, PartialEq, Eq)]
enum Status {
    NoWaiters,
    /// A waiter hit a lock-delay, estimated to last this long from when the lock became free.
    Delayed(Duration),
    /// A waiter can be woken, and none is currently trying the lock.
    Wakeable,
    None,
}

impl Waiting {
    pub(crate) fn new(client: Arc<Client>) -> Self {
        let (queries, reads) =
            (Arc::new(Semaphore::new(MAX_BLOCKING_QUERIES)), Limiter::new(MAX_CONCURRENT_READS));
        Self { client, watches: Mutex::default(), queries, reads }
    }

    pub(crate) fn len(&self) -> usize {
        locked(&self.watches).values().map(|watch| watch.waiters.len()).sum()
    }

    pub(crate) fn contains(&self, name: &Name, id: ClaimId) -> bool {
        locked(&self.watches)
            .get(name)
            .is_some_and(|watch| watch.waiters.iter().any(|waiter| waiter.id == id))
    }

    /// Waits until a key that starts with `key` may have changed since `index`, and returns the next index.
    pub(crate) async fn prefix_changed(&self, key: &str, index: u64, max_wait: Duration) -> Result<u64> {
        if let Ok(_permit) = self.queries.try_acquire() {
            let wait = max_wait.min(QUERY_WAIT + clock::jitter(QUERY_JITTER));
            let (index, millis) = (index.to_string(), format!("{}ms", wait.as_millis()));
            // The separator folds all members and waiters into one name.
            let query = [("keys", ""), ("separator", "-"), ("index", &*index), ("wait", &*millis)];
            let reply =
                self.client.query(&["kv", key], &query, wait + wait / 8 + self.client.timeout).await?;
            // An agent that rejects the path sends no index.
            if reply.index > 0 {
                return Ok(reply.index);
            }
        }
        clock::sleep(POLL_INTERVAL + clock::jitter(POLL_INTERVAL)).await;
        Ok(0)
    }

    /// Records that a waiter found the lock held at `index`.
    pub(crate) fn busy(&self, name: &Name, id: ClaimId, index: u64) {
        let mut watches = locked(&self.watches);
        let watch = watches.entry(name.clone()).or_default();
        watch.seen = watch.seen.max(index);
        watch.waiter(id).finish_attempt();
    }

    /// Records that a waiter hit a lock-delay, estimated to last for `delay`.
    pub(crate) fn delayed(&self, name: &Name, id: ClaimId, delay: Duration) {
        let mut watches = locked(&self.watches);
        let watch = watches.entry(name.clone()).or_default();
        watch.waiter(id).finish_attempt();
        watch.delayed = Some(delay);
        watch.notify.notify_one();
    }

    /// Records that a claim took the lock at `index`.
    pub(crate) fn granted(&self, name: &Name, id: ClaimId, index: u64) {
        let mut watches = locked(&self.watches);
        if let Some(watch) = watches.get_mut(name) {
            watch.seen = watch.seen.max(index);
            watch.leave(id);
        }
    }

    pub(crate) fn forget(&self, name: &Name, id: ClaimId) {
        let mut watches = locked(&self.watches);
        let Some(watch) = watches.get_mut(name) else { return };
        watch.leave(id);
        if watch.waiters.is_empty() && !watch.has_watcher {
            watches.remove(name);
        }
    }

    /// Waits until the claim should try again.
    pub(crate) async fn wait_for_grant(self: &Arc<Self>, name: &Name, id: ClaimId, key: String) {
        let listening = {
            let mut watches = locked(&self.watches);
            let watch = watches.entry(name.clone()).or_default();
            let waiter = watch.waiter(id);
            waiter.listeners += 1;
            let notify = waiter.notify.clone();
            if watch.late_holder.take_if(|holder| *holder == id).is_some() {
                notify.notify_one();
            }
            if !std::mem::replace(&mut watch.has_watcher, true) {
                let watcher = Watcher { waiting: self.clone(), name: name.clone(), key, seen: watch.seen };
                spawn_boxed(&self.client.runtime, watcher.run(watch.notify.clone()));
            }
            watch.notify.notify_one();
            Listening { waiting: self, name, id, notify }
        };
        listening.notify.notified().await;
    }

    /// Wakes the oldest waiter that has not been woken yet.
    fn wake_next(&self, name: &Name) {
        let mut watches = locked(&self.watches);
        let Some(watch) = watches.get_mut(name) else { return };
        let mut waiters = watch.waiters.iter_mut().filter(|waiter| waiter.listeners > 0);
        if let Some(waiter) = waiters.find(|waiter| !waiter.is_woken) {
            waiter.is_woken = true;
            waiter.notify.notify_one();
            return;
        }
        // All have been woken and the lock is still free. Start again from the front.
        for waiter in &mut watch.waiters {
            waiter.is_woken = false;
        }
    }

    /// Wakes a waiter for which a late request has taken the lock.
    fn wake_holder(&self, name: &Name, id: ClaimId) {
        let mut watches = locked(&self.watches);
        let Some(watch) = watches.get_mut(name) else { return };
        match watch.waiters.iter().find(|waiter| waiter.id == id) {
            Some(waiter) if waiter.listeners > 0 => waiter.notify.notify_one(),
            // The end of its attempt would discard a notification.
            Some(_) => watch.late_holder = Some(id),
            None => {}
        }
    }

    /// Wakes every waiter during an outage, so that each can apply its own retry policy.
    fn wake_all(&self, name: &Name) {
        if let Some(watch) = locked(&self.watches).get_mut(name) {
            for waiter in &mut watch.waiters {
                waiter.notify.notify_one();
            }
        }
    }

    /// `index` is that of the caller's latest read.
    fn status(&self, name: &Name, index: u64) -> Status {
        let mut watches = locked(&self.watches);
        let Some(watch) = watches.get_mut(name) else { return Status::NoWaiters };
        let now = clock::now();
        watch.waiters.retain(|waiter| waiter.listeners > 0 || now.since(waiter.last_active) < WAITER_TIMEOUT);
        if watch.waiters.is_empty() {
            watches.remove(name);
            return Status::NoWaiters;
        }
        if let Some(delay) = watch.delayed.take() {
            return Status::Delayed(delay);
        }
        // A waiter has seen a newer state, which the query is about to report.
        let is_stale = watch.seen > index;
        let is_trying = watch.waiters.iter().any(|waiter| waiter.is_woken);
        let is_listening = watch.waiters.iter().any(|waiter| waiter.listeners > 0);
        if is_stale || is_trying || !is_listening { Status::None } else { Status::Wakeable }
    }
}

impl Watch {
    /// Finds a claim's waiter, or appends a new one.
    fn waiter(&mut self, id: ClaimId) -> &mut Waiter {
        let at = self.waiters.iter().position(|waiter| waiter.id == id).unwrap_or_else(|| {
            self.waiters.push_back(Waiter {
                id,
                notify: Arc::default(),
                listeners: 0,
                last_active: clock::now(),
                is_woken: false,
            });
            self.waiters.len() - 1
        });
        &mut self.waiters[at]
    }

    fn leave(&mut self, id: ClaimId) {
        let Some(at) = self.waiters.iter().position(|waiter| waiter.id == id) else { return };
        drop(self.waiters.remove(at));
        // If this waiter had been woken, the next one must be.
        self.notify.notify_one();
    }
}

impl Waiter {
    /// Resets the waiter after it has tried the lock.
    fn finish_attempt(&mut self) {
        self.last_active = clock::now();
        self.notify = Arc::default();
        self.is_woken = false;
    }
}

/// Counts as a listener of a waiter until dropped.
struct Listening<'a> {
    waiting: &'a Waiting,
    name: &'a Name,
    id: ClaimId,
    notify: Arc<Notify>,
}

impl Drop for Listening<'_> {
    fn drop(&mut self) {
        let mut watches = locked(&self.waiting.watches);
        let Some(watch) = watches.get_mut(self.name) else { return };
        if let Some(waiter) = watch.waiters.iter_mut().find(|waiter| waiter.id == self.id) {
            waiter.listeners = waiter.listeners.saturating_sub(1);
            waiter.last_active = clock::now();
        }
    }
}

/// The last observed state of a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LastSeen {
    Unknown,
    Held,
    /// Already free at the first read.
    Free,
    FreeSince(Instant),
}

impl LastSeen {
    fn updated(self, is_held: bool) -> Self {
        match self {
            _ if is_held => Self::Held,
            Self::Free | Self::FreeSince(_) => self,
            Self::Unknown => Self::Free,
            Self::Held => Self::FreeSince(clock::now()),
        }
    }
}

/// A non-blocking read, subject to the limiter.
///
/// # Errors
/// See [`Client::query`]. Also `Unavailable` if no read gets a reply within the timeout.
async fn read_now(
    limiter: &Limiter,
    client: &Client,
    path: &[&str],
    query: &[(&str, &str)],
) -> Result<Reply> {
    let timed_out = || Error::unavailable("reads of locks are getting no reply").on_store(&client.location);
    let _permit = limiter.permit(client.timeout).await.ok_or_else(timed_out)?;
    let reply = client.query(path, query, client.timeout).await;
    if reply.is_ok() {
        limiter.record_reply();
    }
    reply
}

type Reading = Pin<Box<dyn Future<Output = Result<(Option<Entry>, u64)>> + Send>>;

/// The task that watches one lock and wakes its waiters.
struct Watcher {
    waiting: Arc<Waiting>,
    name: Name,
    key: String,
    seen: u64,
}

impl Watcher {
    async fn run(self, notify: Arc<Notify>) {
        let mut seen = if self.seen == 0 { LastSeen::Unknown } else { LastSeen::Held };
        // During a lock-delay, only the timer wakes waiters.
        let (mut wake_at, mut is_delayed, mut has_woken) = (Instant::FAR, false, false);
        let mut doublings = 0;
        let (mut backoff, mut errors) = (MIN_BACKOFF, 0);
        let mut index = self.seen;
        let mut reading = self.read(index, Duration::ZERO);
        loop {
            tokio::select! {
                biased;
                reply = &mut reading => match reply {
                    Ok((entry, new_index)) => {
                        if let Some(holder) = entry.as_ref().and_then(Value::of) {
                            self.waiting.wake_holder(&self.name, holder.id);
                        }
                        let previous = seen;
                        let is_rewritten = entry.as_ref().is_some_and(|it| index > 0 && it.modify_index > index);
                        // If there is a queue, the waiters must wake to join it.
                        let is_held = entry.is_some_and(|it| it.session().is_some() && !has_queue(&it));
                        seen = seen.updated(is_held);
                        if seen == LastSeen::Held {
                            (wake_at, is_delayed, doublings) = (Instant::FAR, false, 0);
                        } else if seen != previous && !is_delayed {
                            wake_at = clock::now();
                        }
                        // An index that goes backwards has been reset, so start over.
                        index = if new_index < index { 0 } else { new_index };
                        (backoff, errors) = (MIN_BACKOFF, 0);
                        // A woken waiter may have taken and released the lock between two reads that show it
                        // free.
                        let has_changed = seen != previous || is_rewritten || std::mem::take(&mut has_woken);
                        let pause = if has_changed { Duration::ZERO } else { NO_CHANGE_PAUSE };
                        reading = self.read(index, pause);
                    }
                    Err(error) => {
                        tracing::debug!(lock = %self.name, %error, "could not watch a lock in Consul");
                        (seen, wake_at, index, is_delayed) = (LastSeen::Unknown, Instant::FAR, 0, false);
                        errors += 1;
                        if errors >= OUTAGE_ERRORS {
                            self.waiting.wake_all(&self.name);
                        } else {
                            self.waiting.wake_next(&self.name);
                        }
                        reading = self.read(0, backoff.saturating_add(clock::jitter(backoff)));
                        backoff = (backoff * 2).min(MAX_BACKOFF);
                    }
                },
                () = clock::sleep_until(wake_at) => {
                    self.waiting.wake_next(&self.name);
                    has_woken = true;
                    wake_at = clock::now().plus(WAKE_NEXT_AFTER);
                }
                () = notify.notified() => {}
            }
            match (self.waiting.status(&self.name, index), seen) {
                (Status::NoWaiters, _) => return,
                (Status::Delayed(delay), _) => {
                    (wake_at, is_delayed) = (lock_delay_retry_at(seen, delay, doublings), true);
                    doublings = (doublings + 1).min(MAX_DOUBLINGS);
                }
                (Status::Wakeable, LastSeen::Free | LastSeen::FreeSince(_)) if !is_delayed => {
                    wake_at = wake_at.min(clock::now());
                }
                _ => {}
            }
        }
    }

    /// Reads the key once it has changed since `index`.
    fn read(&self, index: u64, pause: Duration) -> Reading {
        let (client, key) = (self.waiting.client.clone(), self.key.clone());
        let (queries, reads) = (self.waiting.queries.clone(), self.waiting.reads.clone());
        Box::pin(async move {
            if !pause.is_zero() {
                clock::sleep(pause).await;
            }
            let path = ["kv", &key];
            if index == 0 {
                let reply = read_now(&reads, &client, &path, &[("consistent", "")]).await?;
                return parse_reply(&client, &key, reply).await;
            }
            let Ok(permit) = queries.try_acquire() else {
                clock::sleep(POLL_INTERVAL + clock::jitter(POLL_INTERVAL)).await;
                return parse_reply(&client, &key, read_now(&reads, &client, &path, &[]).await?).await;
            };
            let wait = QUERY_WAIT + clock::jitter(QUERY_JITTER);
            let query = [("index", &*index.to_string()), ("wait", &*format!("{}ms", wait.as_millis()))];
            // The server adds up to a sixteenth as jitter.
            let timeout = wait + wait / 8 + client.timeout;
            let reply = client.query(&path, &query, timeout).await?;
            drop(permit);
            parse_reply(&client, &key, reply).await
        })
    }
}

/// When to retry during a lock-delay: at its estimated end, or earlier in case it is shorter.
fn lock_delay_retry_at(seen: LastSeen, delay: Duration, doublings: u32) -> Instant {
    let (now, jitter) = (clock::now(), clock::jitter(NO_CHANGE_PAUSE));
    let soon = now.plus(LOCK_DELAY_RETRY).plus(jitter);
    let LastSeen::FreeSince(since) = seen else { return soon };
    let delay_end = since.plus(delay).plus(jitter);
    if delay_end > now {
        delay_end.min(now.plus(LOCK_DELAY_RETRY * 2_u32.pow(doublings)).plus(jitter))
    } else {
        soon
    }
}

/// Extracts the key and the index from a reply, or polls by transaction if the agent rejected the path.
async fn parse_reply(client: &Client, key: &str, reply: Reply) -> Result<(Option<Entry>, u64)> {
    if reply.is_path_rejected() {
        clock::sleep(POLL_INTERVAL + clock::jitter(POLL_INTERVAL)).await;
        let entry = client.entry(key, client.timeout).await?;
        let index = entry.as_ref().map_or(u64::MAX, |entry| entry.modify_index);
        return Ok((entry, index));
    }
    if reply.status == StatusCode::NOT_FOUND {
        return Ok((None, reply.index.max(1)));
    }
    Ok((reply.json::<Vec<Entry>>()?.pop(), reply.index.max(1)))
}
