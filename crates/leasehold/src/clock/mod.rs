//! Time, timers and randomness. No other module reads them directly.
//!
//! Leases are measured on the boot-time clock (`CLOCK_BOOTTIME`), which keeps running while the machine is
//! suspended, and so are deadlines. The timers of async runtimes stop during a suspend, which would make an
//! expired guard look valid. One thread serves all timers of the process, so sleeping works on any executor.

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::num::NonZeroU64;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use forkguard::Guard;
use pin_project_lite::pin_project;

use crate::clock::task::catch_panic;
use crate::types::ClaimId;

mod moved;
pub(crate) mod task;
pub(crate) use moved::{Moved, STUCK, Time, this_thread_is_a_keepers};

/// A point in time on the boot-time clock. Arithmetic saturates, so an expired lease never wraps around.
///
/// ```
/// # use std::time::Duration;
/// use leasehold::clock::{Instant, now};
/// let later = now().plus(Duration::from_secs(1));
/// assert!(later > now() && later < Instant::FAR);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(Duration);

impl Instant {
    /// The latest possible instant.
    pub const FAR: Self = Self(Duration::MAX);

    /// The instant `elapsed` after boot.
    pub const fn since_boot(elapsed: Duration) -> Self {
        Self(elapsed)
    }

    /// The time since boot.
    pub const fn after_boot(self) -> Duration {
        self.0
    }

    /// The time since `earlier`, or zero if that is later.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// This instant plus `span`.
    #[must_use]
    pub const fn plus(self, span: Duration) -> Self {
        Self(self.0.saturating_add(span))
    }

    /// This instant minus `span`.
    #[must_use]
    pub const fn minus(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(span))
    }
}

/// A reading of both system clocks.
///
/// ```
/// let now = leasehold::clock::look();
/// println!("{:?} since boot, {:?} since 1970", now.boot.after_boot(), now.wall);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The boot-time clock.
    pub boot: Instant,
    /// Time since the Unix epoch. Compared only with other local readings, never with a server's clock.
    pub wall: Duration,
}

/// Reads the boot-time clock.
pub fn now() -> Instant {
    system::boot_time()
}

/// Reads both the boot-time clock and the wall clock.
pub fn look() -> Now {
    Now { boot: now(), wall: wall() }
}

/// Reads the wall clock, as time since the Unix epoch. Used for display and to detect clock jumps.
#[expect(clippy::disallowed_methods, reason = "the one permitted use")]
pub fn wall() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The clock of a `Locks`: the system's, or a simulated one that a test controls.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clock(Option<Arc<Moved>>);

impl Clock {
    pub(crate) fn moved(clock: Arc<Moved>) -> Self {
        Self(Some(clock))
    }

    pub(crate) fn as_moved(&self) -> Option<&Arc<Moved>> {
        self.0.as_ref()
    }

    pub(crate) fn now(&self) -> Instant {
        match &self.0 {
            None => now(),
            Some(moved) => moved.now(),
        }
    }

    /// Reads both the boot-time clock and the wall clock.
    pub(crate) fn look(&self) -> Now {
        match &self.0 {
            None => look(),
            Some(moved) => moved.look(),
        }
    }

    /// A random duration in `0..limit`. Zero in simulated time, to keep tests deterministic.
    pub(crate) fn jitter(&self, limit: Duration) -> Duration {
        if self.0.is_some() { Duration::ZERO } else { jitter(limit) }
    }

    /// A random fraction of `wait`. All of it in simulated time, to keep tests deterministic.
    pub(crate) fn part_of(&self, wait: Duration) -> Duration {
        if self.0.is_some() { wait } else { jitter(wait) }
    }

    /// Waits while a test has paused the simulated process.
    ///
    /// # Panics
    /// See [`Moved::runs_again`].
    pub(crate) async fn runs(&self) {
        if let Some(moved) = &self.0 {
            moved.runs_again().await;
        }
    }

