//! A master and its replicas, and what a failover between them loses.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use leasehold::clock::sleep;
use leasehold::store::{ClaimId, Name};

use super::default_grace::Past;
use super::locks;
use super::server::{Duty, Server};
use super::slots::{View, slot_of};
use crate::backend::Hold;
use crate::checks::{self, Start};
use crate::machine::elapsed;
use crate::plan::{Feature, Weather, plan};
use crate::random::{chance, secs};
use crate::{network, trace};

/// Longer than any run.
const FOR_GOOD: Duration = secs(100_000);

/// A master that has been replaced, and does not know yet.
#[derive(Debug)]
struct Deposed {
    server: Rc<Server>,
    /// The holds and their expiries that it had then. Those that its successor lacks count as lost, and not as stale.
    replicated: Vec<(ClaimId, i64)>,
    /// The waiters that its successor has got.
    queued: Vec<ClaimId>,
    /// How many of its writes its successor has got.
    writes: usize,
    /// Whether the other replicas still follow it.
    has_followers: bool,
}

/// A master and its replicas.
#[derive(Debug)]
pub struct Shard {
    /// All of them. The first starts as the master.
    pub servers: Vec<Rc<Server>>,
    master: Cell<usize>,
    deposed: RefCell<Option<Deposed>>,
    /// The claims that left a queue in a write that was lost.
    stale_waiters: RefCell<Vec<ClaimId>>,
}

/// Gives most stormy runs failovers, because other stores cover the rest.
pub(super) fn favour_failovers() {
    let mut plan = (*plan()).clone();
    if matches!(plan.weather, Weather::Mixed | Weather::Harsh | Weather::Expiring) && chance(0.7) {
        plan.features.push(Feature::ServerFaults);
        plan.install();
    }
}

impl Shard {
    pub(super) fn start(replicas: usize) -> Self {
        let servers: Vec<_> = (0..=replicas).map(|_| Server::start()).collect();
        for server in &servers {
            server.peers.replace(servers.iter().map(Rc::downgrade).collect());
        }
        let (master, deposed, stale_waiters) = Default::default();
        let shard = Self { servers, master, deposed, stale_waiters };
        shard.synchronise();
        shard
    }

    /// The master that counts.
    pub fn master(&self) -> &Rc<Server> {
        &self.servers[self.master.get()]
    }

    /// The servers that are not masters, and do not take themselves for one.
    fn replicas(&self) -> impl Iterator<Item = &Rc<Server>> {
        let deposed = self.deposed.borrow().as_ref().map(|it| it.server.address);
        self.servers
            .iter()
            .filter(move |it| it.address != self.master().address && Some(it.address) != deposed)
    }

    /// Gives the replicas all that the master has.
    pub fn synchronise(&self) {
        let master = self.master();
        if self.deposed.borrow().as_ref().is_some_and(|it| it.has_followers) {
            return;
        }
        for replica in self.replicas() {
            if !network::cut_for(master.machine, replica.machine).is_zero() {
                network::cut(master.machine, replica.machine, Duration::ZERO);
            }
            replica.duty.set(Duty::ReplicaOf(master.address));
            replica.history.borrow_mut().follow(&master.history.borrow());
            replica.inbox.take();
            replica.keyspace.replace(master.keyspace.borrow().clone());
        }
    }

    /// Keeps the master's writes from the replicas, until the next failover.
    pub fn stall_replication(&self) {
        self.replicas().for_each(|replica| network::cut(self.master().machine, replica.machine, FOR_GOOD));
    }

    /// Makes the server with this number the master. The old one goes on until [`demote`](Self::demote).
    pub fn promote(&self, number: usize) {
        self.replace_master(number, plan().grace.is_some() && fastrand::bool());
    }

    /// The same. If the old master `has_followers`, the other replicas stay with it.
    pub(super) fn replace_master(&self, number: usize, has_followers: bool) {
        let (old, new, names) = (self.master(), &self.servers[number], checks::names());
        new.catch_up();
        let missed = new.inbox.take().len();
        trace!("{:?} replaces {:?}, and misses {missed} writes", new.machine, old.machine);
        let leases = names.iter().flat_map(|name| locks::leases(old, &[old], name));
        let deposed = Deposed {
            server: old.clone(),
            replicated: leases.map(|(hold, end)| (hold.id, end)).collect(),
            queued: names.iter().flat_map(|name| locks::waiters(new, name)).collect(),
            writes: old.writes.borrow().len() - missed,
            has_followers,
        };
        old.past.borrow_mut().is_deposed = true;
        new.past.borrow_mut().owes_record = false;
        checks::new_incarnation(new.machine, Start::Promotion(old.machine));
        // A replicated hold becomes a ghost only if the new master's clock is ahead.
        checks::losing_holds(|| {
            new.duty.set(Duty::Master);
            new.history.borrow_mut().promote(new.machine);
            self.master.set(number);
            assert!(self.deposed.replace(Some(deposed)).is_none(), "one failover at a time");
        });
        self.synchronise();
        for name in self.names() {
            self.lose_tokens(&name);
            checks::splitting(&name);
        }
    }

