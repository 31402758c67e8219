//! A timeout that counts only the store's time.
//!
//! A claim can take several steps, such as connecting or opening a session, and each begins when the caller polls.
//! With a plain timeout, a caller that polls late would leave the store no time for the next step, and blame it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::task::AtomicWaker;

use crate::clock::{Clock, Instant};

/// Returns the output of `work`, or `None` at `deadline`. The time from each wake-up of `work` to the next poll
/// postpones the deadline, for the later steps too.
pub(super) async fn reply_by<F: Future>(
    clock: &Clock,
    deadline: &mut Instant,
    mut work: Pin<&mut F>,
) -> Option<F::Output> {
    if *deadline == Instant::FAR {
        return Some(work.await);
    }
    let timed =
        Arc::new(TimedWaker { clock: clock.clone(), caller: AtomicWaker::new(), woken: NEVER.into() });
    let (waker, mut timer) = (Waker::from(timed.clone()), clock.sleep_until(*deadline));
    poll_fn(|cx| {
        timed.caller.register(cx.waker());
        let woken = timed.take_woken();
        if let Some(woken) = woken.filter(|woken| *woken < *deadline) {
            *deadline = deadline.plus(clock.now().since(woken));
            timer = clock.sleep_until(*deadline);
        }
        if let Poll::Ready(output) = work.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Poll::Ready(Some(output));
        }
        timer.poll_unpin(cx).map(|()| None)
    })
    .await
}

const NEVER: u64 = u64::MAX;

struct TimedWaker {
    clock: Clock,
    caller: AtomicWaker,
    /// The first wake-up since the last poll, in nanoseconds since boot. A mutex would let the simulator suspend
    /// the thread, while h2 wakes its tasks under a mutex of its own.
    woken: AtomicU64,
}

impl TimedWaker {
    fn take_woken(&self) -> Option<Instant> {
        let nanos = self.woken.swap(NEVER, Ordering::AcqRel);
        (nanos != NEVER).then(|| Instant::since_boot(Duration::from_nanos(nanos)))
    }
}

impl Wake for TimedWaker {
    fn wake(self: Arc<Self>) {
        let now = u64::try_from(self.clock.now().after_boot().as_nanos()).unwrap_or(NEVER);
        self.woken.fetch_min(now, Ordering::AcqRel);
        self.caller.wake();
    }
}
