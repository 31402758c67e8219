//! Three masters with a replica each. The cluster bus is not simulated, only when each node learns what.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use leasehold::Result;
use leasehold::clock::sleep;
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::redis::{ClusterConfig, ClusterStore};
use tokio::runtime::Handle;

use super::default_grace::is_record;
use super::reply::lossy;
use super::server::{Duty, Server};
use super::shard::{Shard, favour_failovers};
use super::slots::{BOUNDS, Health, Transfer, View, slot_of};
use super::{Redis, locks, url};
use crate::backend::{Backend, Hold};
use crate::checks;
use crate::machine::{Machine, elapsed};
use crate::plan::plan;
use crate::random::{chance, pick};
use crate::trace;

/// A Redis Cluster.
#[derive(Debug)]
pub struct Cluster {
    /// Each starts with a third of the slots.
    pub shards: [Shard; 3],
}

/// A slot on its way from one shard to another.
#[derive(Clone, Copy, Debug)]
pub struct Migration {
    slot: u16,
    from: usize,
    to: usize,
}

fn change_view<T>(node: &Server, change: impl FnOnce(&mut View) -> T) -> T {
    change(node.view.borrow_mut().as_mut().expect("a node of a cluster"))
}

impl Server {
    /// Changes what a node thinks of its cluster.
    pub fn set_health(&self, health: Health) {
        trace!("{:?} finds its cluster {health:?}", self.machine);
        change_view(self, |view| view.health = health);
    }

    /// Sets `cluster-allow-reads-when-down`.
    pub fn allow_reads_when_down(&self) {
        change_view(self, |view| view.reads_when_down = true);
    }
}

fn migrating_until(slot: u16, time: Duration) {
    for name in checks::names().into_iter().filter(|name| slot_of(&locks::key(name)) == slot) {
        checks::migrating_until(name, time);
    }
}

impl Cluster {
    /// Starts it.
    pub fn start() -> Rc<Self> {
        Self::with_replicas(1)
    }

    /// Starts it with this many replicas of each master.
    pub fn with_replicas(count: usize) -> Rc<Self> {
        favour_failovers();
        if plan().longest_grace().is_some() {
            let mut plan = (*plan()).clone();
            plan.hash_tag = "{a}";
            plan.install();
        }
        let cluster = Self { shards: [(); 3].map(|()| Shard::start(count)) };
        let addresses = |shard: &Shard| shard.servers.iter().map(|server| server.address).collect();
        for (epoch, node) in (1..).zip(cluster.nodes()) {
            let (own, shards) = (node.address, cluster.shards.iter().map(addresses).collect());
            node.view.replace(Some(View {
                own,
                shards,
                moved: BTreeMap::new(),
                epoch,
                transfer: None,
                health: Health::Up,
                reads_when_down: false,
            }));
            node.peers.replace(cluster.nodes().map(Rc::downgrade).collect());
        }
        Rc::new(cluster)
    }

    fn nodes(&self) -> impl Iterator<Item = &Rc<Server>> {
        self.shards.iter().flat_map(|shard| &shard.servers)
    }

    /// Gives a node the greatest epoch, unless it has that.
    fn raise_epoch(&self, node: &Server) {
        let greatest = self.nodes().map(|it| change_view(it, |view| view.epoch)).max().expect("a node");
        change_view(node, |view| view.epoch = greatest + u64::from(view.epoch != greatest));
        checks::may_start_grace();
    }

    /// The number of the shard that has a slot, between migrations.
    pub fn shard_of(&self, slot: u16) -> usize {
        change_view(self.shards[0].master(), |view| view.shard_of(slot))
    }

    /// Marks a slot as migrating to the shard with this number.
    pub fn begin_move(&self, slot: u16, to: usize) -> Migration {
        let from = self.shard_of(slot);
        let (source, target) = (self.shards[from].master(), self.shards[to].master());
        trace!("slot {slot} begins to move from {:?} to {:?}", source.machine, target.machine);
        change_view(target, |view| view.transfer = Some(Transfer::Importing(slot)));
        change_view(source, |view| view.transfer = Some(Transfer::To(slot, target.address)));
        migrating_until(slot, Duration::MAX);
        // The period belongs to a master, and the target may have none.
        checks::exposing_holds_of(source.machine);
        Migration { slot, from, to }
    }

