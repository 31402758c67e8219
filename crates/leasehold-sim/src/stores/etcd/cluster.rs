//! The members of a cluster, which share one model. Raft is reduced to who leads, and to delays.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leasehold::clock::{Instant, sleep};
use leasehold::store::ClaimId;
use tokio::sync::mpsc::UnboundedSender;

use super::keyspace::Version;
use super::messages::{Request, WatchResponse};
use super::model::{Command, Model, Reply};
use super::recording;
use super::refusal::Refusal;
use super::summary::summary;
use crate::machine::{Machine, elapsed};
use crate::plan::plan;
use crate::random::{chance, ms, pick};
use crate::report::{Violation, fail, short};
use crate::{checks, trace};

pub(super) const FIRST_TERM: u64 = 2;

/// Whether the database has room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    Enough,
    /// The next write exceeds the quota. It is applied, but reported as failed, and raises the alarm.
    Exhausted,
}

/// Where a watch's messages go, and the ID by which its client knows it.
pub(super) type Watcher = (UnboundedSender<WatchResponse>, i64);

/// The true times at which a stalled leader's timers for the leases run out.
#[derive(Debug)]
pub struct Timers(Vec<(i64, Duration)>);

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) members: Vec<Machine>,
    pub(super) model: RefCell<Model>,
    /// The member whose clock times the leases.
    leader: Cell<Machine>,
    pub(super) raft_term: Cell<u64>,
    /// How often the cluster has been restored.
    pub(super) restores: Cell<u32>,
    /// The claims whose deleted keys a restore has brought back.
    pub(super) returned: RefCell<BTreeSet<ClaimId>>,
    /// How long after the next grant its member hears of it.
    pub(super) grant_lag: Cell<Duration>,
    /// The members on which keep-alives hang, because they are forwarded to a leader that has stalled.
    pub(super) stuck: RefCell<Vec<Machine>>,
    /// The members that know of no leader. During an election, that is all of them.
    pub(super) leaderless: RefCell<Vec<Machine>>,
    pub(super) space: Cell<Space>,
    pub(super) watchers: RefCell<BTreeMap<i64, Watcher>>,
    last_watch: Cell<i64>,
}

impl Cluster {
    pub(super) fn new(members: Vec<Machine>, version: Version, revision: i64) -> Self {
        Self {
            leader: Cell::new(members[0]),
            members,
            raft_term: Cell::new(FIRST_TERM),
            restores: Cell::default(),
            returned: RefCell::default(),
            grant_lag: Cell::default(),
            stuck: RefCell::default(),
            model: RefCell::new(Model::new(version, revision)),
            leaderless: RefCell::default(),
            space: Cell::new(Space::Enough),
            watchers: RefCell::default(),
            last_watch: Cell::default(),
        }
    }

    pub(super) fn leader(&self) -> Machine {
        self.leader.get()
    }

    pub(super) fn has_leader(&self, member: Machine) -> bool {
        !self.leaderless.borrow().contains(&member)
    }

    fn now(&self) -> Duration {
        self.leader().now().boot.after_boot()
    }

    /// Makes `member` the leader.
    pub(super) fn elect(&self, member: Machine) {
        trace!("{member:?} leads");
        self.leader.set(member);
        self.leaderless.take();
        self.raft_term.set(self.raft_term.get() + 1);
        self.restart_leases();
    }

    pub(super) fn restart_leases(&self) {
        self.model.borrow_mut().promote(self.now());
    }

    pub(super) fn timers(&self) -> Timers {
        Timers(self.model.borrow().leases.keys().map(|id| (*id, self.expiry(*id))).collect())
    }

    /// A stalled leader returns, and revokes the leases whose timers have run out. That excuses nothing.
    pub(super) fn revoke_by(&self, Timers(timers): Timers) {
        trace!("a stalled leader returns");
        for (id, _) in timers.into_iter().filter(|(_, end)| *end <= elapsed()) {
            drop(self.apply(&Command::Revoke(id)));
            checks::servers_changed();
        }
    }

    /// Adds the Raft term as of the reply. A read shows an old one, as on a member that has just loaded a snapshot.
    pub(super) fn with_term(&self, command: &Command, mut reply: Reply) -> Reply {
        let is_read = matches!(command, Command::Txn(txn)
            if txn.success.iter().all(|it| matches!(it.request, Some(Request::Range(_)))));
        let header = match &mut reply {
            Reply::Txn(txn) => &mut txn.header,
            Reply::Grant(grant) => &mut grant.header,
            _ => return reply,
        };
        header.get_or_insert_default().raft_term = if is_read { FIRST_TERM } else { self.raft_term.get() };
        reply
    }

