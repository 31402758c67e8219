//! Leader election: a mutex that is acquired again after each loss, and whose holder can be observed.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use leasehold_macros::owned_future;

use crate::api::guard::{Guard, WeakGuard};
use crate::api::mutex::Mutex;
use crate::api::options::{LockOptions, option_methods};
use crate::api::run::{RunOutcome, unless};
use crate::api::stop::Stop;
use crate::clock::Instant;
use crate::clock::task::locked;
use crate::store::breaking::is_breaker;
use crate::types::{Error, ErrorKind, Holder, Result};

/// The pause after a lost term or a failed campaign.
pub(super) const PAUSE: Duration = Duration::from_millis(100);
const DEFAULT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A handle to a named election. Created by [`Locks::election`](crate::Locks::election), without I/O.
///
/// The leader is the holder of the [`Mutex`] of the same name, and its fencing token numbers the term. Observers
/// see its [`label`](Self::label) and [`metadata`](Self::metadata). Options, cancel safety and round trips are
/// those of a mutex, except that [`wait_for_store`](Self::wait_for_store) starts out as true.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let election = locks.election("scheduler").label("10.0.0.7:8080");
/// let term = election.campaign().await?;
/// assert_eq!(election.leader().await?.unwrap().token, Some(term.fencing_token()));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Election {
    pub(super) mutex: Mutex,
    /// The latest terms of this handle and its clones.
    terms: Arc<std::sync::Mutex<Vec<WeakGuard>>>,
}

/// Marks the options of an election's candidate that does not use [`Election`].
pub fn as_candidate(options: LockOptions) -> LockOptions {
    LockOptions { is_candidate: true, ..options }
}

impl Election {
    pub(super) fn new(mutex: Mutex) -> Self {
        // Limits that suit a request's lock would end a standby's campaign, or a leader's term.
        let mutex = mutex.configure(LockOptions::clear_limits).wait_for_store(true);
        let mutex = mutex.configure(|options| options.is_candidate = true);
        Self { mutex, terms: Arc::default() }
    }

    option_methods!(common);

    /// Replaces all options, and then turns [`wait_for_store`](Self::wait_for_store) on.
    #[must_use = "this returns the changed value"]
    pub fn options(self, options: LockOptions) -> Self {
        Self { mutex: self.mutex.options(as_candidate(options)).wait_for_store(true), ..self }
    }

