//! A named lock, and the steps from a call of `lock` to a guard.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::acquire::local_queue::{Entered, LocalQueue, LocalQueues, LockRef, QueueKey, QueueTurn};
use crate::acquire::retry::Retry;
use crate::acquire::waiting::{self, Ended, OUTAGE_RETRY_DELAY, WaitOptions};
use crate::api::guard::Guard;
use crate::api::options::{LockOptions, option_methods};
use crate::clock::task::shielded;
use crate::clock::{self, Clock, Instant};
use crate::keeper::Keeper;
use crate::keeper::held_lock::locked;
use crate::observe::{Attempt, BusyReport};
use crate::store::lease::Status;
use crate::store::{HAND_OFF_TTL, check_ttl};
use crate::types::{
    Claim, Error, ErrorKind, Fairness, Held, Holder, InvalidName, MAX_RECORD_BYTES, Name, Owner, Query,
    Record, Released, Replication, Result,
};

/// How long a waiter that timed out spends checking whether the store is reachable.
const INSPECT_TIMEOUT: Duration = Duration::from_millis(250);
/// The limit on local hand-offs per claim. The claim reserves one token more than this.
const MAX_PASSES: u32 = 999_999;

/// A handle to a named lock. Creating, cloning and dropping it is cheap and does no I/O.
///
/// Each acquisition is a separate claim: two tasks that lock the same `Mutex` exclude each other just as two
/// machines do.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let bill = locks.mutex("bill");
/// let guard = bill.lock().await?;
/// assert!(bill.try_lock().await?.is_none()); // it excludes this task too
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Mutex {
    keeper: Arc<Keeper>,
    name: std::result::Result<Name, InvalidName>,
    options: Arc<LockOptions>,
    /// The encoded record, cached until the options change.
    record: Arc<OnceLock<Result<Arc<str>>>>,
    queues: Arc<LocalQueues>,
    /// The local queue, cached until the name or the options change.
    queue: OnceLock<Arc<LocalQueue>>,
}

impl Mutex {
    pub(crate) fn new(
        keeper: Arc<Keeper>,
        queues: Arc<LocalQueues>,
        name: std::result::Result<Name, InvalidName>,
    ) -> Self {
        let options = Arc::default();
        Self { keeper, name, options, record: Arc::default(), queues, queue: OnceLock::new() }
    }

    /// Returns a mutex with the same options and another name.
    pub(crate) fn named(&self, name: std::result::Result<Name, InvalidName>) -> Self {
        Self { name, queue: OnceLock::new(), ..self.clone() }
    }

    /// How it tries again.
    pub(crate) fn policy(&self) -> &Retry {
        &self.options.retry
    }

    /// The longest time to wait for it, if that is limited.
    pub(crate) fn longest_wait(&self) -> Option<Duration> {
        self.options.max_wait
    }

    /// For how long a waiter outlasts an outage.
    pub(crate) fn tolerated_outage(&self) -> Duration {
        waiting::tolerated_outage(self.options.ttl)
    }

    /// Whether a store that cannot be reached is waited for.
    pub(crate) fn waits_for_store(&self) -> bool {
        self.options.wait_for_store
    }

    pub(crate) fn clock(&self) -> &Clock {
        self.keeper.clock()
    }

    pub(crate) fn location(&self) -> Arc<str> {
        self.keeper.store().location()
    }

    pub(super) fn configure(mut self, change: impl FnOnce(&mut LockOptions)) -> Self {
        change(Arc::make_mut(&mut self.options));
        self.record = Arc::default();
        self.queue = OnceLock::new();
        self
    }

    option_methods!(common, fairness, options);

    /// The name of the lock.
    ///
    /// # Errors
    /// [`InvalidName`] if [`Locks::mutex`](crate::Locks::mutex) was given an invalid name.
    pub fn name(&self) -> std::result::Result<&Name, InvalidName> {
        self.name.as_ref().map_err(Clone::clone)
    }

