//! Limits the number of concurrent requests.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::types::{Error, Name, Result};

/// Time spent queued here does not mean that the server is slow, so waits time out only when replies stop.
#[derive(Clone, Debug)]
pub(crate) struct Limiter {
    permits: Arc<Semaphore>,
    last_reply: Arc<Mutex<Instant>>,
}

impl Limiter {
    pub(crate) fn new(limit: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(limit)), last_reply: Arc::new(Mutex::new(clock::now())) }
    }

    pub(crate) fn record_reply(&self) {
        *locked(&self.last_reply) = clock::now();
    }

    pub(crate) fn has_reply_since(&self, time: Instant) -> bool {
        *locked(&self.last_reply) > time
    }

    /// Waits for a permit. Returns `None` if no request gets a reply for `timeout`.
    pub(crate) async fn permit(&self, timeout: Duration) -> Option<OwnedSemaphorePermit> {
        self.unless_stalled(timeout, self.permits.clone().acquire_owned()).await?.ok()
    }

    /// Awaits work that depends on queued requests. Returns `None` if no request gets a reply for `timeout`.
    pub(crate) async fn unless_stalled<T>(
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

/// A limit for each lock. A rush on one lock then waits in the client, where renewals and other locks pass it.
#[derive(Debug)]
pub(crate) struct LimitPerLock {
    limit: usize,
    /// The limiter of each lock that has calls, and their number.
    locks: Mutex<HashMap<Name, (Limiter, usize)>>,
}

impl LimitPerLock {
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, locks: Mutex::default() }
    }

    pub(crate) fn enter<'a>(&'a self, name: &'a Name) -> LimitedCall<'a> {
        let mut locks = locked(&self.locks);
        let (limiter, calls) = locks.entry(name.clone()).or_insert_with(|| (Limiter::new(self.limit), 0));
        *calls += 1;
        LimitedCall { limits: self, name, limiter: limiter.clone(), is_over_limit: *calls > self.limit }
    }
}

/// Counts as one of its lock's calls until it is dropped.
pub(crate) struct LimitedCall<'a> {
    limits: &'a LimitPerLock,
    name: &'a Name,
    limiter: Limiter,
    pub(crate) is_over_limit: bool,
}

impl LimitedCall<'_> {
    pub(crate) fn limiter(&self) -> &Limiter {
        &self.limiter
    }

    /// Runs `work` once it has a permit.
    ///
    /// # Errors
    /// Those of `work`, or `Unavailable` if no call ahead gets a reply for `timeout`.
    pub(crate) fn in_turn<T, F: Future<Output = Result<T>>>(
        &self,
        timeout: Duration,
        work: F,
    ) -> impl Future<Output = Result<T>> + use<T, F> {
        let (limiter, work) = (self.limiter.clone(), Box::pin(work));
        async move {
            let stalled =
                || Error::unavailable("requests for this lock are getting no reply").without_reply();
            let _permit = limiter.permit(timeout).await.ok_or_else(stalled)?;
            let reply = work.await;
            if !reply.as_ref().is_err_and(Error::is_transient) {
                limiter.record_reply();
            }
            reply
        }
    }
}

impl Drop for LimitedCall<'_> {
    fn drop(&mut self) {
        let mut locks = locked(&self.limits.locks);
        match locks.get_mut(self.name) {
            Some((_, calls @ 2..)) => *calls -= 1,
            _ => drop(locks.remove(self.name)),
        }
    }
}
