//! The seeded scheduler. It polls a random ready task, and advances the time when there is none.
//!
//! Every poll runs on a coroutine, which stands for a thread. The library can be suspended wherever it locks
//! a mutex, so that another thread's task runs in the middle of the poll.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::num::NonZeroU64;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use generator::{Generator, Gn};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;

use crate::checks::{Trouble, delaying_replies, trouble};
use crate::machine::{self, Machine, Role, elapsed};
use crate::plan::plan;
use crate::random::{chance, span};
use crate::report::{self, Violation, fail};
use crate::trace;

const MAX_STEPS: u64 = 3_000_000;
/// The time that a poll takes.
const STEP: Duration = Duration::from_micros(2);
/// The stack of a coroutine, in words.
const STACK: usize = 0x4_0000;

type Work = LocalBoxFuture<'static, ()>;
type Thread = Generator<'static, (), Step>;

/// The threads on which a task runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Executor {
    /// The one thread of its process's keeper.
    Keeper,
    /// A multi-threaded runtime that the application gave to the store.
    Pool,
    /// A thread of its own, which may neglect it.
    Caller,
}

enum Step {
    Polled(Option<Work>),
    Suspended(Duration),
}

enum Progress {
    Idle(Work),
    Running,
    Suspended(Thread),
}

struct Task {
    progress: Progress,
    waker: Waker,
    machine: Machine,
    executor: Executor,
    is_woken: bool,
    not_before: Duration,
}

#[derive(Default)]
struct State {
    tasks: BTreeMap<u64, Task>,
    ready: BTreeSet<u64>,
    /// The task that is in the middle of a poll on each keeper's thread.
    busy_keepers: BTreeMap<Machine, u64>,
    last_id: u64,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
    /// By the nanosecond at which they fire, which is unique.
    static TIMERS: RefCell<BTreeMap<u64, Waker>> = RefCell::default();
    static WOKEN: RefCell<Vec<u64>> = RefCell::default();
    /// The tasks that wakers start while the scheduler fires their timers, as those of a direct socket do.
    static ADDED_BY_TIMERS: RefCell<Vec<(Machine, Executor, Work)>> = RefCell::default();
    /// Never dropped, because a coroutine that has not ended would be unwound.
    static IDLE_THREADS: RefCell<Vec<ManuallyDrop<Thread>>> = RefCell::default();
    static NEXT_POLL: Cell<Option<(Work, Waker)>> = Cell::default();
    static STEPS: Cell<u64> = Cell::default();
    static CURRENT_TASK: Cell<u64> = Cell::default();
    static MAY_PREEMPT: Cell<bool> = Cell::default();
    static TIMES_BLOCKED: Cell<u32> = Cell::default();
    /// They are never driven and have no I/O. Their handles only say where a task belongs.
    static RUNTIMES: ManuallyDrop<[Runtime; 3]> =
        ManuallyDrop::new([(); 3].map(|()| Builder::new_current_thread().build().expect("a runtime")));
}

impl Executor {
    /// The runtime that the library sees.
    pub fn runtime(self) -> Handle {
        RUNTIMES.with(|runtimes| runtimes[self as usize].handle().clone())
    }

    pub(crate) fn of(runtime: &Handle) -> Self {
        if runtime.id() == Self::Keeper.runtime().id() { Self::Keeper } else { Self::Pool }
    }
}

/// Starts a task on a thread of its own.
pub fn spawn(machine: Machine, work: impl Future<Output = ()> + 'static) {
    add(machine, Executor::Caller, Box::pin(work));
}

/// Like [`spawn`], and returns the task's output. That never comes if the machine dies.
pub fn start<T: 'static, F: Future<Output = T> + 'static>(
    machine: Machine,
    work: F,
) -> impl Future<Output = T> + use<T, F> {
    let (sender, output) = oneshot::channel();
    spawn(machine, async move { drop(sender.send(work.await)) });
    async { output.await.expect("a task that does not panic") }
}

/// Runs `work` without preemption.
pub fn atomically<T>(work: impl FnOnce() -> T) -> T {
    let before = MAY_PREEMPT.replace(false);
    let output = work();
    MAY_PREEMPT.set(before);
    output
}

/// Polls `work` as code of `server`, whichever machine awaits it.
pub async fn polled_on<T>(server: Machine, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    poll_fn(|cx| atomically(|| server.enter(|| work.as_mut().poll(cx)))).await
}

struct TaskWaker(u64);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        WOKEN.with_borrow_mut(|woken| woken.push(self.0));
    }
}

