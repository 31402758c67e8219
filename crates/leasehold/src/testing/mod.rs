//! For your own tests: locks in memory, with a clock that the test moves and losses that it brings about.
//!
//! What runs is what runs in production, the keeper's thread and all; only the store is in memory, and time passes when the test
//! says so. So a test of what happens after a minute takes a few milliseconds and ends in the same way every time.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> leasehold::Result<()> {
//! use std::time::Duration;
//! use leasehold::{Status, testing::World};
//!
//! let world = World::new();
//! let (here, there) = (world.locks(), world.locks()); // two processes
//! let guard = here.mutex("bill").lock().await?;
//!
//! world.advance(Duration::from_secs(3600)).await; // an hour of renewals
//! assert_eq!(guard.status(), Status::Held);
//!
//! world.pause(&here); // a process that is stopped renews nothing
//! let next = world.until(there.mutex("bill").lock()).await?;
//! assert_eq!(guard.status(), Status::Lost);
//! assert!(next.fencing_token() > guard.fencing_token());
//! # Ok(()) }
//! ```
//!
//! # Time
//!
//! It stands until [`World::advance`], [`World::until`] or [`World::settle`] is awaited. These go from one moment at which anything
//! is due to the next: a renewal, the end of a lease, a waiter's deadline. At each they wait until the keepers' threads
//! have come to rest, and let the other tasks of the executor have their turns. So what waits for a lock must be a task of its
//! own, or be given to [`World::until`]; `lock_for(..).await` alone waits for ever, since nothing moves the time meanwhile.
//!
//! Each world has its own time: tests in one process do not disturb each other. It is the time of the locks alone: what your code
//! sleeps by other clocks, such as `tokio::time`, stays as it is. [`Guard::valid_until`](crate::Guard::valid_until) is a moment of the
//! world, to be compared with [`World::now`] and not with [`clock::now`].
//!
//! Every run is the same where all tasks share one thread, as under `#[tokio::test]`. Tasks on other threads that were woken by the clock
//! are waited for until they have looked, and given five milliseconds to do what they were woken for; those that were just spawned, or
//! woken by somebody who unlocked, are not waited for.

use std::fmt;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::task::Poll;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;

use crate::api::locks::Locks;
use crate::clock::{self, Clock, Instant, Moved, STUCK, Time};
use crate::keeper::held_lock::lock;
use crate::keeper::{Keeper, PendingKeeper};
use crate::types::Name;

mod link;

use link::Link;

pub use crate::stores::memory::{Fault, MemoryStore, Verb};

/// How many turns the other tasks of an executor get before it counts as being at rest.
const TURNS: usize = 4;
/// How often in a row nothing must be going on. Once would not do: a thread can come to rest just when it is woken.
const QUIET: usize = 2;
/// After so many rounds in one moment something goes on that never ends.
const MOST_ROUNDS: usize = 10_000;
/// How long one who was woken may take to look, by the machine's clock, before it counts as polled by nobody.
const UNHEARD: Duration = Duration::from_secs(1);
/// How long one who has looked on another thread is given to do what it was woken for, by the machine's clock.
const ELSEWHERE: Duration = Duration::from_millis(5);
/// How long a keeper's thread may take to come to rest, by the machine's clock.
const AT_REST: Duration = Duration::from_secs(30);
/// How long what the work awaits outside of the world may take, by the machine's clock, before the time is moved on.
const OUTSIDE: Duration = Duration::from_millis(5);
/// The most of it before one move: work that is always at something must not keep the time from passing.
const MOST_OUTSIDE: Duration = Duration::from_secs(1);
/// How far [`World::until`] goes.
const FURTHEST: Duration = Duration::from_secs(24 * 3600);

