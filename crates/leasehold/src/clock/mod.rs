//! The only room that reads time or randomness.
//!
//! Leases are counted by the boot-time clock (`CLOCK_BOOTTIME`), which goes on while the machine is suspended, and
//! deadlines wait on a timer of that clock: the timers of ordinary runtimes stop with the machine and would let a
//! guard look alive for as long as the suspend lasted. One thread serves every sleeper of the process, so a sleep
//! needs no runtime and works under any executor.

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

/// A moment of the boot-time clock. Arithmetic saturates: nothing that has ended can look long.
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
    /// Later than any other.
    pub const FAR: Self = Self(Duration::MAX);

    /// The moment so long after the machine booted.
    pub const fn since_boot(elapsed: Duration) -> Self {
        Self(elapsed)
    }

    /// How long after the machine booted.
    ///
    /// ```
    /// println!("up for {:?}", leasehold::clock::now().after_boot());
    /// ```
    pub const fn after_boot(self) -> Duration {
        self.0
    }

    /// How long after `earlier`; zero if it is not after it.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// This moment, later by `span`.
    #[must_use]
    pub const fn plus(self, span: Duration) -> Self {
        Self(self.0.saturating_add(span))
    }

    /// This moment, earlier by `span`.
    #[must_use]
    pub const fn minus(self, span: Duration) -> Self {
        Self(self.0.saturating_sub(span))
    }
}

/// One look at both clocks of this machine.
///
/// ```
/// let now = leasehold::clock::look();
/// println!("{:?} after the boot, {:?} after 1970", now.boot.after_boot(), now.wall);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct Now {
    /// The boot-time clock.
    pub boot: Instant,
    /// The wall clock since the Unix epoch. It is compared only with itself, never with a server's.
    pub wall: Duration,
}

/// The time now by the boot-time clock.
///
/// ```
/// let before = leasehold::clock::now();
/// assert!(leasehold::clock::now() >= before);
/// ```
pub fn now() -> Instant {
    system::boot_time()
}

/// The time now by both clocks.
///
/// ```
/// assert!(leasehold::clock::look().boot >= leasehold::clock::now().minus(std::time::Duration::from_secs(60)));
/// ```
pub fn look() -> Now {
    Now { boot: now(), wall: wall() }
}

/// The wall clock since the Unix epoch, for display and for finding that it was moved.
///
/// ```
/// assert!(leasehold::clock::wall().as_secs() > 1_700_000_000); // after 2023
/// ```
#[expect(clippy::disallowed_methods, reason = "this is the seam")]
pub fn wall() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The clock by which the locks of one `Locks` go: that of the machine, or one that a test moves. For the machine's it costs one
/// comparison more than asking the machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clock(Option<Arc<Moved>>);

impl Clock {
    /// One that a test moves.
    pub(crate) fn moved(clock: Arc<Moved>) -> Self {
        Self(Some(clock))
    }

    /// The one that a test moves, if it is one.
    pub(crate) fn as_moved(&self) -> Option<&Arc<Moved>> {
        self.0.as_ref()
    }

    /// The time now.
    pub(crate) fn now(&self) -> Instant {
        match &self.0 {
            None => now(),
            Some(moved) => moved.now(),
        }
    }

    /// The time now, with the wall clock's.
    pub(crate) fn look(&self) -> Now {
        match &self.0 {
            None => look(),
            Some(moved) => moved.look(),
        }
    }

    /// A random duration in `0..limit`; by a clock that a test moves none, so that each run is as the one before.
    pub(crate) fn jitter(&self, limit: Duration) -> Duration {
        if self.0.is_some() { Duration::ZERO } else { jitter(limit) }
    }

    /// A random part of `wait`; by a clock that a test moves all of it, so that each run is as the one before.
    pub(crate) fn part_of(&self, wait: Duration) -> Duration {
        if self.0.is_some() { wait } else { jitter(wait) }
    }

    /// Waits until the process runs, which only a test stops.
    ///
    /// # Panics
    /// As [`Moved::runs_again`].
    pub(crate) async fn runs(&self) {
        if let Some(moved) = &self.0 {
            moved.runs_again().await;
        }
    }

    /// Waits until `deadline`.
    pub(crate) fn sleep_until(&self, deadline: Instant) -> Sleep {
        let moved = self.0.as_ref().map(|clock| Box::new(moved::Alarm::new(clock.clone(), deadline)));
        Sleep { deadline, timer: None, moved }
    }

    /// Waits for `span`.
    pub(crate) fn sleep(&self, span: Duration) -> Sleep {
        self.sleep_until(self.now().plus(span))
    }

    /// What `work` gives, or `None` if `deadline` comes first.
    pub(crate) fn timeout_at<F: Future>(&self, deadline: Instant, work: F) -> Timeout<F> {
        Timeout { work, sleep: self.sleep_until(deadline) }
    }
}

