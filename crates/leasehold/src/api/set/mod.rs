//! Several locks at once, all or nothing.
//!
//! All names are claimed concurrently. If some are busy, the set keeps those that sort before the first busy
//! one, releases the others, waits for the busy one, and then claims all later names again. A waiting set
//! therefore holds only smaller names, so sets cannot wait for each other in a cycle. Each wait adds a name
//! to those kept: a set of n names waits in at most n queues.

mod guards;

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::join;
use leasehold_macros::owned_future;

use crate::acquire::grace::{CallGrace, IfBusy, NO_GRACE};
use crate::acquire::options::{CallKind, Callback};
use crate::acquire::outage::{OUTAGE_RETRY_DELAY, tolerated_outage};
use crate::acquire::reply_timeout::postponing;
use crate::acquire::retry::Retry;
use crate::api::guard::Guard;
use crate::api::mutex::Mutex;
use crate::api::options::{LockOptions, option_methods};
use crate::api::run::RunOutcome;
use crate::clock::Instant;
use crate::clock::collections::{HashMap, HashSet};
use crate::observe::BusyReport;
use crate::store::grace::GraceWait;
use crate::store::lease::Status;
use crate::types::{Error, ErrorKind, Fairness, InvalidName, Mode, Name, NoneIfBusy, Result, Setback};
pub use guards::GuardSet;
pub(super) use guards::LostLock;
use guards::join_unconstrained;

/// The most names that a set can have.
pub const MAX_NAMES: usize = 65_536;
/// How long to wait for surplus locks to be released before leaving that to the keeper.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a set that gets a lock at the end of its wait has to try the remaining ones. Without that time:
/// 1. under overload, the first waiter is always about to give up;
/// 2. it is handed one lock, has no time to claim the next, and releases the first;
/// 3. so does every waiter behind it, and no set is ever complete.
const OVERTIME: Duration = Duration::from_millis(100);
const GAVE_UP: &str = "gave up waiting for a lock of the set";
const IS_BUSY: &str = "a lock of the set is busy";

/// A handle to several locks that are acquired together, all or nothing. Created by
/// [`Locks::all`](crate::Locks::all), without I/O.
///
/// The options of a [`Mutex`] apply to each lock of the set, with two exceptions.
/// [`max_wait`](Self::max_wait) limits the total wait. [`fairness`](Mutex::fairness) does not apply: a set
/// always acquires its locks from the store.
///
/// **Sets cannot deadlock each other**, whatever the order of their names: a waiting set holds only names
/// that sort bytewise before the one it waits for. Code that already holds a lock and then locks a set breaks
/// this rule and can deadlock. An [`Owner`](crate::Owner) detects that, except on a quorum, which has no
/// queue. Locks that a waiting set holds are renewed as usual. If one is lost, for example to
/// [`max_hold`](Self::max_hold), it is acquired again.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let accounts = locks.all(["lock:account:17", "lock:account:3"]);
/// let guards = accounts.lock().await?;
/// assert_eq!(locks.mutex("lock:account:3").try_lock().await.unwrap_err().kind(), leasehold::ErrorKind::Busy);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct MutexSet {
    template: Mutex,
    /// Without duplicates, in the caller's order.
    names: std::result::Result<Vec<Name>, InvalidName>,
}

impl MutexSet {
    pub(crate) fn new(
        template: Mutex,
        names: &mut dyn Iterator<Item = std::result::Result<Name, InvalidName>>,
    ) -> Self {
        let mut seen = HashSet::default();
        let distinct = names.filter(|name| name.as_ref().map_or(true, |name| seen.insert(name.clone())));
        // One more than the limit is enough to reject the set.
        let names = distinct.take(MAX_NAMES + 1).collect();
        // The template of a `Striped` may allow local hand-offs, which sets do not use.
        Self { template: template.fairness(Fairness::Fifo), names }
    }

    option_methods!(common, options);

