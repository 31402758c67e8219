//! The in-memory store: the engine within one process, with fault injection.

mod holders;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::Notify;

use super::common::engine::{self, Change, Decision, Hold, Position, TOMBSTONE_TTL};
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{Clock, Instant, Now};
use crate::store::ledger::Ledger;
use crate::store::swept::Swept;
use crate::store::{Store, Woken, alive_for, check_mode, check_ttl, refresh_interval};
use crate::types::{
    Acquired, Check, Claim, ClaimId, Error, Fencing, FencingToken, Finding, Grant, Guarantees, Held,
    LockView, Name, Page, Persistence, Query, Record, Released, Renewal, Result, Revoked, Ticket, Waiter,
    Withdrawal,
};
use holders::{HoldersView, Lease, Leases};

/// The operation that a fault applies to. A withdrawal counts as a release.
///
/// ```
/// use leasehold::stores::memory::{MemoryStore, Verb};
/// assert_eq!(MemoryStore::new().calls(Verb::Acquire), 0);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "named after the methods of `Store`")]
pub enum Verb {
    Acquire,
    Renew,
    Release,
}

/// A failure of one call.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::sync::Arc;
/// use leasehold::{ErrorKind, Locks, stores::memory::{Fault, MemoryStore, Verb}};
/// let store = Arc::new(MemoryStore::new());
/// store.inject(Verb::Acquire, [Fault::Refuse]);
/// let error = Locks::over(store)?.mutex("bill").lock().await.unwrap_err();
/// assert_eq!(error.kind(), ErrorKind::Unavailable);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The request is lost, so nothing happens.
    LoseRequest,
    /// The request takes effect, but the reply is lost.
    LoseReply,
    /// The call fails, and the request takes effect at the next [`MemoryStore::deliver_late`].
    Late,
    /// The store is unreachable.
    Refuse,
}

/// Locks in the memory of this process, for tests and as the reference for other stores.
///
/// Each `MemoryStore` is independent; share one through an `Arc`. Tokens grow only during its lifetime.
///
/// ```
/// use std::sync::Arc;
/// use leasehold::{Locks, stores::memory::MemoryStore};
/// let store = Arc::new(MemoryStore::new());
/// let (here, there) = (Locks::over(store.clone())?, Locks::over(store)?); // two processes
/// # let _ = (here, there);
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Debug)]
pub struct MemoryStore {
    ledger: Ledger,
    state: Mutex<Contents>,
    location: Arc<str>,
    clock: Clock,
}

#[derive(Debug, Default)]
struct Contents {
    clock: Clock,
    locks: Swept<BTreeMap<Name, Entry>>,
    /// The largest token of any swept name.
    floor: u64,
    tombstones: HashMap<ClaimId, Instant>,
    faults: HashMap<Verb, VecDeque<Fault>>,
    late: Vec<Late>,
    grant_at_most: Option<Duration>,
    calls: HashMap<Verb, u64>,
}

#[derive(Debug)]
enum Late {
    Acquire(Claim),
    Renew(Held),
    Release(Held),
    Withdraw(Held),
}

#[derive(Debug, Default)]
struct Entry {
    last_token: u64,
    leases: Leases,
    queue: VecDeque<Queued>,
}

#[derive(Debug)]
struct Queued {
    claim: Claim,
    since: Duration,
    /// The last submission of the claim.
    sent: Now,
    /// Shared with `wait_for_grant` while that runs.
    wake: Arc<Notify>,
}

/// One lock's queue as the engine reads it.
struct QueueView<'a> {
    queue: &'a VecDeque<Queued>,
    tombstones: &'a HashMap<ClaimId, Instant>,
    now: Instant,
}

