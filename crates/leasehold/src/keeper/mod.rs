//! The keeper: one thread per `Locks`, with its own runtime. It renews held locks in batches, releases
//! dropped guards, and detects losses.
//!
//! All renewals and connection drivers run there, so no lock is lost if the user's executor blocks, shuts
//! down or panics.

pub(crate) mod held_lock;

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Notify, oneshot};

use crate::clock::task::{catch_panic, spawn_on};
use crate::clock::{self, Clock, Instant, Now};
use crate::keeper::held_lock::{HeldLock, Phase, RenewalPermit, locked};
use crate::observe::{Keys, Observer};
use crate::store::Store;
use crate::store::lease::{Lease, Loss, Next, drift};
use crate::types::{Claim, ClaimId, Error, ErrorKind, Grant, Held, LIMITS, Released, Renewal, Result};

/// How long dropping the last handle waits for releases in flight.
pub(crate) const DEFAULT_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The gap between revalidations. It doubles up to the maximum while the store keeps asking for them, as with
/// a flapping connection.
const MIN_REVALIDATION_GAP: Duration = Duration::from_millis(100);
const MAX_REVALIDATION_GAP: Duration = Duration::from_secs(1);
/// The maximum number of claims per call of `Store::renew`.
const MAX_BATCH: usize = 1_000;
/// Only a panic can cause this.
const THREAD_EXITED: &str = "the keeper thread has exited";

/// A keeper that has no store yet. Connections are opened on its runtime.
#[derive(Debug)]
pub(crate) struct PendingKeeper {
    runtime: Handle,
    clock: Clock,
    store: oneshot::Sender<Arc<Worker>>,
}

impl PendingKeeper {
    /// Starts the thread, which exits if the result is dropped.
    ///
    /// # Errors
    /// `Unavailable` if the operating system cannot create the threads or the timer.
    pub(crate) fn start() -> Result<Self> {
        Self::start_with(Clock::default(), Builder::new_current_thread().enable_all())
    }

    /// Like [`start`](Self::start), with a custom clock and runtime.
    pub(crate) fn start_with(clock: Clock, builder: &mut Builder) -> Result<Self> {
        let start_failed = |e| {
            Error::new(ErrorKind::Unavailable, "could not start the keeper's thread")
                .caused_by(e)
                .advise(LIMITS)
        };
        // Nothing is renewed without the clock, so start it here, where a failure can be reported.
        clock::start().map_err(|e| {
            Error::new(ErrorKind::Unavailable, "could not start the clock").caused_by(e).advise(LIMITS)
        })?;
        // The runtime is built after its thread has started: dropping one here, in async code, would panic.
        let (give, take) = std::sync::mpsc::channel::<Runtime>();
        let (store, ready) = oneshot::channel::<Arc<Worker>>();
        std::thread::Builder::new()
            .name("leasehold-keeper".into())
            .spawn(move || {
                clock::this_thread_is_a_keepers();
                let Ok(runtime) = take.recv() else { return };
                // On the heap, because a `Notify` points into the futures that wait for it, and a forked process reuses this stack.
                runtime.block_on(Box::pin(async {
                    if let Ok(worker) = ready.await {
                        worker.run().await;
                    }
                }));
                // A store's blocked worker must not keep this thread from exiting.
                runtime.shutdown_background();
            })
            .map_err(start_failed)?;
        // With tokio's signal feature, `build` panics if it cannot create a socket.
        let built = catch_panic(|| builder.build())
            .unwrap_or_else(|| Err(io::Error::other("could not build its runtime")));
        let runtime: Runtime = built.map_err(start_failed)?;
        let handle = runtime.handle().clone();
        let _ = give.send(runtime);
        Ok(Self { runtime: handle, clock, store })
    }