    /// The true time at which a lease expires.
    pub(super) fn expiry(&self, lease: i64) -> Duration {
        let expires_at = self.model.borrow().leases.get(&lease).map(|lease| lease.expires_at);
        expires_at.map_or(Duration::MAX, |at| self.leader().true_time(Instant::since_boot(at)))
    }

    pub(super) fn add_watcher(&self, watcher: Watcher) -> i64 {
        self.last_watch.set(self.last_watch.get() + 1);
        self.watchers.borrow_mut().insert(self.last_watch.get(), watcher);
        self.last_watch.get()
    }

    /// Applies a command at once, and notifies the watches.
    pub(super) fn apply(&self, command: &Command) -> Result<Reply, Refusal> {
        let reply = self.model.borrow_mut().apply(command, self.now());
        let events = self.model.borrow_mut().take_events();
        trace!("   {}", summary(command, &reply));
        recording::add(command, &reply, &events);
        for event in events {
            if plan().is_faulty() {
                trace!("   loses the event of watch {}", event.watch_id);
            } else {
                self.notify(event);
            }
        }
        reply
    }

    /// Sends a message to the client of a watch.
    pub(super) fn notify(&self, message: WatchResponse) {
        if let Some((stream, watch_id)) = self.watchers.borrow().get(&message.watch_id) {
            drop(stream.send(WatchResponse { watch_id: *watch_id, ..message }));
        }
    }

    /// Revokes the expired leases, if there is a leader to do so.
    pub(super) fn expire(&self) {
        let expired = self.model.borrow().expired(self.now());
        for id in expired.into_iter().filter(|_| self.has_leader(self.leader())) {
            drop(self.apply(&Command::Revoke(id)));
            checks::servers_changed();
        }
    }

    /// Takes a client's command through the current member. Commands overtake each other on the way, and take
    /// effect even if their clients have gone.
    pub(super) async fn propose(&self, command: &Command) -> Result<Reply, Refusal> {
        let (plan, member, restores) = (plan(), Machine::current(), self.restores.get());
        if !self.has_leader(member) {
            return Err(Refusal::NoLeader);
        }
        if plan.is_faulty() && chance(0.1) {
            return Err(Refusal::Overloaded);
        }
        sleep(if chance(0.3) { plan.delay() } else { plan.latency.mul_f64(fastrand::f64() / 2.0) }).await;
        let is_in_time = self.has_leader(member);
        while !self.has_leader(member) {
            sleep(ms(100)).await;
        }
        if self.restores.get() != restores {
            return Err(Refusal::TimedOut);
        }
        // A new leader may or may not have the proposals of the old one.
        let reply =
            if is_in_time || fastrand::bool() { self.commit(command) } else { Err(Refusal::TimedOut) };
        if is_in_time { reply } else { pick(&[reply, Err(Refusal::TimedOut)]) }
    }

    /// Fails if a claim has two keys, because its release deletes only one. A restore may bring back an earlier key.
    fn check_keys(&self) {
        let (model, mut seen) = (self.model.borrow(), BTreeSet::new());
        let mut ids = model.keyspace.within(b"locks/", b"locks0").filter_map(|kv| claim_in(&kv.value));
        if let Some(id) = ids.find(|id| !seen.insert(*id.as_bytes()) && !self.returned.borrow().contains(id))
        {
            fail(Violation::Leak, format!("{} has two keys", short(id)));
        }
    }

    fn commit(&self, command: &Command) -> Result<Reply, Refusal> {
        if matches!(command, Command::KeepAlive(_)) {
            // A keep-alive for an expired lease waits until that is revoked.
            self.expire();
        }
        let reply = self.apply(command);
        checks::servers_changed();
        self.check_keys();
        if reply.is_ok() && command.needs_space() && self.space.replace(Space::Enough) == Space::Exhausted {
            self.apply(&Command::Alarm(true))?;
            return Err(Refusal::NoSpace);
        }
        reply
    }
}

/// The claim that a key's value names, or `None` for another program's key.
pub(super) fn claim_in(value: &[u8]) -> Option<ClaimId> {
    ClaimId::parse(std::str::from_utf8(value.get(4..36)?).ok()?)
}