/// One store in memory, any number of processes, and the time that they share. Clones are the same world.
///
/// It ends with the last of them: nothing moves the time after that. The store can be reached then and stopped processes go on, so that
/// releases under way come to their end, and with them the threads of processes that have ended.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// use leasehold::{Loss, testing::World};
/// let world = World::new();
/// let guard = world.locks().mutex("bill").max_hold(std::time::Duration::from_secs(60)).lock().await?;
/// assert_eq!(world.until(guard.lost()).await, Loss::MaxHold); // a minute later, of its own
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct World {
    shared: Arc<Shared>,
}

struct Shared {
    time: Arc<Time>,
    store: Arc<MemoryStore>,
    is_down: Arc<AtomicBool>,
    processes: Mutex<Vec<Arc<Process>>>,
    /// Dropped at the end: tells the ways to the store.
    end: watch::Sender<()>,
}

/// One `Locks`, as the world sees it.
struct Process {
    clock: Arc<Moved>,
    is_cut_off: Arc<AtomicBool>,
    keeper: Weak<Keeper>,
    runtime: Handle,
    rests: Arc<Rests>,
}

/// Counts how often a keeper's thread came to rest.
#[derive(Default)]
struct Rests {
    count: Mutex<u64>,
    changed: Condvar,
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("now", &self.now()).finish_non_exhaustive()
    }
}

impl Default for World {
    fn default() -> Self {
        Self::new()
    }
}

impl World {
    /// A world without locks. Its clocks begin with the year 2026, so that tokens are the same in each run.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// let tokens = async || -> leasehold::Result<u64> {
    ///     let world = leasehold::testing::World::new();
    ///     Ok(world.locks().mutex("bill").lock().await?.fencing_token().get())
    /// };
    /// assert_eq!(tokens().await?, tokens().await?);
    /// # Ok(()) }
    /// ```
    pub fn new() -> Self {
        let time = Time::new();
        let store = Arc::new(MemoryStore::by(Clock::moved(time.process())));
        Self {
            shared: Arc::new(Shared {
                time,
                store,
                is_down: Arc::default(),
                processes: Mutex::default(),
                end: watch::Sender::new(()),
            }),
        }
    }

    /// Another process: a keeper of its own, over the store that all of the world share. Clones of what this gives are the same
    /// process. When they are dropped the process has ended; releases under way go on.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// let world = leasehold::testing::World::new();
    /// let (here, there) = (world.locks(), world.locks());
    /// let _guard = here.mutex("bill").lock().await?;
    /// assert!(there.mutex("bill").try_lock().await?.is_none());
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// If the operating system gives no thread.
    pub fn locks(&self) -> Locks {
        let (clock, rests) = (self.shared.time.process(), Arc::new(Rests::default()));
        let at_rest = rests.clone();
        let mut builder = Builder::new_current_thread();
        let builder = builder.enable_all().on_thread_park(move || at_rest.tell());
        let bench =
            PendingKeeper::start_by(Clock::moved(clock.clone()), builder).expect("a thread for the keeper");
        let runtime = bench.runtime().clone();
        let is_cut_off = Arc::new(AtomicBool::new(false));
        let link = Link {
            store: self.shared.store.clone(),
            clock: clock.clone(),
            is_down: self.shared.is_down.clone(),
            is_cut_off: is_cut_off.clone(),
            world: self.shared.end.subscribe(),
        };
        // A drop would wait by the machine's clock for what a stopped process has under way.
        let locks =
            Locks::kept(bench, Arc::new(link), Duration::ZERO).expect("a keeper that was just started");
        let keeper = Arc::downgrade(locks.keeper());
        lock(&self.shared.processes).push(Arc::new(Process { clock, is_cut_off, keeper, runtime, rests }));
        locks
    }

    /// The store, to have its calls fail or their answers get lost, one by one, and to count them.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// use leasehold::{Status, testing::{Fault, Verb, World}};
    /// let world = World::new();
    /// let guard = world.locks().mutex("bill").lock().await?;
    /// world.store().inject(Verb::Renew, [Fault::LoseReply]);
    /// world.advance(Duration::from_secs(1)).await; // the first renewal
    /// assert_eq!(guard.status(), Status::Unsure);
    /// world.advance(Duration::from_secs(1)).await; // and its second try
    /// assert_eq!(guard.status(), Status::Held);
    /// assert_eq!(world.store().calls(Verb::Renew), 2);
    /// # Ok(()) }
    /// ```
    pub fn store(&self) -> &MemoryStore {
        &self.shared.store
    }

