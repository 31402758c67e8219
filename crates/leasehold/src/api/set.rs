//! Several locks at once, all or nothing.
//!
//! All names are presented at once. If some are busy, those before the first busy one, in the order of their bytes, are
//! kept; the others are given back, the busy one is waited for, and then all later ones are presented at once again.
//! So whoever waits holds smaller names only, and sets cannot wait for each other in a circle, in whatever order they were
//! asked for. Each wait adds a name to those that are kept: a set of so many names waits in so many lines at most.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::future::Future;
use std::time::Duration;

use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::unconstrained;

use crate::acquire::retry::Retry;
use crate::acquire::waiting::OUTAGE_STEP;
use crate::api::guard::Guard;
use crate::api::mutex::{Mutex, unless_lost};
use crate::api::options::{LockOptions, option_methods};
use crate::clock::Instant;
use crate::observe::GaveUp;
use crate::store::lease::{Loss, Status};
use crate::types::{Error, ErrorKind, Fairness, FencingToken, InvalidName, Name, Released, Result};

/// The most names in a set.
const MAX_NAMES: usize = 65_536;
/// How long it is waited to hear that what cannot be kept was given back; it goes on in the background.
const GIVING_BACK: Duration = Duration::from_millis(100);

/// A handle on several locks, to be taken together: all or nothing. Made by [`Locks::all`](crate::Locks::all); no I/O.
///
/// The options of a [`Mutex`] apply to each lock of the set, with two exceptions.
/// [`max_wait`](Self::max_wait) limits the total wait. [`fairness`](Mutex::fairness) does not apply: a set
/// always acquires its locks from the store.
///
/// **No deadlock among sets**, in whatever order their names were given: a set that waits holds only names that are smaller,
/// byte for byte, than the one that it waits for. Who holds a lock already and then takes a set breaks that rule and may
/// wait in a circle; give it an [`Owner`](crate::Owner), and it is found, though not on a quorum, which has no line to see it by. What a
/// set keeps while it waits is renewed; what is lost meanwhile is taken anew.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let accounts = locks.all(["account:17", "account:3"]);
/// let guards = accounts.lock().await?;
/// assert!(locks.mutex("account:3").try_lock().await?.is_none());
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct MutexSet {
    template: Mutex,
    /// Each once, in the order asked.
    names: std::result::Result<Vec<Name>, InvalidName>,
}

impl MutexSet {
    pub(crate) fn new<N: AsRef<[u8]>>(template: Mutex, names: impl IntoIterator<Item = N>) -> Self {
        Self::of(template, names.into_iter().map(Name::new).collect())
    }

    /// Of these, each once.
    pub(crate) fn of(template: Mutex, names: std::result::Result<Vec<Name>, InvalidName>) -> Self {
        let names = names.map(|mut names| {
            let mut seen = HashSet::with_capacity(names.len());
            names.retain(|name| seen.insert(name.clone()));
            names
        });
        // Stripes may be passed on within the process, each by itself: a set asks the store for each lock.
        Self { template: template.fairness(Fairness::Fifo), names }
    }

    option_methods!(common, options);

