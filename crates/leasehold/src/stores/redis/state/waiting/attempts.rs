//! Numbers the requests for waiters. A grant message echoes the number, which tells when its lease began.

use std::time::Duration;

use crate::clock::Now;

/// Submissions within this time share a number.
const RESOLUTION: Duration = Duration::from_millis(1);

/// The parameters of one submission or refresh.
#[derive(Debug, Default)]
pub(crate) struct Attempt {
    pub(crate) number: u64,
    /// How long the process counts as alive afterwards.
    pub(crate) window: Duration,
    /// Whether the claim may already be queued.
    pub(crate) resubmitted: bool,
    /// When it joined the queue, or 0 if unknown.
    pub(crate) since: u64,
    /// Whether so many local claims wait for the lock that this one is expected to queue.
    pub(crate) is_contended: bool,
}

#[derive(Debug, Default)]
pub(super) struct Attempts {
    latest: u64,
    /// A time before any request with that number was sent, unless no more may share it.
    began: Option<Now>,
}

impl Attempts {
    /// The number and the start of the attempt that a submission joins. Batched claims thus have equal
    /// arguments. Counting their leases from slightly earlier is safe.
    pub(super) fn current(&mut self, now: Now) -> (u64, Now) {
        match self.began {
            Some(began) if now.boot.since(began.boot) < RESOLUTION => (self.latest, began),
            _ => (self.begin(now), now),
        }
    }

    pub(super) fn begin(&mut self, now: Now) -> u64 {
        (self.latest, self.began) = (self.latest + 1, Some(now));
        self.latest
    }

    /// Follows the end of a wait. If its id is used again, a message about it must echo an older attempt.
    pub(super) fn end_current(&mut self) {
        self.began = None;
    }
}