impl engine::Queue for QueueView<'_> {
    type Entry = Now;

    fn waiters(&self) -> impl Iterator<Item = Result<engine::Waiter<Now>>> {
        self.queue.iter().map(|Queued { claim, sent, wake, .. }| {
            Ok(engine::Waiter {
                claim: claim.id,
                mode: claim.mode,
                ttl: claim.ttl,
                tokens: claim.tokens,
                record: claim.record.clone(),
                is_alive: Arc::strong_count(wake) > 1 || sent.boot.plus(alive_for(claim.ttl)) > self.now,
                entry: *sent,
            })
        })
    }

    fn position(&self, claim: ClaimId) -> Result<Position> {
        let found = self.queue.iter().position(|queued| queued.claim.id == claim);
        Ok(Position { ahead: found.unwrap_or(self.queue.len()), is_queued: found.is_some() })
    }

    fn has_tombstone(&self, claim: ClaimId) -> Result<bool> {
        Ok(self.tombstones.get(&claim).is_some_and(|expires| *expires > self.now))
    }
}

impl Default for MemoryStore {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryStore {
    /// An empty store.
    pub fn new() -> Self {
        Self::with_clock(Clock::default())
    }

    pub(crate) fn with_clock(clock: Clock) -> Self {
        let state = Contents { clock: clock.clone(), ..Contents::default() };
        Self { ledger: Ledger::default(), state: Mutex::new(state), location: Arc::from("memory:"), clock }
    }

    /// Makes the next calls of `verb` fail, with one fault each.
    pub fn inject(&self, verb: Verb, faults: impl IntoIterator<Item = Fault>) {
        self.state().faults.entry(verb).or_default().extend(faults);
    }

    /// Executes the requests that [`Fault::Late`] held back, in order.
    pub fn deliver_late(&self) {
        let mut state = self.state();
        for late in std::mem::take(&mut state.late) {
            match late {
                Late::Acquire(claim) => drop(state.acquire(&claim)),
                Late::Renew(held) => drop(state.renew(&held)),
                Late::Release(held) => drop(state.release(&held)),
                Late::Withdraw(held) => drop(state.withdraw(&held)),
            }
        }
    }

    /// Caps the TTL of every grant and renewal.
    pub fn grant_at_most(&self, ttl: Duration) {
        self.state().grant_at_most = Some(ttl);
    }

    /// Forgets all locks and tokens, like a server that lost its data. Waiters submit their claims again.
    pub fn forget_everything(&self) {
        let forgotten = {
            let mut state = self.state();
            state.floor = 0;
            std::mem::take(&mut state.locks)
        };
        forgotten.values().for_each(Entry::wake_all);
    }

    pub(crate) fn clear_faults(&self) {
        self.state().faults.clear();
    }

    /// Takes a lock from all its holders without notifying them, as if its key were deleted, and admits the
    /// next waiters. Returns false if it was not held.
    pub fn lose(&self, name: &Name) -> bool {
        let mut state = self.state();
        let leases = state.locks.get_mut(name).map(|entry| std::mem::take(&mut entry.leases));
        let was_held = leases.is_some_and(|leases| leases.live(self.clock.now()).next().is_some());
        #[expect(clippy::redundant_closure_for_method_calls, reason = "generic over a lifetime")]
        let _ = state.step(name, |lock| lock.advance());
        was_held
    }

    /// How often `verb` was called.
    pub fn calls(&self, verb: Verb) -> u64 {
        self.state().calls.get(&verb).copied().unwrap_or(0)
    }

    fn state(&self) -> MutexGuard<'_, Contents> {
        locked(&self.state)
    }

    fn unknown(&self, name: &Name) -> Error {
        Error::unknown("the reply was lost").on_store(&self.location).for_name(name)
    }

