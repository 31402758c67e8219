//! Reads the whole store again and again, and knows how far the last result can be trusted.

use std::convert::Infallible;
use std::time::Duration;

use hyper::body::Bytes;
use leasehold::clock;
use tokio::sync::watch;

use super::losses::Losses;
use super::metrics;
use super::snapshot::{Snapshot, read};
use crate::output::log;
use crate::output::text::escaped;

const READ_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct News {
    /// The store's URL and Redis prefix, without secrets. Metrics use only its scheme.
    pub(super) location: String,
    /// The last read that succeeded, however old it is.
    pub(super) last: Option<Snapshot>,
    pub(super) losses: Losses,
    /// Those of `last`, shared by all scrapes.
    metrics: Bytes,
    error: Option<String>,
    max_age: Duration,
}

impl News {
    pub(super) fn new(location: &str, interval: Duration) -> Self {
        let (location, max_age) = (escaped(location), interval + 2 * READ_TIMEOUT);
        Self { location, last: None, losses: Losses::default(), metrics: Bytes::new(), error: None, max_age }
    }

    pub(super) fn age(&self) -> Option<Duration> {
        self.last.as_ref().map(|last| clock::now().since(last.began))
    }

    /// The last read, or why it says nothing about the present.
    pub(super) fn current(&self) -> Result<&Snapshot, &str> {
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
                news.send_modify(|it| {
                    if let Some(before) = &it.last {
                        it.losses.compare(before, &snapshot);
                    }
                    (it.last, it.metrics, it.error) = (Some(snapshot), metrics, None);
                });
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
