//! Drives the future that writes a connection's commands and dispatches its replies.
//!
//! The future runs on the keeper's runtime, which another thread would have to wake to send a command. A lone
//! caller therefore polls the future itself (a "step"), so that a call costs three thread switches instead of
//! four. The caller is also woken when its reply arrives, before it is parsed. See
//! `docs/adr/0014-send-on-the-calling-thread.md`.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::hint;
use std::pin::{Pin, pin};
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

use crate::clock;
use crate::clock::task::catch_panic;

/// How long a caller that was woken early spins for its reply: a few microseconds.
const MAX_SPINS: usize = 100;

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Owns the future. Dropping it closes the connection.
pub(crate) struct Driver(Arc<Steps>);

struct Steps {
    /// `None` once the connection has closed.
    work: Mutex<Option<Work>>,
    /// Whether a step was requested since the last one began. The stepping thread re-checks it afterwards.
    is_wanted: AtomicBool,
    is_finished: AtomicBool,
    /// The runtime task that takes steps.
    task: AtomicWaker,
    /// The lone caller that sent its own command, until it is woken. Concurrent callers do not register.
    caller: AtomicWaker,
    /// Whether the runtime is reading the reply for which it woke `caller`.
    is_reading: AtomicBool,
    process: u32,
}

thread_local! {
    /// The driver that this thread is about to step, which therefore needs no wake-up.
    static ABOUT_TO_STEP: Cell<*const Steps> = const { Cell::new(ptr::null()) };
}

impl Driver {
    /// Spawns the future on the current runtime.
    pub(super) fn start(work: impl Future<Output = ()> + Send + 'static) -> Self {
        let driver = Self::new(work);
        tokio::spawn(Task(driver.0.clone()));
        driver
    }

    fn new(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(Arc::new(Steps {
            work: Mutex::new(Some(Box::pin(work))),
            is_wanted: AtomicBool::new(false),
            is_finished: AtomicBool::new(false),
            task: AtomicWaker::new(),
            caller: AtomicWaker::new(),
            is_reading: AtomicBool::new(false),
            process: clock::process(),
        }))
    }

    /// Awaits `call`, which sends one command: from this thread, unless another is stepping.
    ///
    /// `is_alone` means that no other claim or release was in flight when the call began, so it holds for one
    /// call at a time. Renewals and messages may be in flight.
    pub(crate) async fn call<T>(&self, is_alone: bool, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        // A forked child must not write to its parent's connection.
        let mut is_first = clock::process() == self.0.process;
        let _guard = is_alone.then(|| CallerGuard(&self.0.caller));
        poll_fn(|cx| {
            if !std::mem::take(&mut is_first) {
                self.0.spin_while_reading();
                return call.as_mut().poll(cx);
            }
            let about = AboutToStep::begin(&self.0);
            let polled = call.as_mut().poll(cx);
            drop(about);
            if polled.is_pending() {
                // Unconstrained: an exhausted coop budget would make the next step wait for the caller's
                // task.
                match self.0.step(|work, cx| pin!(tokio::task::unconstrained(work)).poll(cx)) {
                    Some(true) => self.0.task.wake(),
                    Some(false) if is_alone => self.0.caller.register(cx.waker()),
                    // The stepping thread sends it, so the runtime's next step is not yet for the reply.
                    _ => {}
                }
            } else {
                // Other threads sent the command and read the reply before this thread's wake-up, which then
                // consumed a newly registered waker. Without this wake, the next command would go unnoticed.
                self.0.task.wake();
            }
            polled
        })
        .await
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // A forked child shares the epoll instance, so closing would deregister the parent's socket. Query
        // the OS for the pid: a fork handler can get here before the clock has noticed the fork.
        if std::process::id() == self.0.process {
            self.0.end();
        }
    }
}

/// Clears the caller's waker when the call ends.
struct CallerGuard<'a>(&'a AtomicWaker);

impl Drop for CallerGuard<'_> {
    fn drop(&mut self) {
        self.0.take();
    }
}

/// Resets `ABOUT_TO_STEP` on drop, even after a panic.
struct AboutToStep;

impl AboutToStep {
    fn begin(steps: &Arc<Steps>) -> Self {
        ABOUT_TO_STEP.set(Arc::as_ptr(steps));
        Self
    }
}

impl Drop for AboutToStep {
    fn drop(&mut self) {
        ABOUT_TO_STEP.set(ptr::null());
    }
}

