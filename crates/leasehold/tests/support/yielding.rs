//! Helpers for testing cancellation at every await point.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use leasehold::store::{Acquired, Claim, Held, Renewal, Store, Withdrawal};
use leasehold::stores::memory::MemoryStore;
use leasehold::{Released, Result};

use super::hooked::{Hooked, Hooks};

/// A store that yields before and after each call. While `silent` is set, claims and renewals never complete.
#[derive(Debug)]
pub struct Yielding {
    inner: Arc<MemoryStore>,
    pub silent: AtomicBool,
}

impl Yielding {
    pub fn over(inner: &Arc<MemoryStore>) -> Arc<Hooked<Self>> {
        Arc::new(Hooked(Self { inner: inner.clone(), silent: AtomicBool::new(false) }))
    }

    async fn begin(&self) {
        tokio::task::yield_now().await;
        if self.silent.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
    }
}

#[async_trait::async_trait]
impl Hooks for Yielding {
    fn inner(&self) -> &dyn Store {
        &*self.inner
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.begin().await;
        let reply = self.inner.acquire(claim).await;
        tokio::task::yield_now().await;
        reply
    }
    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.begin().await;
        let reply = self.inner.renew(held).await;
        tokio::task::yield_now().await;
        reply
    }
    async fn release(&self, held: &Held) -> Result<Released> {
        tokio::task::yield_now().await;
        let reply = self.inner.release(held).await;
        tokio::task::yield_now().await;
        reply
    }
    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        tokio::task::yield_now().await;
        let reply = self.inner.withdraw(held).await;
        tokio::task::yield_now().await;
        reply
    }
}

/// Polls a future at most `polls` times, then drops it. Returns whether it completed.
pub async fn drop_after(polls: usize, work: impl Future<Output = ()>) -> bool {
    let mut work = pin!(work);
    let mut left = polls;
    std::future::poll_fn(|cx: &mut Context<'_>| {
        if left == 0 {
            return Poll::Ready(false);
        }
        left -= 1;
        cx.waker().wake_by_ref();
        work.as_mut().poll(cx).map(|()| true)
    })
    .await
}
