//! Dedicated connections for `WAIT`, which blocks the connection it runs on.

use std::sync::{Arc, Mutex};

use tokio::sync::Semaphore;

use super::connection::Connection;
use crate::clock::task::locked;

/// Limits concurrent waits, and thus connections, so that a burst cannot exhaust the server's `maxclients`.
pub(super) const MAX_WAITS: usize = 16;

/// A pool of idle connections. All go to the same server as the command connection of the stored generation.
#[derive(Debug)]
pub(super) struct ReplicaWaits {
    idle: Mutex<(u64, Vec<Arc<Connection>>)>,
    pub(super) permits: Semaphore,
}

impl Default for ReplicaWaits {
    fn default() -> Self {
        Self { idle: Mutex::default(), permits: Semaphore::new(MAX_WAITS) }
    }
}

impl ReplicaWaits {
    pub(super) fn take(&self, generation: u64) -> Option<Arc<Connection>> {
        let mut idle = locked(&self.idle);
        if idle.0 != generation {
            *idle = (generation, Vec::new());
        }
        idle.1.retain(|connection| connection.is_open());
        idle.1.pop()
    }

    pub(super) fn put(&self, generation: u64, connection: Arc<Connection>) {
        let mut idle = locked(&self.idle);
        if idle.0 == generation {
            idle.1.push(connection);
        }
    }
}