    /// The locks that it serves.
    fn names(&self) -> impl Iterator<Item = Name> {
        let master = self.master();
        let is_own = |view: &View, name: &Name| {
            view.shards[view.shard_of(slot_of(&locks::key(name)))].contains(&master.address)
        };
        checks::names()
            .into_iter()
            .filter(move |name| master.view.borrow().as_ref().is_none_or(|it| is_own(it, name)))
    }

    /// Notes that the master does not know the tokens above its own.
    fn lose_tokens(&self, name: &Name) {
        checks::losing_tokens(name, locks::last_token(self.master(), name).unsigned_abs());
    }

    /// Makes the old master a replica. The claims of these scripts may remain if their writes are lost with it.
    pub(super) fn demote(&self, unrepeated: &[&str]) {
        let mut deposed = None;
        checks::losing_subscriptions();
        checks::losing_holds(|| deposed = self.deposed.take());
        let Deposed { server, queued, writes, .. } = deposed.expect("a failover");
        trace!("{:?} becomes a replica", server.machine);
        server.past.replace(Past { demoted: Some(elapsed()), ..Past::default() });
        let still: Vec<_> = checks::names().iter().flat_map(|name| locks::waiters(&server, name)).collect();
        self.stale_waiters.borrow_mut().extend(queued.into_iter().filter(|id| !still.contains(id)));
        self.names().for_each(|name| self.lose_tokens(&name));
        self.synchronise();
        let lost = server.writes.take().split_off(writes).into_iter();
        lost.filter(|it| unrepeated.contains(&it.script))
            .flat_map(|it| it.claims)
            .for_each(checks::excuse_leftover);
    }

    /// Adds the holds that only a replaced master has. If both masters have a hold of one claim, its caller may
    /// have the token of either.
    pub(super) fn add_stale_holds(&self, name: &Name, holds: &mut Vec<Hold>) {
        let deposed = self.deposed.borrow();
        let Some(Deposed { server, replicated, .. }) = deposed.as_ref() else { return };
        for (hold, end) in locks::leases(server, &[server], name) {
            if !replicated.contains(&(hold.id, end)) {
                holds.push(hold);
                holds.iter_mut().filter(|it| it.id == hold.id).for_each(|it| it.is_stale = true);
            }
        }
    }

    /// Whether a failover has brought this waiter back. It stays until it is served or expires.
    pub(super) fn is_stale_waiter(&self, id: ClaimId) -> bool {
        self.stale_waiters.borrow().contains(&id)
    }

    /// The number of a random replica.
    pub(super) fn successor(&self) -> usize {
        (self.master.get() + fastrand::usize(1..self.servers.len())) % self.servers.len()
    }

    /// The master dies, hangs or loses its replicas. Returns when a failover is due, with the time that the
    /// master takes to return.
    pub(super) async fn lose_master(&self) -> Duration {
        let (plan, master) = (plan(), self.master());
        if chance(0.6) {
            self.stall_replication();
            sleep(plan.replication_lag()).await;
        }
        let (detection, absence) = (plan.long_delay(), plan.long_delay());
        match fastrand::u8(..3) {
            0 => master.restart(detection + absence),
            1 => {
                trace!("{:?} hangs for {:?}", master.machine, detection + absence);
                master.machine.pause(detection + absence);
            }
            _ => return Duration::ZERO,
        }
        sleep(detection).await;
        absence
    }

    /// The master is full for a while, or restarts with its data.
    pub(super) async fn trouble_master(&self) {
        let (master, outage) = (self.master(), plan().long_delay());
        if fastrand::bool() {
            trace!("{:?} is full for {outage:?}", master.machine);
            checks::rejecting(outage);
            master.is_full.set(true);
        } else {
            master.restart(outage);
        }
        sleep(outage).await;
        master.is_full.set(false);
    }
}
