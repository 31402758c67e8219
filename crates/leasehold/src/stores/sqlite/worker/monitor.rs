//! Background work for this store's waiters: refreshes them, detects hand-offs, and advances a queue when a
//! holder expires, or a holder or waiter dies.
//!
//! The monitor runs on the worker thread, and only while there are waiters. All waiters together cost one
//! write every three seconds, and ten checks per second of a few liveness files.

use std::fs;
use std::time::Duration;

use super::connection::{Database, IfMissing};
use super::schedule::Event;
use crate::clock::collections::{HashMap, HashSet};
use crate::clock::task::catch_panic;
use crate::clock::{self, Instant, Now};
use crate::store::{HAND_OFF_TTL, alive_for, refresh_interval};
use crate::stores::common::engine::Hold;
use crate::stores::common::waiters::News;
use crate::stores::sqlite::files::liveness::{LivenessCache, LivenessId};
use crate::stores::sqlite::platform::{self, POLL_INTERVAL, WakePipe};
use crate::stores::sqlite::state::holders::Holders;
use crate::stores::sqlite::state::rows::{LiveHold, LockRow, QueueRow, query_all};
use crate::stores::sqlite::state::transaction::HandOff;
use crate::stores::sqlite::state::waiting::{Polling, Queued, hand_to};
use crate::types::{Claim, ClaimId, Grant, Name, Result, Ticket};

/// The delay before a new waiter's lock is first polled. Most waits are over by then.
const FIRST_POLL: Duration = Duration::from_millis(50);
/// Without a wake pipe, every waiter reads its lock at least this often.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the processes ahead of us are checked for liveness.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// How many waiters at the head of a queue watch the processes ahead of them. Several do so, in case the
/// first ones are dead or stopped.
const WATCHERS: usize = 8;
/// How many of the holders' processes are watched. The death of another is noticed at the next refresh.
const WATCHED_HOLDERS: usize = 64;
/// Each position checks for the holder's expiry this much later than the one ahead.
const STAGGER: Duration = Duration::from_millis(20);
/// How long the wake pipe outlives the last waiter.
const LINGER: Duration = Duration::from_secs(1);
/// The minimum time between two ticks.
const MIN_GAP: Duration = Duration::from_millis(2);
const FAILURE_GAP: Duration = Duration::from_secs(1);

/// Logs an event and catches any panic of the subscriber, because all locks of the store depend on this
/// thread.
fn log(event: impl FnOnce()) {
    catch_panic(event);
}

/// The state of one lock.
struct Snapshot {
    taken_at: Instant,
    /// The holder that expires first.
    hold: Option<Hold>,
    /// The holders' processes, if we are among the watchers.
    holder_processes: Vec<LivenessId>,
    /// Each waiting claim and its process.
    queue: Vec<(ClaimId, LivenessId)>,
    positions: HashMap<ClaimId, usize>,
    /// Our waiters that now hold the lock.
    granted: HashMap<ClaimId, LiveHold>,
    /// Whether the engine may admit a waiter.
    needs_hand_off: bool,
}

impl Database {
    pub(crate) fn handle(&mut self, event: Event) {
        match event {
            Event::Timer => self.tick(),
            Event::HandedOff(claims) => self.on_wake(&claims),
        }
    }

    pub(crate) fn register(&mut self, claim: &Claim, ticket: &Ticket, sent: Now) {
        let now = clock::now();
        // The claim is queued again, so any earlier hand-off to it has expired and must not be reported.
        self.hand_offs.retain(|it| it.claim != claim.id);
        self.dequeued.retain(|dequeued| *dequeued != claim.id);
        self.schedule.local.retain(|it| it.claim != claim.id);
        let poll_at = now.plus(POLL_INTERVAL.unwrap_or(FIRST_POLL).min(refresh_interval(claim.ttl)));
        {
            let (mut table, queued) = (self.waiters.lock(), Queued { claim: claim.clone(), seen: sent });
            let (waiter, lock) = table.register(claim, now, alive_for(claim.ttl), queued);
            waiter.ticket = ticket.clone();
            waiter.learn(News::Queued);
            lock.data.due = lock.data.due.min(poll_at);
        }
        let schedule = &mut self.schedule;
        schedule.has_waited = true;
        schedule.idle_since = None;
        schedule.refresh_at = schedule.refresh_at.min(now.plus(refresh_interval(claim.ttl)));
        schedule.next = schedule.next.min(poll_at);
        if !schedule.pipe_attempted {
            self.create_pipe();
        }
    }