    pub(crate) fn sleep_until(&self, deadline: Instant) -> Sleep {
        let moved = self.0.as_ref().map(|clock| Box::new(moved::Alarm::new(clock.clone(), deadline)));
        Sleep { deadline, timer: None, moved }
    }

    pub(crate) fn sleep(&self, span: Duration) -> Sleep {
        self.sleep_until(self.now().plus(span))
    }

    /// Returns the output of `work`, or `None` if `deadline` passes first.
    pub(crate) fn timeout_at<F: Future>(&self, deadline: Instant, work: F) -> Timeout<F> {
        Timeout { work, sleep: self.sleep_until(deadline) }
    }
}

/// Generates a unique, unguessable claim id from 128 bits of operating-system randomness.
#[expect(clippy::disallowed_methods, reason = "the one permitted use")]
pub fn claim_id() -> ClaimId {
    let process = process();
    // Fetch 256 ids at a time, to avoid a system call per lock.
    thread_local! {
        static POOL: std::cell::RefCell<([u8; 4096], usize, u32)> = const { std::cell::RefCell::new(([0; 4096], 4096, 0)) };
    }
    let mut id = [0; 16];
    POOL.with_borrow_mut(|(pool, used, owner)| {
        // A forked child inherits the pool. Reusing it would give one claim two holders.
        if *used == pool.len() || *owner != process {
            getrandom::fill(pool).expect("the operating system provides no random bytes");
            (*used, *owner) = (0, process);
        }
        id.copy_from_slice(&pool[*used..*used + 16]);
        pool[*used..*used + 16].fill(0);
        *used += 16;
    });
    mix_in_time(now(), id)
}

/// Mixes the time into the random bytes. A virtual machine cloned with its memory has the same pool as the
/// original, and a store would grant a lock to both if they sent the same id.
fn mix_in_time(moment: Instant, mut random: [u8; 16]) -> ClaimId {
    for (byte, change) in random.iter_mut().zip(moment.after_boot().as_nanos().to_le_bytes()) {
        *byte ^= change;
    }
    ClaimId::from_bytes(random)
}

/// A random duration in `0..limit`, for spreading load. Not cryptographically secure.
pub fn jitter(limit: Duration) -> Duration {
    limit.mul_f64(fastrand::f64())
}

/// Waits until `deadline` on the boot-time clock. Dropping the future cancels the timer.
///
/// # Panics
/// When polled, if the timer thread cannot be started. It is already running once a store has been connected.
pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep { deadline, timer: None, moved: None }
}

/// Waits for `span` on the boot-time clock.
///
/// # Panics
/// See [`sleep_until`].
pub fn sleep(span: Duration) -> Sleep {
    sleep_until(now().plus(span))
}

/// Returns the output of `work`, or `None` if `deadline` passes first. `work` is dropped with this future.
pub fn timeout_at<F: Future>(deadline: Instant, work: F) -> Timeout<F> {
    Timeout { work, sleep: sleep_until(deadline) }
}

// Not an `async fn`, whose future would reserve space for `work` twice.
pin_project! {
    /// The future returned by [`timeout_at`].
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() {
    /// use leasehold::clock::{self, Timeout};
    /// let work: Timeout<_> = clock::timeout_at(clock::Instant::FAR, async { 17 });
    /// assert_eq!(work.await, Some(17));
    /// # }
    /// ```
    #[derive(Debug)]
    #[must_use = "futures do nothing unless awaited"]
    pub struct Timeout<F> {
        #[pin]
        work: F,
        sleep: Sleep,
    }
}

impl<F: Future> Future for Timeout<F> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        match this.work.poll(cx) {
            Poll::Ready(out) => Poll::Ready(Some(out)),
            Poll::Pending => Pin::new(this.sleep).poll(cx).map(|()| None),
        }
    }
}