    /// Runs `work`, subject to the next fault. `late` captures the request for later delivery.
    fn call<T>(
        &self,
        verb: Verb,
        name: &Name,
        late: impl FnOnce() -> Late,
        work: impl FnOnce(&mut Contents) -> Result<T>,
    ) -> Result<T> {
        let mut state = self.state();
        *state.calls.entry(verb).or_default() += 1;
        match state.faults.get_mut(&verb).and_then(VecDeque::pop_front) {
            None => work(&mut state),
            Some(Fault::LoseRequest) => Err(self.unknown(name)),
            Some(Fault::LoseReply) => {
                let _lost = work(&mut state);
                Err(self.unknown(name))
            }
            Some(Fault::Late) => {
                state.late.push(late());
                Err(self.unknown(name))
            }
            Some(Fault::Refuse) => {
                Err(Error::unavailable("the store cannot be reached").on_store(&self.location).for_name(name))
            }
        }
    }
}

impl Contents {
    fn acquire(&mut self, claim: &Claim) -> Result<Acquired> {
        self.step(&claim.name, |lock| lock.acquire(claim))
    }

    fn renew(&mut self, held: &Held) -> Result<Renewal> {
        self.step(&held.name, |lock| lock.renew(held))
    }

    fn release(&mut self, held: &Held) -> Result<Released> {
        self.step(&held.name, |lock| lock.release(held))
    }

    fn withdraw(&mut self, held: &Held) -> Result<Withdrawal> {
        self.step(&held.name, |lock| lock.withdraw(held))
    }

    /// Loads a lock, lets the engine decide, and applies its changes.
    fn step<'c, T>(
        &mut self,
        name: &Name,
        decide: impl FnOnce(&engine::LockSnapshot<HoldersView<'_>, QueueView<'_>>) -> Result<Decision<'c, T, Now>>,
    ) -> Result<T> {
        let now = self.clock.read();
        let mut new = Entry { last_token: self.floor, ..Entry::default() };
        let entry = self.locks.get_mut(name).unwrap_or(&mut new);
        let has_expired = entry.leases.remove_expired(now.boot);
        let lock = engine::LockSnapshot {
            wall: now.wall,
            max_ttl: self.grant_at_most.unwrap_or(Duration::MAX),
            last_token: entry.last_token,
            holders: HoldersView { leases: &entry.leases, now: now.boot },
            queue: QueueView { queue: &entry.queue, tombstones: &self.tombstones, now: now.boot },
        };
        let (reply, changes) = decide(&lock).map_err(|error| error.for_name(name))?;
        let has_new_holder =
            changes.iter().any(|it| matches!(it, Change::Grant { .. } | Change::HandOff { .. }));
        for change in changes {
            entry.apply(change, now, &mut self.tombstones);
        }
        // On a test clock, waiters sleep until the expiry that they last saw.
        if (has_new_holder || has_expired) && self.clock.as_simulated().is_some() {
            entry.wake_all();
        }
        if new.leases.iter().next().is_some() {
            self.sweep(now.boot);
            self.locks.insert(name.clone(), new);
        }
        Ok(reply)
    }

    /// Forgets unused names.
    fn sweep(&mut self, now: Instant) {
        self.locks.sweep(|all| {
            all.retain(|_, entry| {
                let is_used = !entry.queue.is_empty() || entry.leases.live(now).next().is_some();
                if !is_used {
                    self.floor = self.floor.max(entry.last_token);
                }
                is_used
            });
        });
    }
}

impl Entry {
    /// When a waiter may become admissible without any request: a holder expires, or a waiter ahead dies.
    fn next_poll(&self, waiter: &Claim, now: Instant) -> Instant {
        match self.leases.iter().next() {
            None => Instant::since_boot(Duration::ZERO),
            Some(lease) if lease.hold.mode.is_exclusive() || waiter.mode.is_exclusive() => lease.expires,
            Some(lease) => lease.expires.min(now.plus(refresh_interval(waiter.ttl))),
        }
    }