    pub(super) fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self { template: self.template.configure(change).fairness(Fairness::Fifo), ..self }
    }

    /// Sets the kind of access to each of the locks; see [`Mutex::mode`].
    pub fn mode(self, mode: Mode) -> Self {
        Self { template: self.template.mode(mode), ..self }
    }

    /// The names, without duplicates, in the order given. An oversized set keeps only the first 65,537.
    ///
    /// # Errors
    /// [`InvalidName`] if [`Locks::all`](crate::Locks::all) was given an invalid name.
    pub fn names(&self) -> std::result::Result<&[Name], InvalidName> {
        self.names.as_deref().map_err(Clone::clone)
    }

    /// Waits until all the locks are held.
    ///
    /// # Errors
    /// As [`Mutex::lock`]. After an error none of the locks is held.
    ///
    /// # Cancel safety
    /// As [`Mutex::lock`].
    ///
    /// # Round trips
    /// As many as for one lock if all are free, because they are claimed concurrently. Each wait adds up to
    /// two.
    pub fn lock(&self) -> impl Future<Output = Result<GuardSet>> + Send + use<> {
        let set = self.clone();
        async move {
            let acquired = set.acquire(Some(&set.template.options.retry), Instant::FAR).await?;
            acquired.map_err(|busy| set.busy_error(GAVE_UP, busy))
        }
    }

    /// Acquires the locks if all are free, and fails with `Busy` otherwise. Never queues, and waits only where
    /// [`Mutex::try_lock`] does. Before failing, it spends up to 100 ms releasing the locks that were granted.
    ///
    /// # Errors
    /// As [`Mutex::try_lock`]. After an error none of the locks is held.
    ///
    /// # Cancel safety
    /// As [`lock`](Self::lock).
    ///
    /// # Round trips
    /// As many as for one lock; one more if one is busy.
    pub fn try_lock(&self) -> impl Future<Output = Result<GuardSet>> + Send + use<> {
        let set = self.clone();
        async move { set.acquire(None, Instant::FAR).await?.map_err(|busy| set.busy_error(IS_BUSY, busy)) }
    }

    /// Waits up to `timeout` for all the locks, trying each at least once, and then fails with `Busy`.
    ///
    /// A set that gets one lock at the last moment has up to 100 ms more to try the others, but does not queue for
    /// them. With the time to leave a queue, it may therefore return its guards up to 200 ms after `timeout`.
    ///
    /// # Errors
    /// As [`lock`](Self::lock); `Unavailable` or `Unknown` if the wait ends during an outage,
    /// or before the store has replied.
    ///
    /// # Cancel safety
    /// As [`lock`](Self::lock).
    ///
    /// # Round trips
    /// As [`lock`](Self::lock).
    pub fn lock_for(&self, timeout: Duration) -> impl Future<Output = Result<GuardSet>> + Send + use<> {
        let set = self.clone();
        async move {
            if timeout.is_zero() {
                return set.try_lock().await;
            }
            let deadline = set.template.clock().now().plus(timeout);
            let acquired = set.acquire(Some(&set.template.options.retry), deadline).await?;
            acquired.map_err(|busy| set.busy_error(GAVE_UP, busy))
        }
    }

    /// Waits for all the locks, runs `work`, and releases them. If one is lost, `work` is dropped at its next
    /// await, before that lease can expire.
    ///
    /// # Errors
    /// As [`lock`](Self::lock); [`ErrorKind::Lost`] if a lock was lost before `work` finished.
    ///
    /// # Cancel safety
    /// As [`Mutex::run`].
    ///
    /// # Round trips
    /// Two if all are free.
    pub fn run<T>(&self, work: impl AsyncFnOnce(&GuardSet) -> T) -> owned_future!(Result<T>) {
        let (set, work) = (self.clone(), Box::new(work));
        async move { set.protected(set.lock().await?.run_naming_loss(work).await) }
    }

    /// Like [`run`](Self::run) if all the locks are free. Otherwise returns `None` without calling `work`.
    ///
    /// If `work` can fail, end with `.await?.transpose()?`. The compiler does not warn of a `Result` inside an `Option`.
    ///
    /// # Errors
    /// As [`run`](Self::run), but never `Busy`.
    ///
    /// # Cancel safety
    /// As [`run`](Self::run).
    ///
    /// # Round trips
    /// Two.
    pub fn try_run<T>(&self, work: impl AsyncFnOnce(&GuardSet) -> T) -> owned_future!(Result<Option<T>>) {
        let (set, work) = (self.clone(), Box::new(work));
        async move {
            let Some(guards) = set.try_lock().await.none_if_busy()? else { return Ok(None) };
            set.protected(guards.run_naming_loss(work).await).map(Some)
        }
    }

    /// The result of work under these locks, unless the named one was lost.
    pub(super) fn protected<T>(&self, (outcome, lost): (RunOutcome<T>, Option<LostLock>)) -> Result<T> {
        outcome.protected(|message| {
            let error = self.error(ErrorKind::Lost, message);
            match lost {
                Some(lost) => error.for_name(&lost.name).with_evidence(lost.evidence),
                None => error,
            }
        })
    }

    /// Acquires all the locks, or says which one was busy when the wait ended.
    async fn acquire(
        &self,
        retry: Option<&Retry>,
        deadline: Instant,
    ) -> Result<std::result::Result<GuardSet, Busy>> {
        let (retry, deadline) = self.template.limit_wait(retry, deadline);
        let caller = if retry.is_some() { CallKind::AboutToWait(deadline) } else { CallKind::New };
        let grace = CallGrace::new(self.template.options.grace_wait.as_ref());
        let acquired = self.acquire_as(caller, retry, deadline, &grace).await;
        acquired.or_else(|error| Ok(Err(Busy(error.name().cloned(), BusyReport::from_error(error)?))))
    }

    async fn acquire_as(
        &self,
        first: CallKind,
        retry: Option<&Retry>,
        deadline: Instant,
        grace: &CallGrace,
    ) -> Result<std::result::Result<GuardSet, Busy>> {
        let mutexes = self.sorted()?;
        let is_outage = |error: &Error| self.template.is_outage(error, retry, deadline);
        let is_awaited = |error: &Error| match error.setback() {
            Setback::Grace(_) => true,
            Setback::Outage | Setback::Final => self.template.options.wait_for_store && is_outage(error),
        };
        let before = grace.postponement();
        let later = |limit: Instant| limit.plus(grace.postponement().saturating_sub(before));
        // A call that has waited for a grace period outlasts an outage, like any other waiter.
        let was_delayed = || retry.is_some() && !grace.postponement().is_zero();
        // The guards of a prefix of `mutexes`.
        let mut held: Vec<Guard> = Vec::with_capacity(mutexes.len());
        let (mut waited, mut was_busy, mut outage) = (false, false, None);
        let (clock, mut postponed, mut overtime_end) = (self.template.clock(), deadline, deadline);
        let ended = loop {
            let caller = if waited || was_delayed() { CallKind::Waiting } else { first };
            let limit = later(postponed).max(overtime_end);
            let trying = self.try_rest(&mutexes, &mut held, limit, caller, grace);
            let tried = postponing(clock, &mut postponed, pin!(trying)).await?;
            held.extend(tried.granted);
            was_busy |= tried.busy.is_some();
            let is_too_late_to_queue = tried.failed.is_none() && clock.now() >= later(postponed);
            let busy = match (tried.failed, tried.busy) {
                // An earlier lock may have been lost while the rest were being claimed.
                (None, None) if waited && release_from_first_lost(&mut held).await => continue,
                (None, None) => return Ok(Ok(self.in_order(held))),
                (None, Some(busy)) => busy,
                // Waiting for a single lock also waits for the store, and reports the right error.
                (Some(error), _) if retry.is_some() && is_awaited(&error) => {
                    Busy(None, BusyReport::default())
                }
                (Some(error), _) => {
                    let may_outlast = (waited || was_delayed()) && is_outage(&error);
                    if may_outlast && self.tolerates(&error, &mut outage, later(deadline)) {
                        join(self.outage_delay(later(deadline)), release_all(tried.surplus)).await;
                        release_from_first_lost(&mut held).await;
                        continue;
                    }
                    held.extend(tried.surplus);
                    break Err(error);
                }
            };
            // A successful try does not end an outage: a store may serve tries but fail all waiters.
            let Some(retry) = retry.filter(|_| !is_too_late_to_queue) else {
                held.extend(tried.surplus);
                break Ok(busy);
            };
            // The surplus must be released before the next try, which would otherwise find it busy.
            let name = mutexes[held.len()].name().ok().cloned();
            let waiting = wait_for(&mutexes[held.len()], retry, later(postponed), !held.is_empty(), grace);
            let mut next = Box::pin(join(waiting, release_all(tried.surplus)));
            waited = true;
            let (Some(reply), ()) = postponing(clock, &mut postponed, next.as_mut()).await else {
                release_all(std::mem::take(&mut held)).await;
                continue;
            };
            match reply {
                Ok(Ok(guard)) => {
                    outage = None;
                    held.push(guard);
                    overtime_end = clock.now().plus(OVERTIME);
                }
                Ok(Err(report)) => break Ok(Busy(name, report)),
                // Another wait would start the policy over.
                Err(error) if error.has_ended_wait() => break Err(error),
                Err(error) if is_outage(&error) && self.tolerates(&error, &mut outage, later(deadline)) => {
                    self.outage_delay(later(deadline)).await;
                }
                Err(error) => break Err(error),
            }
            release_from_first_lost(&mut held).await;
        };
        release_all(held).await;
        ended.or_else(|error| self.explain(error, outage, waited && was_busy, later(deadline))).map(Err)
    }

    /// Tries the locks after those `held`. If a grace period postpones the deadline, releases all and waits it out:
    /// on a ring, the locks of a healthy node would otherwise be blocked far beyond the caller's limit.
    ///
    /// Fails only if the set gets no [seat](CallGrace::take_seat).
    async fn try_rest(
        &self,
        all: &[Mutex],
        held: &mut Vec<Guard>,
        stated: Instant,
        caller: CallKind,
        grace: &CallGrace,
    ) -> Result<TryResult> {
        let (keeper, clock, before) = (&self.template.keeper, self.template.clock(), grace.postponement());
        let (names, mode) = (self.names.as_deref().unwrap_or_default(), self.template.mode);
        let if_busy = match caller {
            CallKind::New => IfBusy::Return,
            CallKind::AboutToWait(_) | CallKind::Keyed(_) => IfBusy::Queue(self.template.options.max_queue),
            CallKind::Waiting => IfBusy::Queue(None),
        };
        let mut seat = None;
        if held.is_empty()
            && let Some(turn) = grace.count_turn(keeper, names, mode, clock.now())
        {
            seat = Some(grace.take_seat(keeper, names, mode, if_busy)?);
            clock.sleep_until(turn).await;
        }
        loop {
            let (asked, margin_end) = (clock.now(), grace.wait().and_then(GraceWait::margin_end));
            let deadline = stated.plus(grace.postponement().saturating_sub(before));
            let tried =
                try_all(&all[held.len()..], deadline.max(margin_end.unwrap_or(deadline)), caller).await;
            let Some(error) = tried.failed.as_ref().filter(|error| error.grace_left().is_some()) else {
                match (grace.wait(), &tried.failed) {
                    (Some(wait), None) => wait.count_answer(),
                    (Some(wait), Some(_)) => wait.count_outage(),
                    (None, _) => {}
                }
                return Ok(tried);
            };
            if seat.is_none() && grace.needs_seat(error) {
                seat = Some(grace.take_seat(keeper, names, mode, if_busy)?);
            }
            let Some(again) = grace.count(keeper, error, asked) else { return Ok(tried) };
            if let (None, Some(Callback(callback))) = (margin_end, &self.template.options.on_outage) {
                callback(error);
            }
            release_all(held.drain(..).chain(tried.granted).chain(tried.surplus).collect()).await;
            clock.sleep_until(again).await;
        }
    }

    /// Replaces an error that only shows that the wait has ended during a try, by what the set had seen before.
    fn explain(
        &self,
        error: Error,
        outage: Option<(Instant, Error)>,
        was_busy: bool,
        deadline: Instant,
    ) -> Result<Busy> {
        if !error.is_cut_short() || self.template.clock().now() < deadline {
            return Err(error);
        }
        match outage {
            Some((_, earlier)) => Err(earlier.after_waiting()),
            None if was_busy && !self.template.options.wait_for_store => {
                Ok(Busy(None, BusyReport::default()))
            }
            None => Err(error),
        }
    }

    /// Whether a waiting set retries during an outage. It does for as long as a single waiter
    /// does. With `wait_for_store`, the wait that failed has already used all the time there is.
    fn tolerates(&self, error: &Error, outage: &mut Option<(Instant, Error)>, deadline: Instant) -> bool {
        let (now, options, is_new) = (self.template.clock().now(), &self.template.options, outage.is_none());
        let since = outage.as_ref().map_or(now, |(since, _)| *since);
        let is_out_of_time = now >= deadline || now.since(since) > tolerated_outage(options.ttl);
        let tolerates = !is_out_of_time && !options.wait_for_store;
        if tolerates {
            *outage = Some((since, error.clone()));
        }
        if tolerates && is_new {
            if let Some(name) = error.name().or_else(|| self.names.iter().flatten().next()) {
                self.template.keeper.observer().failed_claim(name, error);
            }
            if let Some(Callback(callback)) = &options.on_outage {
                callback(error);
            }
        }
        tolerates
    }

    async fn outage_delay(&self, deadline: Instant) {
        let clock = self.template.clock();
        clock.sleep_until(clock.now().plus(OUTAGE_RETRY_DELAY).min(deadline)).await;
    }

    /// One mutex per name, sorted bytewise.
    fn sorted(&self) -> Result<Vec<Mutex>> {
        let mut names = self.names()?.to_vec();
        if names.len() > MAX_NAMES {
            let message = format!("a set of locks has too many names; the limit is {MAX_NAMES}");
            return Err(Error::invalid(message).advise("let several keys share a lock: see Locks::striped"));
        }
        names.sort_unstable();
        Ok(names.into_iter().map(|name| self.template.named(Ok(name))).collect())
    }

    /// Restores the order in which the caller gave the names.
    fn in_order(&self, mut held: Vec<Guard>) -> GuardSet {
        let positions: HashMap<&Name, usize> =
            self.names.iter().flatten().enumerate().map(|(at, name)| (name, at)).collect();
        held.sort_by_cached_key(|guard| positions.get(guard.name()).copied());
        GuardSet { guards: held, keeper: self.template.keeper.clone() }
    }

    fn busy_error(&self, what: &'static str, Busy(name, report): Busy) -> Error {
        let error = report.into_error(what).on_store(&self.template.location());
        name.iter().fold(error, Error::for_name)
    }

    fn error(&self, kind: ErrorKind, message: String) -> Error {
        Error::new(kind, message).on_store(&self.template.location())
    }
}

