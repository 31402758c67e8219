//! What a [`Connector`](crate::Connector) tells a store besides its URL.

#![allow(dead_code, reason = "only some stores read it")]

use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::types::Finding;

/// How many addresses `doctor` asks at a time.
const TURNS: usize = 8;

#[derive(Clone, Debug, Default)]
pub(crate) struct Setup {
    /// See [`Connector::defer_setup`](crate::Connector::defer_setup).
    pub(crate) is_deferred: bool,
    /// See [`Connector::setup_warnings`](crate::Connector::setup_warnings).
    pub(crate) warnings: Option<Sender<Finding>>,
    /// The TTL that `doctor` goes by, if it is not the default.
    pub(crate) ttl: Option<Duration>,
    /// Whether the store's findings should include its [server's id](Finding::server_id).
    pub(crate) is_in_quorum: bool,
    pub(crate) turns: Turns,
}

impl Setup {
    /// Passes a problem that was found while connecting to whoever asked for it.
    pub(crate) fn report(&self, warning: Finding) {
        drop(self.warnings.as_ref().map(|warnings| warnings.send(warning)));
    }
}

/// Limits how many addresses `doctor` asks at a time. The nodes of a ring or quorum share the limit.
#[derive(Clone, Debug)]
pub(crate) struct Turns(Arc<Semaphore>);

impl Default for Turns {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(TURNS)))
    }
}

impl Turns {
    /// Waits for a turn, which ends when the result is dropped.
    pub(crate) async fn take(&self) -> Option<SemaphorePermit<'_>> {
        self.0.acquire().await.ok()
    }
}
