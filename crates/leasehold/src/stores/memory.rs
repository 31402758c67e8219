//! The reference store: one process, and the strictest. On demand it does the worst that the contract allows.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use tokio::sync::Notify;

use crate::clock::{Clock, Instant, Now};
use crate::store::{HAND_OFF_TTL, Store, Woken, alive_for, check_ttl};
use crate::types::{
    Acquired, Claim, ClaimId, Error, ErrorKind, Fencing, FencingToken, Finding, Grant, Guarantees, Held,
    Holder, LockView, Name, Page, Persistence, Query, Record, Released, Renewal, Result, Revoked, Severity,
    Ticket, Waiter, ballot_over,
};

/// A verb of the store, to aim a fault at.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// use leasehold::stores::memory::{MemoryStore, Verb};
/// assert_eq!(MemoryStore::new().calls(Verb::Acquire), 0);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the verbs of `Store`, by name")]
pub enum Verb {
    Acquire,
    Renew,
    Release,
}

/// What goes wrong with one call.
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
    /// The request gets lost: nothing is done, and the caller hears nothing.
    LoseRequest,
    /// The request is done, and the answer gets lost.
    LoseReply,
    /// The caller hears nothing; the request is done when [`MemoryStore::deliver_late`] is called.
    Late,
    /// The store says at once that it cannot be reached.
    Refuse,
}

/// Locks in the memory of this process, for tests and as the reference of the contract.
///
/// Each `MemoryStore` is a store of its own; share it in an `Arc`. Tokens grow within its life only.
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
    state: Mutex<State>,
    location: Arc<str>,
    clock: Clock,
}

/// Names that nobody holds or waits for are forgotten when there are twice as many as were left the last time, and so many.
const LEAST_SWEPT: usize = 64;

#[derive(Debug, Default)]
struct State {
    clock: Clock,
    locks: BTreeMap<Name, Entry>,
    /// No token of a name that was forgotten is larger.
    floor: u64,
    /// How many names there may be until the next sweep.
    sweep_at: usize,
    gone: HashMap<ClaimId, Instant>,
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
}

#[derive(Debug, Default)]
struct Entry {
    last_token: u64,
    hold: Option<Hold>,
    line: VecDeque<Place>,
}

#[derive(Debug)]
struct Hold {
    id: ClaimId,
    token: FencingToken,
    until: Instant,
    since: Duration,
    record: Arc<str>,
    /// What was granted, and when the claim had last been presented by then.
    ttl: Duration,
    sent: Now,
}

/// A place in line.
#[derive(Debug)]
struct Place {
    claim: Claim,
    since: Duration,
    /// When the claim was last presented.
    heard: Now,
    /// Waits for this claim, as long as somebody does.
    bell: Arc<Notify>,
}

impl Place {
    /// Whether anybody may still be there to take the lock.
    fn is_alive(&self, now: Instant) -> bool {
        Arc::strong_count(&self.bell) > 1 || self.heard.boot.plus(alive_for(self.claim.ttl)) > now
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
        Self::by(Clock::default())
    }

    /// An empty store that goes by this clock.
    pub(crate) fn by(clock: Clock) -> Self {
        let state = State { clock: clock.clone(), ..State::default() };
        Self { state: Mutex::new(state), location: Arc::from("memory:"), clock }
    }

    /// Makes the next calls of `verb` go wrong, one fault each, in order.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::sync::Arc;
    /// use leasehold::{Locks, stores::memory::{Fault, MemoryStore, Verb}};
    /// let store = Arc::new(MemoryStore::new());
    /// store.inject(Verb::Acquire, [Fault::LoseReply]);
    /// let _guard = Locks::over(store.clone())?.mutex("bill").lock().await?; // presented once more
    /// assert_eq!(store.calls(Verb::Acquire), 2);
    /// # Ok(()) }
    /// ```
    pub fn inject(&self, verb: Verb, faults: impl IntoIterator<Item = Fault>) {
        self.state().faults.entry(verb).or_default().extend(faults);
    }