/// Like [`MutexSet::try_lock`], for a caller that will otherwise wait until `deadline`, and so takes its turn.
/// Every grace period fails it, so that the caller can say why it waits.
pub async fn try_before_waiting(set: &MutexSet, deadline: Instant) -> Result<GuardSet> {
    let acquired = set.acquire_as(CallKind::AboutToWait(deadline), None, Instant::FAR, &NO_GRACE).await?;
    acquired.map_err(|busy| set.busy_error(IS_BUSY, busy))
}

/// The lock that was busy, if known, and what is known about its holder.
struct Busy(Option<Name>, BusyReport);

/// The result of trying several locks once.
#[derive(Default)]
struct TryResult {
    /// The locks granted before the first one that was busy or failed.
    granted: Vec<Guard>,
    /// The locks granted after it.
    surplus: Vec<Guard>,
    busy: Option<Busy>,
    failed: Option<Error>,
}

/// Claims all the locks concurrently, without waiting.
async fn try_all(mutexes: &[Mutex], deadline: Instant, caller: CallKind) -> TryResult {
    let mut tried = TryResult::default();
    let replies = join_unconstrained(
        mutexes.iter().map(|mutex| mutex.acquire(None, deadline, caller, Some(&NO_GRACE))),
    )
    .await;
    for (mutex, reply) in mutexes.iter().zip(replies) {
        match reply {
            Ok(Ok(guard)) if tried.busy.is_none() && tried.failed.is_none() => tried.granted.push(guard),
            Ok(Ok(guard)) => tried.surplus.push(guard),
            Ok(Err(report)) => {
                tried.busy.get_or_insert_with(|| Busy(mutex.name().ok().cloned(), report));
            }
            Err(error) => {
                tried.failed.get_or_insert(error);
            }
        }
    }
    tried
}