    fn apply(&mut self, change: Change<'_, Now>, now: Now, tombstones: &mut HashMap<ClaimId, Instant>) {
        let lease = |hold: Hold, sent| Lease { expires: now.boot.plus(hold.remaining), hold, sent };
        match change {
            Change::Grant { hold, last_token, .. } => {
                self.leases.insert(lease(hold, now));
                self.last_token = last_token;
            }
            // The waiter was woken when it was dequeued, and sees this once the store is unlocked.
            Change::HandOff { hold, last_token, entry: sent } => {
                self.leases.insert(lease(hold, sent));
                self.last_token = last_token;
            }
            Change::RaiseToken { claim, token, last_token } => {
                self.leases.update(claim, |lease| lease.hold.token = token);
                self.last_token = last_token;
            }
            Change::Renew { claim, extend_to, .. } => {
                if let Some(ttl) = extend_to {
                    self.leases.update(claim, |lease| lease.expires = now.boot.plus(ttl));
                }
            }
            Change::Remove(claim) => drop(self.leases.remove(claim)),
            Change::Clear => self.leases = Leases::default(),
            Change::Enqueue(claim) => match self.queue.iter_mut().find(|it| it.claim.id == claim.id) {
                Some(queued) => queued.sent = now,
                None => self.queue.push_back(Queued {
                    claim: claim.clone(),
                    since: now.wall,
                    sent: now,
                    wake: Arc::default(),
                }),
            },
            Change::Dequeue(claim) => {
                let position = self.queue.iter().position(|it| it.claim.id == claim);
                if let Some(queued) = position.and_then(|at| self.queue.remove(at)) {
                    queued.wake.notify_one();
                }
            }
            Change::Tombstone(claim) => {
                tombstones.retain(|_, expires| *expires > now.boot);
                tombstones.insert(claim, now.boot.plus(TOMBSTONE_TTL));
            }
        }
    }

    fn wake_all(&self) {
        self.queue.iter().for_each(|queued| queued.wake.notify_one());
    }

    /// Omits the queue, whose records would all have to be parsed.
    fn view(&self, name: &Name, now: Instant) -> LockView {
        let holders = self.leases.live(now).map(|lease| lease.hold_at(now).view()).collect();
        LockView {
            last_token: Some(FencingToken::new(self.last_token)),
            waiters: self.queue.len() as u64,
            ..LockView::free(name.clone()).with_holders(holders)
        }
    }
}

