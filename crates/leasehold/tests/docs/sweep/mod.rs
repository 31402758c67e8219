//! Runs an example through the events of the setting where readers paste it, in simulated time, and counts its writes.
//!
//! An example gets a process and a [`Ledger`], and returns whether it reported success. The caller of a sweep lists the
//! events that the example does not survive, and the sweep fails unless that list is exact.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod controls;
mod handler;
mod job;
mod leader;
mod settings;

use std::collections::BTreeSet;
use std::time::Duration;

use leasehold::testing::{Fault, Verb, World};
use leasehold::{Guard, Locks, NoneIfBusy};
use tokio::runtime::{Builder, Runtime};

pub(crate) use self::handler::handler;
pub(crate) use self::job::{BUSY_TIME, job};
pub(crate) use self::leader::leader;
use crate::ledger::{Ledger, READ_TIME, WRITE_TIME};

/// Into how many parts a cancellation divides the work.
const STEPS: u32 = 8;
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    Nothing,
    /// The caller is cancelled while its work runs.
    HangUp,
    /// The same, and then the runtime drops its tasks, because `main` returns without calling `close`.
    Shutdown,
    /// The caller is cancelled while it waits for the lock.
    HangUpInQueue,
    /// A leader is told to stop.
    Sigterm,
    Busy,
    /// The store is unreachable, and two callers arrive at once.
    Down,
    WorkFails,
    WorkPanics,
    /// The lock is taken away before the write is sent. After that, only a fence would help.
    Loss,
    /// The release fails, as does its immediate retry.
    ReleaseFails,
}

impl Event {
    /// The times after the start at which to try the event.
    fn instants(self) -> Vec<Duration> {
        if !matches!(self, Self::HangUp | Self::Shutdown | Self::Sigterm) {
            return vec![READ_TIME / 2];
        }
        (0..=STEPS).map(|step| (READ_TIME + WRITE_TIME) * step / STEPS).collect()
    }
}

/// One run of an example, in a world of its own.
struct Scene<'a> {
    event: Event,
    at: Duration,
    /// The name of the example's lock.
    lock: &'a str,
    world: World,
    replicas: [Locks; 2],
    /// The process of the clients and of a rival holder.
    outside: Locks,
    ledger: Ledger,
}

impl<'a> Scene<'a> {
    fn new(event: Event, at: Duration, lock: &'a str) -> Self {
        let world = World::new();
        let (replicas, outside) = ([world.locks(), world.locks()], world.locks());
        let ledger = Ledger::new(outside.clone());
        Self { event, at, lock, world, replicas, outside, ledger }
    }

    /// Advances the time until `work` ends. Cancels it after `limit`.
    async fn within<T>(&self, limit: Duration, work: impl Future<Output = T>) -> Option<T> {
        let deadline = self.world.now().plus(limit);
        self.world.until(self.outside.clock().timeout_at(deadline, Box::pin(work))).await
    }

    async fn rival(&self) -> Guard {
        self.outside.mutex(self.lock).ttl(HOUR).lock().await.unwrap()
    }

    fn fail_next_release(&self) {
        self.world.store().inject(Verb::Release, [Fault::Refuse; 2]);
    }

    async fn lose_during_the_read(&self) {
        self.ledger.until_read().await;
        self.outside.clock().sleep(self.at).await;
        self.world.lose(self.lock);
    }

    /// Whether the lock becomes free well before a lease would expire.
    async fn is_released(&self) -> bool {
        self.world
            .until(self.outside.mutex(self.lock).lock_for(5 * SECOND))
            .await
            .none_if_busy()
            .unwrap()
            .is_some()
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().build().unwrap()
}

#[track_caller]
fn sweep(lock: &str, events: &[Event], uncovered: &[Event], survives: impl Fn(&Scene<'_>) -> bool) {
    let mut failures = Vec::new();
    for &event in events {
        for at in event.instants() {
            let scene = Scene::new(event, at, lock);
            if !survives(&scene) {
                failures.push((event, format!("{event:?} at {at:?}: {} writes", scene.ledger.sent())));
            }
        }
    }
    let (failed, details): (BTreeSet<_>, Vec<_>) = failures.into_iter().unzip();
    assert_eq!(failed, uncovered.iter().copied().collect(), "left: the events that failed: {details:#?}");
}