    /// Waits for the lock, by default forever.
    ///
    /// # Errors
    /// - `Unavailable` if the store is unreachable (see [`wait_for_store`](Self::wait_for_store)).
    /// - `Unknown` if its replies were lost.
    /// - `Busy` if the maximum wait or the retry policy ran out.
    /// - `QueueFull`, `Deadlock` (only with an [`owner`](Self::owner)), `Rejected`, `Invalid`.
    ///
    /// # Cancel safety
    /// Safe: dropping the future at any point leaves neither a lock nor a queue entry behind. Any necessary
    /// release continues in the background.
    ///
    /// # Round trips
    /// One if the lock is free. Giving up after a wait takes one more (at most 250 ms), to name the holder in
    /// the error.
    pub async fn lock(&self) -> Result<Guard> {
        match self.acquire(Some(&self.options.retry), Instant::FAR).await? {
            Ok(guard) => Ok(guard),
            Err(report) => {
                // Boxed to keep the common future small.
                let (clock, store, name) = (self.clock(), self.keeper.store(), self.name.clone()?);
                let why = Box::pin(shielded(report.explain(clock, &**store, &name))).await;
                Err(self.error(ErrorKind::Busy, format!("gave up waiting for the lock{why}")))
            }
        }
    }

    /// Acquires the lock if it is free, and returns `None` otherwise. Never waits or queues.
    ///
    /// Match on the `Some`, as in the example. `let _guard = bill.try_lock().await?` and `if let Ok(_guard) =
    /// bill.try_lock().await` also continue when the lock is busy, without a compiler warning.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), but never `Busy`.
    ///
    /// # Cancel safety
    /// As [`lock`](Self::lock).
    ///
    /// # Round trips
    /// One.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// let Some(guard) = locks.mutex("bill").try_lock().await? else {
    ///     return Ok(()); // busy
    /// };
    /// println!("held with token {}", guard.fencing_token());
    /// # Ok(()) }
    /// ```
    pub async fn try_lock(&self) -> Result<Option<Guard>> {
        Ok(self.acquire(None, Instant::FAR).await?.ok())
    }

    /// Waits up to `timeout` for the lock, and returns `None` if it stayed busy. Makes at least one attempt.
    /// Leaving the queue takes one more round trip; after 100 ms that continues in the background.
    ///
    /// Match on the `Some`: `let Some(_guard) = bill.lock_for(limit).await? else { return .. };`. To treat a
    /// busy lock as an error, write `bill.max_wait(limit).lock().await?`.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), but never `Busy`; `Unknown` if the store never replied before the timeout.
    ///
    /// # Cancel safety
    /// As [`lock`](Self::lock).
    ///
    /// # Round trips
    /// One if the lock is free.
    pub async fn lock_for(&self, timeout: Duration) -> Result<Option<Guard>> {
        if timeout.is_zero() {
            return self.try_lock().await;
        }
        let deadline = self.clock().now().plus(timeout);
        Ok(self.acquire(Some(&self.options.retry), deadline).await?.ok())
    }

    /// Waits for the lock, runs `work`, and releases the lock.
    ///
    /// If the lock is lost, `work` is dropped at its next await, and only then is the lock released. An
    /// expiring lease is noticed before it expires in the store; a removed lock is noticed at the next
    /// renewal. Work that blocks its thread cannot be stopped, so protect it with the fencing token.
    ///
    /// # Errors
    /// As [`lock`](Self::lock); [`ErrorKind::Lost`] if the lock was lost before `work` finished. Any result
    /// is then discarded, because the lock did not protect it.
    ///
    /// # Cancel safety
    /// Safe: dropping the future drops `work` first, then releases the lock.
    ///
    /// # Round trips
    /// Two if the lock is free.
    pub async fn run<T>(&self, work: impl AsyncFnOnce(&Guard) -> T) -> Result<T> {
        let guard = self.lock().await?;
        let outcome = unless_lost(guard.lost(), work(&guard)).await;
        let in_time = guard.status() != Status::Lost;
        let reply = guard.unlock().await;
        match outcome {
            Err(loss) => Err(self
                .error(ErrorKind::Lost, format!("the work was cancelled because the lock was lost: {loss}"))),
            Ok(_) if !in_time || matches!(reply, Ok(Released::NotHeld | Released::HeldByOther)) => {
                Err(self.error(ErrorKind::Lost, "the lock was lost before the work finished".to_owned()))
            }
            // An unanswered release takes nothing from work that was done in time; the keeper releases on.
            Ok(out) => Ok(out),
        }
    }

