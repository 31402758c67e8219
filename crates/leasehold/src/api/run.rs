//! Work under a lock: how it is cancelled, and how it ends.
//!
//! Each `run` boxes the work's closure, and then its future. An async function reserves room for an argument and again
//! for the place that it moves to, so every layer would otherwise double their size.

use std::pin::pin;
use std::task::Poll;

use crate::store::lease::Loss;
use crate::types::{Error, Released, Result};

/// How work under a lock ended; see [`Guard::run`](crate::Guard::run).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// use leasehold::RunOutcome;
/// match locks.mutex("bill").lock().await?.run(async |_held| 17).await {
///     RunOutcome::Finished(invoice) => println!("sent invoice {invoice}"),
///     RunOutcome::Unprotected(invoice) => println!("sent invoice {invoice}, perhaps twice"),
///     RunOutcome::Cancelled(loss) => println!("stopped halfway: {loss}"),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the lock may have been lost"]
pub enum RunOutcome<T> {
    /// The work finished while the lock was held. If the release failed, that is known only from the lease, and
    /// the store may have [lost the lock](crate#what-a-lock-cannot-promise) since the last renewal.
    Finished(T),
    /// The work finished, but the lock had been lost by its release. Another holder may have overlapped it.
    Unprotected(T),
    /// The lock was lost, and the work was dropped before it finished. Blocking work is cancelled only
    /// before it begins.
    Cancelled(Loss),
}

impl<T> RunOutcome<T> {
    /// Combines what [`unless`] returned with whether the lock was held until its release.
    pub(crate) fn new(work: Result<T, Loss>, was_held: bool) -> Self {
        match work {
            Ok(output) if was_held => Self::Finished(output),
            Ok(output) => Self::Unprotected(output),
            Err(loss) => Self::Cancelled(loss),
        }
    }

    /// The result of protected work, or else the error that `lost` makes of a message.
    pub(super) fn protected(self, lost: impl FnOnce(String) -> Error) -> Result<T> {
        self.protected_with(UNPROTECTED_ADVICE, lost)
    }

    /// The same with other advice for work that has finished without its lock.
    pub(super) fn protected_with(
        self,
        advice: &'static str,
        lost: impl FnOnce(String) -> Error,
    ) -> Result<T> {
        match self {
            Self::Finished(output) => Ok(output),
            Self::Unprotected(_) => {
                Err(lost("the lock was lost before the work finished".to_owned()).advise(advice))
            }
            Self::Cancelled(loss) => {
                Err(lost(format!("the work was cancelled because the lock was lost: {loss}")))
            }
        }
    }
}

const UNPROTECTED_ADVICE: &str = "the work ran to its end; to get its result, call `run` on the guard";

/// Whether a release shows that the lock was lost. A failed one does not invalidate work that finished in time;
/// the keeper retries it.
pub(super) fn shows_loss(reply: &Result<Released>) -> bool {
    matches!(reply, Ok(Released::NotHeld | Released::HeldByOther))
}

/// Runs `work`, and drops it if `stop` resolves first.
pub(crate) async fn unless<T, S>(
    stop: impl Future<Output = S>,
    work: impl Future<Output = T>,
) -> Result<T, S> {
    let (mut stop, mut work) = (pin!(stop), pin!(work));
    std::future::poll_fn(|cx| {
        // Poll `stop` first: work that is ready at the same time as a loss may not have been protected.
        if let Poll::Ready(reason) = stop.as_mut().poll(cx) {
            return Poll::Ready(Err(reason));
        }
        work.as_mut().poll(cx).map(Ok)
    })
    .await
}