    /// Moves the keys that are `chosen`, like `MIGRATE .. REPLACE`. Returns how many remain.
    pub fn move_keys(&self, migration: Migration, mut chosen: impl FnMut(&str) -> bool) -> usize {
        let (source, target) = (self.shards[migration.from].master(), self.shards[migration.to].master());
        source.keyspace.borrow_mut().expire(source.micros());
        let keys: Vec<_> = source.keyspace.borrow().entries.keys().cloned().collect();
        let keys = keys.into_iter().filter(|key| slot_of(key) == migration.slot);
        let (moving, staying): (Vec<_>, Vec<_>) = keys.partition(|key| chosen(&lossy(key)));
        let ahead = target.micros() / 1000 - source.micros() / 1000;
        for key in moving {
            trace!("moves {}", lossy(&key));
            if is_record(&key) {
                checks::losing_record(source.machine);
            }
            let transfer = || {
                let entry = source.keyspace.borrow_mut().put(&key, None);
                let entry = entry.map(|(data, end)| (data, end.map(|end| end + ahead)));
                target.keyspace.borrow_mut().put(&key, entry);
            };
            // A key keeps its remaining time, but the leases in a group are times of day.
            let has_leases = checks::names().iter().any(|name| locks::side_key(name, "leases") == key);
            if has_leases && ahead > 0 { checks::losing_holds(transfer) } else { transfer() }
        }
        source.replicate("migration", &[]);
        target.replicate("migration", &[]);
        checks::servers_changed();
        staying.len()
    }

    /// The keys that both nodes have. Without `REPLACE`, `MIGRATE` refuses them, and a reshard stops.
    pub fn duplicate_keys(&self, migration: Migration) -> Vec<String> {
        let (source, target) = (self.shards[migration.from].master(), self.shards[migration.to].master());
        let has = |node: &Server, key: &[u8]| node.keyspace.borrow().get(key, node.micros()).is_some();
        let keyspace = source.keyspace.borrow();
        let keys = keyspace.entries.keys().filter(|key| has(source, key) && has(target, key));
        keys.map(|key| lossy(key).to_string()).collect()
    }

    /// Tells the nodes of the slot's new shard: that one first, then the old one, then the third.
    pub async fn end_move(&self, Migration { slot, from, to }: Migration) {
        let (source, target) = (&self.shards[from], &self.shards[to]);
        self.raise_epoch(target.master());
        for shard in [target, source, &self.shards[3 - from - to]] {
            shard.synchronise();
            for node in &shard.servers {
                trace!("{:?} learns that slot {slot} has moved", node.machine);
                change_view(node, |view| {
                    view.moved.insert(slot, to);
                    view.transfer = None;
                    node.subscribers.borrow_mut().evict(|channel| view.route_channel(channel).is_err());
                });
            }
            sleep(plan().delay()).await;
        }
        migrating_until(slot, elapsed());
    }

    /// Moves a slot at once. If no client uses that slot, none is redirected.
    pub async fn reshard(&self, slot: u16, to: usize) {
        let migration = self.begin_move(slot, to);
        self.move_keys(migration, |_| true);
        self.end_move(migration).await;
    }

    /// The same, but the master of the shard `absent` is cut off from the others, and learns of it only after `span`.
    pub async fn reshard_without(&self, absent: usize, slot: u16, to: usize, span: Duration) {
        let node = self.shards[absent].master();
        let outdated = change_view(node, |view| View { health: Health::InMinority, ..view.clone() });
        self.reshard(slot, to).await;
        let current = node.view.replace(Some(outdated));
        sleep(span).await;
        node.view.replace(current);
    }

    /// Makes a node of another cluster take itself for the master of this one's shard. Its clients stay connected.
    pub fn adopt(&self, number: usize, node: &Server) {
        let mut view = change_view(self.shards[number].master(), |view| view.clone());
        view.own = node.address;
        view.shards[number] = vec![node.address];
        node.view.replace(Some(view));
        node.duty.set(Duty::Master);
    }

    /// Makes the master of a shard report another address for itself than the one at which the others know it.
    pub fn misreport_address(&self, number: usize, address: SocketAddr) {
        change_view(self.shards[number].master(), |view| {
            view.own = address;
            view.shards[number][0] = address;
        });
    }

    async fn migrate(&self) {
        // The other slots are those of the channels and the indexes.
        let slot = match fastrand::u8(..6) {
            0 => BOUNDS[fastrand::usize(..3)],
            1 => BOUNDS[fastrand::usize(1..4)] - 1,
            _ => slot_of(&locks::key(pick(plan().names))),
        };
        let migration = self.begin_move(slot, (self.shard_of(slot) + fastrand::usize(1..3)) % 3);
        let pause = || sleep(if chance(0.3) { plan().long_delay() } else { plan().latency * 3 });
        for _ in 0..fastrand::u8(..3) {
            pause().await;
            self.move_keys(migration, |_| fastrand::bool());
        }
        pause().await;
        self.move_keys(migration, |_| true);
        pause().await;
        self.end_move(migration).await;
    }