pub(crate) fn add(machine: Machine, executor: Executor, work: Work) {
    STATE.with(|state| match state.try_borrow_mut() {
        Ok(mut state) => state.add(machine, executor, work),
        Err(_) => ADDED_BY_TIMERS.with_borrow_mut(|added| added.push((machine, executor, work))),
    });
}

/// Calls `waker` at a true time, or at once if that has passed. With a `key`, replaces that timer's waker.
pub(crate) fn wake_at(time: Duration, key: Option<NonZeroU64>, waker: &Waker) -> NonZeroU64 {
    TIMERS.with_borrow_mut(|timers| {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX / 2);
        let free = || (nanos..u64::MAX).filter(|at| !timers.contains_key(at)).find_map(NonZeroU64::new);
        let key = key.or_else(free).expect("a free nanosecond");
        timers.insert(key.get(), waker.clone());
        key
    })
}

pub(crate) fn cancel_timer(key: NonZeroU64) {
    TIMERS.with_borrow_mut(|timers| timers.remove(&key.get()));
}

/// Sometimes suspends the running poll.
pub(crate) fn preempt() {
    TIMES_BLOCKED.set(0);
    if MAY_PREEMPT.get() && chance(plan().preempt) {
        let pause = span(STEP, plan().longest_preemption);
        trace!("is preempted for {pause:?}");
        if pause > Duration::from_millis(1) {
            trouble(Trouble::Standstill, Machine::current(), pause);
        }
        delaying_replies(|| suspend(Step::Suspended(pause)));
    }
}

/// Suspends the running poll while another has the mutex that it needs.
pub(crate) fn block() {
    let (times, may_preempt) = (TIMES_BLOCKED.get(), MAY_PREEMPT.get());
    delaying_replies(|| suspend(Step::Suspended(Duration::from_micros(10 << times.min(7)))));
    TIMES_BLOCKED.set(times + 1);
    MAY_PREEMPT.set(may_preempt);
}

#[expect(deprecated, reason = "its replacement cannot be called from within the library")]
fn suspend(step: Step) {
    generator::yield_with(step);
}

fn new_thread() -> Thread {
    Gn::<()>::new_opt(STACK, || {
        loop {
            let (mut work, waker) = NEXT_POLL.take().expect("a task to poll");
            let poll =
                move || work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending().then_some(work);
            // The panic hook fails the run.
            suspend(Step::Polled(catch_unwind(AssertUnwindSafe(poll)).ok().flatten()));
        }
    })
}

/// Fires the timers that are due, and returns the time of the next.
fn fire_timers() -> Option<Duration> {
    TIMERS.with_borrow_mut(|timers| {
        let is_due = |nanos: u64| Duration::from_nanos(nanos) <= elapsed();
        while let Some(timer) = timers.first_entry().filter(|timer| is_due(*timer.key())) {
            timer.remove().wake();
        }
        timers.keys().next().copied().map(Duration::from_nanos)
    })
}

impl State {
    fn add(&mut self, machine: Machine, executor: Executor, work: Work) {
        self.last_id += 1;
        let (id, progress) = (self.last_id, Progress::Idle(work));
        let waker = Waker::from(Arc::new(TaskWaker(id)));
        let task = Task { progress, waker, machine, executor, is_woken: true, not_before: Duration::ZERO };
        self.tasks.insert(id, task);
        self.ready.insert(id);
    }

    /// Picks a task that can run, advancing the time if there is none.
    fn pick(&mut self) -> Option<u64> {
        loop {
            let mut next = fire_timers().unwrap_or(Duration::MAX);
            for (machine, executor, work) in ADDED_BY_TIMERS.take() {
                self.add(machine, executor, work);
            }
            // The order of waking has no effect. In some of tokio's types it is random.
            for id in WOKEN.take() {
                if let Some(task) = self.tasks.get_mut(&id) {
                    task.is_woken = true;
                    self.ready.insert(id);
                }
            }
            let mut runnable = Vec::new();
            for id in &self.ready {
                let task = &self.tasks[id];
                let at = task.not_before.max(task.machine.paused_until());
                match self.busy_keepers.get(&task.machine) {
                    Some(other) if other != id && task.executor == Executor::Keeper => {}
                    _ if at <= elapsed() => runnable.push(*id),
                    _ => next = next.min(at),
                }
            }
            match runnable.len() {
                0 if next == Duration::MAX => return None,
                0 => machine::advance_to(next),
                1 => return Some(runnable[0]),
                _ if plan().oldest_first => return Some(runnable[0]),
                count => return Some(runnable[fastrand::usize(..count)]),
            }
        }
    }

