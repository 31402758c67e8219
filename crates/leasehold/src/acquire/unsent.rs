//! A request that waits for its turn or for a connection. If its caller gives up meanwhile, it needs no release.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::store::Store;
use crate::types::{Claim, Error, Result};

/// Shared by the task that sends the request and by its caller. Only the first of them gets to decide.
#[derive(Clone, Default)]
pub(super) struct Unsent(Arc<AtomicBool>);

impl Unsent {
    /// Returns whether the request will never be sent.
    pub(super) fn recall(self) -> bool {
        self.decide()
    }

    /// Waits for a connection. Only after a success may the request be sent.
    pub(super) async fn prepare(self, store: &dyn Store, claim: &Claim) -> Result<()> {
        if !store.reachability(&claim.name).is_connected() {
            let unsent = |error: Error| if error.is_transient() { error.into_unavailable() } else { error };
            store.reconnect(&claim.name).await.map_err(unsent)?;
        }
        // Cancelling the task is not enough:
        // 1. the keeper's thread is polling it, which a cancellation does not interrupt;
        // 2. the caller recalls the request, and posts no release;
        // 3. the same poll sends the request, and the lock stays held until it expires.
        if !self.decide() {
            return Err(Error::unavailable("the call was cancelled"));
        }
        Ok(())
    }

    fn decide(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}
