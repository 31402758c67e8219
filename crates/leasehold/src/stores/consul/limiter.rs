//! Limits the number of concurrent requests.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock::{self, Instant};

/// Time spent queued here does not mean that Consul is slow, so waits time out only when replies stop.
#[derive(Clone, Debug)]
pub(super) struct Line {
    places: Arc<Semaphore>,
    moved: Arc<Mutex<Instant>>,
}

impl Line {
    pub(super) fn new(at_a_time: usize) -> Self {
        Self { places: Arc::new(Semaphore::new(at_a_time)), moved: Arc::new(Mutex::new(clock::now())) }
    }

    fn latest(&self) -> MutexGuard<'_, Instant> {
        self.moved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn moves(&self) {
        *self.latest() = clock::now();
    }

    /// Waits for a permit. Returns `None` if no request gets a reply for `most`.
    pub(super) async fn turn(&self, most: Duration) -> Option<OwnedSemaphorePermit> {
        self.borne(most, self.places.clone().acquire_owned()).await?.ok()
    }

    /// Awaits work that depends on queued requests. Returns `None` if no request gets a reply for `most`.
    pub(super) async fn borne<T>(&self, most: Duration, wait: impl Future<Output = T>) -> Option<T> {
        let mut wait = pin!(wait);
        loop {
            let over = clock::timeout_at(clock::now().plus(most), wait.as_mut()).await;
            if over.is_some() || clock::now().since(*self.latest()) >= most {
                return over;
            }
        }
    }
}
