//! `Guard`: a held lock, as its holder sees it.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use crate::acquire::deadlock::nesting::Mark;
use crate::acquire::deadlock::self_wait::{Caller, CallerHold, CallerHolds};
use crate::acquire::lock_ref::LockRef;
use crate::api::run::{RunOutcome, shows_loss, unless};
use crate::clock::task::{catch_panic, shielded};
use crate::clock::{Clock, Instant};
use crate::keeper::Keeper;
use crate::keeper::held_lock::HeldLock;
use crate::keeper::spawned::Spawned;
use crate::observe::{AwaitedGrant, TARGET};
use crate::store::breaking::{self, Ask};
use crate::store::check_ttl_of;
use crate::store::lease::{Loss, Status};
use crate::types::{
    Binding, ClaimId, Error, FencingToken, Handle, Held, LockView, Mode, Name, Query, Released, Result,
};

/// The shortest interval at which `asked` polls the store.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A held lock, renewed in the background until it is unlocked or dropped.
///
/// Dropping a guard releases the lock in the background; [`unlock`](Self::unlock) waits and returns the
/// result. Either way, later calls through the same [`Locks`](crate::Locks) see the release, unless it
/// [fails](crate#releases-in-the-background). After `std::mem::forget` the lock is renewed for as long as the
/// process lives.
///
/// A guard can be dropped anywhere, even outside a runtime. `drop` does not block, unless the guard is the last
/// handle of its [`Locks`](crate::Locks): it then waits for the release, by default for up to 500 ms.
///
/// A client's next request can reach another replica before a background release is done, and find the lock still
/// held. `run`, `spawn` and `unlock` wait for the release. Always use one of them on AWS Lambda, which can freeze the
/// process as soon as the handler returns.
///
/// # Process exit
/// If a guard is never dropped, or the process exits before the release is sent, others wait until the TTL
/// expires. This happens with a guard or [`Locks`](crate::Locks) in a `static`, with `std::process::exit` and
/// `abort`, and with a panic under `panic = "abort"`. Before exiting, drop or [unlock](Self::unlock) all
/// guards, then await [`Locks::close`](crate::Locks::close) on a clone.
///
/// # What a guard can know
/// [`status`](Self::status) and [`remaining`](Self::remaining) count the lease from before the request was
/// sent. So if the lease runs out, [`lost`](Self::lost) resolves before the store can grant the lock to another
/// claim. If the store [loses the lock](crate#what-a-lock-cannot-promise), as when Redis evicts it, the guard
/// finds out only at its next renewal, and another holder may have started by then. The same goes for a paused
/// virtual machine whose clocks have stopped.
///
/// A process notices nothing while it is paused. Only a resource that checks the
/// [`fencing_token`](Self::fencing_token) is safe from a holder that resumes too late.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let guard = locks.mutex("bill").lock().await?;
/// assert_eq!(guard.status(), leasehold::Status::Held);
/// guard.unlock().await?;
/// # Ok(()) }
/// ```
#[must_use = "the lock is released when the guard is dropped"]
pub struct Guard {
    lock: LockRef,
    /// For a read-write lock: records the caller while the guard lives.
    caller_hold: Option<Arc<CallerHold>>,
    term: Option<Box<Term>>,
    awaited: Option<Box<AwaitedGrant>>,
    pub(crate) tick: Option<SystemTime>,
}

impl Guard {
    pub(crate) fn new(lock: LockRef) -> Self {
        Self { lock, caller_hold: None, term: None, awaited: None, tick: None }
    }

    pub(super) fn with_awaited(self, awaited: Option<Box<AwaitedGrant>>) -> Self {
        Self { awaited, ..self }
    }

    /// Gives the guard to spawned work. If the caller counted as its holder, returns the table for [`Self::adopt`].
    pub(super) fn give_to(&mut self, spawned: &Arc<Spawned>) -> Option<Arc<CallerHolds>> {
        self.lock.set_spawned(spawned.clone());
        let table = self.caller_hold.as_ref()?.table_if_bound()?;
        self.caller_hold = None;
        Some(table)
    }

    /// Records `caller` as the holder of this read or write guard.
    pub(super) fn adopt(&mut self, table: &Arc<CallerHolds>, caller: Caller) {
        self.caller_hold = Some(table.add(self.name(), self.mode(), caller));
    }