    /// The time now.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() {
    /// # use std::time::Duration;
    /// let world = leasehold::testing::World::new();
    /// let before = world.now();
    /// world.advance(Duration::from_secs(5)).await;
    /// assert_eq!(world.now().since(before), Duration::from_secs(5));
    /// # }
    /// ```
    pub fn now(&self) -> Instant {
        self.shared.time.now()
    }

    /// Lets so much time pass: what falls due within it is done in its order, each at its moment.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// use leasehold::{Status, testing::World};
    /// let world = World::new();
    /// let guard = world.locks().mutex("bill").renew(false).lock().await?;
    /// world.advance(Duration::from_secs(29)).await;
    /// assert_eq!(guard.status(), Status::Held);
    /// world.advance(Duration::from_secs(1)).await;
    /// assert_eq!(guard.status(), Status::Lost);
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// If something in the world never comes to rest.
    ///
    /// # Cancel safety
    /// Dropped, less time has passed.
    pub async fn advance(&self, span: Duration) {
        let until = self.now().plus(span);
        self.settle().await;
        while let Some(next) = self.shared.time.next().filter(|next| *next < until) {
            self.shared.time.move_to(next);
            self.settle().await;
        }
        self.shared.time.move_to(until);
        self.settle().await;
    }

    /// As [`advance`](Self::advance), for a test without async whose waiters are threads.
    ///
    /// ```
    /// # use std::time::Duration;
    /// use leasehold::{Status, testing::World};
    /// let world = World::new();
    /// let locks = leasehold::blocking::Locks::from(world.locks());
    /// let guard = locks.mutex("bill").max_hold(Duration::from_secs(60)).lock()?;
    /// world.blocking_advance(Duration::from_secs(60));
    /// assert_eq!(guard.status(), Status::Lost);
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    ///
    /// # Panics
    /// As [`advance`](Self::advance).
    pub fn blocking_advance(&self, span: Duration) {
        pollster::block_on(self.advance(span));
    }

    /// Lets as much time pass as `work` needs: what waits for a lock, or for its loss.
    ///
    /// What the work awaits outside of the world (a data base, `tokio::time`, another thread) is given five milliseconds of real time, or
    /// a second if the work is woken again and again, and then the time goes on, from one renewal to the next, until the work ends: leases
    /// that nobody renews run out meanwhile. So work that takes longer than that should be a task of its own, with [`advance`](Self::advance)
    /// for the time that is to pass, or be awaited without this, since time stands then.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// let world = leasehold::testing::World::new();
    /// let bill = world.locks().mutex("bill");
    /// let _guard = bill.lock().await?;
    /// let before = world.now();
    /// assert!(world.until(bill.lock_for(Duration::from_secs(5))).await?.is_none());
    /// assert_eq!(world.now().since(before), Duration::from_secs(5));
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// If a day passes without its end, or nothing is left that could bring it about for ten seconds of real time; as
    /// [`advance`](Self::advance) too.
    ///
    /// # Cancel safety
    /// Dropped, the work is too.
    pub async fn until<T>(&self, work: impl Future<Output = T>) -> T {
        let (time, furthest) = (&self.shared.time, self.now().plus(FURTHEST));
        let (mut work, mut moved_at) = (pin!(work), clock::now());
        loop {
            let mut rest = pin!(self.settle());
            let ended = std::future::poll_fn(|cx| match work.as_mut().poll(cx) {
                Poll::Ready(out) => Poll::Ready(Some(out)),
                Poll::Pending => rest.as_mut().poll(cx).map(|()| None),
            });
            if let Some(out) = ended.await {
                return out;
            }
            let (patience, most) =
                if time.next().is_some() { (OUTSIDE, MOST_OUTSIDE) } else { (STUCK, STUCK) };
            let (looks, latest) = (time.looks(), clock::now().plus(patience).min(moved_at.plus(most)));
            match stirred(latest, work.as_mut()).await {
                Stirred::Ended(out) => return out,
                Stirred::Woken => continue,
                Stirred::Not if time.looks() != looks => continue,
                Stirred::Not => {}
            }
            let next = time.next().expect("nobody sleeps any more, and the work has not ended");
            assert!(next <= furthest, "a day of this world has passed, and the work has not ended");
            time.move_to(next);
            moved_at = clock::now();
        }
    }

