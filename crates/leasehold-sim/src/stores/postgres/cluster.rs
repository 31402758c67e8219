//! A primary and its standby: what each has on its disk, and their faults.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use leasehold::clock::sleep;
use leasehold::store::{ClaimId, Name};
use tokio::sync::Notify;

use super::recording;
use super::rules::claim_id;
use super::tables::{SECOND, Tables};
use crate::backend::Hold;
use crate::checks::{self, Start, Trouble, trouble};
use crate::machine::{Machine, Role, elapsed};
use crate::network::{self, Connection};
use crate::plan::plan;
use crate::random::ms;
use crate::trace;

/// The longest lease whose release need not survive a crash.
const UNFLUSHED_LEASE: i64 = 60 * SECOND;

/// Within this time the server flushes a commit that did not wait for the disk.
const WAL_WRITER_DELAY: Duration = ms(600);

/// Whether there is a standby, and of which kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replication {
    /// There is none.
    None,
    /// Commits that wait for the disk also wait for it.
    Synchronous,
    /// No commit waits for it.
    Asynchronous,
}

/// The server process of one connection.
#[derive(Debug)]
pub(super) struct Process {
    pub(super) machine: Machine,
    pub(super) connection: Connection,
    pub(super) channel: Option<String>,
    pub(super) activity: Activity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// A cancel request has no effect.
    Idle,
    WaitsForRows,
    /// Its commit keeps its rows locked, which here stands for all rows.
    WaitsForStandby,
}

#[derive(Debug, Default)]
struct Copies {
    current: Rc<Tables>,
    flushed: Rc<Tables>,
    replicated: Rc<Tables>,
    last_commit: Duration,
}

/// The servers behind one URL.
#[derive(Debug)]
pub struct Cluster {
    pub(super) replication: Replication,
    pub(super) is_pooled: bool,
    /// Whether the role may call `shortcut`.
    pub(super) has_shortcut: Cell<bool>,
    pub(super) machines: Vec<Machine>,
    primary: Cell<usize>,
    /// The number of promotions.
    pub(super) timeline: Cell<u32>,
    /// The primary's wall clock at its promotion, unless it has restarted since.
    promoted: Cell<Option<i64>>,
    /// The wall clock at the end of the last restart.
    pub(super) started: Cell<i64>,
    copies: RefCell<Copies>,
    is_standby_cut_off: Cell<bool>,
    pub(super) is_full: Cell<bool>,
    /// Whether each read waits for a rewrite of the tables, which then look empty to an earlier snapshot.
    pub is_rewriting: Cell<bool>,
    /// By process id.
    pub(super) processes: RefCell<BTreeMap<u32, Process>>,
    pub(super) last_pid: Cell<u32>,
    /// Signalled when a process may be able to continue.
    pub(super) changed: Notify,
}

impl Cluster {
    pub(super) fn new(replication: Replication, is_pooled: bool) -> Self {
        let count = if replication == Replication::None { 1 } else { 2 };
        Self {
            replication,
            is_pooled,
            has_shortcut: true.into(),
            machines: (0..count).map(|_| plan().machine(Role::Server)).collect(),
            primary: Cell::default(),
            timeline: Cell::default(),
            promoted: Cell::default(),
            started: Cell::default(),
            copies: RefCell::default(),
            is_standby_cut_off: Cell::default(),
            is_full: Cell::default(),
            is_rewriting: Cell::default(),
            processes: RefCell::default(),
            last_pid: Cell::default(),
            changed: Notify::new(),
        }
    }

    /// The server that accepts writes.
    pub fn primary(&self) -> Machine {
        self.machines[self.primary.get()]
    }

    /// The primary's wall clock.
    pub(super) fn micros(&self) -> i64 {
        self.primary().now().wall.as_micros().try_into().expect("a plausible time")
    }

    pub(super) fn was_standby(&self) -> bool {
        self.promoted.get().is_some_and(|promoted| self.micros() - promoted < 120 * SECOND)
    }

    pub(super) fn tables(&self) -> Rc<Tables> {
        self.copies.borrow().current.clone()
    }

    pub(super) fn holds(&self, name: &Name) -> Vec<Hold> {
        let (tables, now) = (self.tables(), self.micros());
        let holders = tables.locks.get(name.as_bytes()).into_iter().flat_map(|lock| lock.live_holders(now));
        let hold = |id, left: i64| {
            let until = self.primary().after(Duration::from_micros(left.unsigned_abs()));
            Hold { id: claim_id(id), until, is_stale: false }
        };
        holders.map(|holder| hold(&holder.claim.id, holder.expires - now)).collect()
    }

    pub(super) fn waiters(&self, name: &Name) -> Vec<ClaimId> {
        let tables = self.tables();
        let waiters = tables.locks.get(name.as_bytes()).into_iter().flat_map(|lock| &lock.waiters);
        waiters.map(|waiter| claim_id(&waiter.claim.id)).collect()
    }

    /// Changes the tables, without waiting for the disk.
    pub(super) fn commit<T>(&self, change: impl FnOnce(&mut Tables) -> T) -> T {
        self.run_wal_writer();
        let mut copies = self.copies.borrow_mut();
        copies.last_commit = elapsed();
        change(Rc::make_mut(&mut copies.current))
    }

    pub(super) fn flush(&self) {
        let mut copies = self.copies.borrow_mut();
        copies.flushed = copies.current.clone();
        if !self.is_standby_cut_off.get() {
            copies.replicated = copies.flushed.clone();
        }
    }