/// The future returned by [`sleep`] and [`sleep_until`].
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// let sleep: leasehold::clock::Sleep = leasehold::clock::sleep(Duration::from_millis(1));
/// sleep.await;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "futures do nothing unless awaited"]
pub struct Sleep {
    deadline: Instant,
    /// Where it is registered, and under which key.
    timer: Option<(&'static Timers, NonZeroU64)>,
    /// Replaces the timer in simulated time.
    moved: Option<Box<moved::Alarm>>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline;
        if deadline == Instant::FAR {
            // Never fires, so there is nothing to register.
            return Poll::Pending;
        }
        if let Some(moved) = &mut self.moved {
            return moved.poll(cx);
        }
        if now() >= deadline {
            return Poll::Ready(());
        }
        let timers = self.timer.map_or_else(timers, |(timers, _)| timers);
        let key = timers.register(self.timer.map(|(_, key)| key), deadline, cx.waker());
        self.timer = Some((timers, key));
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some((timers, key)) = self.timer {
            timers.cancel(self.deadline, key);
        }
    }
}

/// The pending timers of a process, and the alarm that wakes their thread.
struct Timers {
    process: u32,
    table: Mutex<Table>,
    alarm: system::Alarm,
    thread: OnceLock<()>,
    /// In a forked child, the timers that replace these.
    forked: OnceLock<&'static Timers>,
}

impl std::fmt::Debug for Timers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Timers").field("process", &self.process).finish_non_exhaustive()
    }
}

#[derive(Default)]
struct Table {
    sleepers: BTreeMap<(Instant, NonZeroU64), Waker>,
    last_key: u64,
    /// When the alarm goes off next; never later than the first sleeper's deadline.
    armed: Option<Instant>,
}

/// Starts the timer thread, so that a later sleep cannot fail.
///
/// # Errors
/// If the operating system cannot provide a thread or a timer.
pub(crate) fn start() -> io::Result<()> {
    started().map(drop)
}

fn timers() -> &'static Timers {
    // Connecting a store has already called `start`.
    started().expect("cannot start the timer thread")
}

/// The process id, used to detect state inherited through a fork.
///
/// Cached, because the system call is slow for a hot path; a forked child makes the call every time. `_Fork`
/// and a bare `clone` bypass libc's fork handlers and go unnoticed, but their children must not call a
/// multi-threaded library anyway.
pub(crate) fn process() -> u32 {
    static FIRST: OnceLock<(Guard, u32)> = OnceLock::new();
    static IS_INITIALIZING: AtomicBool = AtomicBool::new(false);
    match FIRST.get() {
        Some((guard, process)) if !guard.clone().detected_fork() => return *process,
        // Not `get_or_init`: a child forked during initialization would wait for it forever.
        None if !IS_INITIALIZING.swap(true, Ordering::Relaxed) => {
            if let Ok(guard) = Guard::try_new() {
                let _ = FIRST.set((guard, std::process::id()));
            }
        }
        _ => {}
    }
    std::process::id()
}

fn started() -> io::Result<&'static Timers> {
    static TIMERS: OnceLock<&'static Timers> = OnceLock::new();
    let process = process();
    let mut timers = Timers::get_or_create(&TIMERS, process)?;
    while timers.process != process {
        // A forked child has no timer thread, and must not set the alarm that it shares with its parent.
        timers = Timers::get_or_create(&timers.forked, process)?;
    }
    if timers.thread.get().is_none() {
        let _guard = timers.table();
        if timers.thread.get().is_none() {
            // Wakers are already guarded. Restart after any other panic, or sleepers would hang.
            let serve = || while catch_panic(|| timers.serve()).is_none() {};
            std::thread::Builder::new().name("leasehold-clock".into()).spawn(serve)?;
            let _ = timers.thread.set(());
        }
    }
    Ok(timers)
}

