//! Lets the waiters for a lock time out in cohorts, which share their wake-ups and their withdrawal request.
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

const MIN_SLEEPERS: usize = 32;
const COHORT_SIZE: usize = 10;
pub(crate) const MAX_COHORT_DELAY: Duration = Duration::from_millis(20);

/// The sleeping waiters of one `Locks`.
#[derive(Debug)]
pub(crate) struct Cohorts {
    clock: Clock,
    runtime: Handle,
    /// Each schedule has a task, which removes it once it is empty.
    schedules: Mutex<HashMap<Name, Schedule>>,
    next_number: AtomicU64,
}

/// A waiter's limit, and a number that makes the key unique.
type Key = (Instant, u64);
/// Each is sent the time at which it is woken.
type Sleepers = BTreeMap<Key, oneshot::Sender<Instant>>;

#[derive(Debug, Default)]
struct Schedule {
    sleepers: Sleepers,
    /// Until when the task sleeps, once it has started.
    planned: Option<Instant>,
    /// Wakes the task before that.
    changed: Arc<Notify>,
}

impl Schedule {
    /// When the next cohort is complete. `None` if nobody sleeps.
    fn due(&self) -> Option<Instant> {
        let size = if self.sleepers.len() >= MIN_SLEEPERS { COHORT_SIZE } else { 1 };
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

impl Cohorts {
    pub(super) fn new(clock: Clock, runtime: Handle) -> Arc<Self> {
        Arc::new(Self { clock, runtime, schedules: Mutex::default(), next_number: AtomicU64::new(0) })
    }

    /// Sleeps until `limit`, and then until the caller's cohort wakes. Returns the length of that second sleep.
    pub(crate) async fn sleep_until(self: &Arc<Self>, name: &Name, limit: Instant) -> Duration {
        let (sender, woken) = oneshot::channel();
        let _sleeper = self.insert(name, limit, sender);
        // Each waiter has its own timer, so that none depends on the keeper's thread or on another waiter's polls.
        if let Some(Ok(at)) = self.clock.timeout_at(limit.plus(MAX_COHORT_DELAY), shielded(woken)).await {
            return at.since(limit).min(MAX_COHORT_DELAY);
        }
        self.wake_overdue(name);
        MAX_COHORT_DELAY
    }

    /// Whether this lock's sleepers wait for their cohorts.
    pub(crate) fn has_cohorts(&self, name: &Name) -> bool {
        locked(&self.schedules).get(name).is_some_and(|schedule| schedule.sleepers.len() >= MIN_SLEEPERS)
    }

    fn insert<'a>(
        self: &'a Arc<Self>,
        name: &'a Name,
        limit: Instant,
        sender: oneshot::Sender<Instant>,
    ) -> Sleeper<'a> {
        let key = (limit, self.next_number.fetch_add(1, Ordering::Relaxed));
        let mut schedules = locked(&self.schedules);
        let is_new = !schedules.contains_key(name);
        schedules.entry(name.clone()).or_default().change(|sleepers| sleepers.insert(key, sender));
        drop(schedules);
        if is_new {
            spawn_boxed(&self.runtime, self.clone().wake_cohorts(name.clone()));
        }
        Sleeper { cohorts: self, name, key }
    }

    async fn wake_cohorts(self: Arc<Self>, name: Name) {
        while let Some((due, changed)) = self.plan(&name) {
            if due <= self.clock.now() {
                self.wake_overdue(&name);
            } else {
                self.clock.timeout_at(due, changed.notified()).await;
            }
        }
    }

    /// Returns what the schedule's task waits for, or removes an empty schedule.
    fn plan(&self, name: &Name) -> Option<(Instant, Arc<Notify>)> {
        let mut schedules = locked(&self.schedules);
        let schedule = schedules.get_mut(name)?;
        schedule.planned = schedule.due();
        let plan = schedule.planned.map(|due| (due, schedule.changed.clone()));
        if plan.is_none() {
            schedules.remove(name);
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
        locked(&self.schedules).get_mut(name).map(|schedule| schedule.change(change))
    }
}

/// Removes its entry when the sleep ends or is cancelled.
struct Sleeper<'a> {
    cohorts: &'a Cohorts,
    name: &'a Name,
    key: Key,
}

impl Drop for Sleeper<'_> {
    fn drop(&mut self) {
        self.cohorts.change(self.name, |sleepers| sleepers.remove(&self.key));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn cancelled_sleepers_leave_no_entry_and_no_task() {
        let (cohorts, name) = (Cohorts::new(Clock::default(), Handle::current()), Name::new("a").unwrap());
        let limit = cohorts.clock.now().plus(Duration::from_secs(3600));
        let mut sleepers: Vec<_> = (0..40).map(|_| Box::pin(cohorts.sleep_until(&name, limit))).collect();
        assert!(sleepers.iter_mut().all(|sleeper| sleeper.now_or_never().is_none()));
        tokio::task::yield_now().await;
        assert_eq!(Arc::strong_count(&cohorts), 2);
        drop(sleepers);
        tokio::task::yield_now().await;
        assert_eq!((Arc::strong_count(&cohorts), locked(&cohorts.schedules).len()), (1, 0));
    }
}