/// A claim id that nobody can guess or make again: 128 bits from the operating system.
///
/// ```
/// assert_ne!(leasehold::clock::claim_id(), leasehold::clock::claim_id());
/// ```
#[expect(clippy::disallowed_methods, reason = "this is the seam")]
pub fn claim_id() -> ClaimId {
    let process = process();
    // Asking the kernel for a few hundred ids at once keeps reading from it out of every lock.
    thread_local! {
        static POOL: std::cell::RefCell<([u8; 4096], usize, u32)> = const { std::cell::RefCell::new(([0; 4096], 4096, 0)) };
    }
    let mut id = [0; 16];
    POOL.with_borrow_mut(|(pool, used, owner)| {
        // A forked process has a copy of what is left: the same id made by both would be one claim with two holders.
        if *used == pool.len() || *owner != process {
            getrandom::fill(pool).expect("the operating system gives random bytes");
            (*used, *owner) = (0, process);
        }
        id.copy_from_slice(&pool[*used..*used + 16]);
        pool[*used..*used + 16].fill(0);
        *used += 16;
    });
    drawn_at(now(), id)
}

/// The claim id that is made of these random bytes in this moment. A machine that was cloned with its memory
/// has a twin with the same bytes in its pool: without the moment, a lock that both ask for would be granted
/// to both, as one claim.
fn drawn_at(moment: Instant, mut random: [u8; 16]) -> ClaimId {
    for (byte, change) in random.iter_mut().zip(moment.after_boot().as_nanos().to_le_bytes()) {
        *byte ^= change;
    }
    ClaimId::from_bytes(random)
}

/// A random duration in `0..limit`, for spreading load; not for secrets.
pub fn jitter(limit: Duration) -> Duration {
    limit.mul_f64(fastrand::f64())
}

/// Waits until `deadline` by the boot-time clock. Dropping it forgets the timer.
///
/// # Panics
/// When it is polled, if it is the first of the process, before any store was connected, and the operating system gives no thread for it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::time::Duration;
/// use leasehold::clock;
/// let deadline = clock::now().plus(Duration::from_millis(1));
/// clock::sleep_until(deadline).await;
/// assert!(clock::now() >= deadline);
/// # Ok(()) }
/// ```
pub fn sleep_until(deadline: Instant) -> Sleep {
    Sleep { deadline, timer: None, moved: None }
}

/// Waits for `span` by the boot-time clock.
///
/// # Panics
/// As [`sleep_until`].
pub fn sleep(span: Duration) -> Sleep {
    sleep_until(now().plus(span))
}

/// What `work` gives, or `None` if `deadline` comes first; the work is dropped with this future.
pub fn timeout_at<F: Future>(deadline: Instant, work: F) -> Timeout<F> {
    Timeout { work, sleep: sleep_until(deadline) }
}

