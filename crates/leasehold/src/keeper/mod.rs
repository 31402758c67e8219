//! The keeper: one thread for each `Locks`, with a runtime of its own, that renews what is held in batches, releases what
//! was dropped, and notices what was lost.
//!
//! It is the only one that renews, and all connection drivers live on its runtime, so that a user's blocked executor,
//! dropped runtime or panic costs no lock.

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

/// How long the last handle waits, unless set, for releases still under way.
pub(crate) const DEFAULT_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Between two times at which all that is held is confirmed because the store was disturbed: at first, and at most where it is
/// disturbed again and again, as by a connection that breaks as soon as it is made.
const CALM_LEAST: Duration = Duration::from_millis(100);
const CALM_MOST: Duration = Duration::from_secs(1);
/// The most claims in one call of the store's `renew`.
const BATCH: usize = 1_000;
/// What is said of what can only be so because somebody's code has panicked.
const ENDED: &str = "the thread that keeps the locks has ended";

/// The runtime of a keeper before it has a store: connections are dialled on it.
#[derive(Debug)]
pub(crate) struct PendingKeeper {
    runtime: Handle,
    clock: Clock,
    store: oneshot::Sender<Arc<Shared>>,
}

impl PendingKeeper {
    /// Starts the thread. Dropping the bench ends it.
    ///
    /// # Errors
    /// `Unavailable` if the operating system gives no thread for it, or none for the clock, or no timer.
    pub(crate) fn start() -> Result<Self> {
        Self::start_by(Clock::default(), Builder::new_current_thread().enable_all())
    }

    /// Starts it by another clock than the machine's, on a runtime built so.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub(crate) fn start_by(clock: Clock, builder: &mut Builder) -> Result<Self> {
        let unable = |e| {
            Error::new(ErrorKind::Unavailable, "could not start the keeper's thread")
                .caused_by(e)
                .advise(LIMITS)
        };
        // Here, where it can be told: without a clock nothing is renewed.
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
                // A store's blocked worker must not hold up the end of the thread.
                runtime.shutdown_background();
            })
            .map_err(unable)?;
        // Built with tokio's signals it panics where it is given no socket for them.
        let built =
            catch_panic(|| builder.build()).unwrap_or_else(|| Err(io::Error::other("no runtime for it")));
        let runtime: Runtime = built.map_err(unable)?;
        let handle = runtime.handle().clone();
        let _ = give.send(runtime);
        Ok(Self { runtime: handle, clock, store })
    }

    /// Where connection drivers are to live.
    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Takes up the keeper's work for `store`.
    ///
    /// # Errors
    /// `Unavailable` if its thread has ended: nothing would ever be renewed.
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
        // The thread waits for exactly this; it can only be gone if it panicked.
        if self.store.send(shared.clone()).is_err() {
            return Err(Error::new(ErrorKind::Unavailable, ENDED).on_store(&shared.store.location()));
        }
        Ok(Arc::new(Keeper { shared, runtime: self.runtime, close_timeout }))
    }
}

/// The handle that `Locks`, mutexes and guards share. The last one dropped waits, bounded, for releases under way.
pub(crate) struct Keeper {
    shared: Arc<Shared>,
    /// That of its thread.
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
    /// Rung for releases that wait to be tried again.
    disturbed: Notify,
    /// Where the renewal grid of this process lies, so that processes do not renew in step.
    phase: Duration,
}

#[derive(Debug)]
struct Table {
    /// What is to be looked at, by time.
    due: BTreeMap<(Instant, ClaimId), Arc<Cell>>,
    /// Posted by drops, to be begun.
    releases: Vec<Posted>,
    /// Releases posted and not finished.
    outstanding: usize,
    /// Until when the thread sleeps.
    planned: Instant,
    closing: bool,
}

/// What is to be done now, and when to look again.
struct Due {
    /// To be renewed, each batch of one TTL and of names that go together.
    batches: Vec<Vec<(Turn, Held)>>,
    releases: Vec<Posted>,
    /// What was found to be lost, with the loss where that is still to be told.
    lost: Vec<(Arc<Cell>, Option<Loss>)>,
    next: Instant,
    closing: bool,
}

/// A release to be tried.
#[derive(Debug)]
struct Posted {
    held: Held,
    until: Instant,
    /// What it counts in.
    keys: Option<Arc<Keys>>,
}

impl fmt::Debug for Keeper {
    // Not what it keeps: that may be ten thousand locks.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keeper").field(&self.shared.store.location()).finish()
    }
}

impl Keeper {
    /// The store.
    pub(crate) fn store(&self) -> &Arc<dyn Store> {
        &self.shared.store
    }

    /// The clock that its leases are counted by.
    pub(crate) fn clock(&self) -> &Clock {
        &self.shared.clock
    }

    /// Has everything that is kept confirmed now.
    pub(crate) fn hasten(&self) {
        self.shared.hasten();
        self.shared.bell.notify_one();
    }

    /// What is told of its locks.
    pub(crate) fn observer(&self) -> &Arc<Observer> {
        &self.shared.observer
    }