    /// The runtime for connection drivers.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Starts serving `store`.
    ///
    /// # Errors
    /// `Unavailable` if the thread has exited, because nothing would be renewed.
    pub(crate) fn attach(self, store: Arc<dyn Store>, close_timeout: Duration) -> Result<Arc<Keeper>> {
        let worker = Arc::new(Worker {
            observer: Arc::new(Observer::new(self.clock.clone(), store.location())),
            store,
            schedule: Mutex::new(Schedule {
                due: BTreeMap::new(),
                releases: Vec::new(),
                outstanding: 0,
                wake_at: Instant::FAR,
                closing: false,
            }),
            wake: Notify::new(),
            idle: Condvar::new(),
            idle_async: Notify::new(),
            retry_releases: Notify::new(),
            offset: self.clock.jitter(Duration::from_secs(3600)),
            clock: self.clock,
        });
        // The thread is waiting for this message, unless it panicked.
        if self.store.send(worker.clone()).is_err() {
            return Err(Error::new(ErrorKind::Unavailable, THREAD_EXITED).on_store(&worker.store.location()));
        }
        Ok(Arc::new(Keeper { worker, runtime: self.runtime, close_timeout }))
    }
}

/// A grant, and how it was obtained.
#[derive(Debug)]
pub(crate) struct ReceivedGrant {
    pub(crate) grant: Grant,
    /// When the request was sent. The lease counts from then.
    pub(crate) sent: Now,
    /// Whether another request for the claim may still be in flight.
    pub(crate) suspect: bool,
    /// Whether it was a hand-off, whose lease may be shorter than requested.
    pub(crate) was_hand_off: bool,
}

/// The handle that `Locks`, mutexes and guards share. Dropping it waits up to `close_timeout` for releases in
/// flight.
pub(crate) struct Keeper {
    worker: Arc<Worker>,
    runtime: Handle,
    close_timeout: Duration,
}

#[derive(Debug)]
struct Worker {
    store: Arc<dyn Store>,
    clock: Clock,
    observer: Arc<Observer>,
    schedule: Mutex<Schedule>,
    wake: Notify,
    idle: Condvar,
    idle_async: Notify,
    /// Wakes releases that are backing off.
    retry_releases: Notify,
    /// A random offset for renewal times, so that processes do not renew in lockstep.
    offset: Duration,
}

#[derive(Debug)]
struct Schedule {
    /// The held locks, by the time of their next renewal or expiry check.
    due: BTreeMap<(Instant, ClaimId), Arc<HeldLock>>,
    /// Releases posted and not yet started.
    releases: Vec<PendingRelease>,
    /// Releases posted and not finished.
    outstanding: usize,
    /// When the thread wakes next.
    wake_at: Instant,
    closing: bool,
}

/// The work that is due now, and when to wake next.
struct DueWork {
    /// Renewals, batched by TTL and renewal group.
    batches: Vec<Vec<(RenewalPermit, Held)>>,
    releases: Vec<PendingRelease>,
    /// Lost locks, with the reason if it has not been reported yet.
    lost: Vec<(Arc<HeldLock>, Option<Loss>)>,
    next: Instant,
    closing: bool,
}

/// A release to retry in the background until `until`.
#[derive(Debug)]
struct PendingRelease {
    held: Held,
    until: Instant,
    keys: Option<Arc<Keys>>,
}

impl fmt::Debug for Keeper {
    // Omits the locks, of which there may be thousands.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keeper").field(&self.worker.store.location()).finish()
    }
}

impl Keeper {
    pub(crate) fn store(&self) -> &Arc<dyn Store> {
        &self.worker.store
    }

    /// The clock that measures leases.
    pub(crate) fn clock(&self) -> &Clock {
        &self.worker.clock
    }

    /// Renews all held locks now.
    pub(crate) fn revalidate(&self) {
        self.worker.revalidate();
        self.worker.wake.notify_one();
    }

    pub(crate) fn observer(&self) -> &Arc<Observer> {
        &self.worker.observer
    }

