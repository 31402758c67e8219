//! Simulated time, which passes only when a test advances it. Each `Locks` of the test is a simulated process
//! that can be paused.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};
use std::thread::{self, ThreadId};
use std::time::Duration;

use super::task::wake;
use super::timer::Timer;
use super::{Instant, Now};

use super::collections::HashSet;

/// The initial uptime.
const BOOT: Duration = Duration::from_secs(12 * 24 * 3600);
/// The initial wall clock, 2026-01-01. Fixed so that tokens are the same in every run.
const WALL: Duration = Duration::from_secs(1_767_225_600);

/// The real time without activity after which a simulation counts as stuck.
pub(crate) const STUCK_TIMEOUT: Duration = Duration::from_secs(10);

thread_local! {
    pub(super) static IS_KEEPER_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Marks the current thread as a keeper's. Its background work may wait indefinitely for a paused process.
pub(crate) fn mark_keeper_thread() {
    IS_KEEPER_THREAD.set(true);
}

/// The time shared by all processes of a simulation.
#[derive(Debug)]
pub(crate) struct SimulatedTime {
    state: Mutex<Timeline>,
    /// Counts uses of the clock. The simulation is busy while it grows.
    activity: AtomicU64,
}

#[derive(Debug)]
struct Timeline {
    now: Instant,
    sleepers: BTreeMap<(Instant, u64), Sleeper>,
    /// The last id given to a process or sleeper.
    last_id: u64,
    paused: HashSet<u64>,
    /// Tasks waiting for their process to resume.
    blocked: Vec<Sleeper>,
    /// Sleepers that were woken but have not been polled since.
    unpolled: HashSet<u64>,
    /// The thread that last advanced the time.
    driver: Option<ThreadId>,
    polled_elsewhere: bool,
}

#[derive(Debug)]
struct Sleeper {
    process: u64,
    waker: Waker,
}

impl Timeline {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Removes the sleepers that are due and returns their wakers.
    fn due(&mut self) -> Vec<Waker> {
        let Self { sleepers, paused, now, .. } = self;
        let is_running = |sleeper: &Sleeper| !paused.contains(&sleeper.process);
        let due = sleepers.iter().take_while(|((deadline, _), _)| deadline <= now);
        let due: Vec<_> = due.filter(|(_, sleeper)| is_running(sleeper)).map(|(key, _)| *key).collect();
        due.into_iter()
            .filter_map(|key| {
                self.unpolled.insert(key.1);
                self.sleepers.remove(&key).map(|sleeper| sleeper.waker)
            })
            .collect()
    }
}

impl SimulatedTime {
    pub(crate) fn new() -> Arc<Self> {
        let state = Timeline {
            now: Instant::since_boot(BOOT),
            sleepers: BTreeMap::new(),
            last_id: 0,
            paused: HashSet::default(),
            blocked: Vec::new(),
            unpolled: HashSet::default(),
            driver: None,
            polled_elsewhere: false,
        };
        Arc::new(Self { state: Mutex::new(state), activity: AtomicU64::new(0) })
    }

    /// Adds a process and returns its clock.
    pub(crate) fn process(self: &Arc<Self>) -> Arc<SimulatedClock> {
        Arc::new(SimulatedClock { time: self.clone(), process: self.state().next_id() })
    }

    fn state(&self) -> MutexGuard<'_, Timeline> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The current time. Does not count as activity.
    pub(crate) fn now(&self) -> Instant {
        self.state().now
    }

    pub(crate) fn activity(&self) -> u64 {
        self.activity.load(Ordering::SeqCst)
    }

    /// Whether a woken sleeper has yet to be polled.
    pub(crate) fn has_unpolled(&self) -> bool {
        !self.state().unpolled.is_empty()
    }

    /// Whether, since the last call, a woken sleeper was polled on a thread other than a keeper's or the one
    /// that advances the time. There is no way to know when such a thread is idle again.
    pub(crate) fn take_polled_elsewhere(&self) -> bool {
        std::mem::take(&mut self.state().polled_elsewhere)
    }

    /// Stops waiting for woken sleepers that are never polled.
    pub(crate) fn forget_unpolled(&self) {
        self.state().unpolled.clear();
    }

    /// The earliest deadline of any running process.
    pub(crate) fn next(&self) -> Option<Instant> {
        let state = self.state();
        let mut running =
            state.sleepers.iter().filter(|(_, sleeper)| !state.paused.contains(&sleeper.process));
        running.next().map(|((deadline, _), _)| *deadline)
    }

    /// Advances to `target`, unless that is in the past, and wakes the sleepers that are due.
    pub(crate) fn move_to(&self, target: Instant) {
        let mut state = self.state();
        state.now = state.now.max(target);
        state.driver = Some(thread::current().id());
        let due = state.due();
        drop(state);
        // Outside the lock: a waker may poll immediately.
        due.into_iter().for_each(wake);
    }
}

/// One process's view of simulated time.
#[derive(Debug)]
pub(crate) struct SimulatedClock {
    time: Arc<SimulatedTime>,
    process: u64,
}

impl SimulatedClock {
    fn touch(&self) -> MutexGuard<'_, Timeline> {
        self.time.activity.fetch_add(1, Ordering::SeqCst);
        self.time.state()
    }

    pub(super) fn now(&self) -> Instant {
        self.touch().now
    }

    pub(super) fn is_due(&self, deadline: Instant) -> bool {
        let state = self.time.state();
        state.now >= deadline && !state.paused.contains(&self.process)
    }

    pub(super) fn read(&self) -> Now {
        let boot = self.now();
        Now { boot, wall: WALL + boot.after_boot().saturating_sub(BOOT) }
    }

    /// A value that changes with any activity in the simulation.
    fn progress(&self) -> (Instant, u64) {
        (self.time.now(), self.time.activity())
    }

    /// Treats a new task like a woken sleeper, until the result is dropped.
    pub(super) fn expect_poll(&self) -> ExpectedPoll {
        let mut state = self.touch();
        let id = state.next_id();
        state.unpolled.insert(id);
        ExpectedPoll { time: self.time.clone(), id }
    }

    /// Pauses the process: none of its timers fire.
    pub(crate) fn pause(&self) {
        self.touch().paused.insert(self.process);
    }

    /// Resumes the process and fires the timers that became due meanwhile.
    pub(crate) fn resume(&self) {
        let mut state = self.touch();
        state.paused.remove(&self.process);
        let mut due = state.due();
        let (own, others): (Vec<_>, _) = std::mem::take(&mut state.blocked)
            .into_iter()
            .partition(|sleeper| sleeper.process == self.process);
        state.blocked = others;
        drop(state);
        due.extend(own.into_iter().map(|sleeper| sleeper.waker));
        due.into_iter().for_each(wake);
    }

    /// Waits while the process is paused.
    ///
    /// # Panics
    /// If the simulation is stuck, since nothing will resume the process then. Never on a keeper's thread.
    pub(crate) async fn until_running_or_stuck(&self) {
        if IS_KEEPER_THREAD.get() {
            return self.until_running().await;
        }
        loop {
            let before = self.progress();
            let mut timer = Timer::new(super::now().plus(STUCK_TIMEOUT));
            tokio::select! {
                biased;
                () = self.until_running() => return,
                () = poll_fn(|cx| timer.poll(cx)) => {}
            }
            assert!(
                self.progress() != before,
                "this call waits for a paused process: call World::resume first, or abort the tasks of a killed one"
            );
        }
    }

    /// Waits while the process is paused, without a time limit.
    pub(crate) async fn until_running(&self) {
        poll_fn(|cx| {
            let mut state = self.time.state();
            if !state.paused.contains(&self.process) {
                return Poll::Ready(());
            }
            let waker = cx.waker();
            if !state.blocked.iter().any(|sleeper| sleeper.waker.will_wake(waker)) {
                state.blocked.push(Sleeper { process: self.process, waker: waker.clone() });
            }
            Poll::Pending
        })
        .await;
    }
}

