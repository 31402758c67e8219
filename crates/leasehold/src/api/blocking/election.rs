//! The blocking versions of `Election` and `LeaderWatch`.

use std::time::Duration;

use super::Guard;
use super::executor::block_on;
use super::mutex::run_holding;
use crate::api::election::PAUSE;
use crate::api::options::{LockOptions, option_methods};
use crate::types::{Holder, Result};

/// A handle to a named election; see [`leasehold::Election`](crate::Election).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let election = locks.election("scheduler");
/// let _term = election.campaign()?;
/// assert_eq!(election.try_campaign().unwrap_err().kind(), leasehold::ErrorKind::Busy);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Election(pub(super) crate::Election);

impl Election {
    option_methods!(common);

    /// Replaces all options, and then turns [`wait_for_store`](Self::wait_for_store) on.
    #[must_use = "this returns the changed value"]
    pub fn options(self, options: LockOptions) -> Self {
        Self(self.0.options(options))
    }

    fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self(self.0.configure(change))
    }

    /// Waits to become the leader, for one term. Unlocking or dropping the guard resigns.
    ///
    /// # Errors
    /// As [`Election::campaign`](crate::Election::campaign).
    #[inline]
    pub fn campaign(&self) -> Result<Guard> {
        block_on(self.0.campaign()).map(Guard)
    }

    /// Becomes the leader if there is none, and fails with `Busy` otherwise.
    ///
    /// # Errors
    /// As [`Election::try_campaign`](crate::Election::try_campaign).
    #[inline]
    pub fn try_campaign(&self) -> Result<Guard> {
        block_on(self.0.try_campaign()).map(Guard)
    }

    /// Waits up to `timeout` to become the leader, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`Election::campaign_for`](crate::Election::campaign_for).
    #[inline]
    pub fn campaign_for(&self, timeout: Duration) -> Result<Guard> {
        block_on(self.0.campaign_for(timeout)).map(Guard)
    }

    /// Runs `work` whenever this candidate leads. Once it finishes within a term, resigns and returns its
    /// result.
    ///
    /// A thread cannot be cancelled, so `work` must check [`Guard::status`] between steps and return after a
    /// loss. That result is discarded, and the candidate campaigns again.
    ///
    /// # Errors
    /// As [`Election::run`](crate::Election::run).
    pub fn run<T>(&self, mut work: impl FnMut(&Guard) -> T) -> Result<T> {
        let mut pause = Duration::ZERO;
        loop {
            let term = Guard(block_on(self.0.next_term(pause))?);
            pause = PAUSE;
            if let Ok(output) = run_holding(&self.0.mutex, term, &mut work) {
                return Ok(output);
            }
        }
    }

    /// Whether this handle or a clone holds a term; see [`Election::is_leader`](crate::Election::is_leader).
    pub fn is_leader(&self) -> bool {
        self.0.is_leader()
    }

    /// Reads the current leader.
    ///
    /// # Errors
    /// As [`Election::leader`](crate::Election::leader).
    #[inline]
    pub fn leader(&self) -> Result<Option<Holder>> {
        block_on(self.0.leader())
    }

    /// Follows the leader without campaigning. No I/O.
    pub fn observe(&self) -> LeaderWatch {
        LeaderWatch(self.0.observe())
    }
}

/// Reports the changes of a leader; see [`leasehold::LeaderWatch`](crate::LeaderWatch).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// assert!(locks.election("scheduler").observe().changed()?.is_none());
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Debug)]
#[must_use]
pub struct LeaderWatch(crate::LeaderWatch);

impl LeaderWatch {
    /// Sets the time between two requests, by default 1 s.
    pub fn interval(self, interval: Duration) -> Self {
        Self(self.0.interval(interval))
    }

    /// The first call returns the current leader. Each later one waits for a new term or a vacancy (`None`).
    ///
    /// # Errors
    /// As [`LeaderWatch::changed`](crate::LeaderWatch::changed).
    #[inline]
    pub fn changed(&mut self) -> Result<Option<Holder>> {
        block_on(self.0.changed())
    }
}
