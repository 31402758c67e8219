//! Runs a future on the calling thread, and warns if that blocks async code.

use std::future::Future;
use std::pin::pin;
use std::task::{Context, Waker};
use std::time::Duration;

use tokio::runtime::Handle as Runtime;
use tokio::sync::Semaphore;

use crate::clock::{self, poller};

/// Stable, because users filter their logs by it.
const LOG_TARGET: &str = "leasehold::blocking";

/// How long a call may block async code before a warning is logged.
const WARN_AFTER: Duration = Duration::from_secs(1);
/// Exceeds the cooperative budget of any tokio task: the number of operations before it must yield.
const ABOVE_COOP_BUDGET: u32 = 1_000;

/// Blocks the thread until a future of this crate is done, as the calls of this module do. On Redis the thread
/// then reads its own replies, which is faster than under another executor.
///
/// ```
/// let locks = leasehold::blocking::block_on(leasehold::Connector::new("memory:").connect())?;
/// # Ok::<(), leasehold::Error>(())
/// ```
#[doc(hidden)]
pub fn block_on<F: Future>(work: F) -> F::Output {
    // A task that has spent tokio's cooperative budget makes no progress until it yields, which this cannot.
    let mut work = pin!(tokio::task::unconstrained(work));
    if Runtime::try_current().is_ok() {
        let soon = clock::now().plus(WARN_AFTER);
        if let Some(done) = poller::block_on(pin!(clock::timeout_at(soon, work.as_mut()))) {
            return done;
        }
        if is_in_task() {
            tracing::warn!(target: LOG_TARGET,
                "a leasehold::blocking call has blocked for a second within async code: no other task runs \
                 on this thread, so it hangs forever if one of them holds the lock. Use the async \
                 leasehold::Mutex or tokio::task::spawn_blocking"
            );
        }
    }
    poller::block_on(work)
}

/// Whether this thread is running a tokio task. Only tasks have a budget, which this exhausts; code that may
/// block (`spawn_blocking`, `block_in_place`) has none.
fn is_in_task() -> bool {
    let (free, mut context) = (Semaphore::new(1), Context::from_waker(Waker::noop()));
    (0..ABOVE_COOP_BUDGET).any(|_| pin!(free.acquire()).poll(&mut context).is_pending())
}
