//! What happens to a cluster besides faults of the network.

use std::rc::Rc;

use futures_util::future::join;
use leasehold::clock::sleep;

use super::cluster::{Cluster, FIRST_TERM, Space};
use super::messages::{Compare, RequestOp, TxnRequest, WatchResponse};
use super::model::Command;
use super::recording;
use super::restore::{Backup, go_back};
use super::service::{new_lease_id, unwatch};
use crate::checks;
use crate::machine::Machine;
use crate::plan::plan;
use crate::random::{chance, pick};
use crate::scheduler::spawn;
use crate::{network, trace};

/// Suffers one random fault.
pub(super) async fn disturb(cluster: &Rc<Cluster>) {
    match plan().server_fault(18) {
        0 | 1 => restart(cluster, pick(&cluster.members)).await,
        2 => hold_election(cluster, pick(&cluster.members)).await,
        3 => isolate(cluster, pick(&cluster.members)).await,
        4 | 5 => fill_up(cluster).await,
        6 => compact(cluster),
        7 => revoke_a_lease(cluster),
        8 => delete_a_key(cluster),
        9 | 10 => stall_leader(cluster).await,
        11 => hang_keep_alives(cluster).await,
        // A recording is replayed on one real server, which cannot go back.
        12..15 if recording::origin().is_none() => lose_recent_data(cluster).await,
        _ => spawn(Machine::HARNESS, crowd_in(cluster.clone())),
    }
}

async fn hold_election(cluster: &Cluster, winner: Machine) {
    trace!("etcd has no leader");
    cluster.leaderless.replace(cluster.members.clone());
    sleep(plan().long_delay()).await;
    cluster.elect(winner);
}

/// Replaces the leader, if that is `member`.
async fn do_without(cluster: &Cluster, member: Machine) {
    if cluster.leader() == member {
        let others = cluster.members.iter().filter(|other| **other != member);
        hold_election(cluster, others.copied().next().unwrap_or(member)).await;
    }
}

/// The leader is replaced while it stalls. It returns long after the cluster has recovered.
async fn stall_leader(cluster: &Rc<Cluster>) {
    trace!("the leader stalls");
    let (timers, returning, restores) = (cluster.timers(), cluster.clone(), cluster.restores.get());
    do_without(cluster, cluster.leader()).await;
    spawn(Machine::HARNESS, async move {
        sleep(plan().ttl.mul_f64(0.5 + fastrand::f64())).await;
        // A restore replaces the stalled member too.
        if returning.restores.get() == restores {
            returning.revoke_by(timers);
        }
    });
}

async fn hang_keep_alives(cluster: &Cluster) {
    let member = pick(&cluster.members);
    trace!("keep-alives hang on {member:?}");
    cluster.stuck.replace(vec![member]);
    sleep(plan().long_delay()).await;
    cluster.stuck.take();
}

async fn restart(cluster: &Cluster, member: Machine) {
    let outage = plan().long_delay();
    network::take_down(member, outage);
    join(sleep(outage), do_without(cluster, member)).await;
}

/// Cuts a member off from the others, but not from its clients.
async fn isolate(cluster: &Cluster, member: Machine) {
    do_without(cluster, member).await;
    if cluster.members.len() > 1 {
        trace!("{member:?} has no leader");
        cluster.leaderless.replace(vec![member]);
        sleep(plan().long_delay()).await;
        cluster.leaderless.take();
    }
}

