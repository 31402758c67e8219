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
use crate::keeper::held_lock::{Cell, Phase, Turn, lock};
use crate::observe::{Keys, Observer};
use crate::store::Store;
use crate::store::lease::{Lease, Loss, Next, drift};
use crate::types::{Claim, ClaimId, Error, ErrorKind, Grant, Held, LIMITS, Released, Renewal, Result};

/// How long dropping the last handle waits for releases in flight.
pub(crate) const DEFAULT_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The gap between revalidations. It doubles up to the maximum while the store keeps asking for them, as with
/// a flapping connection.
const CALM_LEAST: Duration = Duration::from_millis(100);
const CALM_MOST: Duration = Duration::from_secs(1);
/// The maximum number of claims per call of `Store::renew`.
const BATCH: usize = 1_000;
/// Only a panic can cause this.
const ENDED: &str = "the thread that keeps the locks has ended";

/// A keeper that has no store yet. Connections are opened on its runtime.
#[derive(Debug)]
pub(crate) struct PendingKeeper {
    runtime: Handle,
    clock: Clock,
    store: oneshot::Sender<Arc<Shared>>,
}

impl PendingKeeper {
    /// Starts the thread, which exits if the result is dropped.
    ///
    /// # Errors
    /// `Unavailable` if the operating system cannot create the threads or the timer.
    pub(crate) fn start() -> Result<Self> {
        Self::start_by(Clock::default(), Builder::new_current_thread().enable_all())
    }

    /// Like [`start`](Self::start), with a custom clock and runtime.
    pub(crate) fn start_by(clock: Clock, builder: &mut Builder) -> Result<Self> {
        let unable = |e| {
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
        let (store, ready) = oneshot::channel::<Arc<Shared>>();
        std::thread::Builder::new()
            .name("leasehold-keeper".into())
            .spawn(move || {
                clock::this_thread_is_a_keepers();
                let Ok(runtime) = take.recv() else { return };
                // On the heap, because a `Notify` points into the futures that wait for it, and a forked process reuses this stack.
                runtime.block_on(Box::pin(async {
                    if let Ok(shared) = ready.await {
                        shared.serve_on().await;
                    }
                }));
                // A store's blocked worker must not keep this thread from exiting.
                runtime.shutdown_background();
            })
            .map_err(unable)?;
        // With tokio's signal feature, `build` panics if it cannot create a socket.
        let built =
            catch_panic(|| builder.build()).unwrap_or_else(|| Err(io::Error::other("no runtime for it")));
        let runtime: Runtime = built.map_err(unable)?;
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
    pub(crate) fn keep(self, store: Arc<dyn Store>, close_timeout: Duration) -> Result<Arc<Keeper>> {
        let shared = Arc::new(Shared {
            observer: Arc::new(Observer::new(self.clock.clone(), store.location())),
            store,
            table: Mutex::new(Table {
                due: BTreeMap::new(),
                releases: Vec::new(),
                outstanding: 0,
                planned: Instant::FAR,
                closing: false,
            }),
            bell: Notify::new(),
            idle: Condvar::new(),
            idle_bell: Notify::new(),
            disturbed: Notify::new(),
            phase: self.clock.jitter(Duration::from_secs(3600)),
            clock: self.clock,
        });
        // The thread is waiting for this message, unless it panicked.
        if self.store.send(shared.clone()).is_err() {
            return Err(Error::new(ErrorKind::Unavailable, ENDED).on_store(&shared.store.location()));
        }
        Ok(Arc::new(Keeper { shared, runtime: self.runtime, close_timeout }))
    }
}

/// The handle that `Locks`, mutexes and guards share. Dropping it waits up to `close_timeout` for releases in
/// flight.
pub(crate) struct Keeper {
    shared: Arc<Shared>,
    runtime: Handle,
    close_timeout: Duration,
}

#[derive(Debug)]
struct Shared {
    store: Arc<dyn Store>,
    clock: Clock,
    observer: Arc<Observer>,
    table: Mutex<Table>,
    bell: Notify,
    idle: Condvar,
    idle_bell: Notify,
    /// Wakes releases that are backing off.
    disturbed: Notify,
    /// A random offset for renewal times, so that processes do not renew in lockstep.
    phase: Duration,
}

#[derive(Debug)]
struct Table {
    /// The held locks, by the time of their next renewal or expiry check.
    due: BTreeMap<(Instant, ClaimId), Arc<Cell>>,
    /// Releases posted and not yet started.
    releases: Vec<Posted>,
    /// Releases posted and not finished.
    outstanding: usize,
    /// When the thread wakes next.
    planned: Instant,
    closing: bool,
}

/// The work that is due now, and when to wake next.
struct Due {
    /// Renewals, batched by TTL and renewal group.
    batches: Vec<Vec<(Turn, Held)>>,
    releases: Vec<Posted>,
    /// Lost locks, with the reason if it has not been reported yet.
    lost: Vec<(Arc<Cell>, Option<Loss>)>,
    next: Instant,
    closing: bool,
}

/// A release to retry in the background until `until`.
#[derive(Debug)]
struct Posted {
    held: Held,
    until: Instant,
    keys: Option<Arc<Keys>>,
}

impl fmt::Debug for Keeper {
    // Omits the locks, of which there may be thousands.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keeper").field(&self.shared.store.location()).finish()
    }
}

impl Keeper {
    pub(crate) fn store(&self) -> &Arc<dyn Store> {
        &self.shared.store
    }