    /// Lets everything happen that can without any time passing: releases of guards that were dropped, renewals after
    /// [`lose`](Self::lose), what a process does that goes on.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// let world = leasehold::testing::World::new();
    /// let bill = world.locks().mutex("bill");
    /// drop(bill.lock().await?); // released soon after, in the background
    /// world.settle().await;
    /// assert!(bill.try_lock().await?.is_some());
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// As [`advance`](Self::advance).
    pub async fn settle(&self) {
        let time = &self.shared.time;
        let (mut quiet, mut restless, begin) = (0, 0, clock::now());
        let mut busy_until = begin;
        while quiet < QUIET {
            let looks = time.looks();
            for _ in 0..TURNS {
                turn().await;
            }
            lock(&self.shared.processes).retain(|process| process.comes_to_rest());
            let now = clock::now();
            if time.is_heard_elsewhere() {
                busy_until = now.plus(ELSEWHERE);
            }
            if now.since(begin) > UNHEARD {
                time.forget_unheard();
            }
            if time.is_unheard() || now < busy_until {
                quiet = 0;
                std::thread::yield_now();
            } else if time.looks() == looks {
                quiet += 1;
            } else {
                (quiet, restless) = (0, restless + 1);
                assert!(
                    restless < MOST_ROUNDS,
                    "something in this world goes on and on without any time passing"
                );
            }
        }
    }

    /// Stops a process: it renews nothing and hears nothing, and what it is asked for waits. Time passes for it all the same, and its
    /// guards say so. What is held of it, and its place in line, is the store's matter.
    ///
    /// What asks the store (`lock`, `unlock`, `extend`, `show`) ends only after [`resume`](Self::resume): call that first, or let it be a task
    /// of its own. It panics if nothing goes on in the world for ten seconds of real time while it waits.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// use leasehold::{Loss, Status, testing::World};
    /// let world = World::new();
    /// let locks = world.locks();
    /// let guard = locks.mutex("bill").lock().await?;
    /// world.pause(&locks);
    /// world.advance(Duration::from_secs(40)).await;
    /// world.resume(&locks); // too late
    /// assert_eq!(guard.status(), Status::Lost);
    /// assert_eq!(guard.lost().await, Loss::Expired);
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// If `locks` is not of this world.
    pub fn pause(&self, locks: &Locks) {
        self.process(locks).clock.stop();
    }

    /// Lets a process go on that was stopped; what fell due meanwhile is done at once.
    ///
    /// # Panics
    /// If `locks` is not of this world.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// use leasehold::{Status, testing::World};
    /// let world = World::new();
    /// let locks = world.locks();
    /// let guard = locks.mutex("bill").lock().await?;
    /// world.pause(&locks);
    /// world.advance(Duration::from_secs(20)).await;
    /// world.resume(&locks); // in time
    /// world.advance(Duration::from_secs(20)).await;
    /// assert_eq!(guard.status(), Status::Held);
    /// # Ok(()) }
    /// ```
    pub fn resume(&self, locks: &Locks) {
        self.process(locks).clock.go_on();
    }