    pub(super) fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self { mutex: self.mutex.configure(change), ..self }
    }

    /// Waits to become the leader, for one term. Unlocking or dropping the guard resigns.
    ///
    /// # Errors
    /// As [`Mutex::lock`].
    pub fn campaign(&self) -> impl Future<Output = Result<Guard>> + Send + use<> {
        let election = self.clone();
        async move { Ok(election.begin(election.mutex.lock().await?)) }
    }

    /// Becomes the leader if there is none, and fails with `Busy` otherwise.
    ///
    /// # Errors
    /// As [`Mutex::try_lock`].
    pub fn try_campaign(&self) -> impl Future<Output = Result<Guard>> + Send + use<> {
        let election = self.clone();
        async move { Ok(election.begin(election.mutex.try_lock().await?)) }
    }

    /// Waits up to `timeout` to become the leader, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`Mutex::lock_for`].
    pub fn campaign_for(&self, timeout: Duration) -> impl Future<Output = Result<Guard>> + Send + use<> {
        let election = self.clone();
        async move { Ok(election.begin(election.mutex.lock_for(timeout).await?)) }
    }

    fn begin(&self, term: Guard) -> Guard {
        let term = term.into_term();
        let mut terms = locked(&self.terms);
        terms.retain(WeakGuard::is_held);
        terms.push(term.downgrade());
        term
    }

    /// Whether this handle or a clone holds a term that is neither over nor lost. Reads the clock; no I/O.
    /// Another call of [`Locks::election`](crate::Locks::election) makes another candidate.
    ///
    /// Meant for status pages and metrics. A probe must not depend on it, because a standby is healthy too. The
    /// answer can change at any moment, so do the leader's work in [`run`](Self::run).
    pub fn is_leader(&self) -> bool {
        locked(&self.terms).iter().any(WeakGuard::is_held)
    }

    /// Runs `work` whenever this candidate leads. Once it finishes within a term, resigns and returns its
    /// result.
    ///
    /// After a loss, `work` is dropped at its next await, as by [`Mutex::run`]. The candidate then campaigns
    /// again, like any other, and calls a new clone of `work`. (With `AsyncFnMut`, the compiler would
    /// not let this future be spawned.) **State that the closure owns, such as a cursor, starts again in each term.**
    /// Share it by reference or in an `Arc`. For `&mut` state, loop over [`campaign`](Self::campaign) instead:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// # use leasehold::RunOutcome;
    /// # async fn export_from(_: &mut u64) -> anyhow::Result<()> { Ok(()) }
    /// # let election = leasehold::connect("memory:").await?.election("exporter");
    /// let mut cursor = 0;
    /// loop {
    ///     match election.campaign().await?.run(async |_term| export_from(&mut cursor).await).await {
    ///         RunOutcome::Finished(result) | RunOutcome::Unprotected(result) => return result,
    ///         RunOutcome::Cancelled(_loss) => {} // another leader may work before the next term
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`campaign`](Self::campaign). A loss is not an error.
    pub fn run<T>(&self, work: impl AsyncFnOnce(&Guard) -> T + Clone) -> owned_future!(Result<T>) {
        let (election, work) = (self.clone(), Box::new(work));
        async move {
            let mut pause = Duration::ZERO;
            loop {
                let term = election.next_term(pause).await?;
                pause = PAUSE;
                if let RunOutcome::Finished(output) = term.run((*work).clone()).await {
                    return Ok(output);
                }
            }
        }
    }

    /// Like [`run`](Self::run), but returns `None` when `shutdown` resolves. A leader first drops `work` and
    /// hands over to the next candidate, so the process can exit at once. To let it finish a step, use
    /// [`run_gracefully`](Self::run_gracefully).
    ///
    /// If `work` can fail, end with `.await?.transpose()?`. The compiler does not warn of a `Result` inside an `Option`.
    ///
    /// # Errors
    /// As [`campaign`](Self::campaign). If the hand-over fails, it is retried in the background.
    pub fn run_until<T>(
        &self,
        shutdown: impl Future,
        work: impl AsyncFnOnce(&Guard) -> T + Clone,
    ) -> owned_future!(Result<Option<T>>) {
        let (election, work) = (self.clone(), Box::new(work));
        async move {
            let mut shutdown = pin!(async { drop(shutdown.await) });
            let mut pause = Duration::ZERO;
            loop {
                let Some(term) = election.next_term_unless(&mut shutdown, pause).await? else {
                    return Ok(None);
                };
                pause = PAUSE;
                let working = unless(term.lost(), Box::pin((*work).clone()(&term)));
                let outcome = term.attend(unless(&mut shutdown, working)).await;
                match (outcome, term.unlock_after_work().await) {
                    (Err(()), _) => return Ok(None),
                    (Ok(Ok(output)), true) => return Ok(Some(output)),
                    _lost => {}
                }
            }
        }
    }

    /// Like [`run_until`](Self::run_until), but `shutdown` only asks a leader's `work` to finish, through its
    /// [`Stop`]. The term goes on until `work` returns, for at most `grace`. A loss still cancels `work` at once.
    ///
    /// Returns the result if `work` finishes within a term. Returns `None` if the candidate was not leading at
    /// the shutdown, or if `grace` or the term ended first.
    ///
    /// <!-- setting: leader -->
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// # use std::time::Duration;
    /// # async fn step(_: leasehold::FencingToken) -> anyhow::Result<()> { Ok(()) }
    /// # let locks = leasehold::connect("memory:").await?;
    /// # let shutdown = locks.clock().sleep(Duration::from_millis(10));
    /// let (period, grace) = (Duration::from_secs(60), Duration::from_secs(20));
    /// let leading = locks.election("scheduler").run_gracefully(shutdown, grace, async |term, stop| {
    ///     while !stop.is_requested() {
    ///         step(term.fencing_token()).await?;
    ///         stop.sleep(period).await;
    ///     }
    ///     anyhow::Ok(())
    /// });
    /// leading.await?.transpose()?; // without `transpose`, a failed step would look like a shutdown
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// As [`run_until`](Self::run_until).
    pub fn run_gracefully<T>(
        &self,
        shutdown: impl Future,
        grace: Duration,
        work: impl AsyncFnOnce(&Guard, Stop) -> T + Clone,
    ) -> owned_future!(Result<Option<T>>) {
        let (election, work) = (self.clone(), Box::new(work));
        async move {
            let clock = election.mutex.clock();
            let mut shutdown = pin!(async { drop(shutdown.await) });
            let (mut pause, mut is_stopping) = (Duration::ZERO, false);
            while !is_stopping {
                let Some(term) = election.next_term_unless(&mut shutdown, pause).await? else { break };
                pause = PAUSE;
                let (request, stop) = Stop::new(clock.clone());
                let out_of_grace = async {
                    shutdown.as_mut().await;
                    is_stopping = true;
                    drop(request);
                    clock.sleep(grace).await;
                };
                let working = unless(term.lost(), Box::pin((*work).clone()(&term, stop)));
                let outcome = term.attend(unless(out_of_grace, working)).await;
                if let (Ok(Ok(output)), true) = (outcome, term.unlock_after_work().await) {
                    return Ok(Some(output));
                }
            }
            Ok(None)
        }
    }

    /// Like [`next_term`](Self::next_term), but returns `None` when `shutdown` resolves.
    async fn next_term_unless(
        &self,
        shutdown: impl Future<Output = ()>,
        pause: Duration,
    ) -> Result<Option<Guard>> {
        if let Ok(term) = unless(shutdown, Box::pin(self.next_term(pause))).await {
            return term.map(Some);
        }
        // The claim must be out of the queue before the process exits, or it could still be elected.
        self.mutex.finish_releases().await;
        Ok(None)
    }

    /// Campaigns after `pause`. A candidate without a time limit also outlasts errors that follow the grant,
    /// such as a shortage of replicas, and logs them less and less often.
    pub(super) async fn next_term(&self, mut pause: Duration) -> Result<Guard> {
        let options = &self.mutex.options;
        let is_endless = options.wait_for_store && options.max_wait.is_none() && options.retry.is_endless();
        let may_pass = |error: &Error| {
            error.kind() == ErrorKind::Lost || self.mutex.is_outage(error, Some(&options.retry), Instant::FAR)
        };
        let mut failures = 0_u64;
        loop {
            self.mutex.clock().sleep(pause).await;
            match self.campaign().await {
                Err(error) if is_endless && may_pass(&error) => {
                    (pause, failures) = (PAUSE, failures + 1);
                    if failures.is_power_of_two() {
                        self.mutex.keeper.observer().failed_claim(self.mutex.name()?, &error);
                    }
                }
                outcome => return outcome,
            }
        }
    }

    /// Reads the current leader, in one round trip. A crashed leader is reported until its lease expires.
    /// Like [`Locks::show`](crate::Locks::show), this also reads the queue of candidates.
    ///
    /// # Errors
    /// `Invalid` for an invalid name, or any store error.
    pub fn leader(&self) -> impl Future<Output = Result<Option<Holder>>> + Send + use<> {
        let election = self.clone();
        async move {
            let holder = election.mutex.show().await?.holder;
            Ok(holder.filter(|holder| holder.mode.is_exclusive() && !is_breaker(holder)))
        }
    }

    /// Follows the leader without campaigning. No I/O.
    pub fn observe(&self) -> LeaderWatch {
        let due = self.mutex.clock().now();
        LeaderWatch {
            election: self.clone(),
            interval: DEFAULT_POLL_INTERVAL,
            due,
            last: None,
            is_first: true,
        }
    }
}

