//! What the checks for a partition share with the calls that wait for them.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use super::replicas::Reports;
use super::standing::{Standing, Verdict};
use crate::clock::task::locked;
use crate::clock::{self, Instant};

/// What is known of a partition around one master.
#[derive(Debug, Default)]
pub(crate) struct Partition {
    standing: Mutex<Standing>,
    /// Asks for a check at once.
    pub(crate) wanted: Arc<Notify>,
    /// When the last finished check began.
    pub(crate) checked: watch::Sender<Option<Instant>>,
    pub(crate) reports: Mutex<Reports>,
}

impl Partition {
    pub(crate) fn standing(&self) -> MutexGuard<'_, Standing> {
        locked(&self.standing)
    }

    pub(crate) fn verdict(&self) -> Verdict {
        self.standing().verdict(clock::now())
    }

    /// The same for a claim or a renewal, which keeps the checks going for its `lease`.
    pub(crate) fn verdict_for_use(&self, lease: Duration) -> Verdict {
        let (mut standing, now) = (self.standing(), clock::now());
        standing.record_use(now.plus(lease));
        standing.verdict(now)
    }
}