    fn run_wal_writer(&self) {
        if elapsed() > self.copies.borrow().last_commit + WAL_WRITER_DELAY {
            self.flush();
        }
    }

    pub(super) fn lacks_required_standby(&self) -> bool {
        self.replication == Replication::Synchronous && self.is_standby_cut_off.get()
    }

    /// Lets time pass while the standby is cut off. A reclaim waits for a synchronous one.
    pub(super) async fn go_without_standby(&self, span: Duration) {
        if self.lacks_required_standby() {
            trouble(Trouble::Detour, self.primary(), span);
        }
        sleep(span).await;
    }

    /// Makes writes fail, or succeed again.
    pub fn set_full(&self, is_full: bool) {
        trace!("the disk is full: {is_full}");
        self.is_full.set(is_full);
    }

    /// Stops or resumes the replication.
    pub fn cut_off_standby(&self, is_cut_off: bool) {
        trace!("the standby is cut off: {is_cut_off}");
        self.run_wal_writer();
        self.is_standby_cut_off.set(is_cut_off);
        if !is_cut_off {
            let mut copies = self.copies.borrow_mut();
            copies.replicated = copies.flushed.clone();
        }
        self.changed.notify_waiters();
    }

    /// Cancels every statement that waits, like an operator with `pg_cancel_backend`.
    pub fn cancel_statements(&self) {
        trace!("an operator cancels all statements");
        self.processes.borrow_mut().values_mut().for_each(|process| process.activity = Activity::Idle);
        self.changed.notify_waiters();
    }

    /// Crashes the primary, which is back after `outage` with what it has flushed.
    pub fn restart(&self, outage: Duration) {
        self.run_wal_writer();
        self.stop(self.primary(), outage);
        self.started.set(self.micros() + i64::try_from(outage.as_micros()).expect("a plausible outage"));
        self.promoted.set(None);
        checks::may_start_grace();
        trouble(Trouble::Detour, self.primary(), outage);
        let flushed = self.copies.borrow().flushed.clone();
        if flushed.default_grace != self.tables().default_grace {
            checks::losing_record(self.primary());
        }
        self.admitting_returns(UNFLUSHED_LEASE, || self.go_back_to(flushed));
    }

    /// Crashes the primary and promotes the standby. The former is back after `outage`, as the standby.
    pub fn fail_over(&self, outage: Duration) {
        self.run_wal_writer();
        self.stop(self.primary(), outage);
        self.promote(1 - self.primary.get());
    }

    /// Promotes the standby behind a pooler, which keeps its address and its clients' connections.
    pub fn fail_over_behind_pooler(&self) {
        assert!(self.is_pooled, "a direct connection ends with its server");
        self.run_wal_writer();
        self.promote(self.primary.get());
    }

    /// Makes the standby's tables the current ones, and serves them from this machine.
    fn promote(&self, machine: usize) {
        let (flushed, replicated) = {
            let copies = self.copies.borrow();
            (copies.flushed.clone(), copies.replicated.clone())
        };
        self.timeline.set(self.timeline.get() + 1);
        checks::new_incarnation(self.machines[machine], Start::Promotion(self.primary()));
        let promote = || self.primary.set(machine);
        if self.replication == Replication::Asynchronous && replicated != flushed {
            trace!("the standby lacks commits");
            // A late request takes the lock for a TTL if its tombstone is lost.
            let tables = self.tables();
            let lost = tables.tombstones.keys().filter(|key| !replicated.tombstones.contains_key(key));
            lost.for_each(|(_, id)| checks::excuse_leftover(claim_id(id)));
            let change = || {
                self.go_back_to(replicated);
                promote();
            };
            self.admitting_returns(i64::MAX, || checks::losing_data(change));
        } else {
            self.admitting_returns(UNFLUSHED_LEASE, || self.go_back_to(replicated));
            // Only the new primary's clock may cost a holder anything.
            self.admitting_returns(UNFLUSHED_LEASE, || checks::losing_holds(promote));
        }
        self.promoted.set(Some(self.micros()));
        trace!("{:?} is promoted", self.primary());
        self.cut_off_standby(false);
    }

    fn stop(&self, machine: Machine, outage: Duration) {
        network::take_down(machine, outage);
        self.processes.borrow_mut().retain(|_, process| process.machine != machine);
        self.changed.notify_waiters();
    }

    fn go_back_to(&self, tables: Rc<Tables>) {
        let mut copies = self.copies.borrow_mut();
        if copies.current != tables {
            recording::go_back_to(&tables);
        }
        (copies.flushed, copies.current) = (tables.clone(), tables);
    }

    /// Lets `change` bring back a waiter, or a holder with at most `span` of its lease left.
    fn admitting_returns(&self, span: i64, change: impl FnOnce()) {
        let before = self.claims(i64::MAX);
        change();
        for (id, _) in self.claims(span).into_iter().filter(|claim| !before.contains(claim)) {
            checks::claim_returns(id);
        }
        checks::servers_changed();
    }

    /// The waiters, and the holders whose lease ends within `span`, with their tokens.
    fn claims(&self, span: i64) -> Vec<(ClaimId, Option<i64>)> {
        let (tables, now, mut claims) = (self.tables(), self.micros(), Vec::new());
        for lock in tables.locks.values() {
            let holders = lock.live_holders(now).filter(|holder| holder.expires - now <= span);
            claims.extend(holders.map(|it| (claim_id(&it.claim.id), Some(it.token))));
            claims.extend(lock.waiters.iter().map(|it| (claim_id(&it.claim.id), None)));
        }
        claims
    }
}