    /// Does what [`Fault::Late`] held back, in the order it was sent.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// # use leasehold::{Acquired, Claim, Held, Name, store::Store, stores::memory::MemoryStore};
    /// # let store = MemoryStore::new();
    /// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
    /// use leasehold::stores::memory::{Fault, Verb};
    /// store.inject(Verb::Acquire, [Fault::Late]);
    /// assert!(store.acquire(&claim).await.is_err());
    /// store.deliver_late();
    /// let page = store.inspect(&leasehold::Query::One(claim.name)).await?;
    /// assert_eq!(page.items[0].holder.as_ref().unwrap().id, Some(claim.id));
    /// # Ok(()) }
    /// ```
    pub fn deliver_late(&self) {
        let mut state = self.state();
        for late in std::mem::take(&mut state.late) {
            match late {
                Late::Acquire(claim) => drop(state.acquire(&claim)),
                Late::Renew(held) => drop(state.renew(&held)),
                Late::Release(held) => drop(state.release(&held)),
            }
        }
    }

    /// Grants and renews for no longer than this, whatever is asked.
    pub fn grant_at_most(&self, ttl: Duration) {
        self.state().grant_at_most = Some(ttl);
    }

    /// Forgets every lock and token, as a server does that lost its data. Who waits looks again.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # use std::time::Duration;
    /// # use leasehold::{Acquired, Claim, Held, Name, store::Store, stores::memory::MemoryStore};
    /// # let store = MemoryStore::new();
    /// # let claim = Claim::new(Name::new("bill")?, leasehold::clock::claim_id(), Duration::from_secs(30));
    /// store.acquire(&claim).await?;
    /// store.forget_everything();
    /// let other = Claim::new(claim.name.clone(), leasehold::clock::claim_id(), claim.ttl);
    /// assert!(matches!(store.acquire(&other).await?, Acquired::Granted(_)));
    /// # Ok(()) }
    /// ```
    pub fn forget_everything(&self) {
        let forgotten = {
            let mut state = self.state();
            state.floor = 0;
            std::mem::take(&mut state.locks)
        };
        forgotten.values().for_each(Entry::ring);
    }

    /// Has no fault come any more.
    pub(crate) fn without_faults(&self) {
        self.state().faults.clear();
    }

    /// Takes a lock from its holder, who is not told, and gives it to the next in line, as if its key were deleted by hand. False if nobody
    /// holds it.
    pub fn lose(&self, name: &Name) -> bool {
        let mut state = self.state();
        let was_held = state.live(name).is_some();
        if let Some(entry) = state.locks.get_mut(name).filter(|_| was_held) {
            entry.hold = None;
        }
        let now = self.clock.look();
        state.advance(name, None, now);
        was_held
    }

    /// How often `verb` was called.
    pub fn calls(&self, verb: Verb) -> u64 {
        self.state().calls.get(&verb).copied().unwrap_or(0)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unknown(&self, name: &Name) -> Error {
        Error::new(ErrorKind::Unknown, "the answer got lost").on_store(&self.location).for_name(name)
    }

    /// One call of `verb`: `work` is what it does, `late` how to do it later.
    fn call<T>(
        &self,
        verb: Verb,
        name: &Name,
        late: impl FnOnce() -> Late,
        work: impl FnOnce(&mut State) -> Result<T>,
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
            Some(Fault::Refuse) => Err(Error::new(ErrorKind::Unavailable, "the store cannot be reached")
                .on_store(&self.location)
                .for_name(name)),
        }
    }
}

impl State {
    fn granted(&self, asked: Duration) -> Duration {
        self.grant_at_most.map_or(asked, |most| asked.min(most))
    }

    /// The hold of `name`, if it has not ended.
    fn live(&mut self, name: &Name) -> Option<&mut Hold> {
        let now = self.clock.now();
        self.locks.get_mut(name)?.hold.as_mut().filter(|hold| hold.until > now)
    }

    fn acquire(&mut self, claim: &Claim) -> Result<Acquired> {
        let now = self.clock.look();
        self.gone.retain(|_, until| *until > now.boot);
        self.advance(&claim.name, Some(claim), now);
        let last = self.locks.get(&claim.name).map_or(0, |entry| entry.last_token);
        if self.live(&claim.name).is_some_and(|hold| hold.id == claim.id)
            && let Some(ballot) = ballot_over(claim, last, now.wall)
        {
            self.raise(claim, ballot);
        }
        if let Some(hold) = self.live(&claim.name) {
            if hold.id == claim.id {
                let ttl = hold.until.since(now.boot);
                return Ok(Acquired::Granted(Grant { token: hold.token, ttl, session: 0 }));
            }
            let holder = hold.view(now.boot);
            return if claim.queue { self.line_up(claim, holder, now) } else { Ok(Acquired::Busy(holder)) };
        }
        self.refuse_the_gone(claim)?;
        Ok(Acquired::Granted(self.grant(claim, claim.ttl, now)))
    }