    /// The clock that measures leases.
    pub(crate) fn clock(&self) -> &Clock {
        &self.shared.clock
    }

    /// Renews all held locks now.
    pub(crate) fn hasten(&self) {
        self.shared.hasten();
        self.shared.bell.notify_one();
    }

    pub(crate) fn observer(&self) -> &Arc<Observer> {
        &self.shared.observer
    }

    /// Starts keeping a lock that was granted by a request sent at `sent`.
    pub(crate) fn keep(
        &self,
        claim: &Claim,
        grant: &Grant,
        sent: Now,
        renewing: bool,
        max_hold: Option<Duration>,
        suspect: bool,
    ) -> Arc<Cell> {
        let mut held = Held::new(claim, grant);
        held.suspect = suspect;
        // A delayed request could queue the claim behind its own hold.
        held.waiting = suspect && claim.queue;
        let lease = Lease::new(sent, claim.ttl, grant.ttl, renewing, max_hold);
        let first = lease.first(self.clock().now(), self.shared.phase);
        let cell = Arc::new(Cell::new(self.clock().clone(), held, grant.token, lease));
        if let Next::At(due) = first {
            self.shared.plan(&cell, due);
        }
        cell
    }

    /// Releases `held` in the background, retrying until `until`. Never blocks.
    pub(crate) fn post_release(&self, held: Held, until: Instant, keys: Option<Arc<Keys>>) {
        let mut table = lock(&self.shared.table);
        table.outstanding += 1;
        table.releases.push(Posted { held, until, keys });
        drop(table);
        self.shared.bell.notify_one();
    }

    /// Waits until no release is in flight.
    pub(crate) async fn settled(&self) {
        loop {
            let notified = self.shared.idle_bell.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if lock(&self.shared.table).outstanding == 0 {
                return;
            }
            notified.await;
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        let mut table = lock(&self.shared.table);
        table.closing = true;
        self.shared.bell.notify_one();
        let _unfinished = self
            .shared
            .idle
            .wait_timeout_while(table, self.close_timeout, |table| table.outstanding > 0)
            .unwrap_or_else(PoisonError::into_inner);
    }
}

impl Shared {
    fn plan(&self, cell: &Arc<Cell>, due: Instant) {
        let mut table = lock(&self.table);
        let mut state = lock(&cell.state);
        if state.phase != Phase::Held {
            return;
        }
        if let Some(old) = state.due.replace(due) {
            table.due.remove(&(old, cell.held.id));
        }
        table.due.insert((due, cell.held.id), cell.clone());
        if due < table.planned {
            table.planned = due;
            self.bell.notify_one();
        }
    }

    fn unplan(&self, cell: &Cell) {
        let mut table = lock(&self.table);
        if let Some(due) = lock(&cell.state).due.take() {
            table.due.remove(&(due, cell.held.id));
        }
    }