    /// Starts keeping a granted lock.
    pub(crate) fn keep(
        &self,
        claim: &Claim,
        received: &ReceivedGrant,
        renewing: bool,
        max_hold: Option<Duration>,
    ) -> Arc<HeldLock> {
        let ReceivedGrant { ref grant, sent, suspect, .. } = *received;
        let mut held = Held::new(claim, grant);
        held.suspect = suspect;
        // A delayed request could queue the claim behind its own hold.
        held.waiting = suspect && claim.queue;
        let lease = Lease::new(sent, claim.ttl, grant.ttl, renewing, max_hold);
        let first = lease.first(self.clock().now(), self.worker.offset);
        let lock = Arc::new(HeldLock::new(self.clock().clone(), held, grant.token, lease));
        if let Next::At(due) = first {
            self.worker.schedule_at(&lock, due);
        }
        lock
    }

    /// Releases `held` in the background, retrying until `until`. Never blocks.
    pub(crate) fn post_release(&self, held: Held, until: Instant, keys: Option<Arc<Keys>>) {
        let mut schedule = locked(&self.worker.schedule);
        schedule.outstanding += 1;
        schedule.releases.push(PendingRelease { held, until, keys });
        drop(schedule);
        self.worker.wake.notify_one();
    }

    /// Waits until no release is in flight.
    pub(crate) async fn releases_finished(&self) {
        loop {
            let notified = self.worker.idle_async.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if locked(&self.worker.schedule).outstanding == 0 {
                return;
            }
            notified.await;
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        let mut schedule = locked(&self.worker.schedule);
        schedule.closing = true;
        self.worker.wake.notify_one();
        let _unfinished = self
            .worker
            .idle
            .wait_timeout_while(schedule, self.close_timeout, |schedule| schedule.outstanding > 0)
            .unwrap_or_else(PoisonError::into_inner);
    }
}

impl Worker {
    fn schedule_at(&self, lock: &Arc<HeldLock>, due: Instant) {
        let mut schedule = locked(&self.schedule);
        let mut state = lock.state();
        if state.phase != Phase::Held {
            return;
        }
        if let Some(old) = state.due.replace(due) {
            schedule.due.remove(&(old, lock.held.id));
        }
        schedule.due.insert((due, lock.held.id), lock.clone());
        if due < schedule.wake_at {
            schedule.wake_at = due;
            self.wake.notify_one();
        }
    }

    fn unschedule(&self, lock: &HeldLock) {
        let mut schedule = locked(&self.schedule);
        if let Some(due) = lock.state().due.take() {
            schedule.due.remove(&(due, lock.held.id));
        }
    }

    /// Runs until the last handle is dropped. Restarts after a panic, because a store's code runs here too.
    async fn run(self: Arc<Self>) {
        loop {
            let mut serving = pin!(self.clone().serve());
            let is_done = poll_fn(|cx| match catch_panic(|| serving.as_mut().poll(cx)) {
                Some(polled) => polled.map(|()| true),
                None => Poll::Ready(false),
            });
            if is_done.await {
                return;
            }
            self.clock.sleep(MIN_REVALIDATION_GAP).await;
        }
    }

    async fn serve(self: Arc<Self>) {
        let (mut revalidated_at, mut gap) = (self.clock.now(), MIN_REVALIDATION_GAP);
        let mut revalidation = Box::pin(self.revalidation_needed(revalidated_at));
        loop {
            let DueWork { batches, releases, lost, next, closing } = self.take_due();
            for batch in batches {
                tokio::spawn(self.clone().renew(batch));
            }
            for release in releases {
                tokio::spawn(self.clone().release(release));
            }
            // Report last: wakers and subscribers may call back into the keeper.
            for (lock, loss) in lost {
                lock.notify_changed();
                if let Some(loss) = loss {
                    lock.report_loss(&self.observer, loss);
                }
            }
            if closing && locked(&self.schedule).outstanding == 0 {
                return;
            }
            tokio::select! {
                () = self.wake.notified() => {}
                () = self.clock.sleep_until(next) => {}
                () = &mut revalidation => {
                    let now = self.clock.now();
                    gap = if now.since(revalidated_at) > MAX_REVALIDATION_GAP * 2 { MIN_REVALIDATION_GAP } else { (gap * 2).min(MAX_REVALIDATION_GAP) };
                    revalidated_at = now;
                    revalidation.set(self.revalidation_needed(now.plus(gap)));
                    self.revalidate();
                }
            }
        }
    }

