//! Lets a future wait for a socket without a runtime: on a blocked thread, or in another language's event loop.

use std::cell::RefCell;
use std::future::poll_fn;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// While the thread waits for sockets, other wake-ups are delayed by at most this.
const MAX_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 5_000_000 };

type Watches = Vec<(Arc<OwnedFd>, Waker)>;

thread_local! {
    /// The sockets that the future being polled waits for. `None` outside of [`poll_with_sockets`].
    static WATCHES: RefCell<Option<Watches>> = const { RefCell::new(None) };
}

/// Runs `work` on this thread, and serves its calls of [`watch`].
pub(crate) fn block_on<F: Future>(mut work: Pin<&mut F>) -> F::Output {
    pollster::block_on(poll_fn(|cx| {
        let (polled, watches) = poll_with_sockets(work.as_mut(), cx);
        if polled.is_pending() && !watches.is_empty() {
            let mut sockets: Vec<_> = watches.iter().map(|(fd, _)| PollFd::new(fd, PollFlags::IN)).collect();
            // Whatever the outcome, each watcher tries to read and then watches again.
            let _ = poll(&mut sockets, Some(&MAX_WAIT));
        }
        // Even if `work` has finished: another thread may go on with a claim that they share.
        for (_, waker) in watches {
            waker.wake();
        }
        polled
    }))
}

/// Polls `work` once, and returns the sockets that it waits for. The caller must call each waker when its socket is
/// readable, or earlier. Otherwise a reply is found only by a timer.
pub fn poll_with_sockets<F: Future + ?Sized>(
    work: Pin<&mut F>,
    cx: &mut Context<'_>,
) -> (Poll<F::Output>, Watches) {
    let _outer = Restore(replace(Some(Vec::new())));
    let polled = work.poll(cx);
    (polled, replace(None).unwrap_or_default())
}

/// Whether the caller is being polled by [`poll_with_sockets`].
#[cfg(feature = "redis-plain")]
pub(crate) fn is_polling() -> bool {
    WATCHES.try_with(|watches| watches.borrow().is_some()).unwrap_or(false)
}

/// Calls `waker` once, at the latest when `socket` is readable. Requires [`is_polling`].
#[cfg(feature = "redis-plain")]
pub(crate) fn watch(socket: &Arc<OwnedFd>, waker: &Waker) {
    let watch = (socket.clone(), waker.clone());
    WATCHES.with_borrow_mut(|watches| watches.as_mut().map(|watches| watches.push(watch)));
}

/// Does nothing while the thread's destructors run.
fn replace(watches: Option<Watches>) -> Option<Watches> {
    WATCHES.try_with(|current| current.replace(watches)).ok().flatten()
}

/// Restores the watches of an outer call, even after a panic.
struct Restore(Option<Watches>);

impl Drop for Restore {
    fn drop(&mut self) {
        replace(self.0.take());
    }
}
