//! Concurrent calls to several nodes, whose replies are consumed as they arrive.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::runtime::Handle;

use super::node::{CallNumber, Node, timed_out};
use crate::clock::task::spawn_boxed;
use crate::clock::{self, Instant};

/// The timeout for calls that finish in the background, in case their store has none.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// A call to one node.
pub(crate) struct Call<T> {
    node: Arc<Node>,
    number: CallNumber,
    work: Pin<Box<dyn Future<Output = T> + Send>>,
    /// Whether the node is set aside if the call is slow.
    is_timed: bool,
}

impl<T> Call<T> {
    /// Like [`new`](Self::new), for work that needs to own the node.
    pub(crate) fn with<F>(node: &Arc<Node>, work: impl FnOnce(Arc<Node>) -> F) -> Self
    where
        F: Future<Output = T> + Send + 'static,
    {
        Self::new(node, work(node.clone()))
    }

    pub(crate) fn new(node: &Arc<Node>, work: impl Future<Output = T> + Send + 'static) -> Self {
        Self { node: node.clone(), number: node.begin_call(), work: Box::pin(work), is_timed: true }
    }

    /// For work that first waits for another call, so that its duration says nothing about the node.
    pub(crate) fn untimed(self) -> Self {
        Self { is_timed: false, ..self }
    }
}

/// Calls in flight. On drop, unfinished calls continue in the background, and slow nodes are set aside.
pub(crate) struct Race<T: Send + 'static> {
    calls: Vec<Call<T>>,
    runtime: Handle,
    slow_at: Instant,
}

impl<T: Send + 'static> Race<T> {
    /// The calls start when first polled. After a drop, nodes that have not replied by `slow_at` are set
    /// aside.
    pub(crate) fn new(calls: Vec<Call<T>>, runtime: &Handle, slow_at: Instant) -> Self {
        Self { calls, runtime: runtime.clone(), slow_at }
    }

    /// The next reply and its node's index, or `None` once all nodes have replied.
    pub(crate) async fn next(&mut self) -> Option<(usize, T)> {
        std::future::poll_fn(|cx| poll_any(&mut self.calls, cx)).await
    }

    /// The nodes that have not replied yet.
    pub(crate) fn unanswered(&self) -> impl Iterator<Item = usize> {
        self.calls.iter().map(|call| call.node.index)
    }

    /// Like [`next`](Self::next), but returns `None` at `deadline`.
    pub(crate) async fn next_before(&mut self, deadline: Instant) -> Option<(usize, T)> {
        clock::timeout_at(deadline, self.next()).await.flatten()
    }
}

fn poll_any<T>(calls: &mut Vec<Call<T>>, cx: &mut Context<'_>) -> Poll<Option<(usize, T)>> {
    if calls.is_empty() {
        return Poll::Ready(None);
    }
    for at in 0..calls.len() {
        if let Poll::Ready(reply) = calls[at].work.as_mut().poll(cx) {
            let call = calls.swap_remove(at);
            return Poll::Ready(Some((call.node.index, reply)));
        }
    }
    Poll::Pending
}

async fn finish<T>(calls: &mut Vec<Call<T>>) {
    while std::future::poll_fn(|cx| poll_any(calls, cx)).await.is_some() {}
}

impl<T: Send + 'static> Drop for Race<T> {
    fn drop(&mut self) {
        if self.calls.is_empty() {
            return;
        }
        let (mut calls, slow_at) = (std::mem::take(&mut self.calls), self.slow_at);
        spawn_boxed(&self.runtime, async move {
            if clock::timeout_at(slow_at, finish(&mut calls)).await.is_none() {
                for call in calls.iter().filter(|call| call.is_timed) {
                    call.node.record_failure(call.number, &timed_out());
                }
                let end = clock::now().plus(BACKGROUND_TIMEOUT);
                let _ = clock::timeout_at(end, finish(&mut calls)).await;
            }
        });
    }
}
