//! Looks again for a claim that was released while one of its requests could still arrive.
//!
//! The tombstone stops that request, unless someone deletes it first. The claim would then be back on a shared
//! lease, which other claims keep alive, and block its lock for as long as the process works.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};

use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::types::{Error, Result};

/// From the release to the second look. A request that is even later has only the tombstone in its way.
const DELAY: Duration = Duration::from_secs(10);
const MAX_CONCURRENT: usize = 8;

/// What identifies each such claim to its store, and when it is due. In that order.
#[derive(Debug)]
pub(crate) struct SecondLooks<T>(Mutex<VecDeque<(Instant, T)>>);

impl<T> Default for SecondLooks<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: Clone> SecondLooks<T> {
    pub(crate) fn add(&self, claim: T) {
        let due = clock::now().plus(DELAY);
        locked(&self.0).push_back((due, claim));
    }

    pub(crate) fn is_empty(&self) -> bool {
        locked(&self.0).is_empty()
    }

    /// Calls `remove` for each claim that is due. One that meets an outage is due again later.
    pub(crate) async fn take_due<F: Future<Output = Result<()>>>(&self, remove: impl Fn(T) -> F) {
        let due: Vec<_> = {
            let (now, mut all) = (clock::now(), locked(&self.0));
            let count = all.iter().take_while(|(due, _)| *due <= now).count();
            all.drain(..count).map(|(_, claim)| claim).collect()
        };
        let look = |claim: T| {
            let removal = remove(claim.clone());
            async move {
                if removal.await.as_ref().is_err_and(Error::is_transient) {
                    self.add(claim);
                }
            }
        };
        stream::iter(due).for_each_concurrent(MAX_CONCURRENT, look).await;
    }
}
