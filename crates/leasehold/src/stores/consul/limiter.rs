//! Limits the number of concurrent requests.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock::task::locked;
use crate::clock::{self, Instant};

/// Time spent queued here does not mean that Consul is slow, so waits time out only when replies stop.
#[derive(Clone, Debug)]
pub(super) struct Limiter {
    permits: Arc<Semaphore>,
    last_reply: Arc<Mutex<Instant>>,
}

impl Limiter {
    pub(super) fn new(limit: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(limit)), last_reply: Arc::new(Mutex::new(clock::now())) }
    }

    pub(super) fn record_reply(&self) {
        *locked(&self.last_reply) = clock::now();
    }

    /// Waits for a permit. Returns `None` if no request gets a reply for `timeout`.
    pub(super) async fn permit(&self, timeout: Duration) -> Option<OwnedSemaphorePermit> {
        self.unless_stalled(timeout, self.permits.clone().acquire_owned()).await?.ok()
    }

    /// Awaits work that depends on queued requests. Returns `None` if no request gets a reply for `timeout`.
    pub(super) async fn unless_stalled<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut work = pin!(work);
        loop {
            let output = clock::timeout_at(clock::now().plus(timeout), work.as_mut()).await;
            if output.is_some() || clock::now().since(*locked(&self.last_reply)) >= timeout {
                return output;
            }
        }
    }
}
