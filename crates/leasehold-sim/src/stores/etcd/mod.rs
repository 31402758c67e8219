//! A model of etcd, served over HTTP/2 to the library's own client.

mod cluster;
mod faults;
pub mod grpc;
mod keyspace;
#[path = "../../../../leasehold/src/stores/etcd/format/messages.rs"]
#[expect(dead_code, reason = "the client's definitions, of which a server needs only some")]
mod messages;
mod model;
pub mod recording;
mod refusal;
mod restore;
mod service;
mod summary;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use leasehold::clock::sleep;
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold::{Mode, Result};
use tokio::runtime::Handle;

use crate::backend::{Backend, Hold};
use crate::machine::{Machine, Role};
use crate::network::listen;
use crate::plan::plan;
use crate::random::{ms, pick};
use crate::scheduler::spawn;
pub use cluster::Timers;
use cluster::{Cluster, Space, claim_in};
pub use keyspace::Version;
use messages::{RequestOp, TxnRequest};
use model::Command;
use recording::Origin;
pub use restore::Backup;

/// One member, or three.
#[derive(Debug)]
pub struct Etcd {
    cluster: Rc<Cluster>,
    /// The URL with the addresses of all servers.
    pub url: String,
}

/// A key in a lock's queue.
struct Place {
    /// `None` for another program's key.
    id: Option<ClaimId>,
    mode: Mode,
    lease: i64,
}

impl Etcd {
    /// Starts a cluster of a random size and version.
    pub fn start() -> Rc<Self> {
        Self::with_members(pick(&[1, 3]))
    }

    /// Starts a cluster of this size.
    pub fn with_members(count: usize) -> Rc<Self> {
        let any = Origin { version: pick(&[Version::V3_5, Version::V3_7]), revision: 1 };
        let Origin { version, revision } = recording::origin().unwrap_or(any);
        let members = (0..count).map(|_| plan().machine(Role::Server)).collect();
        let cluster = Rc::new(Cluster::new(members, version, revision));
        let hosts: Vec<String> = cluster.members.iter().map(|member| serve(&cluster, *member)).collect();
        let expiring = cluster.clone();
        spawn(Machine::HARNESS, async move {
            loop {
                sleep(ms(500)).await;
                expiring.expire();
            }
        });
        Rc::new(Self { cluster, url: format!("etcd://{}/locks", hosts.join(",")) })
    }

    /// Raises or clears the alarm of a full database.
    pub fn set_full(&self, is_full: bool) {
        drop(self.cluster.apply(&Command::Alarm(is_full)));
    }

    /// Lets the next write exceed the quota. It is applied, but reported as failed, and raises that alarm.
    pub fn exhaust_space(&self) {
        self.cluster.space.set(Space::Exhausted);
    }

    /// The keys of a lock and of the names nested in it.
    pub fn keys(&self, name: &Name) -> Vec<Vec<u8>> {
        let [start, end] = [b"/", b"0"].map(|last| [b"locks/", name.as_bytes(), last].concat());
        self.cluster.model.borrow().keyspace.within(&start, &end).map(|kv| kv.key.clone()).collect()
    }

    /// Deletes those keys, like `etcdctl del --prefix`.
    pub fn delete_keys(&self, name: &Name) {
        let deletions = self.keys(name).iter().map(|key| RequestOp::delete(key)).collect();
        drop(self.cluster.apply(&Command::Txn(TxnRequest::unconditional(deletions))));
    }

    /// Revokes the leases with this TTL in seconds, like `etcdctl lease revoke`. Returns their number.
    pub fn revoke_leases(&self, ttl: i64) -> usize {
        let leases = self.cluster.model.borrow().leases.clone();
        let chosen = leases.into_iter().filter(|(_, lease)| lease.ttl == ttl);
        chosen.filter(|(id, _)| self.cluster.apply(&Command::Revoke(*id)).is_ok()).count()
    }

    /// The number of leases.
    pub fn leases(&self) -> usize {
        self.cluster.model.borrow().leases.len()
    }

    /// Leaves all members without a leader for this long.
    pub async fn hold_election(&self, duration: Duration) {
        self.cluster.leaderless.replace(self.cluster.members.clone());
        leasehold::clock::sleep(duration).await;
        self.cluster.elect(self.cluster.leader());
    }

    /// Replaces the leader, which keeps its timers until it is [resumed](Self::resume).
    pub fn stall_leader(&self) -> Timers {
        let timers = self.cluster.timers();
        self.cluster.elect(self.cluster.leader());
        timers
    }