    /// Runs until the last handle is dropped. Restarts after a panic, because a store's code runs here too.
    async fn serve_on(self: Arc<Self>) {
        loop {
            let mut serving = pin!(self.clone().serve());
            let is_done = poll_fn(|cx| match catch_panic(|| serving.as_mut().poll(cx)) {
                Some(polled) => polled.map(|()| true),
                None => Poll::Ready(false),
            });
            if is_done.await {
                return;
            }
            self.clock.sleep(CALM_LEAST).await;
        }
    }

    async fn serve(self: Arc<Self>) {
        let (mut hastened, mut calm) = (self.clock.now(), CALM_LEAST);
        let mut disturbed = Box::pin(self.disturbed_after(hastened));
        loop {
            let Due { batches, releases, lost, next, closing } = self.collect();
            for batch in batches {
                tokio::spawn(self.clone().renew(batch));
            }
            for posted in releases {
                tokio::spawn(self.clone().release(posted));
            }
            // Report last: wakers and subscribers may call back into the keeper.
            for (cell, loss) in lost {
                cell.tell_changed();
                if let Some(loss) = loss {
                    cell.tell_loss(&self.observer, loss);
                }
            }
            if closing && lock(&self.table).outstanding == 0 {
                return;
            }
            tokio::select! {
                () = self.bell.notified() => {}
                () = self.clock.sleep_until(next) => {}
                () = &mut disturbed => {
                    let now = self.clock.now();
                    calm = if now.since(hastened) > CALM_MOST * 2 { CALM_LEAST } else { (calm * 2).min(CALM_MOST) };
                    hastened = now;
                    disturbed.set(self.disturbed_after(now.plus(calm)));
                    self.hasten();
                }
            }
        }
    }

    /// Resolves when the store asks for revalidation, but not before `earliest`. Earlier requests are
    /// delayed, not lost.
    async fn disturbed_after(&self, calm: Instant) {
        self.clock.sleep_until(calm).await;
        self.store.revalidation_needed().await;
    }

    /// Makes all renewals due now, and retries pending releases.
    fn hasten(&self) {
        self.disturbed.notify_waiters();
        let now = self.clock.now();
        let mut table = lock(&self.table);
        let due = std::mem::take(&mut table.due);
        for ((at, id), cell) in due {
            // Locks that are already due keep their order.
            let soon = at.min(now);
            lock(&cell.state).due = Some(soon);
            table.due.insert((soon, id), cell);
        }
        table.planned = now;
    }

    fn collect(&self) -> Due {
        let now = self.clock.now();
        let mut together: HashMap<(Duration, u64), Vec<(Turn, Held)>> = HashMap::new();
        let mut lost = Vec::new();
        let mut table = lock(&self.table);
        while let Some(entry) = table.due.first_entry() {
            if entry.key().0 > now {
                break;
            }
            let cell = entry.remove();
            let mut state = lock(&cell.state);
            state.due = None;
            if state.phase != Phase::Held {
                continue;
            }
            if state.lease.loss(now).is_some() {
                state.version += 1;
                let loss = state.loss_to_tell();
                drop(state);
                lost.push((cell, loss));
                continue;
            }
            if let Some(wait) = state.put_off(now) {
                let soon = now.plus(wait);
                state.due = Some(soon);
                drop(state);
                table.due.insert((soon, cell.held.id), cell);
                continue;
            }
            let turn = Turn::take(cell.clone(), &mut state);
            let mut held = cell.held.clone();
            held.extend = state.lease.extension(now);
            let ttl = state.lease.ttl();
            drop(state);
            let company = catch_panic(|| self.store.renewal_group(&held.name)).unwrap_or_default();
            together.entry((ttl, company)).or_default().push((turn, held));
        }
        let first = table.due.first_key_value().map_or(Instant::FAR, |((due, _), _)| *due);
        // Keep the planned wake-up even if its lock is gone, so that the next lock need not wake the thread.
        // One spurious wake-up is cheaper than one per lock.
        let next = if table.planned > now { first.min(table.planned) } else { first };
        table.planned = next;
        let releases = std::mem::take(&mut table.releases);
        let closing = table.closing;
        drop(table);
        let mut batches = Vec::new();
        for (_, mut cells) in together {
            while !cells.is_empty() {
                let rest = cells.split_off(cells.len().min(BATCH));
                batches.push(std::mem::replace(&mut cells, rest));
            }
        }
        Due { batches, releases, lost, next, closing }
    }