pin_project! {
    /// Work with a deadline; see [`timeout_at`]. No async function, whose future would have room for the work twice.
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
    #[must_use = "nothing is done unless awaited"]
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

/// A wait for a moment of the boot-time clock; see [`sleep_until`].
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
#[must_use = "a sleep does nothing unless awaited"]
pub struct Sleep {
    deadline: Instant,
    /// Where it is registered, and under which key.
    timer: Option<(&'static Timers, NonZeroU64)>,
    /// For a clock that a test moves.
    moved: Option<Box<moved::Alarm>>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let deadline = self.deadline;
        if deadline == Instant::FAR {
            // Never comes, so nobody need be woken for it.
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
            timers.forget(self.deadline, key);
        }
    }
}

/// All sleepers of the process, by deadline, and the alarm that wakes the thread which wakes them.
struct Timers {
    process: u32,
    table: Mutex<Table>,
    alarm: system::Alarm,
    thread: OnceLock<()>,
    /// Those of a process that this one's was forked into.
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

/// Starts what every sleep of this process needs, where that can be told as an error.
///
/// # Errors
/// The operating system's, if it gives no thread or no timer.
pub(crate) fn start() -> io::Result<()> {
    started().map(drop)
}

fn timers() -> &'static Timers {
    // Whoever connects a store has started them by then.
    started().expect("the operating system gives a thread and a timer for the clock")
}

/// The id of this process, by which one that was forked with what is ours knows that it is another. The system's answer takes longer than
/// most of what is done here, so it is asked once, and after a fork each time. What makes a process without the handlers of
/// the C library, as `_Fork` or a bare `clone` do, is not noticed: no library that has threads may be called in that.
pub(crate) fn process() -> u32 {
    static FIRST: OnceLock<(Guard, u32)> = OnceLock::new();
    static IS_ASKED: AtomicBool = AtomicBool::new(false);
    match FIRST.get() {
        Some((guard, process)) if !guard.clone().detected_fork() => return *process,
        // Nobody waits for whoever is at it: in a process that is forked meanwhile he would never be done.
        None if !IS_ASKED.swap(true, Ordering::Relaxed) => {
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
    let mut timers = Timers::of(&TIMERS, process)?;
    while timers.process != process {
        // A forked process has no copy of the thread, and must not move the alarm that it shares with its parent.
        timers = Timers::of(&timers.forked, process)?;
    }
    if timers.thread.get().is_none() {
        let _one_at_a_time = timers.table();
        if timers.thread.get().is_none() {
            // What it calls of the user's is guarded; should it panic all the same, sleepers must not wait for ever.
            let serve = || while catch_panic(|| timers.serve()).is_none() {};
            std::thread::Builder::new().name("leasehold-clock".into()).spawn(serve)?;
            let _ = timers.thread.set(());
        }
    }
    Ok(timers)
}

impl Timers {
    /// Those in `place`, where `process` puts some if there are none.
    fn of(place: &OnceLock<&'static Self>, process: u32) -> io::Result<&'static Self> {
        if let Some(timers) = place.get() {
            return Ok(timers);
        }
        let alarm = system::Alarm::new()?;
        Ok(place.get_or_init(|| {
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
        // Not under the lock: what a waker does when it is copied is the user's.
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
        // Not under the lock: a waker may be the last owner of a task, and the task of another sleep.
        drop(replaced);
        key
    }

    fn forget(&self, deadline: Instant, key: NonZeroU64) {
        // The alarm is left as it is: ringing for nobody is cheaper than setting it for every call that ended in time.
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

/// Wakes whoever it is. What a waker does is the user's, and must not end the thread that wakes all.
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

    /// A timer of the boot-time clock. Setting it while a thread waits moves that thread's alarm.
    pub(super) struct Alarm(OwnedFd);

    impl Alarm {
        pub(super) fn new() -> std::io::Result<Self> {
            Ok(Self(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?))
        }

        pub(super) fn set(&self, deadline: Instant) {
            // Zero would disarm it, and a moment past the kernel's range can wait until it is asked for again.
            let at = deadline.after_boot().clamp(Duration::from_nanos(1), Duration::from_secs(1 << 40));
            let value = Timespec {
                tv_sec: i64::try_from(at.as_secs()).unwrap_or(i64::MAX),
                tv_nsec: i64::from(at.subsec_nanos()),
            };
            let spec = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
            timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &spec).expect("the timer can be set");
        }

        pub(super) fn wait(&self) {
            // An interrupted read is an early ring, which costs one look at the table.
            let _ = rustix::io::read(&self.0, &mut [0; 8]);
        }
    }
}

#[cfg(not(target_os = "linux"))]
#[expect(clippy::disallowed_methods, reason = "this is the seam")]
mod system {
    use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
    use std::time::Duration;

    use crate::clock::Instant;

    /// The monotonic clock of the standard library: whether it counts a suspend depends on the system.
    pub(super) fn boot_time() -> Instant {
        static START: OnceLock<std::time::Instant> = OnceLock::new();
        // Off zero, so that a moment just before the first look has somewhere to be.
        Instant(START.get_or_init(std::time::Instant::now).elapsed() + Duration::from_secs(1 << 20))
    }

    pub(super) struct Alarm(Mutex<Option<Instant>>, Condvar);

    impl Alarm {
        #[expect(clippy::unnecessary_wraps, reason = "elsewhere the kernel may refuse it")]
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

    /// Tells that it is woken, with its deadline and whether that is over.
    struct Tells(Instant, Sender<(Instant, bool)>);

    impl Wake for Tells {
        fn wake(self: Arc<Self>) {
            self.1.send((self.0, now() >= self.0)).unwrap();
        }
    }

    #[test]
    fn sleepers_wake_in_the_order_of_their_deadlines_and_never_early() {
        // Far enough away for all to sleep by then. By their wakers, since threads that were woken run in any order.
        let start = now().plus(Duration::from_secs(1));
        let deadlines = [60, 20, 40].map(|millis| start.plus(Duration::from_millis(millis)));
        let (sender, woken) = channel();
        let sleepers = deadlines.map(|deadline| {
            let waker = Waker::from(Arc::new(Tells(deadline, sender.clone())));
            let mut sleep = Box::pin(sleep_until(deadline));
            assert!(sleep.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            sleep
        });
        let order: Vec<_> = woken.iter().take(sleepers.len()).collect();
        assert_eq!(order, [1, 2, 0].map(|at| (deadlines[at], true)));
    }

    #[test]
    fn a_timeout_drops_the_work_and_a_dropped_sleep_leaves_no_timer() {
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
    fn twins_of_a_machine_that_was_cloned_with_its_memory_make_claims_of_their_own() {
        let drawn = |nanos| drawn_at(Instant::since_boot(Duration::from_nanos(nanos)), [7; 16]);
        assert_ne!(drawn(1_000_000_017), drawn(1_000_000_018));
    }
}