    /// Claims it: the guard, or who had it when the patience ended. Without a policy it neither waits nor queues.
    pub(crate) async fn acquire(
        &self,
        retry: Option<&Retry>,
        deadline: Instant,
    ) -> Result<std::result::Result<Guard, BusyReport>> {
        let (name, LockOptions { ttl, tell_after, max_wait, .. }) = (self.name.as_ref().ok(), &*self.options);
        // No time to wait is one look, which takes what it takes.
        let retry = retry.filter(|_| *max_wait != Some(Duration::ZERO));
        let mut attempt = self.keeper.observer().attempt(name, *ttl, retry.is_some(), *tell_after);
        let deadline = match *max_wait {
            Some(limit) if retry.is_some() => deadline.min(self.clock().now().plus(limit)),
            _ => deadline,
        };
        let queue = if retry.is_some() { self.local_queue() } else { Ok(None) };
        let admitted = match (queue, retry) {
            (Err(error), _) => Err(error),
            (Ok(Some(queue)), Some(retry)) => {
                // Boxed, for what is rare must not make the common case carry its room.
                let mut entering = Box::pin(shielded(self.enter(&queue, retry, deadline, &attempt)));
                attempt.within(entering.as_mut()).await
            }
            (Ok(_), retry) => {
                let claiming = pin!(shielded(self.claim(retry, deadline, 1, &attempt)));
                match attempt.within(claiming).await {
                    Ok(claimed) => Ok(claimed.map(Guard::new)),
                    Err(error) => Err(error),
                }
            }
        };
        match admitted {
            Ok(Ok(guard)) => {
                attempt.end_granted(guard.fencing_token());
                Ok(Ok(guard))
            }
            Ok(Err(holder)) => Ok(Err(attempt.end_busy(name, holder))),
            Err(error) => {
                attempt.end_failed(&error);
                Err(error)
            }
        }
    }

    /// Waits in the line of this process, and claims it at the store when its turn comes there.
    async fn enter(
        &self,
        queue: &Arc<LocalQueue>,
        retry: &Retry,
        deadline: Instant,
        attempt: &Attempt<'_>,
    ) -> Result<std::result::Result<Guard, Option<Holder>>> {
        match queue.enter(self.clock(), retry, deadline, attempt).await? {
            Entered::Passed(lock) => Ok(Ok(Guard::new(lock))),
            Entered::TimedOut => {
                if self.options.wait_for_store {
                    self.check_reachable().await?;
                }
                Ok(Err(None))
            }
            Entered::Turn(turn) => match self.claim_in_turn(retry, deadline, &turn, attempt).await {
                Ok(claimed) => Ok(claimed.map(|lock| Guard::new(lock.shared_with(turn)))),
                Err(error) => {
                    if error.is_transient() && self.clock().now() < deadline && !self.options.wait_for_store {
                        turn.fail(&error);
                    }
                    Err(error)
                }
            },
        }
    }

    /// Finds out whether it was the store that was waited for, where another one of this process had the turn to ask it.
    ///
    /// # Errors
    /// That it cannot be reached.
    async fn check_reachable(&self) -> Result<()> {
        let query = Query::One(self.name.clone()?);
        let inspect = self.keeper.store().inspect(&query);
        match self.clock().timeout_at(self.clock().now().plus(INSPECT_TIMEOUT), inspect).await {
            Some(Err(error)) if error.is_transient() => Err(self.with_context(error).after_waiting()),
            _ => Ok(()),
        }
    }

