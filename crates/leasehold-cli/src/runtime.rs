//! The async runtime.

use std::pin::{Pin, pin};

use crate::child;

/// Runs `work` to completion on this thread.
pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> std::io::Result<T> {
    block_on_dyn(pin!(work))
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