    /// Cuts a process off from the store, or connects it again: what it asks for is answered with
    /// [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// use leasehold::{Status, testing::World};
    /// let world = World::new();
    /// let (here, there) = (world.locks(), world.locks());
    /// let guard = here.mutex("bill").lock().await?;
    /// world.cut_off(&here, true);
    /// world.advance(Duration::from_secs(10)).await;
    /// assert_eq!(guard.status(), Status::Unsure); // nobody else has it yet
    /// let _next = world.until(there.mutex("bill").lock()).await?;
    /// assert_eq!(guard.status(), Status::Lost);
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// If `locks` is not of this world.
    pub fn cut_off(&self, locks: &Locks, is_cut_off: bool) {
        self.process(locks).is_cut_off.store(is_cut_off, Ordering::SeqCst);
    }

    /// Takes the store away from all processes, or gives it back: as if each were [cut off](Self::cut_off).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// use leasehold::{ErrorKind, testing::World};
    /// let world = World::new();
    /// let locks = world.locks();
    /// world.unavailable(true);
    /// assert_eq!(locks.mutex("bill").lock().await.unwrap_err().kind(), ErrorKind::Unavailable);
    /// world.unavailable(false);
    /// assert!(locks.mutex("bill").lock().await.is_ok());
    /// # Ok(()) }
    /// ```
    pub fn unavailable(&self, is_down: bool) {
        self.shared.is_down.store(is_down, Ordering::SeqCst);
    }

    /// Takes a lock from its holder and gives it to the next in line, as if somebody had deleted its key; false if nobody holds it. All
    /// processes then look whether they have what they hold, as they do when a connection broke.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// use leasehold::{Loss, testing::World};
    /// let world = World::new();
    /// let guard = world.locks().mutex("bill").lock().await?;
    /// assert!(world.lose("bill"));
    /// assert_eq!(guard.lost().await, Loss::Removed);
    /// # Ok(()) }
    /// ```
    ///
    /// # Panics
    /// If it is no name of a lock.
    pub fn lose(&self, name: impl AsRef<[u8]>) -> bool {
        let was_held = self.shared.store.lose(&Name::new(name).expect("a name of a lock"));
        self.look();
        was_held
    }

    /// Has the store forget all locks, lines and tokens, as a server that lost its data. All processes then look, as after
    /// [`lose`](Self::lose).
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// use leasehold::{Released, testing::World};
    /// let world = World::new();
    /// let guard = world.locks().mutex("bill").lock().await?;
    /// world.forget_everything();
    /// assert_eq!(guard.unlock().await?, Released::NotHeld);
    /// # Ok(()) }
    /// ```
    pub fn forget_everything(&self) {
        self.shared.store.forget_everything();
        self.look();
    }

    fn look(&self) {
        let processes = lock(&self.shared.processes).clone();
        for keeper in processes.iter().filter_map(|process| process.keeper.upgrade()) {
            keeper.hasten();
        }
    }

    fn process(&self, locks: &Locks) -> Arc<Process> {
        let known = lock(&self.shared.processes);
        let own = Arc::as_ptr(locks.keeper());
        let process = known.iter().find(|process| std::ptr::eq(process.keeper.as_ptr(), own));
        process.expect("locks of this world").clone()
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.is_down.store(false, Ordering::SeqCst);
        self.store.without_faults();
        for process in lock(&self.processes).iter() {
            process.is_cut_off.store(false, Ordering::SeqCst);
            process.clock.go_on();
        }
    }
}

impl Process {
    /// Waits until its keeper's thread has nothing to do. False if it has ended.
    fn comes_to_rest(&self) -> bool {
        let seen = *lock(&self.rests.count);
        // It need not do anything: it makes the thread go round once.
        drop(self.runtime.spawn(async {}));
        let begin = clock::now();
        let mut count = lock(&self.rests.count);
        while *count == seen {
            let patience = Duration::from_millis(20);
            let waited = self.rests.changed.wait_timeout_while(count, patience, |count| *count == seen);
            let (now, timeout) = waited.unwrap_or_else(PoisonError::into_inner);
            count = now;
            if timeout.timed_out() && self.keeper.strong_count() == 0 {
                return false;
            }
            assert!(clock::now().since(begin) < AT_REST, "the keeper's thread does not come to rest");
        }
        true
    }
}