    /// Claims it for a local queue. A task that waited in it outlasts an outage, as every waiter does.
    async fn claim_in_turn(
        &self,
        retry: &Retry,
        deadline: Instant,
        turn: &QueueTurn,
        attempt: &Attempt<'_>,
    ) -> Result<std::result::Result<LockRef, Option<Holder>>> {
        let until = self.clock().now().plus(self.tolerated_outage()).min(deadline);
        loop {
            match self.claim(Some(retry), deadline, turn.tokens(), attempt).await {
                // It has waited for the store already.
                Err(error) if self.options.wait_for_store => return Err(error),
                Err(error) if turn.was_awaited() && error.is_transient() && self.clock().now() < until => {
                    self.clock().sleep_until(self.clock().now().plus(OUTAGE_RETRY_DELAY).min(until)).await;
                }
                // The time was up while others of this process had it, and the store could not be asked any more.
                Err(error)
                    if turn.was_awaited() && error.is_transient() && self.clock().now() >= deadline =>
                {
                    return Ok(Err(None));
                }
                ended => return ended,
            }
        }
    }

    async fn claim(
        &self,
        retry: Option<&Retry>,
        deadline: Instant,
        tokens: u32,
        attempt: &Attempt<'_>,
    ) -> Result<std::result::Result<LockRef, Option<Holder>>> {
        let mut claim = Claim::new(self.name.clone()?, clock::claim_id(), self.options.ttl)
            .with_record(self.record.get_or_init(|| self.encode_record()).clone()?)
            .with_tokens(tokens)
            .with_renewals(self.options.renew);
        claim.queue = retry.is_some();
        claim.queue_limit = self.options.max_queue;
        if let Some((replication, _)) = self.options.replicas
            && (replication.replicas == 0 || replication.timeout < Duration::from_millis(1))
        {
            let message = "waiting for replicas needs at least one replica and a timeout of at least 1 ms";
            return Err(self.error(ErrorKind::Invalid, message.to_owned()));
        }
        let guarantees = self.keeper.store().guarantees();
        check_ttl(&guarantees, claim.ttl).map_err(|error| self.with_context(error))?;
        if let Some(limit) = self.options.max_hold {
            // A holder that is stuck does not give the lock back: the store must free it.
            claim.ttl = claim.ttl.min(limit.max(guarantees.least_ttl));
        }
        let LockOptions { on_wait, owner, deadlock_after, .. } = &*self.options;
        let owner = owner.as_ref().map(|owner| (owner, *deadlock_after));
        let timeout = WaitOptions {
            retry,
            deadline,
            wait_for_store: self.options.wait_for_store,
            on_wait: on_wait.as_ref(),
            owner,
            attempt,
        };
        let ended = match waiting::acquire(&self.keeper, &claim, timeout).await {
            // It was connected only now, and takes longer TTLs than could be known before.
            Err(error)
                if error.kind() == ErrorKind::Invalid
                    && self.keeper.store().guarantees().least_ttl > guarantees.least_ttl =>
            {
                return Box::pin(self.claim(retry, deadline, tokens, attempt)).await;
            }
            ended => ended?,
        };
        match ended {
            Ended::Busy(holder) => Ok(Err(holder)),
            Ended::ReceivedGrant(received) => {
                let LockOptions { renew, max_hold, .. } = *self.options;
                let lock = self.keeper.keep(
                    &claim,
                    &received.grant,
                    received.sent,
                    renew,
                    max_hold,
                    received.suspect,
                );
                // First of all: from here on it is released, whatever panics.
                let lock = LockRef::new(self.keeper.clone(), lock, received.grant.token);
                attempt.granted(&claim, &received.grant, received.was_hand_off);
                let lock = lock.tracked(attempt);
                let is_short = received.was_hand_off || received.grant.ttl <= HAND_OFF_TTL;
                if !renew && received.grant.ttl < claim.ttl && is_short {
                    // What is handed over is short at first, and nobody else will lengthen it. Should this
                    // not be answered, the keeper asks again.
                    locked(&lock.held_lock().state).lease.owe_the_rest();
                    let held = Held { extend: Some(claim.ttl), ..lock.held_lock().held().clone() };
                    let _ = Box::pin(self.keeper.renew_now(lock.held_lock(), held)).await;
                }
                if let Some((replication, is_required)) = self.options.replicas {
                    let lease = received.grant.ttl.min(claim.ttl);
                    return Box::pin(self.wait_for_replicas(lock, replication, is_required, lease))
                        .await
                        .map(Ok);
                }
                Ok(Ok(lock))
            }
        }
    }