    fn create_pipe(&mut self) {
        let events = self.schedule.events.clone();
        let on_wake = move |claims: Vec<ClaimId>| events.0(Event::HandedOff(claims));
        let path = self.processes.pipe_path(self.processes.id());
        // Drop the old pipe before creating the new one, because dropping a pipe removes its path.
        self.schedule.wake_pipe = None;
        self.schedule.pipe_attempted = true;
        match fs::metadata(&self.path).and_then(|found| WakePipe::create(path, &found, on_wake)) {
            Ok(wake_pipe) => self.schedule.wake_pipe = Some(wake_pipe),
            Err(error) => log(|| tracing::debug!(%error, "cannot create the wake pipe; waiters will poll")),
        }
    }

    /// Notifies the receivers of committed hand-offs.
    pub(crate) fn notify(&mut self, hand_offs: Vec<HandOff>) {
        let own = self.processes.id();
        for hand_off in hand_offs {
            if hand_off.process == own {
                self.schedule.local.push(hand_off);
            } else if let Err(error) =
                platform::notify(&self.processes.pipe_path(hand_off.process), hand_off.claim)
            {
                let name = &hand_off.name;
                log(|| tracing::debug!(lock = %name, %error, "cannot wake the next waiter"));
            }
        }
    }

    /// Reports the hand-offs to this store's own waiters, and sets the timer. The worker calls this method
    /// after releasing the gate.
    pub(crate) fn finish_turn(&mut self) {
        for HandOff { name, claim, token, ttl, .. } in std::mem::take(&mut self.schedule.local) {
            hand_to(&self.waiters, &name, claim, Grant { token, ttl, session: self.session });
        }
        self.schedule.arm();
    }

    /// Reports the grant to each of these claims that now holds its lock. Bypasses the gate.
    fn on_wake(&mut self, claims: &[ClaimId]) {
        for id in claims {
            let Some(claim) = self.claim(*id) else { continue };
            let before = clock::read();
            let hold = self.ensure_open(IfMissing::Fail).and_then(|()| {
                let liveness = LivenessCache::new(&self.processes);
                self.read(|| self.holders(&claim.name, &liveness)?.get(claim.id))
            });
            match hold {
                Ok(Some(live)) => self.accept(&claim, &live, before),
                Ok(None) => {}
                Err(error) => log(|| tracing::debug!(%error, "cannot check a hand-off")),
            }
        }
    }

    /// The claim of one of our waiters.
    fn claim(&self, id: ClaimId) -> Option<Claim> {
        self.waiters.lock().get(id).map(|waiter| waiter.data.claim.clone())
    }

    /// Accepts a hand-off to one of our waiters, which a read that began at `before` has found.
    fn accept(&mut self, claim: &Claim, live: &LiveHold, before: Now) {
        if live.process == Some(self.processes.id()) {
            self.bound.insert(claim.name.clone());
        }
        let ttl = claim.ttl.min(HAND_OFF_TTL);
        // The guard's lease must begin no later than the stored lease, to prevent this race:
        // 1. another process reads the clock for the hand-off, and stalls before its commit;
        // 2. we read without the gate, still find the claim queued, and count from that read;
        // 3. the stored hold expires while our guard is valid.
        let age = ttl.saturating_sub(live.hold.remaining);
        let began = Now { boot: before.boot.minus(age), wall: before.wall.saturating_sub(age) };
        self.waiters.lock().update(claim.id, |waiter| {
            if began.boot < waiter.data.seen.boot {
                waiter.data.seen = began;
            }
        });
        hand_to(
            &self.waiters,
            &claim.name,
            claim.id,
            Grant { token: live.hold.token, ttl, session: self.session },
        );
    }

    /// Does what is due and schedules the next tick.
    fn tick(&mut self) {
        let now = clock::now();
        self.schedule.timer = None;
        if self.waiters.lock().waiters().len() == 0 {
            let until = self.schedule.idle_since.get_or_insert(now).plus(LINGER);
            self.schedule.next = until;
            if now >= until {
                self.schedule.stop();
            }
            return;
        }
        self.schedule.idle_since = None;
        let done = self.run_due(now);
        if let Err(error) = &done {
            log(|| tracing::debug!(%error, "cannot refresh the waiters"));
            self.waiters.lock().update_all(|waiter| waiter.learn(News::Unsure));
            // Refresh soon, because only a refresh retries the release of abandoned claims.
            self.schedule.refresh_at = self.schedule.refresh_at.min(now.plus(FAILURE_GAP));
        }
        let schedule = &mut self.schedule;
        let poll_at =
            self.waiters.lock().locks().map(|(_, polling)| polling.due).min().unwrap_or(Instant::FAR);
        let gap = if done.is_ok() { MIN_GAP } else { FAILURE_GAP };
        schedule.next = poll_at.min(schedule.refresh_at).min(schedule.watch_at).max(clock::now().plus(gap));
    }

