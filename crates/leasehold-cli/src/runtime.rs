//! The async runtime.

use std::pin::{Pin, pin};

use crate::child;

/// Runs `work` to completion on this thread.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> std::io::Result<T> {
    block_on_dyn(pin!(work))
}

/// Like [`block_on`], in a process that may become a front afterwards.
///
/// The library's threads outlive `work`, and inherit the signal mask of the thread that first needs them. Unless that
/// blocks everything, they would receive the signals that the front reads from a descriptor, and die of them or drop them.
pub(crate) fn block_on_before_front<T: Send>(work: impl Future<Output = T> + Send) -> std::io::Result<T> {
    let work = Box::pin(work);
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            child::block_signals();
            block_on(work)
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Not generic over the future, so that tokio's scheduler is not compiled again for each subcommand.
fn block_on_dyn<T>(work: Pin<&mut dyn Future<Output = T>>) -> std::io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let done = runtime.block_on(async {
        child::survive_file_size_limit();
        work.await
    });
    drop(runtime);
    leasehold::stores::sqlite::wait_until_closed();
    Ok(done)
}

/// Awaits the future in `slot` and clears it. Never resolves if the slot is empty. Cancel safe.
pub(crate) async fn complete<F: Future + Unpin>(slot: &mut Option<F>) -> F::Output {
    let Some(future) = slot else { return std::future::pending().await };
    let output = future.await;
    *slot = None;
    output
}
