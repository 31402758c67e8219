//! Callers that are busy with something else when their call is woken.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use super::Day;
use crate::plan::plan;
use crate::random::{chance, secs, span};
use crate::trace;

/// Longer than the timeout of a request, and shorter than a waiter counts as alive.
const MAX_LATENESS: Duration = secs(6);

/// Sometimes leaves `work` alone after one of its first polls, for up to half of a lease. Tells `on_late` for how long.
pub(super) async fn polled_late<T>(
    day: &Day,
    work: impl Future<Output = T>,
    on_late: impl FnOnce(Duration),
) -> T {
    let mut work = Box::pin(work);
    if !chance(day.lateness) {
        return work.await;
    }
    let mut polls = if fastrand::bool() { 1 } else { fastrand::u32(2..6) };
    let early = poll_fn(|cx| {
        polls -= 1;
        match work.as_mut().poll(cx) {
            Poll::Pending if polls == 0 => Poll::Ready(None),
            polled => polled.map(Some),
        }
    });
    if let Some(output) = early.await {
        return output;
    }
    let longest = MAX_LATENESS.min(plan().ttl / 2);
    let delay = span(if fastrand::bool() { plan().latency } else { longest / 4 }, longest);
    trace!("does not poll a call for {delay:?}");
    on_late(delay);
    day.spend(delay).await;
    work.await
}