    /// Makes what the claim proposes the token of its hold.
    fn raise(&mut self, claim: &Claim, ballot: FencingToken) {
        let Some(entry) = self.locks.get_mut(&claim.name) else { return };
        entry.last_token = ballot.get() + u64::from(claim.tokens.max(1)) - 1;
        if let Some(hold) = &mut entry.hold {
            hold.token = ballot;
        }
    }

    fn refuse_the_gone(&self, claim: &Claim) -> Result<()> {
        if !self.gone.contains_key(&claim.id) {
            return Ok(());
        }
        let what = "this claim was withdrawn before its request arrived";
        Err(Error::new(ErrorKind::Rejected, what).for_name(&claim.name))
    }

    fn grant(&mut self, claim: &Claim, ttl: Duration, sent: Now) -> Grant {
        let ttl = self.granted(ttl);
        self.sweep();
        let unseen = Entry { last_token: self.floor, ..Entry::default() };
        let entry = self.locks.entry(claim.name.clone()).or_insert(unseen);
        let now = self.clock.look();
        let micros = u64::try_from(now.wall.as_micros()).unwrap_or(FencingToken::MAX);
        let usual = (entry.last_token + 1).max(micros).min(FencingToken::MAX);
        let first = ballot_over(claim, entry.last_token, now.wall).map_or(usual, FencingToken::get);
        entry.last_token = (first + u64::from(claim.tokens.max(1)) - 1).min(FencingToken::MAX);
        let token = FencingToken::new(first);
        let (until, since) = (now.boot.plus(ttl), now.wall);
        entry.hold =
            Some(Hold { id: claim.id, token, until, since, record: claim.record.clone(), ttl, sent });
        Grant { token, ttl, session: 0 }
    }

    /// Forgets the names that nobody holds or waits for, now and then: each costs its share of one look.
    fn sweep(&mut self) {
        if self.locks.len() < self.sweep_at.max(LEAST_SWEPT) {
            return;
        }
        let (now, floor) = (self.clock.now(), &mut self.floor);
        self.locks.retain(|_, entry| {
            let is_used = !entry.line.is_empty() || entry.hold.as_ref().is_some_and(|hold| hold.until > now);
            if !is_used {
                *floor = (*floor).max(entry.last_token);
            }
            is_used
        });
        self.sweep_at = self.locks.len() * 2;
    }

    fn line_up(&mut self, claim: &Claim, holder: Holder, now: Now) -> Result<Acquired> {
        self.refuse_the_gone(claim)?;
        let line = &mut self.locks.entry(claim.name.clone()).or_default().line;
        let ahead = match line.iter_mut().position(|place| place.claim.id == claim.id) {
            Some(ahead) => {
                line[ahead].heard = now;
                ahead
            }
            None if claim.queue_limit.is_some_and(|limit| line.len() >= limit as usize) => {
                return Err(Error::new(
                    ErrorKind::QueueFull,
                    format!("{} wait in line already, as many as this mutex allows", line.len()),
                )
                .for_name(&claim.name));
            }
            None => {
                let (claim, bell) = (claim.clone(), Arc::default());
                line.push_back(Place { claim, since: now.wall, heard: now, bell });
                line.len() - 1
            }
        };
        Ok(Acquired::Queued(Ticket::new(claim).with_ahead(ahead as u64).with_holder(Some(holder))))
    }

    /// Hands the lock, if it is free, to the first in line who lives. `asking` lives for certain.
    fn advance(&mut self, name: &Name, asking: Option<&Claim>, now: Now) {
        if self.live(name).is_some() {
            return;
        }
        let Some(entry) = self.locks.get_mut(name) else { return };
        entry.hold = None;
        while let Some(place) = entry.line.pop_front() {
            if asking.is_none_or(|asking| asking.id != place.claim.id) && !place.is_alive(now.boot) {
                continue;
            }
            self.grant(&place.claim, place.claim.ttl.min(HAND_OFF_TTL), place.heard);
            place.bell.notify_one();
            self.tell_of_the_new_end(name);
            return;
        }
    }

    /// Those in line by a clock that a test moves sleep until the end of the hold that they saw: now it ends at another time.
    fn tell_of_the_new_end(&self, name: &Name) {
        if self.clock.as_moved().is_some()
            && let Some(entry) = self.locks.get(name)
        {
            entry.ring();
        }
    }

