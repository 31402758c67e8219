//! The requests of a job that holds its lock, repeated while the store is away.

use std::sync::Arc;
use std::time::Duration;

use crate::api::guard::Guard;
use crate::clock::task::shielded;
use crate::clock::{Clock, Instant};
use crate::keeper::held_lock::HeldLock;
use crate::store::Store;
use crate::store::lease::Loss;
use crate::types::{Error, FencingToken, Held, Name, Renewal, Result};

/// Stable, because users filter their logs by it.
pub(crate) const LOG_TARGET: &str = "leasehold::once";
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// What a job's requests need of its guard. It does not keep the lock.
#[derive(Clone, Debug)]
pub(crate) struct Job {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) lock: Arc<HeldLock>,
    pub(crate) token: FencingToken,
}

impl Job {
    pub(crate) fn of(guard: &Guard) -> Self {
        let store = guard.keeper().store().clone();
        Self { store, lock: guard.held_lock().clone(), token: guard.fencing_token() }
    }

    pub(crate) fn name(&self) -> &Name {
        &self.lock.held.name
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.lock.clock
    }

    pub(crate) fn located(&self, error: Error) -> Error {
        error.on_store(&self.store.location()).for_name(self.name())
    }

    /// Asks the store whether this hold still has the lock. If so, no run that was read before is a successor.
    pub(crate) async fn is_still_holder(&self) -> Result<bool> {
        // There is no interval once the hold is lost, passed on or given up.
        let is_kept = || self.lock.interval(self.token).is_some();
        if !is_kept() {
            return Ok(false);
        }
        let held = [Held { extend: None, ..self.lock.held.clone() }];
        let reply =
            self.store.renew(&held).await.pop().filter(|it| Loss::in_reply(it).is_none()).transpose()?;
        // The store does not see a hand-off within the process.
        Ok(matches!(reply, Some(Renewal::Renewed(_))) && is_kept())
    }

    /// Repeats a request until the deadline, while its error `may_pass`.
    pub(crate) async fn retry<T, F: Future<Output = Result<T>>>(
        &self,
        deadline: Instant,
        may_pass: fn(&Error) -> bool,
        request: impl Fn() -> F,
    ) -> Result<T> {
        let clock = self.clock();
        while clock.now() < deadline {
            match shielded(clock.timeout_at(deadline, Box::pin(request()))).await {
                Some(Err(error)) if may_pass(&error) && clock.now().plus(RETRY_INTERVAL) < deadline => {}
                Some(reply) => return reply,
                None => break,
            }
            clock.sleep(RETRY_INTERVAL).await;
        }
        Err(self.located(Error::unknown("the store did not answer in time")))
    }
}
