//! Releases locks, and outlasts a restart of the store. A process that just exited would leave them for their TTL.

use std::time::Duration;

use leasehold::admin::Handle;
use leasehold::clock::{self, Instant};
use leasehold::store::Name;
use leasehold::{Error, ErrorKind, GuardSet, Locks, Released, Result};

use super::acquire::unless_terminated;
use super::reporter::Reporter;
use crate::child::Signals;
use crate::exit::ExitStatus;
use crate::output::text;

/// How long a release is retried. The library's waiters allow as much for a restart or failover.
pub(crate) const RETRY_LIMIT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The time limit for releasing a lock that is already lost.
const LOST_RELEASE_TIMEOUT: Duration = Duration::from_millis(500);

/// The store's reply to a release. `None` if the lock is released, but an unanswered attempt or one in the
/// background hides whether it was still held.
pub(crate) type Answer = Option<Released>;

/// How hard a release tries.
pub(crate) enum Effort<'a> {
    /// The lock is lost. The wait is limited, and a timeout returns no replies.
    Brief,
    /// The process has been told to exit.
    Once,
    /// Until [`RETRY_LIMIT`], the end of the lease or a termination signal.
    Retry(&'a mut Signals),
}

/// Releases the locks. Returns the answer for each, or a message if its release failed, and the status for
/// the signal that ended the retries, if one did.
pub(crate) async fn release_locks(
    locks: &Locks,
    guard: GuardSet,
    effort: Effort<'_>,
    reporter: &Reporter,
) -> (Vec<(Name, Result<Answer, String>)>, Option<ExitStatus>) {
    let expiry = clock::now().plus(guard.remaining());
    let deadline = match effort {
        Effort::Brief => clock::now().plus(LOST_RELEASE_TIMEOUT),
        Effort::Once | Effort::Retry(_) => Instant::FAR,
    };
    let replies = clock::timeout_at(deadline, guard.unlock()).await.unwrap_or_default();
    let mut errors = replies.iter().filter_map(|(name, reply)| Some((name, reply.as_ref().err()?)));
    let mut retried = Ok(None);
    if let (Effort::Retry(signals), Some((name, error))) = (effort, errors.find(|it| it.1.is_transient())) {
        let deadline = expiry.min(clock::now().plus(RETRY_LIMIT));
        reporter.progress(&retrying(name, deadline, error));
        // The keeper is already retrying, and only gives up after the lease has ended.
        retried = unless_terminated(signals, clock::timeout_at(deadline, locks.clone().close())).await;
    }
    let left = text::duration(expiry.since(clock::now()));
    let described = replies.into_iter().map(|(name, reply)| {
        let answer = match reply {
            Ok(reply) => Ok(Some(reply)),
            Err(_) if matches!(retried, Ok(Some(()))) => Ok(None),
            Err(error) => Err(format!(
                "could not release the lock {name}; it expires in {left}: {}",
                text::cause(&error)
            )),
        };
        (name, answer)
    });
    (described.collect(), retried.err())
}

/// Releases a lock by its handle, retrying until `deadline`.
pub(crate) async fn release_handle(
    locks: &Locks,
    handle: &Handle,
    deadline: Instant,
    report: impl FnOnce(&str),
) -> Result<Answer> {
    let (mut report, mut may_be_released) = (Some(report), false);
    loop {
        let error = match locks.release(handle).await {
            Ok(reply) => {
                return Ok(Some(reply).filter(|reply| *reply == Released::Released || !may_be_released));
            }
            Err(error) if error.is_transient() && clock::now() < deadline => error,
            Err(error) => return Err(error),
        };
        may_be_released |= error.kind() == ErrorKind::Unknown;
        if let Some(report) = report.take() {
            report(&retrying(handle.name(), deadline, &error));
        }
        clock::sleep(RETRY_INTERVAL).await;
    }
}

fn retrying(name: &Name, deadline: Instant, error: &Error) -> String {
    let limit = text::brief(deadline.since(clock::now()));
    format!("the lock {name} cannot be released yet; retrying for up to {limit}: {}", text::cause(error))
}

/// The JSON value for an answer, and what went wrong, if anything.
pub(crate) fn describe_release(answer: Answer) -> (&'static str, Option<&'static str>) {
    match answer {
        Some(Released::Released) => ("released", None),
        Some(Released::NotHeld) => ("not-held", Some("was no longer held")),
        Some(Released::HeldByOther) => ("held-by-other", Some("had passed to another holder")),
        None => ("retried", None),
    }
}