impl Timers {
    /// Returns the timers in `slot`, creating them for `process` if it is empty.
    fn get_or_create(slot: &OnceLock<&'static Self>, process: u32) -> io::Result<&'static Self> {
        if let Some(timers) = slot.get() {
            return Ok(timers);
        }
        let alarm = system::Alarm::new()?;
        Ok(slot.get_or_init(|| {
            let (thread, forked) = (OnceLock::new(), OnceLock::new());
            Box::leak(Box::new(Self { process, table: Mutex::default(), alarm, thread, forked }))
        }))
    }

    fn table(&self) -> std::sync::MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn register(&self, key: Option<NonZeroU64>, deadline: Instant, waker: &Waker) -> NonZeroU64 {
        if let Some(key) = key
            && self.table().sleepers.get(&(deadline, key)).is_some_and(|known| known.will_wake(waker))
        {
            return key;
        }
        // Cloning a waker runs user code, so do it outside the lock.
        let waker = waker.clone();
        let mut table = self.table();
        let key = key.unwrap_or_else(|| {
            table.last_key += 1;
            NonZeroU64::new(table.last_key).unwrap_or(NonZeroU64::MAX)
        });
        let replaced = table.sleepers.insert((deadline, key), waker);
        if table.armed.is_none_or(|armed| deadline < armed) {
            table.armed = Some(deadline);
            self.alarm.set(deadline);
        }
        drop(table);
        // Outside the lock: dropping a waker can drop its task, and with it another sleep.
        drop(replaced);
        key
    }

    fn cancel(&self, deadline: Instant, key: NonZeroU64) {
        // Leave the alarm set: a spurious wake-up is cheaper than resetting it on every cancellation.
        let waker = self.table().sleepers.remove(&(deadline, key));
        drop(waker);
    }

    fn serve(&self) {
        let mut due = Vec::new();
        loop {
            self.alarm.wait();
            let mut table = self.table();
            let now = now();
            let later = table.sleepers.split_off(&(now, NonZeroU64::MAX));
            due.extend(std::mem::replace(&mut table.sleepers, later).into_values());
            table.armed = table.sleepers.keys().next().map(|(deadline, _)| *deadline);
            if let Some(deadline) = table.armed {
                self.alarm.set(deadline);
            }
            drop(table);
            due.drain(..).for_each(wake);
        }
    }
}

/// Calls a waker. It runs user code, whose panic must not take down the calling thread.
fn wake(waker: Waker) {
    catch_panic(|| waker.wake());
}

#[cfg(target_os = "linux")]
mod system {
    use std::os::fd::OwnedFd;
    use std::time::Duration;

    use rustix::time::{
        ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime,
        timerfd_create, timerfd_settime,
    };

    use crate::clock::Instant;

    pub(super) fn boot_time() -> Instant {
        let time = clock_gettime(ClockId::Boottime);
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        Instant(Duration::new(seconds, u32::try_from(time.tv_nsec).unwrap_or(0)))
    }

    /// A timer on the boot-time clock. It can be reset while a thread is waiting for it.
    pub(super) struct Alarm(OwnedFd);

    impl Alarm {
        pub(super) fn new() -> std::io::Result<Self> {
            Ok(Self(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?))
        }

        pub(super) fn set(&self, deadline: Instant) {
            // Zero would disarm the timer, and the kernel's range is limited.
            let at = deadline.after_boot().clamp(Duration::from_nanos(1), Duration::from_secs(1 << 40));
            let value = Timespec {
                tv_sec: i64::try_from(at.as_secs()).unwrap_or(i64::MAX),
                tv_nsec: i64::from(at.subsec_nanos()),
            };
            let spec = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
            timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &spec).expect("cannot set the timer");
        }

        pub(super) fn wait(&self) {
            // An interrupted read is just a spurious wake-up.
            let _ = rustix::io::read(&self.0, &mut [0; 8]);
        }
    }
}

#[cfg(not(target_os = "linux"))]
#[expect(clippy::disallowed_methods, reason = "the one permitted use")]
mod system {
    use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
    use std::time::Duration;