impl Rests {
    fn tell(&self) {
        *lock(&self.count) += 1;
        self.changed.notify_all();
    }
}

/// What became of work that was given some real time.
enum Stirred<T> {
    Ended(T),
    /// Something woke it.
    Woken,
    Not,
}

/// Lets the work go on until something wakes it, or `latest` by the machine's clock.
async fn stirred<T>(latest: Instant, mut work: Pin<&mut impl Future<Output = T>>) -> Stirred<T> {
    let mut is_begun = false;
    let woken = std::future::poll_fn(|cx| match work.as_mut().poll(cx) {
        Poll::Ready(out) => Poll::Ready(Stirred::Ended(out)),
        Poll::Pending if std::mem::replace(&mut is_begun, true) => Poll::Ready(Stirred::Woken),
        Poll::Pending => Poll::Pending,
    });
    match clock::timeout_at(latest, woken).await {
        // The alarm itself wakes it too.
        Some(Stirred::Woken) if clock::now() >= latest => Stirred::Not,
        ended => ended.unwrap_or(Stirred::Not),
    }
}

/// Lets the other tasks of this executor go first, once.
async fn turn() {
    let mut is_over = false;
    std::future::poll_fn(|cx| {
        if std::mem::replace(&mut is_over, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A process with a lock that is dropped with it, after `trouble`. Its keeper's thread has ended when what this gives has.
    async fn dropped_under(world: &World, trouble: impl FnOnce(&Locks)) -> Weak<Rests> {
        let locks = world.locks();
        let rests = Arc::downgrade(&world.process(&locks).rests);
        let guard = locks.mutex("bill").lock().await.unwrap();
        trouble(&locks);
        drop((guard, locks));
        world.settle().await;
        rests
    }

    fn ends(rests: &Weak<Rests>) -> bool {
        let latest = clock::now().plus(Duration::from_secs(30));
        while rests.strong_count() > 0 && clock::now() < latest {
            pollster::block_on(clock::sleep(Duration::from_millis(1)));
        }
        rests.strong_count() == 0
    }

    #[test]
    fn the_threads_of_a_world_end_with_it() {
        pollster::block_on(async {
            let away = World::new();
            let kept = [
                dropped_under(&away, |_| away.unavailable(true)).await,
                dropped_under(&World::new(), |_| {}).await,
            ];
            assert!(
                kept[0].strong_count() > 0,
                "what is to be released is tried again while the world lasts"
            );
            let store = away.shared.store.clone();
            drop(away);
            assert!(kept.iter().all(ends), "the store is there again");
            assert_eq!(store.calls(Verb::Release), 1, "it was given back");

            let world = World::new();
            let stopped = dropped_under(&world, |locks| world.pause(locks)).await;
            let other = World::new();
            let cut = dropped_under(&other, |locks| other.cut_off(locks, true)).await;
            let third = World::new();
            let refused =
                dropped_under(&third, |_| third.store().inject(Verb::Release, [Fault::Refuse; 9])).await;
            drop((world, other, third));
            for (rests, which) in [(stopped, "stopped"), (cut, "cut off"), (refused, "refused")] {
                assert!(ends(&rests), "{which}");
            }
        });
    }

    #[test]
    fn what_outlives_its_world_works_on() {
        pollster::block_on(async {
            let locks = World::new().locks();
            let guard = locks.mutex("bill").lock().await.unwrap();
            assert!(locks.mutex("bill").try_lock().await.unwrap().is_none());
            assert_eq!(guard.unlock().await.unwrap(), crate::types::Released::Released);
            let rests = {
                let world = World::new();
                let locks = world.locks();
                let rests = Arc::downgrade(&world.process(&locks).rests);
                world.pause(&locks);
                drop(world);
                drop(locks.mutex("bill").lock().await.unwrap());
                rests
            };
            assert!(ends(&rests));
        });
    }
}