/// Waits for one lock. Returns `None` if a grace period postpones the deadline while the set `holds_others`, which
/// it must then release, as in [`MutexSet::try_rest`].
async fn wait_for(
    mutex: &Mutex,
    retry: &Retry,
    deadline: Instant,
    holds_others: bool,
    grace: &CallGrace,
) -> Option<Result<std::result::Result<Guard, BusyReport>>> {
    let mut waiting = pin!(mutex.acquire(Some(retry), deadline, CallKind::Waiting, Some(grace)));
    let (before, must_let_go) = (grace.postponement(), holds_others && deadline != Instant::FAR);
    poll_fn(|cx| match waiting.as_mut().poll(cx) {
        Poll::Pending if must_let_go && grace.postponement() > before => Poll::Ready(None),
        polled => polled.map(Some),
    })
    .await
}

/// Releases the first lost lock and all after it, so that they are acquired again. Returns whether one was
/// lost.
async fn release_from_first_lost(held: &mut Vec<Guard>) -> bool {
    let Some(lost) = held.iter().position(|guard| guard.status() == Status::Lost) else { return false };
    release_all(held.split_off(lost)).await;
    true
}

async fn release_all(guards: Vec<Guard>) {
    let Some(clock) = guards.first().map(|guard| guard.clock().clone()) else { return };
    let releases = join_unconstrained(guards.into_iter().map(Guard::unlock));
    // Releases that time out or get no reply continue in the background.
    let _ = clock.timeout_at(clock.now().plus(RELEASE_TIMEOUT), releases).await;
}