impl Queued {
    fn view(&self) -> Waiter {
        let since = u64::try_from(self.since.as_micros()).ok();
        Waiter::new(self.claim.id, since, Record::decode(self.claim.record.as_bytes()))
            .with_mode(self.claim.mode)
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        check_ttl(&self.guarantees(), claim.ttl).map_err(|error| error.on_store(&self.location))?;
        check_mode(claim.mode).map_err(|error| error.on_store(&self.location))?;
        let (call, late) = (self.ledger.acquire(claim).await?, || Late::Acquire(claim.clone()));
        call.answered(self.call(Verb::Acquire, &claim.name, late, |state| state.acquire(claim)))
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        let waiting = {
            let state = self.state();
            state.locks.get(&ticket.name).and_then(|entry| {
                let queued = entry.queue.iter().find(|queued| queued.claim.id == ticket.id)?;
                Some((queued.wake.clone(), entry.next_poll(&queued.claim, self.clock.now())))
            })
        };
        if let Some((wake, end)) = waiting {
            let until = match self.clock.as_simulated() {
                // The contract allows a wake-up at any time.
                None => self.clock.now().plus(self.clock.jitter(Duration::from_millis(20))),
                Some(_) => end,
            };
            let _ = self.clock.timeout_at(until, wake.notified()).await;
        }
        let state = self.state();
        let lease = state.locks.get(&ticket.name).and_then(|entry| entry.leases.get(ticket.id));
        match lease.filter(|lease| lease.expires > self.clock.now()) {
            Some(Lease { hold, sent, .. }) => {
                let grant = Grant { token: hold.token, ttl: hold.remaining, session: 0 };
                Woken::Granted { grant, sent: *sent }.checked(&self.ledger, ticket)
            }
            None => Woken::Look,
        }
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        held.iter()
            .map(|held| {
                self.call(Verb::Renew, &held.name, || Late::Renew(held.clone()), |state| state.renew(held))
            })
            .collect()
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        let call = self.ledger.release(held);
        let held = &call.held;
        let reply =
            self.call(Verb::Release, &held.name, || Late::Release(held.clone()), |state| state.release(held));
        call.answered(reply)
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        let Some(call) = self.ledger.withdraw(held) else {
            return self.release(held).await.map(|_| Withdrawal::Left);
        };
        let late = || Late::Withdraw(held.clone());
        call.answered(self.call(Verb::Release, &held.name, late, |state| state.withdraw(held)))
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        check_ttl(&self.guarantees(), by.ttl).map_err(|error| error.on_store(&self.location))?;
        self.state()
            .step(&held.name, |lock| lock.revoke(held, by))
            .map_err(|error| error.on_store(&self.location))
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let state = self.state();
        let now = self.clock.now();
        let (prefix, after, limit) = match query {
            Query::One(name) => {
                let queue = |entry: &Entry| entry.queue.iter().map(Queued::view).collect();
                let view = |entry: &Entry| LockView { queue: queue(entry), ..entry.view(name, now) };
                let view = state.locks.get(name).map_or_else(|| LockView::free(name.clone()), view);
                return Ok(Page { items: vec![view], next: None });
            }
            Query::Waits { owner } => {
                let views = state.locks.iter().filter_map(|(name, entry)| {
                    let queue: Vec<_> =
                        entry.queue.iter().map(Queued::view).filter(|it| it.belongs_to(owner)).collect();
                    (!queue.is_empty()).then(|| LockView { queue, ..entry.view(name, now) })
                });
                return Ok(Page { items: views.collect(), next: None });
            }
            Query::Prefix { prefix, after, limit } => (prefix, after, (*limit).max(1)),
        };
        let items = state
            .locks
            .iter()
            .filter(|(name, _)| {
                name.is_listed_under(prefix) && after.as_ref().is_none_or(|after| *name > after)
            })
            .map(|(name, entry)| entry.view(name, now))
            .filter(|view| view.holder.is_some())
            .take(limit.saturating_add(1))
            .collect();
        Ok(Page::first(items, limit, None))
    }

    fn guarantees(&self) -> Guarantees {
        let mut guarantees = Guarantees::strict("memory");
        guarantees.fencing = Fencing::Process;
        guarantees.persistence = Persistence::None;
        guarantees.fifo = true;
        guarantees.all_modes = true;
        guarantees
    }

    fn location(&self) -> Arc<str> {
        self.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        vec![Check("store").warning(
            "locks in the memory of this process",
            "other processes are not excluded: use it for tests only",
        )]
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use pollster::block_on;

    use super::*;
    use crate::clock::{self, SimulatedTime};
    use crate::types::ErrorKind;
    use crate::types::Mode;

    const LONG: Duration = Duration::from_secs(3600);

    fn take(store: &MemoryStore, name: &str, ttl: Duration) -> (Claim, Grant) {
        let claim = Claim::new(Name::new(name).unwrap(), clock::claim_id(), ttl);
        match block_on(store.acquire(&claim)).unwrap() {
            Acquired::Granted(grant) => (claim, grant),
            other => panic!("{other:?}"),
        }
    }

    const PERMIT: Mode = Mode::Permit { count: 1, of: 2 };

    fn simulated() -> (Arc<SimulatedTime>, MemoryStore) {
        let time = SimulatedTime::new();
        (time.clone(), MemoryStore::with_clock(Clock::simulated(time.process())))
    }

    fn submit(store: &MemoryStore, mode: Mode, ttl: Duration) -> Claim {
        let claim =
            Claim::new(Name::new("a").unwrap(), clock::claim_id(), ttl).with_mode(mode).with_queue(true);
        let _ = block_on(store.acquire(&claim)).unwrap();
        claim
    }

    fn holders(store: &MemoryStore) -> Vec<ClaimId> {
        let page = block_on(store.inspect(&Query::One(Name::new("a").unwrap()))).unwrap();
        page.items[0].holders().map(|holder| holder.id.unwrap()).collect()
    }

    /// Moves the clock from timer to timer until the waiter holds the lock, and returns the time taken.
    fn wait(time: &SimulatedTime, store: &MemoryStore, claim: &Claim) -> Duration {
        let start = time.now();
        while let Acquired::Queued(ticket) = block_on(store.acquire(claim)).unwrap() {
            let mut woken = store.wait_for_grant(&ticket);
            while woken.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
                time.move_to(time.next().unwrap());
            }
        }
        time.now().since(start)
    }

