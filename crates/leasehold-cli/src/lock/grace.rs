//! `--nonblock` and `--wait` are for a busy lock, so they do not count the time in the store's grace period.

use leasehold::clock::{self, Instant};
use leasehold::internal::{GraceWait, default_grace_summary, waiting_out_grace};
use leasehold::{Error, LockOptions, Locks, Result};

use crate::output::log;

/// The end of a wait, which grace periods postpone.
pub(super) struct Deadline {
    stated: Instant,
    grace: GraceWait,
}

impl Deadline {
    pub(super) fn new(locks: &Locks, stated: Instant) -> Self {
        Self { stated, grace: GraceWait::new(locks.clock()) }
    }

    pub(super) fn at(&self) -> Instant {
        self.stated.plus(self.grace.postponement())
    }

    pub(super) fn has_passed(&self) -> bool {
        clock::now() >= self.at()
    }

    /// Options for a call that waits out grace periods, and postpones this deadline by them.
    pub(super) fn postponing(&self, options: LockOptions) -> LockOptions {
        waiting_out_grace(options, &self.grace)
    }
}

pub(super) fn waiting_message(refusal: &Error) -> String {
    // Every new user of Redis sees this one, and it lasts only seconds.
    if let Some(summary) = default_grace_summary(refusal) {
        return format!("waiting, because {summary}");
    }
    // The refusal's own advice is for a caller that does not wait.
    format!("waiting, because {}", refusal.clone().advise("this command goes on afterwards"))
}

/// Makes a request of a command that takes no lock, after the grace period if need be.
pub(crate) async fn after_grace<T, F: Future<Output = Result<T>>>(
    locks: &Locks,
    attempt: impl Fn() -> F,
) -> Result<T> {
    let (wait, mut result) = (GraceWait::new(locks.clock()), attempt().await);
    if let Some(refusal) = result.as_ref().err().filter(|error| error.grace_left().is_some()) {
        log(&waiting_message(refusal));
    }
    while let Err(error) = &result
        && wait.outlasts(error).await
    {
        result = Box::pin(attempt()).await;
    }
    result
}
