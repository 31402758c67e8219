//! The future that sends commands over a connection and hands out the answers.
//!
//! It lives where all connections do, on the keeper's runtime: there the answers are heard. To have a command sent, another thread would
//! have to wake that one first. So whoever calls alone takes the next step of the future himself: his command leaves on his own thread, and
//! a call costs three changes of threads in place of four. And he is woken when his answer comes, not when it has been read
//! (docs/adr/0014-a-step-on-the-callers-thread.md).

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

/// How often who was woken early looks whether his answer has been read: some microseconds.
const LOOKS: usize = 100;

type Work = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The handle of the future: dropped, the future is, and with it the connection.
pub(in super::super) struct Driver(Arc<Steps>);

struct Steps {
    /// Gone when the connection has ended.
    work: Mutex<Option<Work>>,
    /// Whether there is something to do since the last step began. Whoever took that looks afterwards.
    is_wanted: AtomicBool,
    is_over: AtomicBool,
    /// Who takes the steps on the runtime.
    task: AtomicWaker,
    /// Who has sent his command himself and waits for the answer, until he is woken for one. Whoever calls meanwhile is not there.
    caller: AtomicWaker,
    /// Whether the runtime is at what it woke him for.
    is_hearing: AtomicBool,
    process: u32,
}

thread_local! {
    /// Whose next step this thread is about to take: nobody need be woken for it.
    static ABOUT_TO_STEP: Cell<*const Steps> = const { Cell::new(ptr::null()) };
}

impl Driver {
    /// Starts it on this runtime.
    pub(super) fn start(work: impl Future<Output = ()> + Send + 'static) -> Self {
        let driver = Self::of(work);
        tokio::spawn(Task(driver.0.clone()));
        driver
    }

    fn of(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(Arc::new(Steps {
            work: Mutex::new(Some(Box::pin(work))),
            is_wanted: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
            task: AtomicWaker::new(),
            caller: AtomicWaker::new(),
            is_hearing: AtomicBool::new(false),
            process: clock::process(),
        }))
    }

    /// What `call` gives, which sends one command over the connection: from this thread, unless somebody is at it just now. Only one
    /// call at a time `is_alone`: no other claim or release was under way when it began. Renewals and messages may be.
    pub(in super::super) async fn call<T>(&self, is_alone: bool, call: impl Future<Output = T>) -> T {
        let mut call = pin!(call);
        // A forked process has a copy of all this, and must not write to the connection of its parent.
        let mut is_first = clock::process() == self.0.process;
        let _waits = is_alone.then(|| Waits(&self.0.caller));
        poll_fn(|cx| {
            if !std::mem::take(&mut is_first) {
                self.0.wait_to_hear();
                return call.as_mut().poll(cx);
            }
            let about = AboutToStep::begin(&self.0);
            let polled = call.as_mut().poll(cx);
            drop(about);
            if polled.is_pending() {
                // Not on the budget of the caller's task: used up, it would have the next step wait for that task.
                match self.0.step(|work, cx| pin!(tokio::task::unconstrained(work)).poll(cx)) {
                    Some(true) => self.0.task.wake(),
                    Some(false) if is_alone => self.0.caller.register(cx.waker()),
                    // Who is at a step sends it, and the runtime's next one is not for the answer yet.
                    _ => {}
                }
            } else {
                // Others sent it and heard the answer before we came to wake anybody. The waker that we used
                // up then was registered after that: without it nobody hears of the next command.
                self.0.task.wake();
            }
            polled
        })
        .await
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        // A forked process shares what tells of answers with its parent: closed here, the connection would be
        // taken out of that, and the parent would hear of none any more. The system itself is asked: this may be called by a
        // handler of the fork, before the clock has noticed it.
        if std::process::id() == self.0.process {
            self.0.end();
        }
    }
}

/// The task of who has gone is not to be kept.
struct Waits<'a>(&'a AtomicWaker);

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.take();
    }
}