    pub(super) fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self { template: self.template.configure(change).fairness(Fairness::Fifo), ..self }
    }

    /// The names, each once, in the order asked.
    ///
    /// # Errors
    /// [`InvalidName`] if [`Locks::all`](crate::Locks::all) was given a bad one.
    pub fn names(&self) -> std::result::Result<&[Name], InvalidName> {
        self.names.as_deref().map_err(Clone::clone)
    }

    /// Waits until all of them are held.
    ///
    /// # Errors
    /// As [`Mutex::lock`], and `Invalid` for a set without names; whichever lock it is about, none is held after it.
    ///
    /// # Cancel safety
    /// Safe: dropped at any moment, it leaves neither a hold nor a place in a queue; releases go on in the background.
    ///
    /// # Round trips
    /// As many as for one lock, if all are free: the store is asked for all of them at once. Else up to two more for each
    /// lock that is waited for.
    pub async fn lock(&self) -> Result<GuardSet> {
        match self.take(Some(self.template.policy()), Instant::FAR).await? {
            Ok(guards) => Ok(guards),
            Err(Busy(name, gave_up)) => {
                let what =
                    format!("the maximum wait or the retry policy ended before all locks were free{gave_up}");
                let error = self.error(ErrorKind::Busy, what);
                Err(name.iter().fold(error, Error::for_name))
            }
        }
    }

    /// Takes them if all are free now; `None` if somebody else has one. Neither waits nor queues. What was granted of them
    /// is given back by then, for which one more round trip is waited, 100 ms at most.
    /// Take the guards out of the `Some`, as with [`Mutex::try_lock`].
    ///
    /// # Errors
    /// As [`lock`](Self::lock), but never `Busy`.
    ///
    /// # Cancel safety
    /// As [`lock`](Self::lock).
    ///
    /// # Round trips
    /// As many as for one lock; one more if one is busy.
    pub async fn try_lock(&self) -> Result<Option<GuardSet>> {
        Ok(self.take(None, Instant::FAR).await?.ok())
    }

    /// Waits for all of them for `patience` at most; `None` if the time was up before. At least one look is taken at each.
    /// Take the guards out of the `Some`, as with [`Mutex::lock_for`].
    ///
    /// # Errors
    /// As [`lock`](Self::lock), but never `Busy`; `Unknown` if the store had not answered once when the time was up.
    ///
    /// # Cancel safety
    /// As [`lock`](Self::lock).
    ///
    /// # Round trips
    /// As [`lock`](Self::lock).
    pub async fn lock_for(&self, patience: Duration) -> Result<Option<GuardSet>> {
        if patience.is_zero() {
            return self.try_lock().await;
        }
        let deadline = self.template.clock().now().plus(patience);
        Ok(self.take(Some(self.template.policy()), deadline).await?.ok())
    }

    /// Waits for all of them, runs `work` under them, and releases them after the work has ended; should one be lost, the
    /// work is dropped at its next await, before that lease can end.
    ///
    /// # Errors
    /// As [`lock`](Self::lock); [`ErrorKind::Lost`] if one was lost before the work was done.
    ///
    /// # Cancel safety
    /// Safe: dropped, the work is dropped first, then the locks released.
    ///
    /// # Round trips
    /// Two if all are free.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// let locks = leasehold::connect("memory:").await?;
    /// let both = locks.all(["account:3", "account:17"]);
    /// let count = both.run(async |held| held.fencing_tokens().len()).await?;
    /// assert_eq!(count, 2);
    /// # Ok(()) }
    /// ```
    pub async fn run<T>(&self, work: impl AsyncFnOnce(&GuardSet) -> T) -> Result<T> {
        let guards = self.lock().await?;
        let outcome = unless_lost(guards.lost(), work(&guards)).await;
        let in_time = guards.status() != Status::Lost;
        let answers = guards.unlock().await;
        let gone = answers
            .into_iter()
            .find(|(_, answer)| matches!(answer, Ok(Released::NotHeld | Released::HeldByOther)));
        let lost = |what: String| self.error(ErrorKind::Lost, what);
        match (outcome, gone) {
            (Err((name, loss)), _) => {
                Err(lost(format!("the work was stopped, a lock was lost: {loss}")).for_name(&name))
            }
            (Ok(_), Some((name, _))) => {
                Err(lost("the work ended, but a lock had been lost before".into()).for_name(&name))
            }
            (Ok(_), None) if !in_time => Err(lost("the work ended, but a lock had been lost before".into())),
            // An unanswered release takes nothing from work that was done in time; the keeper releases on.
            (Ok(out), None) => Ok(out),
        }
    }

    /// Takes all of them: the guards, or who had one of them when the patience ended.
    async fn take(
        &self,
        retry: Option<&Retry>,
        deadline: Instant,
    ) -> Result<std::result::Result<GuardSet, Busy>> {
        let mutexes = self.sorted()?;
        // No time to wait is one look, as of one lock.
        let retry = retry.filter(|_| self.template.longest_wait() != Some(Duration::ZERO));
        let deadline = match self.template.longest_wait() {
            Some(limit) if retry.is_some() => deadline.min(self.template.clock().now().plus(limit)),
            _ => deadline,
        };
        // Of the smallest names, in their order.
        let mut held: Vec<Guard> = Vec::with_capacity(mutexes.len());
        let (mut waited, mut outage) = (false, None);
        let ended = loop {
            let looked = look(&mutexes[held.len()..], deadline).await;
            held.extend(looked.granted);
            let busy = match (looked.failed, looked.busy) {
                // What was kept may have been lost while the store looked at the rest.
                (None, None) if waited && give_back_lost(&mut held).await => continue,
                (None, None) => return Ok(Ok(self.in_order(held))),
                (None, Some(busy)) => busy,
                // Who waits for one lock waits for the store too, and says at the end what it has waited for.
                (Some(error), _)
                    if self.template.waits_for_store() && retry.is_some() && error.is_transient() =>
                {
                    Busy(None, GaveUp::default())
                }
                (Some(error), _) => {
                    if waited && self.rides_out(&error, &mut outage, deadline) {
                        join(self.outage_step(deadline), give_back(looked.surplus)).await;
                        give_back_lost(&mut held).await;
                        continue;
                    }
                    held.extend(looked.surplus);
                    break Err(error);
                }
            };
            // An answered look ends no outage: a store may answer those who look and none that would wait.
            let Some(retry) = retry else {
                held.extend(looked.surplus);
                break Ok(busy);
            };
            // The next look must not find what is being given back.
            let next = &mutexes[held.len()];
            let name = next.name().ok().cloned();
            let next = next.acquire(Some(retry), deadline);
            waited = true;
            let (answer, ()) = join(next, give_back(looked.surplus)).await;
            match answer {
                Ok(Ok(guard)) => {
                    outage = None;
                    held.push(guard);
                }
                Ok(Err(gave_up)) => break Ok(Busy(name, gave_up)),
                Err(error) if self.rides_out(&error, &mut outage, deadline) => {
                    self.outage_step(deadline).await;
                }
                Err(error) => break Err(error),
            }
            give_back_lost(&mut held).await;
        };
        give_back(held).await;
        match ended {
            // Busy before, and the time was up in the middle of a look or an outage.
            Err(error)
                if waited
                    && error.is_transient()
                    && !self.template.waits_for_store()
                    && self.template.clock().now() >= deadline =>
            {
                Ok(Err(Busy(None, GaveUp::default())))
            }
            ended => ended.map(Err),
        }
    }

    /// Whether that error, met while it waits, is to be waited out: for as long as who waits for one lock does. A wait
    /// in line that failed has waited out as much itself before, and all there was to wait for if it waited for the store.
    fn rides_out(&self, error: &Error, outage: &mut Option<Instant>, deadline: Instant) -> bool {
        let now = self.template.clock().now();
        let since = *outage.get_or_insert(now);
        let is_out_of_time = now >= deadline || now.since(since) > self.template.longest_outage();
        error.is_transient() && !is_out_of_time && !self.template.waits_for_store()
    }

    async fn outage_step(&self, deadline: Instant) {
        let clock = self.template.clock();
        clock.sleep_until(clock.now().plus(OUTAGE_STEP).min(deadline)).await;
    }

    /// One handle for each name, in the order of their bytes.
    fn sorted(&self) -> Result<Vec<Mutex>> {
        let mut names = self.names()?.to_vec();
        if names.is_empty() {
            return Err(Error::invalid("a set of locks has no names"));
        }
        if names.len() > MAX_NAMES {
            let what =
                format!("a set of locks has {} names, at most {MAX_NAMES} are taken together", names.len());
            return Err(
                Error::invalid(what).advise("have one lock stand for several things: see Locks::striped")
            );
        }
        names.sort_unstable();
        Ok(names.into_iter().map(|name| self.template.named(Ok(name))).collect())
    }

    /// The guards, given in the order of their names, in the order asked.
    fn in_order(&self, mut held: Vec<Guard>) -> GuardSet {
        let asked: HashMap<&Name, usize> =
            self.names.iter().flatten().enumerate().map(|(at, name)| (name, at)).collect();
        held.sort_by_cached_key(|guard| asked.get(guard.name()).copied());
        GuardSet { guards: held }
    }

    fn error(&self, kind: ErrorKind, what: String) -> Error {
        Error::new(kind, what).on_store(&self.template.location())
    }
}

