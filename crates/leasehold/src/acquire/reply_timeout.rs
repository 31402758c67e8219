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

use crate::clock::{Clock, Instant, host};

/// Returns the output of `work`, or `None` at `deadline`, which is postponed as by [`postponing`].
pub(super) async fn reply_by<F: Future>(
    clock: &Clock,
    deadline: &mut Instant,
    mut work: Pin<&mut F>,
) -> Option<F::Output> {
    if *deadline == Instant::FAR {
        return Some(work.await);
    }
    let (timed, mut timer) = (TimedWaker::new(clock), clock.sleep_until(*deadline));
    poll_fn(|cx| {
        let before = *deadline;
        if let Poll::Ready(output) = timed.poll(work.as_mut(), deadline, cx) {
            return Poll::Ready(Some(output));
        }
        if *deadline != before {
            timer = clock.sleep_until(*deadline);
        }
        timer.poll_unpin(cx).map(|()| None)
    })
    .await
}

/// Awaits `work`, and adds the time from each of its wake-ups to the next poll to the deadline of the later steps.
pub(crate) async fn postponing<F: Future>(
    clock: &Clock,
    deadline: &mut Instant,
    mut work: Pin<&mut F>,
) -> F::Output {
    if *deadline == Instant::FAR {
        return work.await;
    }
    let timed = TimedWaker::new(clock);
    poll_fn(|cx| timed.poll(work.as_mut(), deadline, cx)).await
}

/// Awaits `work`. Before each poll, passes the time of the wake-up that has led to it to `note`.
pub(super) async fn noting_wake_ups<F: Future>(
    clock: &Clock,
    note: impl Fn(Instant),
    mut work: Pin<&mut F>,
) -> F::Output {
    let timed = TimedWaker::new(clock);
    poll_fn(|cx| {
        timed.caller.register(cx.waker());
        note(timed.take_woken().unwrap_or_else(|| clock.now()));
        work.as_mut().poll(&mut Context::from_waker(&host::bind(Waker::from(timed.clone()))))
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
    fn new(clock: &Clock) -> Arc<Self> {
        Arc::new(Self { clock: clock.clone(), caller: AtomicWaker::new(), woken: NEVER.into() })
    }

    fn poll<F: Future>(
        self: &Arc<Self>,
        work: Pin<&mut F>,
        deadline: &mut Instant,
        cx: &Context<'_>,
    ) -> Poll<F::Output> {
        self.caller.register(cx.waker());
        // A test that advances its `World` past the deadline, and only then polls, would never reach a later one.
        if let Some(woken) = self.take_woken().filter(|woken| *woken < *deadline)
            && self.clock.as_simulated().is_none()
        {
            *deadline = deadline.plus(self.clock.now().since(woken));
        }
        work.poll(&mut Context::from_waker(&host::bind(Waker::from(self.clone()))))
    }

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