    fn run_due(&mut self, now: Instant) -> Result<()> {
        let is_refresh = now >= self.schedule.refresh_at;
        if is_refresh {
            self.refresh(now)?;
        }
        if now >= self.schedule.watch_at {
            self.watch(now);
        }
        let due_name = |(name, polling): (&Name, &Polling)| (polling.due <= now).then(|| name.clone());
        let due: Vec<Name> = self.waiters.lock().locks().filter_map(due_name).collect();
        if due.is_empty() { Ok(()) } else { self.poll(&due, is_refresh) }
    }

    /// Marks this process as alive and withdraws abandoned claims.
    fn refresh(&mut self, now: Instant) -> Result<()> {
        let abandoned = self.begin_refresh(now);
        if !self.schedule.wake_pipe.as_ref().is_some_and(WakePipe::in_place) {
            self.create_pipe();
        }
        self.release_waiters(&abandoned, true)
    }

    /// Makes every lock due for polling, schedules the next refresh, and returns the abandoned claims.
    fn begin_refresh(&mut self, now: Instant) -> Vec<Claim> {
        let mut table = self.waiters.lock();
        table.locks_mut().for_each(|polling| polling.due = now);
        let every = table.waiters().map(|waiter| refresh_interval(waiter.ttl)).min();
        self.schedule.refresh_at = now.plus(every.unwrap_or(Duration::MAX));
        let unwanted = table.waiters().filter(|waiter| !waiter.is_wanted(now));
        let abandoned: Vec<Claim> = unwanted.map(|waiter| waiter.data.claim.clone()).collect();
        for claim in &abandoned {
            table.abandon_if_unwanted(claim.id, now);
        }
        abandoned
    }

    /// Releases abandoned claims, including any lock handed to them.
    fn release_waiters(&mut self, claims: &[Claim], mark_alive: bool) -> Result<()> {
        self.transaction(|transaction| {
            if mark_alive {
                transaction.mark_alive()?;
            }
            transaction.release_waiters(claims)
        })?;
        for claim in claims {
            self.waiters.lock().remove(claim.id);
        }
        Ok(())
    }

    /// Checks whether the processes ahead of us are alive, without reading the database.
    fn watch(&mut self, now: Instant) {
        let mut seen: HashMap<LivenessId, bool> = HashMap::default();
        let mut watched = false;
        for polling in self.waiters.lock().locks_mut() {
            for id in &polling.watched {
                watched = true;
                if *seen.entry(*id).or_insert_with(|| self.processes.is_dead(*id)) {
                    polling.due = now;
                }
            }
        }
        self.schedule.watch_at = if watched { now.plus(WATCH_INTERVAL) } else { Instant::FAR };
    }

    /// Reads these locks, updates our waiters, and advances the queues. Reading does not take the gate, but
    /// advancing a queue or releasing an abandoned claim does.
    fn poll(&mut self, names: &[Name], report_position: bool) -> Result<()> {
        self.ensure_open(IfMissing::Fail)?;
        let before = clock::read();
        let snapshots = self.snapshots(names)?;
        let mut abandoned = Vec::new();
        for (name, snapshot) in names.iter().zip(&snapshots) {
            self.report(name, snapshot, before, report_position, &mut abandoned);
        }
        let free: Vec<&Name> = names
            .iter()
            .zip(&snapshots)
            .filter(|(_, snapshot)| snapshot.needs_hand_off)
            .map(|(name, _)| name)
            .collect();
        if !free.is_empty() {
            self.transaction(|transaction| free.iter().try_for_each(|name| transaction.advance(name)))?;
        }
        if abandoned.is_empty() { Ok(()) } else { self.release_waiters(&abandoned, false) }
    }

    /// Reads these locks in one transaction.
    fn snapshots(&self, names: &[Name]) -> Result<Vec<Snapshot>> {
        let liveness = LivenessCache::new(&self.processes);
        self.read(|| {
            self.read_atomically(|| names.iter().map(|name| self.snapshot(name, &liveness)).collect())
        })
    }