/// Somebody else has this one; who, the store may not say.
struct Busy(Option<Name>, GaveUp);

/// What one look at several locks gave.
#[derive(Default)]
struct Looked {
    /// Of those before the first that was busy or failed.
    granted: Vec<Guard>,
    /// Of those after it.
    surplus: Vec<Guard>,
    busy: Option<Busy>,
    failed: Option<Error>,
}

/// Presents all at once; none waits.
async fn look(mutexes: &[Mutex], deadline: Instant) -> Looked {
    let mut looked = Looked::default();
    let answers = all_of(mutexes.iter().map(|mutex| mutex.acquire(None, deadline))).await;
    for (mutex, answer) in mutexes.iter().zip(answers) {
        match answer {
            Ok(Ok(guard)) if looked.busy.is_none() && looked.failed.is_none() => looked.granted.push(guard),
            Ok(Ok(guard)) => looked.surplus.push(guard),
            Ok(Err(gave_up)) => {
                looked.busy.get_or_insert_with(|| Busy(mutex.name().ok().cloned(), gave_up));
            }
            Err(error) => {
                looked.failed.get_or_insert(error);
            }
        }
    }
    looked
}

/// What was lost meanwhile is to be taken anew, and what comes after it; whether that is anything.
async fn give_back_lost(held: &mut Vec<Guard>) -> bool {
    let Some(lost) = held.iter().position(|guard| guard.status() == Status::Lost) else { return false };
    give_back(held.split_off(lost)).await;
    true
}

async fn give_back(guards: Vec<Guard>) {
    let Some(clock) = guards.first().map(|guard| guard.clock().clone()) else { return };
    let releases = all_of(guards.into_iter().map(Guard::unlock));
    // What is dropped here, and what was not answered, is released in the background.
    let _ = clock.timeout_at(clock.now().plus(GIVING_BACK), releases).await;
}