    /// Makes this the guard of an election, which logs the beginning and the end of its term.
    pub(super) fn into_term(self) -> Self {
        let (name, token) = (self.name(), self.fencing_token());
        catch_panic(|| tracing::info!(target: TARGET, lock = %name, %token, "elected"));
        Self { term: Some(Box::new(Term(Some(self.held_lock().clone()), token))), ..self }
    }

    pub(crate) fn held_lock(&self) -> &Arc<HeldLock> {
        self.lock.held_lock()
    }

    pub(crate) fn keeper(&self) -> &Keeper {
        self.lock.keeper()
    }

    pub(crate) fn clock(&self) -> &Clock {
        self.keeper().clock()
    }

    /// The name of the lock.
    pub fn name(&self) -> &Name {
        &self.held_lock().held.name
    }

    /// The kind of access that this guard has.
    pub fn mode(&self) -> Mode {
        self.held_lock().held.mode
    }

    /// The ID of this claim in the store. Guards that hand the lock to each other within a process
    /// ([`Fairness::LocalFirst`](crate::Fairness)) share one claim.
    pub fn claim_id(&self) -> ClaimId {
        self.held_lock().held.id
    }

    /// The token to send to the protected resource with every write; see [`FencingToken`] and
    /// [`fence`](crate::fence).
    pub fn fencing_token(&self) -> FencingToken {
        self.lock.token()
    }

    /// In the work of `run_once`: the tick that it runs for, or the start of its period. After a wait for the lock, that
    /// can be long ago. `None` for a slot, and for any other guard.
    pub fn tick(&self) -> Option<SystemTime> {
        self.tick
    }

    /// How many replicas acknowledged the grant in time, or `None` without
    /// [`Mutex::replicas`](crate::Mutex::replicas). No I/O.
    pub fn replicas(&self) -> Option<u32> {
        self.held_lock().state().replicas
    }

    /// Whether the lock is held, in doubt or lost. Reads the clock; no I/O. A lock that the store has
    /// [lost](crate#what-a-lock-cannot-promise) is still reported as held until the next renewal.
    pub fn status(&self) -> Status {
        self.held_lock().status()
    }

    /// Fails if the lock is known to be lost, so that `?` can stop the work between two steps. A lock that is
    /// [`Unsure`](Status::Unsure) passes, because its lease has not ended. Reads the clock; no I/O.
    ///
    /// The lock can still be lost right after the check, or have been removed since its last renewal. Only a
    /// [`fence`](crate::fence) rejects a late write.
    ///
    /// # Errors
    /// [`ErrorKind::Lost`](crate::ErrorKind::Lost), with the [`Loss`] as its [cause](Error::cause).
    pub fn check(&self) -> Result<()> {
        match self.held_lock().expiry() {
            Ok(_) => Ok(()),
            Err(loss) => {
                let error = Error::from(loss).with_evidence(self.held_lock().evidence());
                Err(error.on_store(&self.keeper().store().location()).for_name(self.name()))
            }
        }
    }

    /// Why the latest renewal failed, or `None` if it did not. No I/O.
    pub fn renewal_error(&self) -> Option<Error> {
        self.held_lock().state().renewal_error.clone()
    }

    /// The time left on the lease that the store has confirmed. Zero once lost. No I/O.
    ///
    /// No incompatible claim can get the lock during that time, unless the store
    /// [loses the lock](crate#what-a-lock-cannot-promise) or somebody [breaks](crate::Locks::break_lock) it.
    pub fn remaining(&self) -> Duration {
        self.held_lock().remaining()
    }

    /// When the lock expires unless it is renewed. No I/O.
    pub fn valid_until(&self) -> Instant {
        self.held_lock().state().lease.promised_until()
    }