/// Ends with it, also if what is done meanwhile panics.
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
    /// The future, unless somebody takes a step of it.
    fn free(&self) -> Option<MutexGuard<'_, Option<Work>>> {
        // He looks at what we asked for after he has given it back. With his fence: one of us sees the other.
        fence(Ordering::SeqCst);
        match self.work.try_lock() {
            Ok(work) => Some(work),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// Takes a step, and tells whether another one is wanted since. `None` if somebody else takes one: then that is for
    /// him to see to, and who asked again until he is done would keep a processor from him.
    fn step(self: &Arc<Self>, step: impl FnOnce(&mut Work, &mut Context<'_>) -> Poll<()>) -> Option<bool> {
        self.is_wanted.store(true, Ordering::SeqCst);
        let mut work = self.free()?;
        // No mere store: what made others want a step is to be seen in this one.
        self.is_wanted.swap(false, Ordering::SeqCst);
        // What has ended must not be polled again: it may still be here, for it is dropped without the lock.
        if let Some(work) = work.as_mut().filter(|_| !self.is_over.load(Ordering::SeqCst)) {
            let waker = Waker::from(self.clone());
            // What panics is over, and no business of whoever calls.
            let polled = catch_panic(|| step(work, &mut Context::from_waker(&waker)));
            if polled.is_none_or(|polled| polled.is_ready()) {
                self.is_over.store(true, Ordering::SeqCst);
            }
        }
        drop(work);
        fence(Ordering::SeqCst);
        if self.is_over.load(Ordering::SeqCst) {
            self.end();
        }
        Some(self.is_wanted.load(Ordering::SeqCst))
    }

    /// Takes a step on the runtime: as a rule because an answer has come. Who waits for it alone is woken before it is read, since
    /// his thread needs about as long to come to it.
    fn hear(self: &Arc<Self>) -> bool {
        if let Some(caller) = self.caller.take() {
            self.is_hearing.store(true, Ordering::Relaxed);
            catch_panic(|| caller.wake());
        }
        let is_wanted = self.step(|work, cx| work.as_mut().poll(cx));
        self.is_hearing.store(false, Ordering::Release);
        is_wanted == Some(true)
    }

    /// Waits until what the caller was woken for has been heard, but no longer than it would take to sleep and be woken again: the
    /// other thread may have been stopped, or be this one.
    fn wait_to_hear(&self) {
        for _ in 0..LOOKS {
            if !self.is_hearing.load(Ordering::Acquire) {
                return;
            }
            hint::spin_loop();
        }
    }

    /// Drops the future. If somebody takes a step of it, he does it afterwards.
    fn end(&self) {
        self.is_over.store(true, Ordering::SeqCst);
        let work = self.free().and_then(|mut work| work.take());
        // Not under the lock: those who wait for answers are told, and may come back here.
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
        let is_wanted = self.0.hear();
        if self.0.is_over.load(Ordering::SeqCst) {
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
        // The runtime may have ended: then nobody hears an answer any more.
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
    fn a_command_that_is_answered_before_its_own_wake_leaves_the_connection_awake() {
        let queue = Arc::new(AtomicWaker::new());
        let receiver = queue.clone();
        let driver = Driver::of(poll_fn(move |cx| {
            receiver.register(cx.waker());
            Poll::Pending
        }));
        let (mut task, woken) = (Task(driver.0.clone()), Arc::new(Count::default()));
        let waker = Waker::from(woken.clone());
        assert!(Pin::new(&mut task).poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(woken.get(), 0);
        // What is left of such a call: it takes the waker out of the queue, and has its answer.
        block_on(driver.call(true, async { queue.wake() }));
        assert_eq!(woken.get(), 1);
    }

    #[test]
    fn what_has_ended_is_not_polled_again_before_it_is_dropped() {
        let polled = Arc::new(Count::default());
        let count = polled.clone();
        let driver = Driver::of(poll_fn(move |_| {
            count.0.fetch_add(1, Ordering::SeqCst);
            Poll::Ready(())
        }));
        // Another thread has just taken the last step, and comes to drop it.
        driver.0.is_over.store(true, Ordering::SeqCst);
        let mut task = Task(driver.0.clone());
        assert!(Pin::new(&mut task).poll(&mut Context::from_waker(Waker::noop())).is_ready());
        assert_eq!(polled.get(), 0);
    }

    #[test]
    fn who_finds_a_step_under_way_waits_for_its_end_without_asking_again() {
        let (task, woken) = (Arc::new(Mutex::new(None::<Task>)), Arc::new(Count::default()));
        let (meanwhile, count) = (task.clone(), woken.clone());
        let (sender, counts) = channel();
        let driver = Driver::of(poll_fn(move |_| {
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
        assert_eq!(woken.get(), 1, "whoever took the step has the next one taken");
    }

    #[test]
    fn who_waits_alone_is_woken_once_before_the_answer_is_read_and_forgotten_when_he_goes() {
        let (woken, steps) = (Arc::new(Count::default()), Arc::new(OnceLock::<Arc<Steps>>::new()));
        let (count, of, (sender, seen)) = (woken.clone(), steps.clone(), channel());
        let driver = Driver::of(poll_fn(move |_| {
            sender.send((count.get(), of.get().unwrap().is_hearing.load(Ordering::SeqCst))).unwrap();
            Poll::Pending
        }));
        steps.set(driver.0.clone()).ok().unwrap();
        let waker = Waker::from(woken.clone());
        let (mut theirs, mut none) = (Context::from_waker(&waker), Context::from_waker(Waker::noop()));
        let (mut task, owners) = (Task(driver.0.clone()), Arc::strong_count(&woken));
        let mut at_each_step = |is_alone| {
            let mut call = Box::pin(driver.call(is_alone, pending::<()>()));
            assert!(call.as_mut().poll(&mut theirs).is_pending());
            for _ in 0..2 {
                assert!(Pin::new(&mut task).poll(&mut none).is_pending());
                assert!(call.as_mut().poll(&mut theirs).is_pending());
            }
            seen.try_iter().collect::<Vec<_>>()
        };
        assert_eq!(at_each_step(true), [(0, false), (1, true), (1, false)]);
        assert_eq!(at_each_step(false), [(1, false); 3]);
        assert_eq!(at_each_step(true), [(1, false), (2, true), (2, false)]);
        let mut call = Box::pin(driver.call(true, pending::<()>()));
        assert!(call.as_mut().poll(&mut theirs).is_pending());
        assert!(Arc::strong_count(&woken) > owners);
        drop(call);
        assert_eq!(Arc::strong_count(&woken), owners);
    }

    type Call = Pin<Box<dyn Future<Output = ()> + Send>>;

    #[test]
    fn whose_command_another_sends_is_not_woken_when_it_is_sent() {
        let (late, woken) = (Arc::new(Mutex::new(None::<Call>)), Arc::new(Count::default()));
        let (waker, meanwhile) = (Waker::from(woken.clone()), late.clone());
        let driver = Arc::new(Driver::of(poll_fn(move |_| {
            let mut call = meanwhile.lock().unwrap();
            assert!(call.as_mut().unwrap().as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            Poll::Pending
        })));
        let (mut task, his) = (Task(driver.0.clone()), driver.clone());
        *late.lock().unwrap() = Some(Box::pin(async move { his.call(true, pending()).await }));
        for _ in 0..2 {
            assert!(Pin::new(&mut task).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        }
        assert_eq!(woken.get(), 0);
    }

    /// A task that goes on within its wake-up, on the thread that gives it.
    #[derive(Default)]
    struct Hasty(Mutex<Option<Call>>);

    impl Wake for Hasty {
        fn wake(self: Arc<Self>) {
            let mut call = self.0.lock().unwrap();
            assert!(
                call.as_mut().unwrap().as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending()
            );
        }
    }

    #[test]
    fn who_goes_on_within_his_wake_up_does_not_wait_for_ever_for_the_thread_that_he_is_on() {
        let driver = Driver::of(pending());
        let (mut task, hasty) = (Task(driver.0.clone()), Arc::new(Hasty::default()));
        let mut call: Call = Box::pin(async move { driver.call(true, pending()).await });
        let waker = Waker::from(hasty.clone());
        assert!(call.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        *hasty.0.lock().unwrap() = Some(call);
        assert!(Pin::new(&mut task).poll(&mut Context::from_waker(Waker::noop())).is_pending());
        // He was woken: the waker is not kept any more.
        assert_eq!(Arc::strong_count(&hasty), 2);
    }
}