/// See [`SimulatedClock::expect_poll`].
pub(super) struct ExpectedPoll {
    time: Arc<SimulatedTime>,
    id: u64,
}

impl Drop for ExpectedPoll {
    fn drop(&mut self) {
        self.time.state().unpolled.remove(&self.id);
    }
}

/// A timer in simulated time.
#[derive(Debug)]
pub(super) struct SimulatedTimer {
    clock: Arc<SimulatedClock>,
    deadline: Instant,
    key: Option<u64>,
}

impl SimulatedTimer {
    pub(super) fn new(clock: Arc<SimulatedClock>, deadline: Instant) -> Self {
        Self { clock, deadline, key: None }
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let (deadline, process) = (self.deadline, self.clock.process);
        // Cloning a waker runs user code, so do it outside the lock.
        let waker = cx.waker().clone();
        let mut state = self.clock.time.state();
        let is_due = state.now >= deadline && !state.paused.contains(&process);
        if is_due || self.key.is_none() {
            // A spurious poll does not count as activity.
            self.clock.time.activity.fetch_add(1, Ordering::SeqCst);
        }
        let key = *self.key.get_or_insert_with(|| state.next_id());
        if state.unpolled.remove(&key)
            && !IS_KEEPER_THREAD.get()
            && state.driver != Some(thread::current().id())
        {
            state.polled_elsewhere = true;
        }
        let before = if is_due {
            state.sleepers.remove(&(deadline, key))
        } else {
            state.sleepers.insert((deadline, key), Sleeper { process, waker })
        };
        drop(state);
        // Outside the lock: dropping a waker can drop its task, and with it another sleep.
        drop(before);
        if is_due { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl Drop for SimulatedTimer {
    fn drop(&mut self) {
        let Some(key) = self.key else { return };
        let mut state = self.clock.touch();
        state.unpolled.remove(&key);
        let before = state.sleepers.remove(&(self.deadline, key));
        drop(state);
        drop(before);
    }
}