    /// Tells a node of a shard's new master. If that is its own shard, its sharded subscriptions end.
    fn inform(&self, node: &Server, number: usize) {
        let master = self.shards[number].master().address;
        trace!("{:?} learns that {master} is a master", node.machine);
        change_view(node, |view| {
            view.shards[number].sort_by_key(|address| *address != master);
            view.health = Health::Up;
            node.subscribers.borrow_mut().evict(|channel| view.shard_of(slot_of(channel)) == number);
        });
    }

    /// Replaces the master of the shard with this number. Only the new one knows.
    pub fn promote(&self, number: usize) {
        let shard = &self.shards[number];
        shard.promote(shard.successor());
        self.take_over(number);
    }

    /// The same with the shard's last server. The others stay with the old master.
    pub(crate) fn promote_apart(&self, number: usize) {
        let shard = &self.shards[number];
        shard.replace_master(shard.servers.len() - 1, true);
        self.take_over(number);
    }

    fn take_over(&self, number: usize) {
        let shard = &self.shards[number];
        self.raise_epoch(shard.master());
        self.inform(shard.master(), number);
    }

    /// Tells the other shards of the new master.
    pub async fn announce(&self, number: usize) {
        for other in [1, 2].map(|step| &self.shards[(number + step) % 3]) {
            sleep(plan().delay()).await;
            other.servers.iter().for_each(|node| self.inform(node, number));
        }
    }

    /// Tells the old master, which becomes a replica.
    pub fn demote(&self, number: usize) {
        let shard = &self.shards[number];
        shard.demote(&["release", "revoke", "withdraw"]);
        let old = shard.servers.iter().filter(|node| node.address != shard.master().address);
        old.for_each(|node| self.inform(node, number));
    }

    async fn fail_over(&self, number: usize) {
        let (plan, shard) = (plan(), &self.shards[number]);
        let (old, absence) = (shard.master(), shard.lose_master().await);
        // The others miss a master until the election is over.
        if fastrand::bool() {
            for node in self.nodes().filter(|node| node.address != old.address) {
                node.set_health(Health::Down);
            }
            sleep(plan.long_delay()).await;
        }
        self.promote(number);
        self.announce(number).await;
        sleep(absence + if fastrand::bool() { plan.long_delay() } else { plan.delay() }).await;
        if chance(0.3) {
            old.set_health(Health::InMinority);
            sleep(plan.long_delay()).await;
        }
        self.demote(number);
    }

    /// `CLUSTER FAILOVER`, which loses nothing.
    pub async fn switch_over(&self, number: usize) {
        self.shards[number].synchronise();
        self.promote(number);
        self.demote(number);
        self.announce(number).await;
    }
}

impl Backend for Cluster {
    fn servers(&self) -> Vec<Machine> {
        self.nodes().map(|node| node.machine).collect()
    }

    fn open(&self, runtime: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>> {
        let url = url::of("redis+cluster", &self.shards.each_ref().map(|it| it.servers[0].clone()), "");
        Box::pin(
            async move { Ok(ClusterStore::connect(ClusterConfig::from_url(&url)?, runtime).await? as _) },
        )
    }

    fn holds(&self, name: &Name) -> Vec<Hold> {
        let mut holds = locks::holds(&self.shards.each_ref().map(|shard| &**shard.master()), name);
        for shard in &self.shards {
            shard.add_stale_holds(name, &mut holds);
        }
        holds
    }

    fn waiters(&self, name: &Name) -> Vec<ClaimId> {
        let all = self.shards.iter().flat_map(|shard| locks::waiters(shard.master(), name));
        all.filter(|id| !self.shards.iter().any(|shard| shard.is_stale_waiter(*id))).collect()
    }

    fn disturb(&self) -> LocalBoxFuture<'_, ()> {
        let busy = self.shard_of(slot_of(&locks::key(pick(plan().names))));
        let number = if chance(0.85) { busy } else { fastrand::usize(..3) };
        Box::pin(async move {
            match plan().server_fault(10) {
                0 | 1 if plan().has_room_for_graces() && chance(0.7) => {
                    Redis(self.shards[number].master().clone()).forget(plan().long_delay()).await;
                    self.shards[number].synchronise();
                }
                0 => self.shards[number].trouble_master().await,
                1 | 2 => self.switch_over(number).await,
                3..6 => self.fail_over(number).await,
                _ => self.migrate().await,
            }
        })
    }
}
