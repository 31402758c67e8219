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

/// The time from the release to the second look. Only the tombstone stops a request that arrives even later.
const DELAY: Duration = Duration::from_secs(10);
const MAX_CONCURRENT: usize = 8;

/// Released claims to check again, with their due times, earliest first. `T` identifies a claim to its store.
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

    /// Calls `remove` for each claim that is due. After a transient error, the claim becomes due again later.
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
