//! The options of a mutex.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::acquire::retry::Retry;
use crate::acquire::waiting::Watcher;
use crate::store::lease::DEFAULT_TTL;
use crate::types::{Fairness, Owner, Replication};

/// How long a waiter with an owner waits before it looks for a deadlock.
const DEFAULT_DEADLOCK_AFTER: Duration = Duration::from_secs(1);
/// How long a waiter waits before it says why.
const DEFAULT_TELL_AFTER: Duration = Duration::from_secs(10);

/// How a lock is taken and held.
#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) ttl: Duration,
    pub(super) renew: bool,
    pub(super) max_hold: Option<Duration>,
    pub(super) label: Option<String>,
    pub(super) metadata: BTreeMap<String, String>,
    pub(super) retry: Retry,
    pub(super) max_wait: Option<Duration>,
    pub(super) wait_for_store: bool,
    pub(super) max_queue: Option<u32>,
    pub(super) watcher: Option<Watcher>,
    pub(super) owner: Option<Owner>,
    pub(super) deadlock_after: Duration,
    pub(super) tell_after: Duration,
    pub(super) fairness: Fairness,
    /// And whether they are required.
    pub(super) replicas: Option<(Replication, bool)>,
}

impl Settings {
    /// Waits for so many replicas after each grant.
    pub(super) fn wait_for(&mut self, count: u32, timeout: Duration, is_required: bool) {
        let on_disk = self.replicas.is_some_and(|(wish, _)| wish.on_disk);
        self.replicas = Some((Replication::new(count, timeout).on_disk(on_disk), is_required));
    }
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            ttl: DEFAULT_TTL,
            renew: true,
            max_hold: None,
            label: None,
            metadata: BTreeMap::new(),
            retry: Retry::default(),
            max_wait: None,
            wait_for_store: false,
            max_queue: None,
            watcher: None,
            owner: None,
            deadlock_after: DEFAULT_DEADLOCK_AFTER,
            tell_after: DEFAULT_TELL_AFTER,
            fairness: Fairness::Fifo,
            replicas: None,
        }
    }
}
