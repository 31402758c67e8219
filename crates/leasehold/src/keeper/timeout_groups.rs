//! Lets the waiters of a crowd time out in groups, which share their wake-ups and their withdrawal request.
//!
//! While 32 waiters for a lock sleep here, each sleeps past its limit until ten have reached theirs, but for 20 ms at
//! most. The delay uses up the waiter's overtime, and its entry in the store's queue counts towards other callers'
//! `max_queue`. So these are the same bounds within which Redis would otherwise gather the withdrawals.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

use crate::clock::collections::HashMap;
use crate::clock::task::{locked, shielded, spawn_boxed};
use crate::clock::{Clock, Instant};
use crate::types::Name;

const MIN_CROWD: usize = 32;
const GROUP_SIZE: usize = 10;
pub(crate) const MAX_GROUP_DELAY: Duration = Duration::from_millis(20);

/// The sleeping waiters of one `Locks`.
#[derive(Debug)]
pub(crate) struct TimeoutGroups {
    clock: Clock,
    runtime: Handle,
    /// Each crowd has a task, which removes it once it is empty.
    crowds: Mutex<HashMap<Name, Crowd>>,
    next_number: AtomicU64,
}

/// A waiter's limit, and a number that makes the key unique.
type Key = (Instant, u64);
/// Each is sent the time at which it is woken.
type Sleepers = BTreeMap<Key, oneshot::Sender<Instant>>;

#[derive(Debug, Default)]
struct Crowd {
    sleepers: Sleepers,
    /// Until when the task sleeps, once it has started.
    planned: Option<Instant>,
    /// Wakes the task before that.
    changed: Arc<Notify>,
}

impl Crowd {
    /// When the next group is complete. `None` if nobody sleeps.
    fn due(&self) -> Option<Instant> {
        let size = if self.sleepers.len() >= MIN_CROWD { GROUP_SIZE } else { 1 };
        self.sleepers.keys().nth(size - 1).map(|(limit, _)| *limit)
    }

    fn change<T>(&mut self, change: impl FnOnce(&mut Sleepers) -> T) -> T {
        let result = change(&mut self.sleepers);
        if self.planned.is_some_and(|planned| self.due().is_none_or(|due| due < planned)) {
            self.changed.notify_one();
        }
        result
    }
}

impl TimeoutGroups {
    pub(super) fn new(clock: Clock, runtime: Handle) -> Arc<Self> {
        Arc::new(Self { clock, runtime, crowds: Mutex::default(), next_number: AtomicU64::new(0) })
    }

    /// Sleeps until `limit`, and then until the caller's group wakes. Returns the length of that second sleep.
    pub(crate) async fn sleep_until(self: &Arc<Self>, name: &Name, limit: Instant) -> Duration {
        let (sender, woken) = oneshot::channel();
        let _sleeper = self.insert(name, limit, sender);
        // Each waiter has its own timer, so that none depends on the keeper's thread or on another waiter's polls.
        if let Some(Ok(at)) = self.clock.timeout_at(limit.plus(MAX_GROUP_DELAY), shielded(woken)).await {
            return at.since(limit).min(MAX_GROUP_DELAY);
        }
        self.wake_overdue(name);
        MAX_GROUP_DELAY
    }

    /// Whether this lock's sleepers wait for their groups.
    pub(crate) fn has_crowd(&self, name: &Name) -> bool {
        locked(&self.crowds).get(name).is_some_and(|crowd| crowd.sleepers.len() >= MIN_CROWD)
    }

    fn insert<'a>(
        self: &'a Arc<Self>,
        name: &'a Name,
        limit: Instant,
        sender: oneshot::Sender<Instant>,
    ) -> Sleeper<'a> {
        let key = (limit, self.next_number.fetch_add(1, Ordering::Relaxed));
        let mut crowds = locked(&self.crowds);
        let is_new = !crowds.contains_key(name);
        crowds.entry(name.clone()).or_default().change(|sleepers| sleepers.insert(key, sender));
        drop(crowds);
        if is_new {
            spawn_boxed(&self.runtime, self.clone().wake_groups(name.clone()));
        }
        Sleeper { groups: self, name, key }
    }

    async fn wake_groups(self: Arc<Self>, name: Name) {
        while let Some((due, changed)) = self.plan(&name) {
            if due <= self.clock.now() {
                self.wake_overdue(&name);
            } else {
                self.clock.timeout_at(due, changed.notified()).await;
            }
        }
    }

    /// Returns what the crowd's task waits for, or removes an empty crowd.
    fn plan(&self, name: &Name) -> Option<(Instant, Arc<Notify>)> {
        let mut crowds = locked(&self.crowds);
        let crowd = crowds.get_mut(name)?;
        crowd.planned = crowd.due();
        let plan = crowd.planned.map(|due| (due, crowd.changed.clone()));
        if plan.is_none() {
            crowds.remove(name);
        }
        plan
    }

    fn wake_overdue(&self, name: &Name) {
        let now = self.clock.now();
        let overdue = self.change(name, |sleepers| {
            let later = sleepers.split_off(&(now, u64::MAX));
            std::mem::replace(sleepers, later)
        });
        for (_, sender) in overdue.into_iter().flatten() {
            let _ = sender.send(now);
        }
    }

    /// Senders must be returned rather than used or dropped, because waking a caller runs user code.
    fn change<T>(&self, name: &Name, change: impl FnOnce(&mut Sleepers) -> T) -> Option<T> {
        locked(&self.crowds).get_mut(name).map(|crowd| crowd.change(change))
    }
}

/// Removes its entry when the sleep ends or is cancelled.
struct Sleeper<'a> {
    groups: &'a TimeoutGroups,
    name: &'a Name,
    key: Key,
}

impl Drop for Sleeper<'_> {
    fn drop(&mut self) {
        self.groups.change(self.name, |sleepers| sleepers.remove(&self.key));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn cancelled_sleepers_leave_no_entry_and_no_task() {
        let (groups, name) =
            (TimeoutGroups::new(Clock::default(), Handle::current()), Name::new("a").unwrap());
        let limit = groups.clock.now().plus(Duration::from_secs(3600));
        let mut sleepers: Vec<_> = (0..40).map(|_| Box::pin(groups.sleep_until(&name, limit))).collect();
        assert!(sleepers.iter_mut().all(|sleeper| sleeper.now_or_never().is_none()));
        tokio::task::yield_now().await;
        assert_eq!(Arc::strong_count(&groups), 2);
        drop(sleepers);
        tokio::task::yield_now().await;
        assert_eq!((Arc::strong_count(&groups), locked(&groups.crowds).len()), (1, 0));
    }
}