    async fn renew(self: Arc<Self>, batch: Vec<(Turn, Held)>) {
        let (turns, held): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let mut renewing = Renewing { sent: self.clock.look(), shared: self, turns };
        let answers = renewing.shared.store.renew(&held).await;
        renewing.settle(answers);
    }

    /// Applies the reply to a renewal, and schedules the next one.
    fn settle(&self, turn: Turn, sent: Now, answer: &Result<Renewal>, now: Now) {
        let Some(cell) = turn.answered() else { return };
        let (next, news) = cell.settle_renewal(sent, answer, now, self.phase);
        if let Next::At(due) = next {
            self.plan(&cell, due);
        }
        cell.tell_changed();
        cell.tell_renewal(&self.observer, answer, &news);
    }

    /// Renews one lock as `held` specifies, provided that it is still in `phase`.
    async fn renew_one(self: Arc<Self>, cell: Arc<Cell>, mut held: Held, phase: Phase) -> Result<Duration> {
        let turn = loop {
            cell.idle().await;
            let mut state = lock(&cell.state);
            if let Some(loss) = state.lease.loss(self.clock.now()) {
                return Err(lost_error(&cell.held, loss));
            }
            if state.phase != phase {
                // Nothing may be sent after a confirmed release.
                let what = "the lock was given back before it could be extended";
                return Err(Error::new(ErrorKind::Lost, what).for_name(&held.name));
            }
            if !state.in_flight {
                break Turn::take(cell.clone(), &mut state);
            }
        };
        let sent = self.clock.look();
        held.extend = held.extend.and_then(|wanted| lock(&cell.state).lease.bounded(sent.boot, wanted));
        let unheard_of = |from: Instant| {
            let mut state = lock(&cell.state);
            state.perhaps_until = state.perhaps_until.max(from.plus(held.extend.unwrap_or_default()));
        };
        unheard_of(sent.boot);
        let answer = self.store.renew(std::slice::from_ref(&held)).await.into_iter().next();
        let answer = answer.unwrap_or_else(|| Err(Error::new(ErrorKind::Unknown, "no answer")));
        if answer.is_err() {
            // The store may have applied it just now.
            unheard_of(self.clock.now());
        }
        self.settle(turn, sent, &answer, self.clock.look());
        let _ = answer?;
        let mut state = lock(&cell.state);
        let now = self.clock.now();
        match state.lease.loss(now) {
            Some(loss) => Err(lost_error(&cell.held, loss)),
            None => Ok(state.lease.remaining(now)),
        }
    }