    /// Resolves when the store asks for revalidation, but not before `earliest`. Earlier requests are
    /// delayed, not lost.
    async fn revalidation_needed(&self, earliest: Instant) {
        self.clock.sleep_until(earliest).await;
        self.store.revalidation_needed().await;
    }

    /// Makes all renewals due now, and retries pending releases.
    fn revalidate(&self) {
        self.retry_releases.notify_waiters();
        let now = self.clock.now();
        let mut schedule = locked(&self.schedule);
        let due = std::mem::take(&mut schedule.due);
        for ((at, id), lock) in due {
            // Locks that are already due keep their order.
            let soon = at.min(now);
            lock.state().due = Some(soon);
            schedule.due.insert((soon, id), lock);
        }
        schedule.wake_at = now;
    }

    fn take_due(&self) -> DueWork {
        let now = self.clock.now();
        let mut groups: HashMap<(Duration, u64), Vec<(RenewalPermit, Held)>> = HashMap::new();
        let mut lost = Vec::new();
        let mut schedule = locked(&self.schedule);
        while let Some(entry) = schedule.due.first_entry() {
            if entry.key().0 > now {
                break;
            }
            let lock = entry.remove();
            let mut state = lock.state();
            state.due = None;
            if state.phase != Phase::Held {
                continue;
            }
            if state.lease.loss(now).is_some() {
                state.version += 1;
                let loss = state.take_unreported_loss();
                drop(state);
                lost.push((lock, loss));
                continue;
            }
            if let Some(wait) = state.renewal_delay(now) {
                let soon = now.plus(wait);
                state.due = Some(soon);
                drop(state);
                schedule.due.insert((soon, lock.held.id), lock);
                continue;
            }
            let permit = RenewalPermit::take(lock.clone(), &mut state);
            let mut held = lock.held.clone();
            held.extend = state.lease.extension(now);
            let ttl = state.lease.ttl();
            drop(state);
            let group = catch_panic(|| self.store.renewal_group(&held.name)).unwrap_or_default();
            groups.entry((ttl, group)).or_default().push((permit, held));
        }
        let first = schedule.due.first_key_value().map_or(Instant::FAR, |((due, _), _)| *due);
        // Keep the planned wake-up even if its lock is gone, so that the next lock need not wake the thread.
        // One spurious wake-up is cheaper than one per lock.
        let next = if schedule.wake_at > now { first.min(schedule.wake_at) } else { first };
        schedule.wake_at = next;
        let releases = std::mem::take(&mut schedule.releases);
        let closing = schedule.closing;
        drop(schedule);
        let mut batches = Vec::new();
        for (_, mut locks) in groups {
            while !locks.is_empty() {
                let rest = locks.split_off(locks.len().min(MAX_BATCH));
                batches.push(std::mem::replace(&mut locks, rest));
            }
        }
        DueWork { batches, releases, lost, next, closing }
    }

    async fn renew(self: Arc<Self>, batch: Vec<(RenewalPermit, Held)>) {
        let (permits, held): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let mut renewing = RenewalInFlight { sent: self.clock.look(), worker: self, permits };
        let replies = renewing.worker.store.renew(&held).await;
        renewing.finish_renewal(replies);
    }

