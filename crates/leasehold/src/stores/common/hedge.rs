//! Tries a slow renewal on a second connection.
//!
//! A silent connection looks like a slow server. Giving up early would fail every renewal on a slow server, and
//! waiting would let a silent connection use up the lease. So the first request keeps all of its time.
//!
//! The caller counts the lease from before the first request, which is safe whichever one is answered.

use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::clock;
use crate::types::Result;

/// Returns the outcome of `first`, unless `second` succeeds sooner. That starts after `delay`, and its failure is
/// ignored: the server may just have no room for another connection.
pub(crate) async fn hedged<'a, T>(
    first: impl Future<Output = Result<T>>,
    delay: Duration,
    second: impl FnOnce() -> BoxFuture<'a, Result<T>>,
) -> Result<T> {
    let second = async {
        clock::sleep(delay).await;
        second().await.inspect_err(|error| tracing::debug!(%error, "could not renew on the spare connection"))
    };
    tokio::select! {
        biased;
        reply = first => reply,
        Ok(reply) = second => Ok(reply),
    }
}