/// Several locks held together. Dropping it releases them all.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let guards = locks.all(["a", "b"]).lock().await?;
/// assert_eq!(guards.status(), leasehold::Status::Held);
/// drop(guards); // releases both
/// # Ok(()) }
/// ```
#[must_use = "the locks are released when the set is dropped"]
pub struct GuardSet {
    /// Never none.
    guards: Vec<Guard>,
}

impl GuardSet {
    /// The guards, one for each name, in the order asked.
    pub fn guards(&self) -> &[Guard] {
        &self.guards
    }

    /// The guards, each for itself from now on.
    pub fn into_guards(mut self) -> Vec<Guard> {
        std::mem::take(&mut self.guards)
    }

    /// The fencing tokens, in the order asked: each for the resource that its lock protects.
    pub fn fencing_tokens(&self) -> Vec<FencingToken> {
        self.guards.iter().map(Guard::fencing_token).collect()
    }

    /// The worst status of all. Reads the clock; no I/O.
    pub fn status(&self) -> Status {
        let rank = |status: &Status| match status {
            Status::Held => 0,
            Status::Unsure => 1,
            Status::Lost => 2,
        };
        self.guards.iter().map(Guard::status).max_by_key(rank).unwrap_or(Status::Lost)
    }

    /// The least time left in which nobody else can be granted one of them. Zero once one is lost. No I/O.
    pub fn remaining(&self) -> Duration {
        self.guards.iter().map(Guard::remaining).min().unwrap_or_default()
    }

    /// The first moment at which one of them can no longer be trusted, unless it is renewed before. No I/O.
    pub fn valid_until(&self) -> Instant {
        self.guards.iter().map(Guard::valid_until).min().unwrap_or(Instant::FAR)
    }

    /// Resolves when the first of them is lost, with its name and the reason; else as [`Guard::lost`].
    ///
    /// # Cancel safety
    /// Safe: it only watches.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// # async fn work() {}
    /// let guards = locks.all(["a", "b"]).lock().await?;
    /// tokio::select! {
    ///     (name, loss) = guards.lost() => eprintln!("stopped, {name} is lost: {loss}"),
    ///     () = work() => {}
    /// }
    /// # Ok(()) }
    /// ```
    pub fn lost(&self) -> impl Future<Output = (Name, Loss)> + Send + 'static + use<> {
        let losses = self.guards.iter().map(|guard| {
            let (name, lost) = (guard.name().clone(), guard.lost());
            async move { (name, lost.await) }
        });
        first(losses.collect())
    }

    /// Resolves at the next change of one of them, as [`Guard::changed`].
    ///
    /// # Cancel safety
    /// Safe: it only watches.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// # use std::time::Duration;
    /// let guards = locks.all(["a", "b"]).lock().await?;
    /// let changed = guards.changed();
    /// guards.extend(Duration::from_secs(60)).await?;
    /// changed.await;
    /// # Ok(()) }
    /// ```
    pub fn changed(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        first(self.guards.iter().map(Guard::changed).collect())
    }

    /// Makes each lease last at least `ttl` from now and returns the least trustworthy time left; see [`Guard::extend`].
    ///
    /// # Errors
    /// As [`Guard::extend`], the first in the order asked; the others may have been extended.
    ///
    /// # Cancel safety
    /// As [`Guard::extend`].
    ///
    /// # Round trips
    /// As many as for one lock.
    pub async fn extend(&self, ttl: Duration) -> Result<Duration> {
        let answers = all_of(self.guards.iter().map(|guard| guard.extend(ttl))).await;
        let left = answers.into_iter().collect::<Result<Vec<_>>>()?;
        Ok(left.into_iter().min().unwrap_or_default())
    }

    /// Gives all of them back at once and tells how each stood, in the order asked; see [`Guard::unlock`].
    ///
    /// # Cancel safety
    /// Safe: dropped, the releases go on in the background.
    ///
    /// # Round trips
    /// As many as for one lock.
    pub async fn unlock(self) -> Vec<(Name, Result<Released>)> {
        let releases = self.into_guards().into_iter().map(|guard| async {
            let name = guard.name().clone();
            (name, guard.unlock().await)
        });
        all_of(releases).await
    }
}

impl fmt::Debug for GuardSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GuardSet").field(&self.guards).finish()
    }
}

/// What all of them give. Each answer is one step of the caller's task, which tokio would let take 128 before it has to give way: all
/// others would be polled in vain each time, and ten times as many names would take a hundred times as long.
fn all_of<F: Future>(work: impl IntoIterator<Item = F>) -> impl Future<Output = Vec<F::Output>> {
    unconstrained(join_all(work))
}

/// What the first of them gives.
async fn first<T>(mut all: FuturesUnordered<impl Future<Output = T>>) -> T {
    match unconstrained(all.next()).await {
        Some(first) => first,
        None => std::future::pending().await,
    }
}