    /// Applies the reply to a renewal, and schedules the next one.
    fn finish_renewal(&self, permit: RenewalPermit, sent: Now, reply: &Result<Renewal>, now: Now) {
        let Some(lock) = permit.into_lock() else { return };
        let (next, report) = lock.apply_renewal(sent, reply, now, self.offset);
        if let Next::At(due) = next {
            self.schedule_at(&lock, due);
        }
        lock.notify_changed();
        lock.report_renewal(&self.observer, reply, &report);
    }

    /// Renews one lock as `held` specifies, provided that it is still in `phase`.
    async fn renew_one(
        self: Arc<Self>,
        lock: Arc<HeldLock>,
        mut held: Held,
        phase: Phase,
    ) -> Result<Duration> {
        let permit = loop {
            lock.idle().await;
            let mut state = lock.state();
            if let Some(loss) = state.lease.loss(self.clock.now()) {
                return Err(lost_error(&lock.held, loss));
            }
            if state.phase != phase {
                // Nothing may be sent after a confirmed release.
                let what = "the lock was released before it could be extended";
                return Err(Error::new(ErrorKind::Lost, what).for_name(&held.name));
            }
            if !state.in_flight {
                break RenewalPermit::take(lock.clone(), &mut state);
            }
        };
        let sent = self.clock.look();
        held.extend = held.extend.and_then(|wanted| lock.state().lease.bounded(sent.boot, wanted));
        let record_unconfirmed = |from: Instant| {
            let mut state = lock.state();
            state.unconfirmed_until = state.unconfirmed_until.max(from.plus(held.extend.unwrap_or_default()));
        };
        record_unconfirmed(sent.boot);
        let reply = self.store.renew(std::slice::from_ref(&held)).await.into_iter().next();
        let reply = reply.unwrap_or_else(|| Err(Error::new(ErrorKind::Unknown, "the store did not reply")));
        if reply.is_err() {
            // The store may have applied it just now.
            record_unconfirmed(self.clock.now());
        }
        self.finish_renewal(permit, sent, &reply, self.clock.look());
        let _ = reply?;
        let mut state = lock.state();
        let now = self.clock.now();
        match state.lease.loss(now) {
            Some(loss) => Err(lost_error(&lock.held, loss)),
            None => Ok(state.lease.remaining(now)),
        }
    }

    /// Retries a release until the store replies or the lease has expired anyway.
    async fn release(self: Arc<Self>, PendingRelease { held, until, keys }: PendingRelease) {
        let _outstanding = OutstandingRelease(&self);
        let mut back_off = Duration::from_millis(20);
        loop {
            match self.store.release(&held).await {
                Ok(reply) => {
                    self.observer.released_in_background(&held, keys.as_deref(), Some(reply));
                    break;
                }
                Err(error) => Observer::release_failed(&held, &error),
            }
            let again = self.clock.now().plus(back_off);
            if again >= until {
                self.observer.released_in_background(&held, keys.as_deref(), None);
                break;
            }
            let _ = self.clock.timeout_at(again, self.retry_releases.notified()).await;
            back_off = (back_off * 2).min(Duration::from_secs(1));
        }
    }
}

/// A renewal batch in flight. Every claim in it gets a result, even if the store panics.
struct RenewalInFlight {
    worker: Arc<Worker>,
    permits: Vec<RenewalPermit>,
    sent: Now,
}

impl RenewalInFlight {
    fn finish_renewal(&mut self, replies: Vec<Result<Renewal>>) {
        let now = self.worker.clock.look();
        let mut replies = replies.into_iter();
        for permit in std::mem::take(&mut self.permits) {
            let reply = replies
                .next()
                .unwrap_or_else(|| Err(Error::new(ErrorKind::Unknown, "the store did not reply")));
            self.worker.finish_renewal(permit, self.sent, &reply, now);
        }
    }
}

impl Drop for RenewalInFlight {
    fn drop(&mut self) {
        self.finish_renewal(Vec::new());
    }
}

/// Counts a background release as outstanding until it ends, even by a panic.
struct OutstandingRelease<'a>(&'a Worker);