    /// Lets the leader accept keep-alives for expired leases, which it revokes once it is [resumed](Self::resume).
    pub fn stall_revocations(&self) -> Timers {
        let timers = self.cluster.timers();
        self.cluster.restart_leases();
        timers
    }

    /// Revokes the leases whose timers have run out.
    pub fn resume(&self, timers: Timers) {
        self.cluster.revoke_by(timers);
    }

    /// Delays the reply to the next grant, which then shows the Raft term of that later time.
    pub fn delay_next_grant(&self, lag: Duration) {
        self.cluster.grant_lag.set(lag);
    }

    /// From now on, these members answer no keep-alive.
    pub fn hang_keep_alives(&self, members: &[Machine]) {
        self.cluster.stuck.replace(members.to_vec());
    }

    /// Saves the keys and leases, like `etcdctl snapshot save`.
    pub fn backup(&self) -> Backup {
        Backup::of(&self.cluster)
    }

    /// Stops all members, which are back after `outage` with this backup, or else empty. Their Raft terms repeat.
    pub fn restore(&self, backup: Option<Backup>, outage: Duration) {
        restore::go_back(&self.cluster, backup, cluster::FIRST_TERM, outage);
    }

    /// Advances the revision by this many writes to an unrelated key.
    pub fn write_elsewhere(&self, count: usize) {
        let put = TxnRequest::unconditional(vec![RequestOp::put(b"other".into(), Vec::new(), 0)]);
        (0..count).for_each(|_| drop(self.cluster.apply(&Command::Txn(put.clone()))));
    }

    /// Loses all further events of the present watches.
    pub fn mute_watches(&self) {
        self.cluster.watchers.take();
    }

    /// A lock's holders and its waiters, by the rules in the store's `internals.md`.
    fn queue(&self, name: &Name) -> (Vec<Place>, Vec<Place>) {
        let model = self.cluster.model.borrow();
        let [start, end] = [b"/", b"0"].map(|last| [b"locks/", name.as_bytes(), last].concat());
        let keys = model.keyspace.within(&start, &end);
        let mut keys: Vec<_> = keys.filter(|kv| !kv.key[start.len()..].contains(&b'/')).collect();
        keys.sort_by_key(|kv| kv.create_revision);
        let places = keys.iter().map(|kv| Place {
            id: claim_in(&kv.value),
            mode: mode_of(&kv.key[start.len()..]),
            lease: kv.lease,
        });
        let mut holders: Vec<Place> = places.collect();
        let joins = |at: &usize| holders[*at].mode.can_join(holders[..*at].iter().map(|it| it.mode));
        let waiters = holders.split_off((0..holders.len()).take_while(joins).count());
        (holders, waiters)
    }
}

/// The mode that the last segment of a key states.
fn mode_of(suffix: &[u8]) -> Mode {
    let number = |at: usize| u32::from_str_radix(std::str::from_utf8(suffix.get(at..at + 5)?).ok()?, 16).ok();
    match (suffix[0], number(1), number(6)) {
        (b'e', Some(0), Some(0)) => Mode::Shared,
        (b'e', Some(count), Some(of)) => Mode::Permit { count, of },
        _ => Mode::Exclusive,
    }
}

/// Makes a member accept connections. Returns its address.
fn serve(cluster: &Rc<Cluster>, member: Machine) -> String {
    let cluster = cluster.clone();
    let address = listen(member, move |connection| {
        let cluster = cluster.clone();
        let start = move |call| {
            let cluster = cluster.clone();
            spawn(member, async move { service::serve(&cluster, call).await });
        };
        spawn(member, grpc::accept_calls(connection, start));
    });
    address.to_string()
}

impl Backend for Etcd {
    fn servers(&self) -> Vec<Machine> {
        self.cluster.members.clone()
    }

    fn open(&self, runtime: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>> {
        Box::pin(async {
            Ok(EtcdStore::connect(EtcdConfig::from_url(&self.url)?, runtime).await? as Arc<dyn Store>)
        })
    }

    fn holds(&self, name: &Name) -> Vec<Hold> {
        let hold =
            |it: Place| Some(Hold { id: it.id?, until: self.cluster.expiry(it.lease), is_stale: false });
        self.queue(name).0.into_iter().filter_map(hold).collect()
    }

    fn waiters(&self, name: &Name) -> Vec<ClaimId> {
        self.queue(name).1.into_iter().filter_map(|place| place.id).collect()
    }

    fn token_lag(&self) -> Duration {
        // A token is a revision, and has nothing to do with the time.
        Duration::MAX
    }

    fn renews_restored_waiters(&self) -> bool {
        self.cluster.restores.get() > 0
    }

    fn disturb(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(faults::disturb(&self.cluster))
    }
}