    fn snapshot(&self, name: &Name, liveness: &LivenessCache<'_>) -> Result<Snapshot> {
        let (holders, taken_at) = (self.holders(name, liveness)?, clock::now());
        let hold = holders.next_to_expire(None)?.map(|live| live.hold);
        let sql = "SELECT claim, lifeline FROM queue WHERE name = ?1 ORDER BY seq";
        let rows = query_all(self.connection()?, sql, [name.as_bytes()], |row| {
            let claim = ClaimId::from_bytes(row.get(0)?);
            Ok(LivenessId::from_bytes(row.get_ref(1)?.as_blob()?).map(|process| (claim, process)))
        })?;
        let queue: Vec<_> = rows.into_iter().flatten().collect();
        let positions: HashMap<ClaimId, usize> =
            queue.iter().enumerate().map(|(position, (claim, _))| (*claim, position)).collect();
        let (mut granted, mut is_watcher) = (HashMap::default(), false);
        let claims = self.waiters.lock().claims_for(name);
        for claim in claims {
            match positions.get(&claim) {
                Some(position) => is_watcher |= *position < WATCHERS,
                None => granted.extend(holders.get(claim)?.map(|live| (claim, live))),
            }
        }
        let holder_processes = if is_watcher { holders.processes(WATCHED_HOLDERS)? } else { Vec::new() };
        let needs_hand_off = match &hold {
            None => !queue.is_empty(),
            Some(hold) if hold.mode.is_exclusive() => false,
            // A live waiter at the head checks for room itself.
            Some(_) => is_watcher || self.has_dead_head(name, liveness)?,
        };
        Ok(Snapshot { taken_at, hold, holder_processes, queue, positions, granted, needs_hand_off })
    }

    fn holders<'a>(&'a self, name: &'a Name, liveness: &'a LivenessCache<'a>) -> Result<Holders<'a>> {
        let lock = LockRow::find(self.connection()?, name)?;
        Holders::load(self.context(name, liveness)?, lock.as_ref())
    }

    fn has_dead_head(&self, name: &Name, liveness: &LivenessCache<'_>) -> Result<bool> {
        let head = QueueRow::stream(self.connection()?, name).next().transpose()?;
        Ok(head.is_some_and(|head| !head.is_alive(&self.boot, self.boot.now(), liveness.of(head.process))))
    }

    /// Updates our waiters for one lock. Adds to `abandoned` an abandoned claim that was handed the lock.
    fn report(
        &mut self,
        name: &Name,
        snapshot: &Snapshot,
        before: Now,
        report_position: bool,
        abandoned: &mut Vec<Claim>,
    ) {
        let (waiters, mut first) = (self.waiters.clone(), usize::MAX);
        let claims = waiters.lock().claims_for(name);
        for id in claims {
            if let Some(live) = snapshot.granted.get(&id) {
                let Some(claim) = self.claim(id) else { continue };
                if waiters.lock().abandon_if_unwanted(id, before.boot).is_some() {
                    abandoned.push(claim);
                } else {
                    self.accept(&claim, live, before);
                }
            } else if let Some(&position) = snapshot.positions.get(&id) {
                first = first.min(position);
                waiters.lock().update(id, |waiter| {
                    waiter.data.seen = before;
                    if report_position && waiter.ticket.ahead() != Some(position as u64) {
                        let ticket = Ticket::new(&waiter.data.claim).with_ahead(position as u64);
                        waiter.ticket = ticket.with_holder(snapshot.hold.as_ref().map(Hold::view));
                        waiter.learn(News::Moved);
                    }
                });
            } else {
                waiters.lock().tell(id, News::Unsure);
            }
        }
        if let Some(polling) = waiters.lock().lock_mut(name) {
            self.plan(polling, snapshot, first);
        }
    }

    /// Decides when to poll a lock again and which processes to watch. `first` is our best position.
    fn plan(&mut self, polling: &mut Polling, snapshot: &Snapshot, first: usize) {
        let now = clock::now();
        polling.due = match &snapshot.hold {
            Some(hold) if first != usize::MAX => {
                let later = STAGGER.saturating_mul(u32::try_from(first).unwrap_or(u32::MAX));
                snapshot.taken_at.plus(hold.remaining).plus(MIN_GAP).plus(later)
            }
            // A hand-off is imminent, or none of our claims is queued any more.
            _ => now.plus(FIRST_POLL),
        };
        if let Some(interval) = POLL_INTERVAL {
            // Waiters further back in the queue poll less often.
            let turns = u32::try_from(first).unwrap_or(u32::MAX).saturating_add(1);
            polling.due = polling.due.min(now.plus(interval.saturating_mul(turns).min(MAX_POLL_INTERVAL)));
        }
        polling.watched.clear();
        if first >= WATCHERS {
            return;
        }
        let own = self.processes.id();
        let holders = snapshot.holder_processes.iter().copied();
        let before_us = snapshot.queue[..first].iter().map(|(_, process)| *process);
        let others: HashSet<LivenessId> = before_us.chain(holders).filter(|id| *id != own).collect();
        // Waiters that are already dead are skipped at the hand-off.
        polling.watched.extend(others.into_iter().filter(|id| !self.processes.is_dead(*id)));
        if !polling.watched.is_empty() {
            self.schedule.watch_at = self.schedule.watch_at.min(now.plus(WATCH_INTERVAL));
        }
    }