    /// Resolves with the reason when the lock is lost.
    ///
    /// If the lease runs out, that is before the store can grant the lock again. If the store
    /// [loses the lock](crate#what-a-lock-cannot-promise), as when Redis evicts it, the next renewal finds out,
    /// and another holder may have started by then.
    ///
    /// The future does not borrow the guard, so **end a task that watches it when you unlock or drop the guard.**
    /// Otherwise it reports a loss when the lease would have expired, even after a clean release.
    ///
    /// # Cancel safety
    /// Safe: it only watches.
    ///
    /// <!-- setting: job -->
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// # let guard = locks.mutex("bill").lock().await?;
    /// # async fn work() -> anyhow::Result<()> { Ok(()) }
    /// tokio::select! {
    ///     biased; // or the work could begin after a known loss
    ///     loss = guard.lost() => anyhow::bail!("stopped: {loss}"),
    ///     result = work() => result?,
    /// }
    /// # Ok(()) }
    /// ```
    pub fn lost(&self) -> impl Future<Output = Loss> + Send + 'static + use<> {
        shielded(self.held_lock().clone().lost(self.fencing_token()))
    }

    /// Resolves when another party asks for the lock ([`Locks::ask`](crate::Locks::ask)). Whether to release
    /// it is up to you. The future does not borrow the guard, and never resolves once the lock is lost,
    /// unlocked or leaked.
    ///
    /// # Cancel safety
    /// Safe: it only reads, and the next call returns the same request.
    ///
    /// # Round trips
    /// One immediately, then one per renewal interval (at least 250 ms apart). Polling continues after
    /// errors.
    pub fn asked(&self) -> impl Future<Output = Ask> + Send + 'static + use<> {
        let (lock, store, token) =
            (self.held_lock().clone(), self.keeper().store().clone(), self.fencing_token());
        shielded(async move {
            while let Some(interval) = lock.interval(token) {
                if let Ok(Some(ask)) = breaking::asked(&*store, &lock.held).await {
                    return ask;
                }
                lock.clock.sleep(interval.max(MIN_POLL_INTERVAL)).await;
            }
            drop((lock, store));
            std::future::pending().await
        })
    }

    /// Resolves when [`valid_until`](Self::valid_until) or [`status`](Self::status) may have changed: at the
    /// next successful or failed renewal after this call, or as soon as the lock is lost.
    ///
    /// # Cancel safety
    /// Safe: it only watches.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        shielded(self.held_lock().clone().next_change())
    }

    /// Extends the lease to at least `ttl` from now, and returns the [remaining](Self::remaining) time. Never
    /// shortens the lease or exceeds the maximum hold. Background renewals continue with the mutex's TTL,
    /// except on etcd and Consul, where the lock moves to a longer lease and keeps it.
    ///
    /// # Errors
    /// [`ErrorKind::Lost`](crate::ErrorKind::Lost) if the lock is lost, `Invalid` for a TTL outside the
    /// store's range, or any store error. After `Unknown` the lease counts as not extended.
    ///
    /// # Cancel safety
    /// Safe: the guard relies on the extension only if the store had already replied. The request runs in the
    /// background, so a future that is not polled does not block renewals. On etcd and Consul, a cancelled
    /// request that arrives during the next extension makes that one fail with `Unavailable`.
    ///
    /// # Round trips
    /// One on [most stores](crate#round-trips). Several on etcd and Consul, where the lock may move to another lease.
    pub async fn extend(&self, ttl: Duration) -> Result<Duration> {
        self.extending(ttl).await
    }

    /// Like [`extend`](Self::extend), without borrowing the guard. Sends nothing once the guard is released.
    ///
    /// # Errors
    /// As [`extend`](Self::extend).
    ///
    /// # Cancel safety
    /// As [`extend`](Self::extend).
    #[doc(hidden)]
    pub fn extending(
        &self,
        ttl: Duration,
    ) -> impl Future<Output = Result<Duration>> + Send + 'static + use<> {
        let store = self.keeper().store();
        let held = Held { extend: Some(ttl), ..self.held_lock().held.clone() };
        let checked = check_ttl_of(&store.guarantees(), &held.name, ttl, held.beyond_grace)
            .map_err(|error| error.on_store(&store.location()));
        let renewal = self.keeper().renew_now(self.held_lock(), held);
        async move {
            checked?;
            renewal.await
        }
    }

    /// The TTL that a hand-over gives. For the Python package.
    #[doc(hidden)]
    pub fn lease_ttl(&self) -> Duration {
        let lease = &self.held_lock().state().lease;
        lease.uncut_ttl.unwrap_or(lease.ttl())
    }

    /// Reads the lock's remaining TTL from the store. Zero if this claim no longer holds it.
    ///
    /// # Errors
    /// Any store error.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    ///
    /// # Round trips
    /// One on [most stores](crate#round-trips). Like [`Locks::show`](crate::Locks::show), it also reads the queue.
    pub async fn ttl(&self) -> Result<Duration> {
        let page = shielded(self.keeper().store().inspect(&Query::One(self.name().clone()))).await?;
        let own = self.keeper().store().shown_id(&self.held_lock().held);
        let mine = page.items.iter().flat_map(LockView::holders).find(|holder| holder.id == Some(own));
        Ok(mine.and_then(|holder| holder.remaining).unwrap_or_default())
    }

    /// Releases the lock. Returns [`Released::Released`] if this claim held it until now, and `NotHeld` or
    /// `HeldByOther` if it was already lost, which is also logged and counted as a loss.
    ///
    /// No renewal is sent once this call has returned a result. On a quorum, it can return before the release has
    /// reached the slower nodes, so await [`Locks::close`](crate::Locks::close) if the process is about to exit.
    ///
    /// A hand-off within the process ([`Fairness::LocalFirst`](crate::Fairness)) returns `Released` without a
    /// request, because the lock was [`Held`](Status::Held) at that moment.
    ///
    /// # Errors
    /// Any store error. After `Unknown` or `Unavailable` the keeper retries the release until the lease
    /// expires, and never renews it.
    ///
    /// # Cancel safety
    /// Safe: the release continues [in the background](crate#releases-in-the-background).
    ///
    /// # Round trips
    /// One on [most stores](crate#round-trips); none for a hand-off within the process.
    pub async fn unlock(self) -> Result<Released> {
        let reply = shielded(self.lock.unlock()).await;
        if let Some(term) = self.term.filter(|_| shows_loss(&reply)) {
            term.end_silently();
        }
        reply
    }

    /// Runs `work` and releases the lock, like [`Mutex::run`](crate::Mutex::run). After a loss it tells
    /// cancelled work from finished work, and returns the result of the latter.
    ///
    /// # Cancel safety
    /// As [`Mutex::run`](crate::Mutex::run).
    ///
    /// # Round trips
    /// As [`unlock`](Self::unlock). If the release fails, it is retried in the background.
    pub fn run<T>(self, work: impl AsyncFnOnce(&Self) -> T) -> impl Future<Output = RunOutcome<T>> {
        let work = Box::new(work);
        async move {
            let output = self.attend(unless(self.lost(), Box::pin((*work)(&self)))).await;
            RunOutcome::new(output, self.unlock_after_work().await)
        }
    }

    /// Awaits work under this lock, and warns if the caller drops it halfway, or if it waits for this lock.
    pub(crate) fn attend<F: Future>(&self, work: F) -> impl Future<Output = F::Output> {
        Self::attend_all(std::slice::from_ref(self), work)
    }

    /// Like [`attend`](Self::attend), for work under several locks.
    pub(super) async fn attend_all<F: Future>(guards: &[Self], work: F) -> F::Output {
        let unfinished = UnfinishedWork(guards);
        let mark = Self::mark::<F::Output>(guards);
        let mut work = pin!(work);
        let output = poll_fn(|cx| mark.around(|| work.as_mut().poll(cx))).await;
        std::mem::forget(unfinished);
        output
    }

    /// The mark for work that runs under these guards. Warns if `T`, its result, would leave the work for later.
    pub(super) fn mark<T>(guards: &[Self]) -> Mark {
        if let Some(first) = guards.first() {
            first.keeper().observer().check_result(first.name(), std::any::type_name::<T>());
        }
        Mark::new(guards.iter().map(|guard| &guard.lock))
    }

    /// Releases the lock, and returns whether it was held until now.
    pub(crate) async fn unlock_after_work(self) -> bool {
        let was_lost = self.status() == Status::Lost;
        !shows_loss(&self.unlock().await) && !was_lost
    }

    pub(super) fn downgrade(&self) -> WeakGuard {
        WeakGuard(Arc::downgrade(self.held_lock()), self.fencing_token())
    }

    /// Renews the lock to its full TTL one last time and leaves it held. It expires after that TTL, whether
    /// or not this process is alive. Some stores [take longer](crate::store::Guarantees::free_after) to free it.
    ///
    /// # Errors
    /// As [`extend`](Self::extend). The lock is not released even then, but expires at the end of its current lease.
    ///
    /// # Cancel safety
    /// Dropping the future has the same effect as an error.
    ///
    /// # Round trips
    /// As [`extend`](Self::extend).
    pub fn leak(self) -> impl Future<Output = Result<FencingToken>> + Send {
        let mut expiring = Expiring(self);
        async move {
            expiring.0.leave().await?;
            Ok(expiring.0.fencing_token())
        }
    }

    /// Like [`leak`](Self::leak), but returns a handle that another process can pass to
    /// [`Mutex::take_over`](crate::Mutex::take_over), or to [`Locks::renew`](crate::Locks::renew) and
    /// [`Locks::release`](crate::Locks::release).
    ///
    /// # Errors
    /// As [`extend`](Self::extend); the lock is then released, because nobody has a handle for it.
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock.
    ///
    /// # Round trips
    /// As [`extend`](Self::extend); up to three on a quorum whose nodes have different tokens.
    pub async fn hand_over(mut self) -> Result<Handle> {
        self.keeper().observer().handing_over(&**self.keeper().store());
        let claimed =
            self.keeper().token_for_handle(self.held_lock()).await?.unwrap_or_else(|| self.fencing_token());
        self.leave().await?;
        // The guard's token is the larger one after local hand-offs, and the store's after a quorum has raised it.
        let (held, token) = (&self.held_lock().held, self.fencing_token().max(claimed));
        Ok(Handle::new(held.name.clone(), self.keeper().store().shown_id(held), token)
            .with_mode(held.mode)
            .with_claim_token(claimed)
            .suspect(held.suspect || held.tenure.as_ref().is_some_and(|tenure| tenure.has_asked())))
    }

    async fn leave(&mut self) -> Result<()> {
        // Nothing will renew it, so it needs its full TTL.
        let uncut_ttl = self.held_lock().state().lease.uncut_ttl;
        if let Some(ttl) = uncut_ttl {
            self.extend(ttl).await?;
        }
        // Stop first: a later background renewal would bind the lock to this process again.
        self.keeper().stop(self.held_lock());
        let held = Held { binding: Binding::Expiry, ..self.held_lock().held.clone() };
        self.keeper().renew_now(self.held_lock(), held).await?;
        // The handle could not tell of a reclaim that a slow renewal sends later.
        self.held_lock().end_tenure();
        self.lock.leave();
        if let Some(term) = self.term.take() {
            term.end_silently();
        }
        Ok(())
    }
}