impl Drop for OutstandingRelease<'_> {
    fn drop(&mut self) {
        let mut schedule = locked(&self.0.schedule);
        schedule.outstanding -= 1;
        let idle = schedule.outstanding == 0;
        drop(schedule);
        if idle {
            self.0.idle.notify_all();
            self.0.idle_async.notify_waiters();
            self.0.wake.notify_one();
        }
    }
}

/// The operations behind a guard.
impl Keeper {
    /// Renews the lock now as `held` specifies, and returns the remaining time. This runs on the keeper's
    /// thread, so a caller that stops polling does not block renewals. Dropping the future cancels it.
    ///
    /// # Errors
    /// `Lost` if the lock is lost or already released, or any store error.
    pub(crate) fn renew_now(
        &self,
        lock: &Arc<HeldLock>,
        held: Held,
    ) -> impl Future<Output = Result<Duration>> + Send + 'static + use<> {
        let (worker, runtime, lock) = (self.worker.clone(), self.runtime.clone(), lock.clone());
        let phase = lock.state().phase;
        async move {
            worker.clock.runs().await;
            let name = held.name.clone();
            let reply = spawn_on(&runtime, worker.renew_one(lock, held, phase)).await;
            reply.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unknown, THREAD_EXITED).for_name(&name)))
        }
    }

    /// Stops renewing the lock, without releasing it.
    pub(crate) fn stop(&self, lock: &HeldLock) {
        lock.end(self.observer());
        self.worker.unschedule(lock);
    }

    pub(crate) fn release_in_background(&self, lock: &HeldLock) {
        self.stop(lock);
        // Even if the lock was lost: some quorum nodes may still have it, and a request in flight needs a
        // tombstone.
        self.post_release(lock.held.clone(), release_deadline(lock), lock.keys());
    }

    /// Releases the lock and returns the store's reply. After an error or cancellation, the keeper retries
    /// until the lease has expired.
    pub(crate) async fn release_now(&self, lock: &Arc<HeldLock>) -> Result<Released> {
        self.stop(lock);
        let armed = ReleaseInFlight { keeper: self, lock };
        let mut reply = self.store().release(&lock.held).await;
        if let Err(error) = &reply
            && error.is_transient()
        {
            // A restarted server has closed the old connection, so try once more on a new one.
            let again = self.store().release(&lock.held).await;
            if matches!(again, Ok(Released::Released)) || error.kind() == ErrorKind::Unavailable {
                reply = again;
            } else if again.is_ok() {
                // The lock is gone, but it is unknown whether the first request released it.
                std::mem::forget(armed);
                return reply;
            }
        }
        if reply.is_ok() {
            std::mem::forget(armed);
            // Wait for a renewal in flight, so that nothing is sent after this returns.
            lock.idle().await;
        }
        reply
    }
}

fn lost_error(held: &Held, loss: Loss) -> Error {
    Error::new(ErrorKind::Lost, format!("the lock was lost: {loss}")).for_name(&held.name)
}

/// When the lock has certainly expired, and retrying its release is pointless. Allows for a renewal or a
/// longer extension that the store applied without its reply arriving.
fn release_deadline(lock: &HeldLock) -> Instant {
    let state = lock.state();
    let ttl = state.lease.ttl();
    let unconfirmed = state.unconfirmed_until.max(lock.clock.now().plus(ttl));
    state.lease.valid_until().plus(drift(ttl)).max(unconfirmed.plus(Duration::from_secs(1)))
}

/// A release in flight. Dropping it hands the release to the keeper.
struct ReleaseInFlight<'a> {
    keeper: &'a Keeper,
    lock: &'a Arc<HeldLock>,
}

impl Drop for ReleaseInFlight<'_> {
    fn drop(&mut self) {
        let until = release_deadline(self.lock);
        self.keeper.post_release(self.lock.held.clone(), until, self.lock.keys());
    }
}