/// Reports the changes of an [`Election`]'s leader. It polls, so it can miss a term shorter than its interval.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let election = locks.election("scheduler");
/// let mut leaders = election.observe().interval(std::time::Duration::from_millis(50));
/// assert!(leaders.changed().await?.is_none());
/// let _term = election.campaign().await?;
/// assert!(leaders.changed().await?.is_some());
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use]
pub struct LeaderWatch {
    election: Election,
    interval: Duration,
    /// The earliest time for the next request.
    due: Instant,
    last: Option<Holder>,
    is_first: bool,
}

impl LeaderWatch {
    /// Sets the time between two requests, to at least 10 ms.
    ///
    /// # Default
    /// 1 s.
    pub fn interval(self, interval: Duration) -> Self {
        Self { interval: interval.max(MIN_POLL_INTERVAL), ..self }
    }

    /// The first call returns the current leader. Each later one waits for a new term or a vacancy (`None`).
    ///
    /// # Errors
    /// As [`Election::leader`]. The watch stays usable, and its next request comes after the usual interval.
    ///
    /// # Cancel safety
    /// Safe: the next call reports the change.
    pub async fn changed(&mut self) -> Result<Option<Holder>> {
        let clock = self.election.mutex.clock();
        let term = |leader: &Holder| (leader.id, leader.token, leader.foreign.clone());
        loop {
            clock.sleep_until(self.due).await;
            self.due = clock.now().plus(self.interval);
            let leader = self.election.leader().await?;
            if std::mem::take(&mut self.is_first) || leader.as_ref().map(term) != self.last.as_ref().map(term)
            {
                self.last.clone_from(&leader);
                return Ok(leader);
            }
        }
    }
}
