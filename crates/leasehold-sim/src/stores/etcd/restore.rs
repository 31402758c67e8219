//! A cluster that goes back to a backup, or starts empty. Its revisions then repeat.

use std::time::Duration;

use leasehold::store::ClaimId;

use super::cluster::{Cluster, claim_in};
use super::messages::KeyValue;
use super::model::Model;
use crate::{checks, network, trace};

/// A cluster's keys and leases at one time.
#[derive(Debug)]
pub struct Backup(Model);

impl Backup {
    pub(super) fn of(cluster: &Cluster) -> Self {
        Self(cluster.model.borrow().backup())
    }
}

/// Replaces all members. Returns the keys of locks that had been deleted or replaced, and are back.
pub(super) fn go_back(
    cluster: &Cluster,
    backup: Option<Backup>,
    term: u64,
    outage: Duration,
) -> Vec<KeyValue> {
    let lost = cluster.model.borrow().backup();
    let version = lost.keyspace.version;
    let restored = backup.map_or_else(|| Model::new(version, 1), |backup| backup.0);
    trace!("etcd goes back from revision {} to {}", lost.keyspace.revision, restored.keyspace.revision);
    let returned = keys_only_in(&restored, &lost);
    for id in returned.iter().filter_map(|kv| claim_in(&kv.value)) {
        cluster.returned.borrow_mut().insert(id);
        checks::claim_returns(id);
    }
    // A late request takes the lock for a TTL if its tombstone is lost.
    for tombstone in lost.keyspace.within(b"locks/leasehold:gone/", b"locks/leasehold:gone0") {
        let id = String::from_utf8_lossy(&tombstone.key).rsplit('/').next().and_then(ClaimId::parse);
        id.into_iter().for_each(checks::excuse_leftover);
    }

    for member in &cluster.members {
        network::take_down(*member, outage);
    }
    cluster.restores.set(cluster.restores.get() + 1);
    cluster.raft_term.set(term);
    cluster.watchers.take();
    // Every holder may lose its lock. Even if the backup has its key, that may be on an earlier lease.
    checks::losing_data(|| drop(cluster.model.replace(Model::new(version, 1))));
    cluster.model.replace(restored);
    cluster.restart_leases();
    checks::servers_changed();
    returned
}

fn keys_only_in(one: &Model, other: &Model) -> Vec<KeyValue> {
    let is_same = |a: &KeyValue, b: &KeyValue| (a.create_revision, &a.value) == (b.create_revision, &b.value);
    let is_in_other = |kv: &KeyValue| other.keyspace.within(&kv.key, &[]).any(|it| is_same(it, kv));
    let keys = one.keyspace.within(b"locks/", b"locks0");
    keys.filter(|kv| !kv.key.starts_with(b"locks/leasehold:") && !is_in_other(kv)).cloned().collect()
}
