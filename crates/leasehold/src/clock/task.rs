//! Work done on another runtime than the caller's: where the connections live that it is about. What they bring then costs no
//! change of threads for each piece, and only the outcome wakes the caller.
//!
//! And what keeps users' code from ending the threads that everything depends on: wakers and listeners may panic.

use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use pin_project_lite::pin_project;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Has code of the user's run: a listener, a waker, a destructor. It may panic, and must not take with it what goes on here, such as the
/// renewals of other locks. `None` if it did.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Option<T> {
    // The panic was reported by the hook of the program, and what panicked is not ours to mend.
    catch_unwind(AssertUnwindSafe(work)).ok()
}

pin_project! {
    /// See [`shielded`].
    #[derive(Debug)]
    #[must_use = "nothing is done unless awaited"]
    pub(crate) struct Shielded<F> {
        #[pin]
        work: F,
        shield: Option<Arc<Shield>>,
    }
}

/// `work`, which is woken by a waker that never panics, whatever the caller's does: it is called by the threads that serve everybody.
pub(crate) fn shielded<F: Future>(work: F) -> Shielded<F> {
    Shielded { work, shield: None }
}

impl<F: Future> Future for Shielded<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        let theirs = cx.waker();
        let known =
            this.shield.take().filter(|shield| shield.0.as_ref().is_some_and(|of| of.will_wake(theirs)));
        let shield = this.shield.insert(known.unwrap_or_else(|| Arc::new(Shield(Some(theirs.clone())))));
        this.work.poll(&mut Context::from_waker(&Waker::from(shield.clone())))
    }
}

/// A caller's waker; there until it is dropped.
#[derive(Debug)]
struct Shield(Option<Waker>);

impl Wake for Shield {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        catch_panic(|| self.0.as_ref().map(Waker::wake_by_ref));
    }
}

impl Drop for Shield {
    fn drop(&mut self) {
        // It may be the last owner of a task, whose destructors run here then.
        catch_panic(|| drop(self.0.take()));
    }
}

/// Has `work` done on `runtime`, from now on.
pub(crate) fn spawn_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> RemoteTask<T> {
    RemoteTask(runtime.spawn(work))
}

/// The runtime that did the work has ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ended;

/// The outcome of work that is done elsewhere. Dropped, the work is too.
#[derive(Debug)]
#[must_use = "dropped, the work is too"]
pub(crate) struct RemoteTask<T>(JoinHandle<T>);

impl<T> Future for RemoteTask<T> {
    type Output = Result<T, Ended>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T, Ended>> {
        Pin::new(&mut self.0).poll(cx).map_err(|_| Ended)
    }
}

impl<T> Drop for RemoteTask<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::Notify;

    use super::*;

    /// Counts how often it is woken and dropped, and panics each time.
    struct Panics(Arc<AtomicUsize>);

    impl Wake for Panics {
        fn wake(self: Arc<Self>) {
            self.wake_by_ref();
        }
        fn wake_by_ref(self: &Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
            panic!("too many tasks queued");
        }
    }

    impl Drop for Panics {
        fn drop(&mut self) {
            self.0.fetch_add(100, Ordering::SeqCst);
            panic!("the task does not like to go");
        }
    }

    #[test]
    fn a_waker_that_panics_does_so_to_nobody_who_wakes_it_and_keeps_no_other_from_being_woken() {
        let (bell, count) = (Notify::new(), Arc::new(AtomicUsize::new(0)));
        let mut bad = Box::pin(shielded(bell.notified()));
        let waker = Waker::from(Arc::new(Panics(count.clone())));
        assert!(bad.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        let woken = Arc::new(AtomicUsize::new(0));
        let mut good = Box::pin(shielded(bell.notified()));
        let good_waker = Waker::from(Arc::new(Counts(woken.clone())));
        assert!(good.as_mut().poll(&mut Context::from_waker(&good_waker)).is_pending());
        assert!(good.as_mut().poll(&mut Context::from_waker(&good_waker)).is_pending(), "asked once more");
        bell.notify_waiters();
        assert_eq!((count.load(Ordering::SeqCst), woken.load(Ordering::SeqCst)), (1, 1));
        assert!(good.as_mut().poll(&mut Context::from_waker(&good_waker)).is_ready());
        // The last owner is here, and goes quietly.
        std::mem::forget(waker.clone());
        let last = Shield(Some(waker));
        drop(bad);
        drop(last);
        assert_eq!(count.load(Ordering::SeqCst), 1, "forgotten above");
        drop(Shield(Some(Waker::from(Arc::new(Panics(count.clone()))))));
        assert_eq!(count.load(Ordering::SeqCst), 101);
    }

    struct Counts(Arc<AtomicUsize>);

    impl Wake for Counts {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
}