    fn renew(&mut self, held: &Held) -> Renewal {
        let now = self.clock.now();
        let extension = held.extend.map(|ttl| self.granted(ttl));
        let Some(hold) = self
            .live(&held.name)
            .filter(|hold| hold.id == held.id && held.token.is_none_or(|token| token == hold.token))
        else {
            return Renewal::Lost;
        };
        if let Some(ttl) = extension {
            hold.until = hold.until.max(now.plus(ttl));
        }
        Renewal::Renewed(hold.until.since(now))
    }

    fn revoke(&mut self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.refuse_the_gone(by)?;
        let now = self.clock.now();
        match self.live(&held.name) {
            None => return Ok(Revoked::NotHeld),
            // Asked again, its answer having been lost.
            Some(hold) if hold.id == by.id => return Ok(Revoked::Revoked(hold.until.since(now))),
            Some(hold) if hold.id != held.id || held.token.is_some_and(|token| token != hold.token) => {
                return Ok(Revoked::HeldByOther);
            }
            Some(_) => {}
        }
        let ttl = self.grant(by, by.ttl, self.clock.look()).ttl;
        self.tell_of_the_new_end(&held.name);
        Ok(Revoked::Revoked(ttl))
    }

    fn release(&mut self, held: &Held) -> Released {
        let now = self.clock.look();
        if held.suspect {
            self.gone.insert(held.id, now.boot.plus(Duration::from_secs(3600)));
        }
        if held.waiting
            && let Some(entry) = self.locks.get_mut(&held.name)
        {
            entry.line.retain(|place| place.claim.id != held.id);
        }
        match self.live(&held.name) {
            None => Released::NotHeld,
            Some(hold) if hold.id != held.id => Released::HeldByOther,
            Some(_) => {
                if let Some(entry) = self.locks.get_mut(&held.name) {
                    entry.hold = None;
                }
                self.advance(&held.name, None, now);
                Released::Released
            }
        }
    }
}

impl Hold {
    fn view(&self, now: Instant) -> Holder {
        Holder {
            id: Some(self.id),
            token: Some(self.token),
            remaining: Some(self.until.since(now)),
            since_unix_micros: u64::try_from(self.since.as_micros()).ok(),
            record: Record::decode(self.record.as_bytes()),
            foreign: None,
        }
    }
}

impl Entry {
    /// Wakes all in line.
    fn ring(&self) {
        self.line.iter().for_each(|place| place.bell.notify_one());
    }

    /// Without the queue: each record in it would have to be parsed.
    fn view(&self, name: &Name, now: Instant) -> LockView {
        LockView {
            now_unix_micros: None,
            name: name.clone(),
            holder: self.hold.as_ref().filter(|hold| hold.until > now).map(|hold| hold.view(now)),
            last_token: Some(FencingToken::new(self.last_token)),
            waiters: self.line.len() as u64,
            queue: Vec::new(),
        }
    }
}

impl Place {
    fn view(&self) -> Waiter {
        let since = u64::try_from(self.since.as_micros()).ok();
        Waiter::new(self.claim.id, since, Record::decode(self.claim.record.as_bytes()))
    }

    fn belongs_to(&self, owner: &str) -> bool {
        Record::decode(self.claim.record.as_bytes()).and_then(|record| record.owner).as_deref() == Some(owner)
    }
}