    /// Retries a release until the store replies or the lease has expired anyway.
    async fn release(self: Arc<Self>, Posted { held, until, keys }: Posted) {
        let _outstanding = Outstanding(&self);
        let mut back_off = Duration::from_millis(20);
        loop {
            match self.store.release(&held).await {
                Ok(answer) => {
                    self.observer.released_behind(&held, keys.as_deref(), Some(answer));
                    break;
                }
                Err(error) => Observer::release_failed(&held, &error),
            }
            let again = self.clock.now().plus(back_off);
            if again >= until {
                self.observer.released_behind(&held, keys.as_deref(), None);
                break;
            }
            let _ = self.clock.timeout_at(again, self.disturbed.notified()).await;
            back_off = (back_off * 2).min(Duration::from_secs(1));
        }
    }
}

/// A renewal batch in flight. Every claim in it gets a result, even if the store panics.
struct Renewing {
    shared: Arc<Shared>,
    turns: Vec<Turn>,
    sent: Now,
}

impl Renewing {
    fn settle(&mut self, answers: Vec<Result<Renewal>>) {
        let now = self.shared.clock.look();
        let mut answers = answers.into_iter();
        for turn in std::mem::take(&mut self.turns) {
            let answer = answers.next().unwrap_or_else(|| Err(Error::new(ErrorKind::Unknown, "no answer")));
            self.shared.settle(turn, self.sent, &answer, now);
        }
    }
}

impl Drop for Renewing {
    fn drop(&mut self) {
        self.settle(Vec::new());
    }
}

/// Counts a background release as outstanding until it ends, even by a panic.
struct Outstanding<'a>(&'a Shared);

impl Drop for Outstanding<'_> {
    fn drop(&mut self) {
        let mut table = lock(&self.0.table);
        table.outstanding -= 1;
        let idle = table.outstanding == 0;
        drop(table);
        if idle {
            self.0.idle.notify_all();
            self.0.idle_bell.notify_waiters();
            self.0.bell.notify_one();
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
        cell: &Arc<Cell>,
        held: Held,
    ) -> impl Future<Output = Result<Duration>> + Send + 'static + use<> {
        let (shared, runtime, cell) = (self.shared.clone(), self.runtime.clone(), cell.clone());
        let phase = lock(&cell.state).phase;
        async move {
            shared.clock.runs().await;
            let name = held.name.clone();
            let answer = spawn_on(&runtime, shared.renew_one(cell, held, phase)).await;
            answer.unwrap_or_else(|_| Err(Error::new(ErrorKind::Unknown, ENDED).for_name(&name)))
        }
    }

    /// Stops renewing the lock, without releasing it.
    fn stop(&self, cell: &Cell) {
        cell.end(self.observer());
        self.shared.unplan(cell);
    }

    /// Stops keeping it and leaves it to its TTL.
    pub(crate) fn leave(&self, cell: &Cell) {
        self.stop(cell);
    }

    pub(crate) fn drop_lock(&self, cell: &Cell) {
        self.stop(cell);
        // Even if the lock was lost: some quorum nodes may still have it, and a request in flight needs a
        // tombstone.
        self.post_release(cell.held.clone(), release_deadline(cell), cell.keys());
    }

    /// Releases the lock and returns the store's reply. After an error or cancellation, the keeper retries
    /// until the lease has expired.
    pub(crate) async fn release_now(&self, cell: &Arc<Cell>) -> Result<Released> {
        self.stop(cell);
        let armed = Releasing { keeper: self, cell };
        let mut answer = self.store().release(&cell.held).await;
        if let Err(error) = &answer
            && error.is_transient()
        {
            // A restarted server has closed the old connection, so try once more on a new one.
            let again = self.store().release(&cell.held).await;
            if matches!(again, Ok(Released::Released)) || error.kind() == ErrorKind::Unavailable {
                answer = again;
            } else if again.is_ok() {
                // The lock is gone, but it is unknown whether the first request released it.
                std::mem::forget(armed);
                return answer;
            }
        }
        if answer.is_ok() {
            std::mem::forget(armed);
            // Wait for a renewal in flight, so that nothing is sent after this returns.
            cell.idle().await;
        }
        answer
    }
}

fn lost_error(held: &Held, loss: Loss) -> Error {
    Error::new(ErrorKind::Lost, format!("the lock was lost: {loss}")).for_name(&held.name)
}

/// When the lock has certainly expired, and retrying its release is pointless. Allows for a renewal or a
/// longer extension that the store applied without its reply arriving.
fn release_deadline(cell: &Cell) -> Instant {
    let state = lock(&cell.state);
    let ttl = state.lease.ttl();
    let perhaps = state.perhaps_until.max(cell.clock.now().plus(ttl));
    state.lease.valid_until().plus(drift(ttl)).max(perhaps.plus(Duration::from_secs(1)))
}

/// A release in flight. Dropping it hands the release to the keeper.
struct Releasing<'a> {
    keeper: &'a Keeper,
    cell: &'a Arc<Cell>,
}

impl Drop for Releasing<'_> {
    fn drop(&mut self) {
        let until = release_deadline(self.cell);
        self.keeper.post_release(self.cell.held.clone(), until, self.cell.keys());
    }
}
