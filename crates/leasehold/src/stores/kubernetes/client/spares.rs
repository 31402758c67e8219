//! Tells which requests have to connect first, and so get `connect_timeout` as extra time.
//!
//! The HTTP client does not say. But a connection serves one request at a time, so each complete reply leaves one
//! idle.

use std::sync::Mutex;
use std::time::Duration;

use crate::clock::task::locked;
use crate::clock::{self, Instant};

/// How long the HTTP client keeps an idle connection.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The idle connections.
#[derive(Debug)]
pub(crate) struct Spares {
    connect_timeout: Duration,
    idle_since: Mutex<Vec<Instant>>,
}

impl Spares {
    pub(crate) fn new(connect_timeout: Option<Duration>) -> Self {
        Self { connect_timeout: connect_timeout.unwrap_or_default(), idle_since: Mutex::default() }
    }

    /// Takes a connection for a request. Returns its extra time if there is none.
    pub(crate) fn take(&self) -> Duration {
        let (now, mut idle) = (clock::now(), locked(&self.idle_since));
        idle.retain(|since| now.since(*since) < IDLE_TIMEOUT);
        idle.pop().map_or(self.connect_timeout, |_| Duration::ZERO)
    }

    /// For a request whose reply is complete.
    pub(crate) fn put_back(&self) {
        locked(&self.idle_since).push(clock::now());
    }

    /// For a request that has failed, as the other connections probably have too.
    pub(crate) fn forget(&self) {
        locked(&self.idle_since).clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_without_an_idle_connection_gets_extra_time() {
        let spares = Spares::new(Some(Duration::from_secs(9)));
        let take = || spares.take().as_secs();
        assert_eq!(take(), 9);
        spares.put_back();
        assert_eq!([take(), take()], [0, 9]);
        spares.put_back();
        spares.forget();
        assert_eq!(take(), 9);
    }
}