    use crate::clock::Instant;

    /// Uses the standard monotonic clock, which counts suspended time on some systems only.
    pub(super) fn boot_time() -> Instant {
        static START: OnceLock<std::time::Instant> = OnceLock::new();
        // Offset from zero, so that instants before the first reading can be represented.
        Instant(START.get_or_init(std::time::Instant::now).elapsed() + Duration::from_secs(1 << 20))
    }

    pub(super) struct Alarm(Mutex<Option<Instant>>, Condvar);

    impl Alarm {
        #[expect(clippy::unnecessary_wraps, reason = "can fail on Linux")]
        pub(super) fn new() -> std::io::Result<Self> {
            Ok(Self(Mutex::new(None), Condvar::new()))
        }

        pub(super) fn set(&self, deadline: Instant) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(deadline);
            self.1.notify_one();
        }

        pub(super) fn wait(&self) {
            let mut at = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            loop {
                let left = at.map_or(Duration::from_secs(3600), |at| at.since(boot_time()));
                if left.is_zero() {
                    *at = None;
                    return;
                }
                at = self.1.wait_timeout(at, left).unwrap_or_else(PoisonError::into_inner).0;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};
    use std::task::Wake;

    use super::*;

    #[test]
    fn arithmetic_saturates() {
        let early = Instant::since_boot(Duration::from_secs(1));
        let late = Instant::since_boot(Duration::from_secs(2));
        assert_eq!(early.since(late), Duration::ZERO);
        assert_eq!(early.minus(Duration::from_secs(5)), Instant::since_boot(Duration::ZERO));
        assert_eq!(Instant::FAR.plus(Duration::from_secs(5)), Instant::FAR);
    }

    /// On wake-up, sends its deadline and whether that has passed.
    struct Reporter(Instant, Sender<(Instant, bool)>);

    impl Wake for Reporter {
        fn wake(self: Arc<Self>) {
            self.1.send((self.0, now() >= self.0)).unwrap();
        }
    }

    #[test]
    fn sleepers_wake_in_deadline_order_and_never_early() {
        // Leave time to register all three. Observe wakers, because woken threads run in any order.
        let start = now().plus(Duration::from_secs(1));
        let deadlines = [60, 20, 40].map(|millis| start.plus(Duration::from_millis(millis)));
        let (sender, woken) = channel();
        let sleepers = deadlines.map(|deadline| {
            let waker = Waker::from(Arc::new(Reporter(deadline, sender.clone())));
            let mut sleep = Box::pin(sleep_until(deadline));
            assert!(sleep.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            sleep
        });
        let order: Vec<_> = woken.iter().take(sleepers.len()).collect();
        assert_eq!(order, [1, 2, 0].map(|at| (deadlines[at], true)));
    }

    #[test]
    fn timeout_expires_and_dropped_sleep_leaves_no_timer() {
        let got = pollster::block_on(timeout_at(
            now().plus(Duration::from_millis(5)),
            std::future::pending::<()>(),
        ));
        assert_eq!(got, None);
        let mut sleep = Box::pin(sleep(Duration::from_secs(3600)));
        assert!(sleep.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        let (deadline, key) = (sleep.deadline, sleep.timer.unwrap().1);
        assert!(timers().table().sleepers.contains_key(&(deadline, key)));
        drop(sleep);
        assert!(!timers().table().sleepers.contains_key(&(deadline, key)));
    }

    #[test]
    fn claim_ids_do_not_repeat() {
        let ids: std::collections::HashSet<_> = (0..10_000).map(|_| claim_id()).collect();
        assert_eq!(ids.len(), 10_000);
    }

    #[test]
    fn cloned_machines_generate_different_claim_ids() {
        let drawn = |nanos| mix_in_time(Instant::since_boot(Duration::from_nanos(nanos)), [7; 16]);
        assert_ne!(drawn(1_000_000_017), drawn(1_000_000_018));
    }
}
