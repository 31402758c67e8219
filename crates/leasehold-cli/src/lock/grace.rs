//! Waits out the store's grace period. `--nonblock` and `--wait` are for a busy lock, and do not count that time.

use leasehold::clock::{self, Instant};
use leasehold::{Error, Locks, Result};

use crate::output::log;

/// The refusal's own advice is for a caller that does not wait.
pub(super) fn waiting_message(refusal: &Error) -> String {
    format!("waiting, because {}", refusal.clone().advise("this command goes on afterwards"))
}

/// Repeats `attempt` after a `refusal`, until the grace period is over. That time postpones `deadline`.
pub(super) async fn outlast<T, F: Future<Output = Result<T>>>(
    locks: &Locks,
    refusal: &Error,
    deadline: &mut Instant,
    attempt: impl Fn() -> F,
) -> Result<T> {
    let (mut wait, mut result) = (locks.grace_wait(), Err(refusal.clone()));
    while let Err(error) = &result
        && wait.outlasts(error).await
    {
        result = Box::pin(attempt()).await;
    }
    *deadline = deadline.plus(wait.elapsed());
    result
}

/// Makes a request of a command that takes no lock, after the grace period if need be.
pub(crate) async fn after_grace<T, F: Future<Output = Result<T>>>(
    locks: &Locks,
    attempt: impl Fn() -> F,
) -> Result<T> {
    match attempt().await {
        Err(refusal) if refusal.grace_left().is_some() => {
            log(&waiting_message(&refusal));
            outlast(locks, &refusal, &mut clock::now(), attempt).await
        }
        result => result,
    }
}