#[async_trait]
impl Store for MemoryStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        check_ttl(&self.guarantees(), claim.ttl).map_err(|error| error.on_store(&self.location))?;
        self.call(Verb::Acquire, &claim.name, || Late::Acquire(claim.clone()), |state| state.acquire(claim))
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        let waiting = {
            let state = self.state();
            state.locks.get(&ticket.name).and_then(|Entry { line, hold, .. }| {
                let place = line.iter().find(|place| place.claim.id == ticket.id)?;
                let end = hold.as_ref().map_or(Instant::since_boot(Duration::ZERO), |hold| hold.until);
                Some((place.bell.clone(), end))
            })
        };
        if let Some((bell, end)) = waiting {
            let until = match self.clock.as_moved() {
                // As early as the contract allows: at any time.
                None => self.clock.now().plus(self.clock.jitter(Duration::from_millis(20))),
                Some(_) => end,
            };
            let _ = self.clock.timeout_at(until, bell.notified()).await;
        }
        match self.state().live(&ticket.name).filter(|hold| hold.id == ticket.id) {
            Some(hold) => {
                let grant = Grant { token: hold.token, ttl: hold.ttl, session: 0 };
                Woken::Granted { grant, sent: hold.sent }
            }
            None => Woken::Look,
        }
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        held.iter()
            .map(|held| {
                self.call(
                    Verb::Renew,
                    &held.name,
                    || Late::Renew(held.clone()),
                    |state| Ok(state.renew(held)),
                )
            })
            .collect()
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        self.call(Verb::Release, &held.name, || Late::Release(held.clone()), |state| Ok(state.release(held)))
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        check_ttl(&self.guarantees(), by.ttl).map_err(|error| error.on_store(&self.location))?;
        self.state().revoke(held, by).map_err(|error| error.on_store(&self.location))
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let state = self.state();
        let now = self.clock.now();
        let (prefix, after, limit) = match query {
            Query::One(name) => {
                let queue = |entry: &Entry| entry.line.iter().map(Place::view).collect();
                let view = state.locks.get(name);
                let view = view.map(|entry| LockView { queue: queue(entry), ..entry.view(name, now) });
                return Ok(Page {
                    items: vec![view.unwrap_or_else(|| LockView::free(name.clone()))],
                    next: None,
                });
            }
            Query::Waits { owner } => {
                let own = |entry: &Entry| {
                    entry.line.iter().filter(|place| place.belongs_to(owner)).map(Place::view).collect()
                };
                let views = state
                    .locks
                    .iter()
                    .map(|(name, entry)| LockView { queue: own(entry), ..entry.view(name, now) });
                let items = views.filter(|view| !view.queue.is_empty()).collect();
                return Ok(Page { items, next: None });
            }
            Query::Prefix { prefix, after, limit } => (prefix, after, (*limit).max(1)),
        };
        let mut items: Vec<LockView> = state
            .locks
            .iter()
            .filter(|(name, _)| {
                name.is_listed_under(prefix) && after.as_ref().is_none_or(|after| *name > after)
            })
            .map(|(name, entry)| entry.view(name, now))
            .filter(|view| view.holder.is_some())
            .take(limit.saturating_add(1))
            .collect();
        let more = items.len() > limit;
        items.truncate(limit);
        let next = items.last().filter(|_| more).map(|view| view.name.clone());
        Ok(Page { items, next })
    }

    fn guarantees(&self) -> Guarantees {
        let mut guarantees = Guarantees::strict("memory");
        guarantees.fencing = Fencing::Process;
        guarantees.persistence = Persistence::None;
        guarantees.fifo = true;
        guarantees
    }

    fn location(&self) -> Arc<str> {
        self.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        vec![Finding::new(
            "store",
            Severity::Warning,
            "locks in the memory of this process",
            "nobody outside of this process is excluded: for tests only",
        )]
    }

    crate::store::former_names!(wait_for_grant);
}

#[cfg(test)]
mod tests {
    use pollster::block_on;

    use super::*;
    use crate::clock;

    const LONG: Duration = Duration::from_secs(3600);

    fn take(store: &MemoryStore, name: &str, ttl: Duration) -> (Claim, Grant) {
        let claim = Claim::new(Name::new(name).unwrap(), clock::claim_id(), ttl);
        match block_on(store.acquire(&claim)).unwrap() {
            Acquired::Granted(grant) => (claim, grant),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn names_that_nobody_holds_or_waits_for_are_forgotten_and_their_tokens_grow_on() {
        let store = MemoryStore::new();
        let (kept, _) = take(&store, "kept", LONG);
        let (old, grant) = take(&store, "old", LONG);
        // As after a clock that was ahead.
        let ahead = grant.token.get() + 3_600_000_000;
        store.state().locks.get_mut(&old.name).unwrap().last_token = ahead;
        assert_eq!(block_on(store.release(&Held::new(&old, &grant))).unwrap(), Released::Released);
        for number in 0..10_000 {
            // Every other one is left to its end.
            let ttl = Duration::from_millis(if number % 2 == 0 { 3_600_000 } else { 10 });
            let (claim, grant) = take(&store, &number.to_string(), ttl);
            if number % 2 == 0 {
                block_on(store.release(&Held::new(&claim, &grant))).unwrap();
            }
        }
        let most = store.state().locks.len();
        assert!(most < 5_000, "{most} names are remembered");
        let waiting = Claim::new(kept.name.clone(), clock::claim_id(), LONG).with_queue(true);
        assert!(
            matches!(block_on(store.acquire(&waiting)).unwrap(), Acquired::Queued(_)),
            "it is held still"
        );
        assert!(!store.state().locks.contains_key(&old.name));
        assert!(take(&store, "old", LONG).1.token.get() > ahead);
    }
}