    fn begin(&mut self, id: u64) -> (Thread, Machine, Executor) {
        self.ready.remove(&id);
        let task = self.tasks.get_mut(&id).expect("a task");
        let thread = match std::mem::replace(&mut task.progress, Progress::Running) {
            Progress::Idle(work) => {
                task.is_woken = false;
                NEXT_POLL.set(Some((work, task.waker.clone())));
                IDLE_THREADS.with_borrow_mut(Vec::pop).map_or_else(new_thread, ManuallyDrop::into_inner)
            }
            Progress::Suspended(thread) => thread,
            Progress::Running => unreachable!("one task runs at a time"),
        };
        (thread, task.machine, task.executor)
    }

    fn end(&mut self, id: u64, thread: Thread, step: Step) {
        let task = self.tasks.get_mut(&id).expect("a task");
        let is_keeper = task.executor == Executor::Keeper;
        let work = match step {
            Step::Polled(work) => work,
            Step::Suspended(pause) => {
                (task.progress, task.not_before) = (Progress::Suspended(thread), elapsed() + pause);
                self.busy_keepers.extend(is_keeper.then_some((task.machine, id)));
                self.ready.insert(id);
                return;
            }
        };
        IDLE_THREADS.with_borrow_mut(|threads| threads.push(ManuallyDrop::new(thread)));
        if is_keeper {
            self.busy_keepers.remove(&task.machine);
        }
        let Some(work) = work else { return drop(self.tasks.remove(&id)) };
        task.progress = Progress::Idle(work);
        if task.executor == Executor::Caller
            && task.machine.role() == Role::Client
            && let Some(pause) = plan().neglect()
        {
            trace!("does not poll a caller for {pause:?}");
            trouble(Trouble::Standstill, task.machine, pause);
            task.not_before = elapsed() + pause;
        }
        self.ready.extend(task.is_woken.then_some(id));
    }

    fn suspended(&self) -> Vec<u64> {
        let tasks = self.tasks.iter().filter(|(_, task)| matches!(task.progress, Progress::Suspended(_)));
        tasks.map(|(id, _)| *id).collect()
    }
}

fn step(id: u64, may_preempt: bool) {
    let (mut thread, machine, executor) = STATE.with_borrow_mut(|state| state.begin(id));
    CURRENT_TASK.set(id);
    RUNTIMES.with(|runtimes| {
        let _context = runtimes[executor as usize].enter();
        machine.enter(|| {
            MAY_PREEMPT.set(may_preempt && machine.role() == Role::Client);
            let step = thread.resume().expect("threads never end");
            MAY_PREEMPT.set(false);
            STATE.with_borrow_mut(|state| state.end(id, thread, step));
        });
    });
    machine::advance_to(elapsed() + STEP);
}

/// Identifies the task that is being polled.
pub(crate) fn current_task() -> u64 {
    CURRENT_TASK.get()
}

/// The number of polls in this run so far.
pub(crate) fn steps() -> u64 {
    STEPS.get()
}

/// Runs all tasks until `main` ends or a check fails.
pub(crate) fn run(main: impl Future<Output = ()> + 'static) {
    let (ended, running) = oneshot::channel::<()>();
    spawn(Machine::HARNESS, async move { drop((main.await, running)) });
    let (plan, mut digest) = (plan(), 0_u64);
    STEPS.set(0);
    while !ended.is_closed() && !report::has_failed() {
        match STATE.with_borrow_mut(State::pick) {
            None => fail(Violation::Stall, "no task can run".into()),
            Some(_) if steps() == MAX_STEPS => fail(Violation::Stall, "the run takes too many steps".into()),
            Some(id) => {
                let time = u64::from(elapsed().subsec_nanos()) << 24;
                digest = (digest ^ id ^ time).wrapping_mul(0x100_0000_01b3);
                STEPS.set(steps() + 1);
                step(id, plan.is_stormy());
            }
        }
    }
    report::update(|report| (report.digest, report.simulated) = (digest, elapsed()));
}

/// Finishes the polls that are under way, and drops all tasks and whatever `forget` drops.
pub(crate) fn tear_down(forget: impl FnOnce()) {
    for _ in 0..1000 {
        for id in STATE.with_borrow(State::suspended) {
            step(id, false);
        }
        if STATE.with_borrow(State::suspended).is_empty() {
            break;
        }
    }
    let runtime = Executor::Keeper.runtime();
    let _context = runtime.enter();
    // Destructors spawn more tasks.
    let drop_tasks = || {
        while let Some((_, task)) = STATE.with_borrow_mut(|state| state.tasks.pop_first()) {
            task.machine.enter(|| drop(task));
        }
    };
    drop_tasks();
    forget();
    drop_tasks();
    drop((STATE.take(), TIMERS.take(), WOKEN.take()));
}
