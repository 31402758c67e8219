//! The reads and blocking queries with which waiters watch a lock.

use std::sync::Arc;
use std::time::Duration;

use reqwest::StatusCode;
use tokio::sync::Semaphore;

use crate::clock::{self, Instant};
use crate::stores::common::limiter::Limiter;
use crate::stores::consul::client::connection::{Client, Reply};
use crate::stores::consul::format::keys::has_queue;
use crate::stores::consul::format::line::{Line, Place};
use crate::stores::consul::format::messages::Entry;
use crate::types::{Error, Result};

/// How long a blocking query may block. A lost reply goes unnoticed for this long.
const QUERY_WAIT: Duration = Duration::from_secs(8);
/// Keeps the queries of many processes from ending at the same time.
const QUERY_JITTER: Duration = Duration::from_secs(4);
/// Each blocking query occupies a connection. Locks beyond this limit are polled instead.
const MAX_BLOCKING_QUERIES: usize = 32;
/// The limit on concurrent non-blocking reads: polls, and the burst when the agent comes back.
const MAX_CONCURRENT_READS: usize = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A lock's key and its line, at one index.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) lock: Option<Entry>,
    pub(super) line: Line,
    pub(super) index: u64,
    /// Whether no blocking query is available for the lock.
    pub(super) is_polled: bool,
}

impl Reading {
    /// The index is that of the newest entry.
    pub(super) fn of(lock_key: &str, entries: Vec<Entry>) -> Self {
        let line = Line::of(lock_key, &entries);
        let index = entries.iter().map(|entry| entry.modify_index).max().unwrap_or_default();
        Self { lock: entries.into_iter().find(|entry| entry.key == lock_key), line, index, is_polled: false }
    }

    /// Whether there is nothing to do but wait. If there is a queue, the waiters must wake to join it.
    pub(super) fn is_held(&self) -> bool {
        !self.line.has_queue && self.lock.as_ref().is_some_and(|it| it.session().is_some() && !has_queue(it))
    }
}

/// Sends the reads of one store's waiters, within their limits.
#[derive(Debug)]
pub(crate) struct Reader {
    client: Arc<Client>,
    queries: Semaphore,
    reads: Limiter,
}

impl Reader {
    pub(super) fn new(client: Arc<Client>) -> Self {
        Self {
            client,
            queries: Semaphore::new(MAX_BLOCKING_QUERIES),
            reads: Limiter::new(MAX_CONCURRENT_READS),
        }
    }

    /// Whether there is room for another blocking query.
    pub(super) fn can_block(&self) -> bool {
        self.queries.available_permits() > 0
    }

    /// Waits until a key that starts with `key` may have changed since `index`, and returns the next index.
    pub(crate) async fn prefix_changed(&self, key: &str, index: u64, max_wait: Duration) -> Result<u64> {
        // The separator folds all members and waiters into one name.
        let reply = self.block(key, &[("keys", ""), ("separator", "-")], index, max_wait).await?;
        // An agent that rejects the path sends no index.
        if let Some(reply) = reply.filter(|reply| reply.index > 0) {
            return Ok(reply.index);
        }
        pause_between_polls().await;
        Ok(0)
    }

    /// Waits until a place may have been deleted, but not beyond `until`.
    pub(super) async fn place_changed(&self, place: &Place, until: Instant) -> Result<()> {
        // If all waiters ahead have died, nothing changes. This wait then adds to the time that the lock is idle.
        let max_wait = QUERY_WAIT + clock::jitter(QUERY_JITTER / 2);
        let waiting = async {
            if self
                .block(&place.key, &[], place.modify_index, max_wait)
                .await?
                .is_none_or(|it| it.is_path_rejected())
            {
                pause_between_polls().await;
            }
            Ok(())
        };
        // The query's own limit would not do, because the server adds jitter to it.
        clock::timeout_at(until, waiting).await.unwrap_or(Ok(()))
    }

    /// Reads a lock once it has changed since `index`, or at once if that is 0.
    pub(super) async fn read(&self, key: &str, with_line: bool, index: u64) -> Result<Reading> {
        let scope = if with_line { &[("recurse", "")][..] } else { &[] };
        let (reply, is_polled) = if index == 0 {
            (self.read_now(key, &[scope, &[("consistent", "")]].concat()).await?, false)
        } else if let Some(reply) = self.block(key, scope, index, Duration::MAX).await? {
            (reply, false)
        } else {
            pause_between_polls().await;
            (self.read_now(key, scope).await?, true)
        };
        if reply.is_path_rejected() {
            // A waiter in line must leave it at once.
            if !with_line {
                pause_between_polls().await;
            }
            return self.read_by_transaction(key).await;
        }
        let entries = if reply.status == StatusCode::NOT_FOUND { Vec::new() } else { reply.json()? };
        Ok(Reading { index: reply.index.max(1), is_polled, ..Reading::of(key, entries) })
    }

    async fn read_by_transaction(&self, key: &str) -> Result<Reading> {
        let lock = self.client.entry(key, self.client.timeout).await?;
        let index = lock.as_ref().map_or(u64::MAX, |entry| entry.modify_index);
        Ok(Reading { lock, line: Line::default(), index, is_polled: true })
    }

    /// Sends a blocking query. Returns `None` if there are too many already.
    async fn block(
        &self,
        key: &str,
        options: &[(&str, &str)],
        index: u64,
        max_wait: Duration,
    ) -> Result<Option<Reply>> {
        let Ok(_permit) = self.queries.try_acquire() else { return Ok(None) };
        let wait = max_wait.min(QUERY_WAIT + clock::jitter(QUERY_JITTER));
        let (index, millis) = (index.to_string(), format!("{}ms", wait.as_millis()));
        let query = [options, &[("index", &*index), ("wait", &*millis)]].concat();
        // The server adds up to a sixteenth as jitter.
        self.client.query(&["kv", key], &query, wait + wait / 8 + self.client.timeout).await.map(Some)
    }

    /// A non-blocking read, subject to the limiter.
    ///
    /// # Errors
    /// See [`Client::query`]. Also `Unavailable` if no read gets a reply within the timeout.
    async fn read_now(&self, key: &str, query: &[(&str, &str)]) -> Result<Reply> {
        let client = &self.client;
        let timed_out =
            || Error::unavailable("reads of locks are getting no reply").on_store(&client.location);
        let _permit = self.reads.permit(client.timeout).await.ok_or_else(timed_out)?;
        let reply = client.query(&["kv", key], query, client.timeout).await;
        if reply.is_ok() {
            self.reads.record_reply();
        }
        reply
    }
}

async fn pause_between_polls() {
    clock::sleep(POLL_INTERVAL + clock::jitter(POLL_INTERVAL)).await;
}