    #[test]
    fn resent_release_frees_no_second_permit() {
        let (_, store) = simulated();
        let [first, second, third, _] = [(); 4].map(|()| submit(&store, PERMIT, LONG));
        store.inject(Verb::Release, [Fault::LoseReply]);
        let release = || block_on(store.release(&Held::unanswered(&first)));
        assert_eq!(release().unwrap_err().kind(), ErrorKind::Unknown);
        assert_eq!(release().unwrap(), Released::HeldByOther);
        assert_eq!(holders(&store), [second.id, third.id]);
    }

    #[test]
    fn lost_lock_passes_from_all_holders_to_the_next_waiters() {
        let (_, store) = simulated();
        let [first, _, third, fourth, _] = [(); 5].map(|()| submit(&store, PERMIT, LONG));
        assert!(store.lose(&first.name));
        assert_eq!(holders(&store), [third.id, fourth.id]);
    }

    #[test]
    fn simulated_waiter_wakes_when_the_shortest_lease_expires() {
        let (time, store) = simulated();
        let [long, short, waiter] =
            [LONG, Duration::from_secs(10), LONG].map(|ttl| submit(&store, PERMIT, ttl));
        assert_eq!(wait(&time, &store, &waiter), short.ttl);
        assert_eq!(holders(&store), [long.id, waiter.id]);
    }

    #[test]
    fn simulated_reader_passes_a_dead_writer() {
        let (time, store) = simulated();
        let [first, _, second] =
            [Mode::Shared, Mode::Exclusive, Mode::Shared].map(|it| submit(&store, it, LONG));
        let dead_after = alive_for(LONG);
        assert!((dead_after..=dead_after + refresh_interval(LONG)).contains(&wait(&time, &store, &second)));
        assert_eq!(holders(&store), [first.id, second.id]);
    }

    #[test]
    fn unused_names_are_forgotten_and_their_tokens_keep_growing() {
        let store = MemoryStore::new();
        let (kept, _) = take(&store, "kept", LONG);
        let (old, grant) = take(&store, "old", LONG);
        // As if the clock had been an hour ahead.
        let ahead = grant.token.get() + 3_600_000_000;
        store.state().locks.get_mut(&old.name).unwrap().last_token = ahead;
        assert_eq!(block_on(store.release(&Held::new(&old, &grant))).unwrap(), Released::Released);
        for number in 0..10_000 {
            // Every other lock is left to expire.
            let ttl = Duration::from_millis(if number % 2 == 0 { 3_600_000 } else { 10 });
            let (claim, grant) = take(&store, &number.to_string(), ttl);
            if number % 2 == 0 {
                block_on(store.release(&Held::new(&claim, &grant))).unwrap();
            }
        }
        let count = store.state().locks.len();
        assert!(count < 5_000, "{count} names are remembered");
        let waiting = Claim::new(kept.name.clone(), clock::claim_id(), LONG).with_queue(true);
        assert!(
            matches!(block_on(store.acquire(&waiting)).unwrap(), Acquired::Queued(_)),
            "it is still held"
        );
        assert!(!store.state().locks.contains_key(&old.name));
        assert!(take(&store, "old", LONG).1.token.get() > ahead);
    }
}