    /// Withdraws all waiters of this store. Returns false if rows may remain.
    pub(crate) fn stop_waiting(&mut self) -> bool {
        self.schedule.stop();
        if !self.schedule.has_waited {
            return true;
        }
        let claims: Vec<Claim> = self.waiters.lock().waiters().map(|it| it.data.claim.clone()).collect();
        let done = self.transaction(|transaction| {
            transaction.release_waiters(&claims)?;
            transaction.forget_waiters(transaction.processes.id())
        });
        self.release_gate();
        done.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::store::Woken;
    use crate::stores::sqlite::Options;
    use crate::types::{Acquired, Held, Released};

    /// A turn at the gate can outlast a lease: on a slow disk, or if the process is stopped. It may consist
    /// of one transaction or several.
    #[test]
    fn hand_off_that_expired_within_one_turn_is_not_reported() {
        for has_several in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let mut database =
                Database::open(&directory.path().join("db"), &Options::default(), &|| true).unwrap();
            let claim = |seconds| {
                let claim =
                    Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(seconds));
                claim.with_queue(true)
            };
            let (first, late, next) = (claim(30), claim(2), claim(30));
            let Acquired::Granted(grant) = database.acquire(&first, clock::read()).unwrap() else {
                panic!("busy")
            };
            assert!(matches!(database.acquire(&late, clock::read()).unwrap(), Acquired::Queued(_)));
            assert_eq!(database.release(&Held::new(&first, &grant)).unwrap(), Released::Released);
            if has_several {
                database.commit().unwrap();
            }
            pollster::block_on(clock::sleep(late.ttl));
            assert!(matches!(database.acquire(&next, clock::read()).unwrap(), Acquired::Granted(_)));
            let Acquired::Queued(ticket) = database.acquire(&late, clock::read()).unwrap() else {
                panic!("two hold it")
            };
            database.commit().unwrap();
            database.finish_turn();
            let woken =
                pin!(database.waiters.wait_for_grant(&ticket)).poll(&mut Context::from_waker(Waker::noop()));
            assert!(woken.is_pending(), "{woken:?}");
        }
    }

    /// The waiter's task stalls until it counts as abandoned, and resumes while the store waits for the gate.
    #[test]
    fn abandoned_claim_that_resumes_before_its_release_gets_no_grant() {
        let directory = tempfile::tempdir().unwrap();
        let mut database =
            Database::open(&directory.path().join("db"), &Options::default(), &|| true).unwrap();
        let claim = || {
            let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(30));
            claim.with_queue(true)
        };
        let (first, late) = (claim(), claim());
        let Acquired::Granted(grant) = database.acquire(&first, clock::read()).unwrap() else {
            panic!("busy")
        };
        let Acquired::Queued(ticket) = database.acquire(&late, clock::read()).unwrap() else {
            panic!("two hold it")
        };
        assert_eq!(database.release(&Held::new(&first, &grant)).unwrap(), Released::Released);
        database.commit().unwrap();
        database.finish_turn();
        let abandoned = database.begin_refresh(clock::now().plus(Duration::from_secs(60)));
        assert_eq!(abandoned.iter().map(|claim| claim.id).collect::<Vec<_>>(), [late.id]);
        let waiters = database.waiters.clone();
        let mut woken = pin!(waiters.wait_for_grant(&ticket));
        let first_poll = woken.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        // Polling sees the hold, but must not report it either.
        database.poll(std::slice::from_ref(&late.name), true).unwrap();
        let again = pin!(waiters.wait_for_grant(&ticket)).poll(&mut Context::from_waker(Waker::noop()));
        database.release_waiters(&abandoned, true).unwrap();
        database.release_gate();
        assert!(
            matches!(first_poll, Poll::Ready(Woken::Look)),
            "{first_poll:?}, and then it is given to somebody else"
        );
        assert!(matches!(again, Poll::Ready(Woken::Look)), "{again:?}");
        let next = claim();
        assert!(matches!(database.acquire(&next, clock::read()).unwrap(), Acquired::Granted(_)));
        assert!(matches!(database.acquire(&late, clock::read()).unwrap(), Acquired::Queued(_)));
    }
}
