//! What the refresh task has to do, and when it must wake for that.

use std::sync::Arc;

use tokio::sync::Notify;

use super::queue::Queue;
use super::unlisted::Unlisted;
use crate::clock::Instant;
use crate::types::{ClaimId, Name};

#[derive(Debug)]
pub(super) struct Agenda {
    /// When the task wakes by itself.
    pub(super) planned: Instant,
    pub(super) wake: Arc<Notify>,
    pub(super) unlisted: Unlisted,
    /// Grants that no waiter wants, and whose release has not started.
    new_orphans: Vec<(Name, ClaimId)>,
    /// How many are being released.
    releases: usize,
}

impl Default for Agenda {
    fn default() -> Self {
        let (wake, unlisted, new_orphans) = Default::default();
        Self { planned: Instant::FAR, wake, unlisted, new_orphans, releases: 0 }
    }
}

impl Agenda {
    /// Wakes the task if `due` is sooner than planned.
    pub(super) fn plan(&mut self, due: Instant) {
        if due < self.planned {
            self.planned = due;
            self.wake.notify_one();
        }
    }

    /// Has a lock's waiters refreshed at `due`, or sooner.
    pub(super) fn refresh_by(&mut self, queue: &mut Queue, due: Instant) {
        queue.due = queue.due.min(due);
        self.plan(queue.due);
    }

    /// Has a lock added to the index.
    pub(super) fn list_later(&mut self, name: &Name, now: Instant) {
        let due = self.unlisted.add(name, now);
        self.plan(due);
    }

    /// Has a grant released. The ledger must have agreed.
    pub(super) fn release(&mut self, name: &Name, id: ClaimId) {
        self.new_orphans.push((name.clone(), id));
        self.wake.notify_one();
    }

    /// The releases to start. Each must [end](Self::end_release).
    pub(super) fn begin_releases(&mut self) -> Vec<(Name, ClaimId)> {
        self.releases += self.new_orphans.len();
        std::mem::take(&mut self.new_orphans)
    }

    pub(super) fn end_release(&mut self) {
        self.releases -= 1;
        self.wake.notify_one();
    }

    /// The number of grants that are yet to be released.
    pub(super) fn orphans(&self) -> usize {
        self.new_orphans.len() + self.releases
    }
}