/// Records that the work under `guard` was cancelled. If the guard had to wait, its grant counts as abandoned.
pub fn record_cancelled_work(guard: &Guard) {
    // Cancelling its work is how a leader resigns.
    if let Some(awaited) = guard.awaited.as_ref().filter(|_| guard.term.is_none()) {
        awaited.abandon();
    }
}

/// Dropping it stops the guard's renewals without a request.
struct Expiring(Guard);

impl Drop for Expiring {
    fn drop(&mut self) {
        let guard = &mut self.0;
        guard.keeper().stop(guard.held_lock());
        guard.held_lock().end_tenure();
        guard.lock.leave();
        if let Some(term) = guard.term.take() {
            term.end_silently();
        }
    }
}

struct UnfinishedWork<'a>(&'a [Guard]);

impl Drop for UnfinishedWork<'_> {
    fn drop(&mut self) {
        if let Some(first) = self.0.first().filter(|_| !std::thread::panicking()) {
            first.keeper().observer().dropped_work(first.name(), first.fencing_token());
            self.0.iter().for_each(record_cancelled_work);
        }
    }
}

/// A leader's term. Unless it was lost, dropping it logs the resignation.
struct Term(Option<Arc<HeldLock>>, FencingToken);

impl Term {
    fn end_silently(mut self) {
        self.0 = None;
    }
}

impl Drop for Term {
    fn drop(&mut self) {
        let Self(lock, token) = self;
        if let Some(lock) = lock.take().filter(|lock| lock.status() != Status::Lost) {
            catch_panic(|| tracing::info!(target: TARGET, lock = %lock.held.name, %token, "resigned"));
        }
    }
}

/// Watches a guard without keeping its lock.
#[derive(Debug)]
pub(super) struct WeakGuard(Weak<HeldLock>, FencingToken);

impl WeakGuard {
    /// Whether the guard still exists and has not lost its lock.
    pub(super) fn is_held(&self) -> bool {
        self.0.upgrade().is_some_and(|lock| lock.interval(self.1).is_some())
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard")
            .field("name", self.name())
            .field("token", &self.fencing_token())
            .field("status", &self.status())
            .field("remaining", &self.remaining())
            .finish_non_exhaustive()
    }
}