/// Restores a recent backup or starts empty, often while the clients have read a long queue.
async fn lose_recent_data(cluster: &Rc<Cluster>) {
    let (plan, backup) = (plan(), chance(0.7).then(|| Backup::of(cluster)));
    if fastrand::bool() {
        spawn(Machine::HARNESS, crowd_in(cluster.clone()));
    }
    sleep(plan.long_delay()).await;
    let (term, outage) = (pick(&[FIRST_TERM, cluster.raft_term.get() + 1]), plan.long_delay() / 2);
    let returned = go_back(cluster, backup, term, outage);
    sleep(outage + plan.long_delay() / 2).await;
    // Such a key may be on a lease that a process still renews. The manual has the operator restart all clients,
    // which would also end the waits that this fault is to test.
    for kv in returned {
        trace!("an operator deletes a restored key");
        let is_unchanged = Compare::modified_at(&kv.key, kv.mod_revision);
        let delete = Command::Txn(TxnRequest::guarded(is_unchanged, RequestOp::delete(&kv.key)));
        checks::losing_holds(|| drop(cluster.apply(&delete)));
    }
}

async fn fill_up(cluster: &Cluster) {
    trace!("etcd is full");
    let outage = plan().long_delay();
    checks::rejecting(outage);
    cluster.space.set(Space::Exhausted);
    sleep(outage).await;
    cluster.space.set(Space::Enough);
    drop(cluster.apply(&Command::Alarm(false)));
}

/// Discards all history, and cancels some watches as if they had fallen behind.
fn compact(cluster: &Cluster) {
    let compact_revision = cluster.model.borrow().keyspace.revision;
    drop(cluster.apply(&Command::Compact(compact_revision)));
    let behind: Vec<i64> = cluster.watchers.borrow().keys().copied().filter(|_| chance(0.3)).collect();
    for watch_id in behind {
        cluster.notify(WatchResponse { watch_id, canceled: true, compact_revision, ..Default::default() });
        cluster.watchers.borrow_mut().remove(&watch_id);
        unwatch(cluster, watch_id);
    }
}

/// `etcdctl lease revoke`.
fn revoke_a_lease(cluster: &Cluster) {
    let leases: Vec<_> = cluster.model.borrow().leases.iter().map(|(id, lease)| (*id, *lease)).collect();
    // An operator who revokes the lease of the tombstones gets the late requests that they prevent.
    let others: Vec<_> = leases.into_iter().filter(|(_, lease)| lease.ttl < 3600).collect();
    if let Some((id, _)) = fastrand::choice(others) {
        trace!("an operator revokes a lease");
        checks::losing_holds(|| drop(cluster.apply(&Command::Revoke(id))));
    }
}

/// `etcdctl del`, for a key in a lock's queue.
fn delete_a_key(cluster: &Cluster) {
    let [start, end] = ["/", "0"].map(|last| format!("locks/{}{last}", plan().names[0]).into_bytes());
    let keys: Vec<_> =
        cluster.model.borrow().keyspace.within(&start, &end).map(|kv| kv.key.clone()).collect();
    if let Some(key) = fastrand::choice(keys) {
        trace!("an operator deletes a key");
        let delete = Command::Txn(TxnRequest::unconditional(vec![RequestOp::delete(&key)]));
        checks::losing_holds(|| drop(cluster.apply(&delete)));
    }
}

/// Other programs queue for a lock, or for a name nested in it, and leave one by one. Only this makes a queue
/// long enough for the client to track just a part of it.
async fn crowd_in(cluster: Rc<Cluster>) {
    let (plan, lease) = (plan(), new_lease_id());
    let (name, nested, count) = (pick(plan.names), pick(&["", "", "nested/"]), pick(&[1, 10, 40]));
    let mut keys: Vec<_> = (0..count).map(|_| format!("locks/{name}/{nested}{:x}", new_lease_id())).collect();
    let write = |operation| drop(cluster.apply(&Command::Txn(TxnRequest::unconditional(vec![operation]))));
    drop(cluster.apply(&Command::Grant { id: lease, ttl: 600 }));
    for key in &keys {
        write(RequestOp::put(key.clone().into(), Vec::new(), lease));
    }
    if chance(0.5) {
        fastrand::shuffle(&mut keys);
    }
    sleep(plan.long_delay()).await;
    let pause = plan.long_delay() / count;
    for key in &keys {
        write(RequestOp::delete(key.as_bytes()));
        sleep(pause).await;
    }
}