impl Steps {
    /// Locks the future, unless another thread is stepping.
    fn try_lock_work(&self) -> Option<MutexGuard<'_, Option<Work>>> {
        // The thread that has `work` re-checks the flags after unlocking it. Paired with its fence, this
        // ensures that one thread sees the other.
        fence(Ordering::SeqCst);
        match self.work.try_lock() {
            Ok(work) => Some(work),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Takes a step and returns whether another was requested meanwhile. Returns `None` if another thread is
    /// stepping: that thread handles the request, and spinning would only compete with it for a CPU.
    fn step(self: &Arc<Self>, step: impl FnOnce(&mut Work, &mut Context<'_>) -> Poll<()>) -> Option<bool> {
        self.is_wanted.store(true, Ordering::SeqCst);
        let mut work = self.try_lock_work()?;
        // A swap, not a store, so that this step sees the writes of the threads that requested it.
        self.is_wanted.swap(false, Ordering::SeqCst);
        // A finished future must not be polled again. It may still be here, as it is dropped outside the
        // lock.
        if let Some(work) = work.as_mut().filter(|_| !self.is_finished.load(Ordering::SeqCst)) {
            let waker = Waker::from(self.clone());
            // A panic closes the connection and does not reach the caller.
            let polled = catch_panic(|| step(work, &mut Context::from_waker(&waker)));
            if polled.is_none_or(|polled| polled.is_ready()) {
                self.is_finished.store(true, Ordering::SeqCst);
            }
        }
        drop(work);
        fence(Ordering::SeqCst);
        if self.is_finished.load(Ordering::SeqCst) {
            self.end();
        }
        Some(self.is_wanted.load(Ordering::SeqCst))
    }

    /// Takes a step on the runtime, usually because a reply has arrived. A lone caller is woken first, since
    /// waking its thread takes about as long as reading the reply.
    fn read_replies(self: &Arc<Self>) -> bool {
        if let Some(caller) = self.caller.take() {
            self.is_reading.store(true, Ordering::Relaxed);
            catch_panic(|| caller.wake());
        }
        let is_wanted = self.step(|work, cx| work.as_mut().poll(cx));
        self.is_reading.store(false, Ordering::Release);
        is_wanted == Some(true)
    }

    /// Spins until the reply has been read, but no longer than sleeping would take: the reading thread may
    /// have been preempted, or be this one.
    fn spin_while_reading(&self) {
        for _ in 0..MAX_SPINS {
            if !self.is_reading.load(Ordering::Acquire) {
                return;
            }
            hint::spin_loop();
        }
    }

    /// Drops the future, or leaves that to the thread that is stepping.
    fn end(&self) {
        self.is_finished.store(true, Ordering::SeqCst);
        let work = self.try_lock_work().and_then(|mut work| work.take());
        // Outside the lock: this wakes pending callers, which may re-enter.
        drop(work);
        self.task.wake();
    }
}

impl Wake for Steps {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !ptr::eq(ABOUT_TO_STEP.get(), Arc::as_ptr(self)) {
            self.task.wake();
        }
    }
}

/// Takes the steps on the runtime.
struct Task(Arc<Steps>);

impl Future for Task {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        self.0.task.register(cx.waker());
        let is_wanted = self.0.read_replies();
        if self.0.is_finished.load(Ordering::SeqCst) {
            return Poll::Ready(());
        }
        if is_wanted {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        // The runtime may have shut down, leaving nothing to read replies.
        self.0.end();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::OnceLock;
    use std::sync::atomic::AtomicUsize;
    use std::sync::mpsc::channel;

    use pollster::block_on;

    use super::*;

    /// Counts how often it is woken.
    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Count {
        fn get(&self) -> usize {
            self.0.load(Ordering::SeqCst)
        }
    }

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn reply_before_the_callers_wake_keeps_the_driver_awake() {
        let queue = Arc::new(AtomicWaker::new());
        let receiver = queue.clone();
        let driver = Driver::new(poll_fn(move |cx| {
            receiver.register(cx.waker());
            Poll::Pending
        }));
        let (mut task, woken) = (Task(driver.0.clone()), Arc::new(Count::default()));
        let waker = Waker::from(woken.clone());
        assert!(Pin::new(&mut task).poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(woken.get(), 0);
        // Such a call consumes the queue's waker and is ready at once.
        block_on(driver.call(true, async { queue.wake() }));
        assert_eq!(woken.get(), 1);
    }

    #[test]
    fn finished_future_is_not_polled_again() {
        let polled = Arc::new(Count::default());
        let count = polled.clone();
        let driver = Driver::new(poll_fn(move |_| {
            count.0.fetch_add(1, Ordering::SeqCst);
            Poll::Ready(())
        }));
        // Another thread has taken the last step and is about to drop the future.
        driver.0.is_finished.store(true, Ordering::SeqCst);
        let mut task = Task(driver.0.clone());
        assert!(Pin::new(&mut task).poll(&mut Context::from_waker(Waker::noop())).is_ready());
        assert_eq!(polled.get(), 0);
    }

    #[test]
    fn task_does_not_spin_while_another_thread_steps() {
        let (task, woken) = (Arc::new(Mutex::new(None::<Task>)), Arc::new(Count::default()));
        let (meanwhile, count) = (task.clone(), woken.clone());
        let (sender, counts) = channel();
        let driver = Driver::new(poll_fn(move |_| {
            if let Some(task) = &mut *meanwhile.lock().unwrap() {
                let waker = Waker::from(count.clone());
                let is_pending = Pin::new(task).poll(&mut Context::from_waker(&waker)).is_pending();
                sender.send((is_pending, count.get())).unwrap();
            }
            Poll::Pending
        }));
        *task.lock().unwrap() = Some(Task(driver.0.clone()));
        let mut call = pin!(driver.call(true, pending::<()>()));
        assert!(call.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert_eq!(counts.recv().unwrap(), (true, 0));
        assert_eq!(woken.get(), 1, "the stepping thread schedules the next step");
    }

    #[test]
    fn lone_caller_is_woken_early_once_and_unregistered_on_drop() {
        let (woken, steps) = (Arc::new(Count::default()), Arc::new(OnceLock::<Arc<Steps>>::new()));
        let (count, of, (sender, state)) = (woken.clone(), steps.clone(), channel());
        let driver = Driver::new(poll_fn(move |_| {
            sender.send((count.get(), of.get().unwrap().is_reading.load(Ordering::SeqCst))).unwrap();
            Poll::Pending
        }));
        steps.set(driver.0.clone()).ok().unwrap();
        let waker = Waker::from(woken.clone());
        let (mut caller_cx, mut none) = (Context::from_waker(&waker), Context::from_waker(Waker::noop()));
        let (mut task, owners) = (Task(driver.0.clone()), Arc::strong_count(&woken));
        let mut at_each_step = |is_alone| {
            let mut call = Box::pin(driver.call(is_alone, pending::<()>()));
            assert!(call.as_mut().poll(&mut caller_cx).is_pending());
            for _ in 0..2 {
                assert!(Pin::new(&mut task).poll(&mut none).is_pending());
                assert!(call.as_mut().poll(&mut caller_cx).is_pending());
            }
            state.try_iter().collect::<Vec<_>>()
        };
        assert_eq!(at_each_step(true), [(0, false), (1, true), (1, false)]);
        assert_eq!(at_each_step(false), [(1, false); 3]);
        assert_eq!(at_each_step(true), [(1, false), (2, true), (2, false)]);
        let mut call = Box::pin(driver.call(true, pending::<()>()));
        assert!(call.as_mut().poll(&mut caller_cx).is_pending());
        assert!(Arc::strong_count(&woken) > owners);
        drop(call);
        assert_eq!(Arc::strong_count(&woken), owners);
    }

    type Call = Pin<Box<dyn Future<Output = ()> + Send>>;

    #[test]
    fn caller_is_not_woken_when_another_thread_sends_its_command() {
        let (timed_out, woken) = (Arc::new(Mutex::new(None::<Call>)), Arc::new(Count::default()));
        let (waker, meanwhile) = (Waker::from(woken.clone()), timed_out.clone());
        let driver = Arc::new(Driver::new(poll_fn(move |_| {
            let mut call = meanwhile.lock().unwrap();
            assert!(call.as_mut().unwrap().as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            Poll::Pending
        })));
        let (mut task, caller) = (Task(driver.0.clone()), driver.clone());
        *timed_out.lock().unwrap() = Some(Box::pin(async move { caller.call(true, pending()).await }));
        for _ in 0..2 {
            assert!(Pin::new(&mut task).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        assert_eq!(woken.get(), 0);
    }

    /// A task that is polled inside `wake`, on the waking thread.
    #[derive(Default)]
    struct InlineTask(Mutex<Option<Call>>);

    impl Wake for InlineTask {
        fn wake(self: Arc<Self>) {
            let mut call = self.0.lock().unwrap();
            assert!(
                call.as_mut().unwrap().as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
            );
        }
    }

    #[test]
    fn caller_polled_inside_wake_does_not_deadlock() {
        let driver = Driver::new(pending());
        let (mut task, inline) = (Task(driver.0.clone()), Arc::new(InlineTask::default()));
        let mut call: Call = Box::pin(async move { driver.call(true, pending()).await });
        let waker = Waker::from(inline.clone());
        assert!(call.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        *inline.0.lock().unwrap() = Some(call);
        assert!(Pin::new(&mut task).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        // The waker was consumed.
        assert_eq!(Arc::strong_count(&inline), 2);
    }
}