    /// The same holding, once the replicas have it that are waited for.
    async fn wait_for_replicas(
        &self,
        lock: LockRef,
        replication: Replication,
        is_required: bool,
        lease: Duration,
    ) -> Result<LockRef> {
        let bounded = Replication { timeout: replication.timeout.min(lease / 3), ..replication };
        let reply = self.keeper.store().replicate(lock.held_lock().held(), &bounded).await;
        let error = match reply {
            Ok(count) if count >= replication.replicas || !is_required => {
                locked(&lock.held_lock().state).replicas = Some(count);
                return Ok(lock);
            }
            Ok(count) => self
                .error(
                    ErrorKind::Unavailable,
                    format!(
                        "only {count} of {} required replicas had the lock after {:?}, so it was released",
                        replication.replicas, bounded.timeout
                    ),
                )
                .advise("are they running and connected to their master?"),
            Err(error) if error.is_transient() && !is_required => {
                tracing::warn!(lock = %lock.held_lock().held().name, %error, "could not wait for replicas");
                locked(&lock.held_lock().state).replicas = Some(0);
                return Ok(lock);
            }
            Err(error) => self.with_context(error),
        };
        // Should this not be answered, the keeper goes on releasing.
        let _ = lock.unlock().await;
        Err(error)
    }

    /// The line of this process, where its locks may be passed on.
    fn local_queue(&self) -> Result<Option<Arc<LocalQueue>>> {
        if let Some(queue) = self.queue.get() {
            return Ok(Some(queue.clone()));
        }
        let passes = match self.options.fairness {
            Fairness::LocalFirst { max } => max.min(MAX_PASSES),
            Fairness::Fifo => 0,
        };
        // Without renewals what is left of the lease gets less with every holder; without a line there is no turn of
        // others to be kept; and each holder needs a token of its own.
        let guarantees = self.keeper.store().guarantees();
        // A unit of work that waits for itself is found in the store's line, and only there.
        let is_fifo = passes == 0 || !self.options.renew || self.options.owner.is_some();
        if is_fifo || !guarantees.fifo || !guarantees.takes_ballots {
            return Ok(None);
        }
        let key = QueueKey {
            name: self.name.clone()?,
            record: self.record.get_or_init(|| self.encode_record()).clone()?,
            ttl: self.options.ttl,
            max_hold: self.options.max_hold,
            replicas: self.options.replicas,
            passes,
            wait_for_store: self.options.wait_for_store,
        };
        let queue = self.queues.get(key);
        Ok(Some(self.queue.get_or_init(|| queue).clone()))
    }

    fn encode_record(&self) -> Result<Arc<str>> {
        let record = Record {
            owner: self.options.owner.as_ref().map(Owner::to_string),
            label: self.options.label.clone(),
            metadata: self.options.metadata.clone(),
            ..Record::of_this_process()
        };
        let text = record.encode();
        if text.len() > MAX_RECORD_BYTES {
            return Err(Error::invalid(format!(
                "label and metadata take {} bytes; the limit is {MAX_RECORD_BYTES}",
                text.len()
            )));
        }
        Ok(text.into())
    }

    fn error(&self, kind: ErrorKind, message: String) -> Error {
        self.with_context(Error::new(kind, message))
    }

    /// The error, naming store and lock.
    fn with_context(&self, error: Error) -> Error {
        let error = error.on_store(&self.keeper.store().location());
        match &self.name {
            Ok(name) => error.for_name(name),
            Err(_) => error,
        }
    }
}

/// What `work` gives, or the loss if that comes before: the work is dropped then.
pub(crate) async fn unless_lost<T, L>(
    lost: impl Future<Output = L>,
    work: impl Future<Output = T>,
) -> std::result::Result<T, L> {
    let (mut lost, mut work) = (pin!(lost), pin!(work));
    std::future::poll_fn(|cx| {
        // The loss first: work that is ready in the same moment was not finished under the lock for sure.
        if let std::task::Poll::Ready(loss) = lost.as_mut().poll(cx) {
            return std::task::Poll::Ready(Err(loss));
        }
        work.as_mut().poll(cx).map(Ok)
    })
    .await
}
