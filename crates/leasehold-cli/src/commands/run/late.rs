//! Records a run of `leasehold cron` after an outage that has outlasted its lease, so that no other host repeats it.
//!
//! The other runners leave time for that. A plain `run` exits instead, because its caller waits for it.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, UNIX_EPOCH};

use leasehold::once::{PendingRun, Schedule, TickState};
use leasehold::store::Name;
use leasehold::{ErrorKind, Locks, Result, clock};

use super::plan::Call;

/// How often it checks whether the runner is stopping, and its pause after a failed attempt.
const INTERVAL: Duration = Duration::from_millis(250);
/// How long it delays a runner that is stopping.
const LAST_CHANCE: Duration = Duration::from_secs(5);

/// A run that has ended under its lock.
pub(super) struct LateRecord<'a> {
    pub(super) locks: &'a Locks,
    pub(super) name: &'a Name,
    pub(super) schedule: &'a Schedule,
    pub(super) run: &'a PendingRun,
    pub(super) code: u8,
}

impl LateRecord<'_> {
    /// Waits for the store and the lock, unless the runner is stopping. Returns whether the store has the record.
    pub(super) async fn write(&self, call: &Call) -> Result<bool> {
        let attempts = async {
            loop {
                match Box::pin(self.attempt()).await {
                    Err(error) if error.is_transient() || error.kind() == ErrorKind::Lost => {}
                    ended => return ended,
                }
                clock::sleep(INTERVAL).await;
            }
        };
        let stopping = async {
            while !call.is_withdrawn.load(Relaxed) {
                clock::sleep(INTERVAL).await;
            }
            clock::sleep(LAST_CHANCE).await;
        };
        tokio::select! {
            written = attempts => written,
            () = stopping => Ok(false),
        }
    }

    async fn attempt(&self) -> Result<bool> {
        let mutex = self.locks.mutex(self.name.as_bytes()).label("recording a run").wait_for_store(true);
        let guard = mutex.lock().await?;
        let tick = self.run.tick().unwrap_or(UNIX_EPOCH);
        let is_recorded = match self.locks.outlook(self.name.as_bytes(), self.schedule, tick).await?.state {
            // Another host was quicker, an operator has stopped the job, or only our reply was lost. A pause is no
            // reason: after its end, the tick would run again.
            TickState::Settled(past) if past.pause().is_none() => self.run.is_recorded_in(&past.run),
            _ => self.run.record(&guard, self.code).await.map(|_| true)?,
        };
        // If this fails, the lease expires.
        let _ = guard.unlock().await;
        Ok(is_recorded)
    }
}
