//! Lines in which requests wait their turn: so many are under way at a time.

use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock::{self, Instant};

/// One line. What waits in it is not the store's slowness: it is borne as long as the line moves.
#[derive(Clone, Debug)]
pub(super) struct Line {
    places: Arc<Semaphore>,
    /// When a request was answered last.
    moved: Arc<Mutex<Instant>>,
}

impl Line {
    /// A line of which so many are served at a time.
    pub(super) fn new(at_a_time: usize) -> Self {
        Self { places: Arc::new(Semaphore::new(at_a_time)), moved: Arc::new(Mutex::new(clock::now())) }
    }

    fn latest(&self) -> MutexGuard<'_, Instant> {
        self.moved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A request was answered.
    pub(super) fn moves(&self) {
        *self.latest() = clock::now();
    }

    /// Waits for a turn; `None` if none comes and no request at all is answered for so long.
    pub(super) async fn turn(&self, most: Duration) -> Option<OwnedSemaphorePermit> {
        self.borne(most, self.places.clone().acquire_owned()).await?.ok()
    }

    /// Waits for what those in the line do; `None` if it does not come and no request at all is answered for so long.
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