    /// Begins to keep what `claim` was granted in answer to a request sent at `sent`.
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
        // A presentation that comes late may put it in line behind its own hold.
        held.waiting = suspect && claim.queue;
        let lease = Lease::new(sent, claim.ttl, grant.ttl, renewing, max_hold);
        let first = lease.first(self.clock().now(), self.shared.phase);
        let cell = Arc::new(Cell::new(self.clock().clone(), held, grant.token, lease));
        if let Next::At(due) = first {
            self.shared.plan(&cell, due);
        }
        cell
    }

    /// Posts the release of what `held` may hold, to be tried until `until` and counted in `keys`. Never blocks.
    pub(crate) fn post_release(&self, held: Held, until: Instant, keys: Option<Arc<Keys>>) {
        let mut table = lock(&self.shared.table);
        table.outstanding += 1;
        table.releases.push(Posted { held, until, keys });
        drop(table);
        self.shared.bell.notify_one();
    }

    /// Waits until every release under way has ended.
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

    /// Serves until the last handle is gone, whatever panics meanwhile: a store's own code runs here too.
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
            // Last of all: whoever is told, or listens to what is logged, may come back to the table.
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

    /// Resolves when the store is disturbed, but not before `calm`: what happened until then is heard of then.
    async fn disturbed_after(&self, calm: Instant) {
        self.clock.sleep_until(calm).await;
        self.store.revalidation_needed().await;
    }

    /// Has everything that is kept confirmed at once, and what is to be released tried again.
    fn hasten(&self) {
        self.disturbed.notify_waiters();
        let now = self.clock.now();
        let mut table = lock(&self.table);
        let due = std::mem::take(&mut table.due);
        for ((at, id), cell) in due {
            // An earlier moment than planned: whatever is due already stays in its order.
            let soon = at.min(now);
            lock(&cell.state).due = Some(soon);
            table.due.insert((soon, id), cell);
        }
        table.planned = now;
    }

    /// Takes what is due now.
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
        // What was planned stays planned, also when the lock that it was for is gone: the next lock then finds the thread
        // due early enough and need not wake it. Waking once for nothing is cheaper than once for each lock.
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

    /// Ends a turn with the answer to its renewal, and plans the next.
    fn settle(&self, turn: Turn, sent: Now, answer: &Result<Renewal>, now: Now) {
        let Some(cell) = turn.answered() else { return };
        let (next, news) = cell.settle_renewal(sent, answer, now, self.phase);
        if let Next::At(due) = next {
            self.plan(&cell, due);
        }
        cell.tell_changed();
        cell.tell_renewal(&self.observer, answer, &news);
    }

    /// Renews one, which is to be in that phase, as `held` says.
    async fn renew_one(self: Arc<Self>, cell: Arc<Cell>, mut held: Held, phase: Phase) -> Result<Duration> {
        let turn = loop {
            cell.idle().await;
            let mut state = lock(&cell.state);
            if let Some(loss) = state.lease.loss(self.clock.now()) {
                return Err(lost_error(&cell.held, loss));
            }
            if state.phase != phase {
                // After a release that was answered nothing is sent.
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
            // It may have been done just now.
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

    /// Releases until the store answers or the lease has ended anyway.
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

/// A batch whose renewal is under way. Each of its claims is settled, whatever becomes of it: also if the store panics.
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

/// A release under way in the background: counted until it has ended, however it does.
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

/// Operations of a guard on what it holds.
impl Keeper {
    /// Asks the store now to renew what `held` says of `cell`, and gives the time left. It is done, and settled, on the keeper's thread: a
    /// caller that looks no more at it holds up no renewal. Dropped, it is given up.
    ///
    /// # Errors
    /// `Lost` if it is lost, or was given back meanwhile; else the store's.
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

    /// Ends the keeping: nothing of it is renewed after this. What comes next is up to the caller.
    fn stop(&self, cell: &Cell) {
        cell.end(self.observer());
        self.shared.unplan(cell);
    }

    /// Stops keeping it and leaves it to its TTL.
    pub(crate) fn leave(&self, cell: &Cell) {
        self.stop(cell);
    }

    /// Posts its release.
    pub(crate) fn drop_lock(&self, cell: &Cell) {
        self.stop(cell);
        // Also if it was removed: some nodes of a quorum may have it still, and a request of it that is under
        // way must be forbidden.
        self.post_release(cell.held.clone(), release_deadline(cell), cell.keys());
    }

    /// Releases it and says how it stood. If this future is dropped, or no answer came, the keeper goes on releasing.
    ///
    /// # Errors
    /// The store's. After `Unknown` or `Unavailable` the keeper tries on until the lease has ended.
    pub(crate) async fn release_now(&self, cell: &Arc<Cell>) -> Result<Released> {
        self.stop(cell);
        let armed = Releasing { keeper: self, cell };
        let mut answer = self.store().release(&cell.held).await;
        if let Err(error) = &answer
            && error.is_transient()
        {
            // A server that restarted closes its connections: the second try, on a new one, is the answer.
            let again = self.store().release(&cell.held).await;
            if matches!(again, Ok(Released::Released)) || error.kind() == ErrorKind::Unavailable {
                answer = again;
            } else if again.is_ok() {
                // It is gone, but whether by our first request or before it nobody can say.
                std::mem::forget(armed);
                return answer;
            }
        }
        if answer.is_ok() {
            std::mem::forget(armed);
            // A renewal that was sent before is answered by now or will be soon; after this nothing more is sent.
            cell.idle().await;
        }
        answer
    }
}

fn lost_error(held: &Held, loss: Loss) -> Error {
    Error::new(ErrorKind::Lost, format!("the lock was lost: {loss}")).for_name(&held.name)
}

/// When even a release that never got through has become pointless: the store may have run a renewal just now whose
/// answer did not come, or an extension before that asked for more.
fn release_deadline(cell: &Cell) -> Instant {
    let state = lock(&cell.state);
    let ttl = state.lease.ttl();
    let perhaps = state.perhaps_until.max(cell.clock.now().plus(ttl));
    state.lease.valid_until().plus(drift(ttl)).max(perhaps.plus(Duration::from_secs(1)))
}

/// A release under way: dropped before its answer, it is handed to the keeper.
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
