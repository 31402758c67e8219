//! The guards of a set.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::unconstrained;

use crate::api::first_loss::first_loss;
use crate::api::guard::Guard;
use crate::api::run::{RunOutcome, shows_loss, unless};
use crate::clock::Instant;
use crate::keeper::Keeper;
use crate::observe::evidence::Evidence;
use crate::store::lease::{Loss, Status};
use crate::types::{FencingToken, Name, Released, Result};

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
    pub(in crate::api) guards: Vec<Guard>,
    /// An empty set has no guard that could tell.
    pub(in crate::api) keeper: Arc<Keeper>,
}

impl GuardSet {
    /// The guards, one per name, in the order given.
    pub fn guards(&self) -> &[Guard] {
        &self.guards
    }

    /// Splits the set into independent guards.
    pub fn into_guards(self) -> Vec<Guard> {
        self.guards
    }

    /// Adds a guard at the end, to watch and release it with the others.
    pub fn push(&mut self, guard: Guard) {
        self.guards.push(guard);
    }

    /// The fencing tokens, in the order given. Each is for the resource that its lock protects.
    pub fn fencing_tokens(&self) -> Vec<FencingToken> {
        self.guards.iter().map(Guard::fencing_token).collect()
    }

    /// The worst status among the locks. Reads the clock; no I/O.
    pub fn status(&self) -> Status {
        let rank = |status: &Status| match status {
            Status::Held => 0,
            Status::Unsure => 1,
            Status::Lost => 2,
        };
        self.guards.iter().map(Guard::status).max_by_key(rank).unwrap_or(Status::Held)
    }

    /// Fails if any of the locks is known to be lost. Reads the clock; no I/O.
    ///
    /// # Errors
    /// The first error of [`Guard::check`], in the order given.
    pub fn check(&self) -> Result<()> {
        self.guards.iter().try_for_each(Guard::check)
    }

    /// The shortest [`Guard::remaining`] among the locks. Zero once one is lost. No I/O.
    pub fn remaining(&self) -> Duration {
        self.guards.iter().map(Guard::remaining).min().unwrap_or(Duration::MAX)
    }

    /// The earliest [`Guard::valid_until`] among the locks. No I/O.
    pub fn valid_until(&self) -> Instant {
        self.guards.iter().map(Guard::valid_until).min().unwrap_or(Instant::FAR)
    }

    /// Resolves with the name and the reason when any lock is lost; see [`Guard::lost`].
    ///
    /// # Cancel safety
    /// Safe: it only watches.
    pub fn lost(&self) -> impl Future<Output = (Name, Loss)> + Send + 'static + use<> {
        first_loss(&mut self.guards.iter())
    }

    /// Resolves at the next change of any lock; see [`Guard::changed`].
    ///
    /// # Cancel safety
    /// Safe: it only watches.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        first(self.guards.iter().map(Guard::changed).collect())
    }

    /// Extends each lease to at least `ttl` from now, and returns the shortest remaining time.
    ///
    /// # Errors
    /// The first error of [`Guard::extend`], in the order given. The other locks may have been extended.
    ///
    /// # Cancel safety
    /// As [`Guard::extend`].
    ///
    /// # Round trips
    /// As many as for one lock.
    pub async fn extend(&self, ttl: Duration) -> Result<Duration> {
        let replies = join_unconstrained(self.guards.iter().map(|guard| guard.extend(ttl))).await;
        let left = replies.into_iter().collect::<Result<Vec<_>>>()?;
        Ok(left.into_iter().min().unwrap_or(Duration::MAX))
    }

    /// Releases all the locks concurrently, and returns each result in the order given; see
    /// [`Guard::unlock`].
    ///
    /// # Cancel safety
    /// Safe: the releases continue in the background.
    ///
    /// # Round trips
    /// As many as for one lock.
    pub async fn unlock(self) -> Vec<(Name, Result<Released>)> {
        let releases = self.into_guards().into_iter().map(|guard| async {
            let name = guard.name().clone();
            (name, guard.unlock().await)
        });
        join_unconstrained(releases).await
    }

    /// Runs `work` and releases the locks; see [`Guard::run`].
    ///
    /// # Cancel safety
    /// As [`Mutex::run`](crate::Mutex::run).
    ///
    /// # Round trips
    /// As many as for one lock.
    pub fn run<T>(self, work: impl AsyncFnOnce(&Self) -> T) -> impl Future<Output = RunOutcome<T>> {
        let work = Box::new(work);
        async move { self.run_naming_loss(work).await.0 }
    }

    pub(super) async fn run_naming_loss<T>(
        self,
        work: Box<impl AsyncFnOnce(&Self) -> T>,
    ) -> (RunOutcome<T>, Option<LostLock>) {
        let working = unless(self.lost(), Box::pin((*work)(&self)));
        let output = Guard::attend_all(&self.guards, working).await;
        let output = output.map_err(|(name, loss)| (self.lost_lock(name), loss));
        let lost = self.unlock_after_work().await;
        match output {
            Ok(output) => (RunOutcome::new(Ok(output), lost.is_none()), lost),
            Err((first, loss)) => (RunOutcome::Cancelled(loss), Some(first)),
        }
    }

    pub(in crate::api) fn lost_lock(&self, name: Name) -> LostLock {
        let guard = self.guards.iter().find(|guard| *guard.name() == name);
        LostLock { evidence: guard.and_then(|guard| guard.held_lock().evidence()), name }
    }

    /// Releases the locks, and names one that was not held until now.
    pub(in crate::api) async fn unlock_after_work(self) -> Option<LostLock> {
        let lost = self.guards.iter().find(|guard| guard.status() == Status::Lost);
        let lost = lost.map(|guard| self.lost_lock(guard.name().clone()));
        let replies = self.unlock().await;
        let gone = replies.into_iter().find(|(_, reply)| shows_loss(reply));
        lost.or(gone.map(|(name, _)| LostLock { name, evidence: None }))
    }
}

/// The lock of a set that an error names.
pub(in crate::api) struct LostLock {
    pub(in crate::api) name: Name,
    pub(in crate::api) evidence: Option<Arc<Evidence>>,
}

impl fmt::Debug for GuardSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("GuardSet").field(&self.guards).finish()
    }
}

/// `join_all` outside tokio's cooperative budget. With the budget the task yields after every 128 replies,
/// and polls all the other futures for nothing each time, which makes large sets quadratic.
pub(super) fn join_unconstrained<F: Future>(
    work: impl IntoIterator<Item = F>,
) -> impl Future<Output = Vec<F::Output>> {
    unconstrained(join_all(work))
}

/// The output of the first future to finish.
async fn first<T>(mut all: FuturesUnordered<impl Future<Output = T>>) -> T {
    match unconstrained(all.next()).await {
        Some(first) => first,
        None => std::future::pending().await,
    }
}
