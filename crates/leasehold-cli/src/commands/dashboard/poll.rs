//! Reads the whole store again and again, and knows how far the last result can be trusted.

use std::cmp::Reverse;
use std::convert::Infallible;
use std::time::Duration;

use hyper::body::Bytes;
use leasehold::clock::{self, Instant};
use leasehold::once::JobList;
use leasehold::{LockView, Result};
use tokio::sync::watch;

use super::metrics;
use crate::inspect::pattern::Pattern;
use crate::inspect::{connect, omitted};
use crate::output::log;
use crate::output::text::escaped;

const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// A listing has no queues, so each costs a request. Only the longest are read.
const MAX_QUEUES: usize = 50;

/// One read of the store.
pub(super) struct Snapshot {
    pub(super) began: Instant,
    pub(super) jobs: JobList,
    /// The held locks, longest queue first.
    pub(super) locks: Vec<LockView>,
    pub(super) knows_waiters: bool,
    /// The kinds of locks that this store never lists.
    pub(super) omitted: Option<&'static str>,
}

pub(super) struct News {
    /// The store's URL, without secrets.
    pub(super) location: String,
    /// The last read that succeeded, however old it is.
    pub(super) last: Option<Snapshot>,
    /// Those of `last`, shared by all scrapes.
    metrics: Bytes,
    error: Option<String>,
    max_age: Duration,
}

impl News {
    pub(super) fn new(location: &str, interval: Duration) -> Self {
        let (location, max_age) = (escaped(location), interval + 2 * READ_TIMEOUT);
        Self { location, last: None, metrics: Bytes::new(), error: None, max_age }
    }

    pub(super) fn age(&self) -> Option<Duration> {
        self.last.as_ref().map(|last| clock::now().since(last.began))
    }

    /// The last read, or why it says nothing about the present.
    pub(super) fn current(&self) -> std::result::Result<&Snapshot, &str> {
        match (&self.error, &self.last) {
            (Some(error), _) => Err(error),
            (None, None) => Err("the first read has not finished"),
            // For example after the host has slept.
            _ if self.age() > Some(self.max_age) => Err("the next read is late"),
            (None, Some(last)) => Ok(last),
        }
    }

    pub(super) fn metrics(&self) -> Bytes {
        self.current().map_or_else(|_| metrics::render(&self.location, None), |_| self.metrics.clone())
    }
}

pub(super) async fn forever(store: &str, interval: Duration, news: &watch::Sender<News>) -> Infallible {
    let location = news.borrow().location.clone();
    loop {
        let result = match clock::timeout_at(clock::now().plus(READ_TIMEOUT), Box::pin(read(store))).await {
            Some(result) => result.map_err(|error| error.to_string()),
            None => Err(format!("a read took longer than {READ_TIMEOUT:?}")),
        };
        let was_down = news.borrow().error.is_some();
        match result {
            Ok(snapshot) => {
                let metrics = metrics::render(&location, Some(&snapshot));
                news.send_modify(|it| (it.last, it.metrics, it.error) = (Some(snapshot), metrics, None));
            }
            Err(error) => news.send_modify(|it| it.error = Some(error)),
        }
        match &news.borrow().error {
            Some(error) if !was_down => log(&format!("cannot read the store, trying again: {error}")),
            None if was_down => log("the store can be read again"),
            _ => {}
        }
        clock::sleep(interval).await;
    }
}

/// Each read connects, as a job would. An old connection could outlive its password, stay on a replaced server or
/// file, or miss that the server has begun to evict keys.
async fn read(url: &str) -> Result<Snapshot> {
    let began = clock::now();
    let store = &connect(url).await?;
    let jobs = store.jobs().await?;
    let listed = Pattern::new("".as_ref()).snapshot(store).await?.found;
    let mut locks: Vec<_> = listed.into_iter().map(|(_, lock)| lock).collect();
    locks.sort_by_key(|lock| Reverse(lock.waiters));
    for lock in locks.iter_mut().take(MAX_QUEUES).take_while(|lock| lock.waiters > 0) {
        *lock = store.show(lock.name.as_bytes()).await?;
    }
    locks.retain(|lock| lock.holder.is_some() || lock.waiters > 0);
    Ok(Snapshot {
        began,
        jobs,
        locks,
        knows_waiters: store.guarantees().knows_waiters,
        omitted: omitted(store),
    })
}
