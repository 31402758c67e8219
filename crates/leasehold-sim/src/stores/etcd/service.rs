//! The methods of etcd's API that the client uses.

use std::collections::BTreeMap;

use leasehold::clock::sleep;
use prost::Message as _;
use tokio::sync::mpsc::unbounded_channel;

use super::cluster::Cluster;
use super::grpc::Call;
use super::keyspace::Version;
use super::messages::{
    Empty, Header, LeaseGrantRequest, LeaseId, StatusResponse, WatchCreate, WatchOp, WatchRequest,
};
use super::model::{Command, Reply};
use super::refusal::Refusal;
use crate::machine::Machine;

/// A lease ID. Like etcd's own, it is positive, and says nothing about the order of the keys named after it.
pub(super) fn new_lease_id() -> i64 {
    fastrand::i64(1 << 60..)
}

/// Serves one call on the current member.
pub(super) async fn serve(cluster: &Cluster, mut call: Call) {
    let outcome = match call.method.as_str() {
        "Status" => status(cluster, &mut call).await,
        "LeaseKeepAlive" => keep_alive(cluster, &mut call).await,
        "Watch" => watch(cluster, &mut call).await,
        _ => unary(cluster, &mut call).await,
    };
    call.finish(outcome);
}

async fn status(cluster: &Cluster, call: &mut Call) -> Result<(), Refusal> {
    call.receive::<Empty>().await;
    if !cluster.has_leader(Machine::current()) {
        return Err(Refusal::NoLeader);
    }
    let version = match cluster.model.borrow().keyspace.version {
        Version::V3_5 => "3.5.0",
        Version::V3_7 => "3.7.0",
    };
    let header = Some(Header::default());
    call.send(
        &StatusResponse { header, version: version.into(), leader: 1, ..Default::default() }.encode_to_vec(),
    );
    Ok(())
}

async fn unary(cluster: &Cluster, call: &mut Call) -> Result<(), Refusal> {
    let grant =
        |LeaseGrantRequest { id, ttl }| Command::Grant { id: if id == 0 { new_lease_id() } else { id }, ttl };
    let command = match call.method.as_str() {
        "Range" => call.receive().await.map(Command::Range),
        "Txn" => call.receive().await.map(Command::Txn),
        "LeaseGrant" => call.receive().await.map(grant),
        "LeaseRevoke" => call.receive().await.map(|LeaseId { id }| Command::Revoke(id)),
        "LeaseTimeToLive" => call.receive().await.map(|LeaseId { id }| Command::TimeToLive(id)),
        other => panic!("the model has no method {other}"),
    };
    if let Some(command) = command {
        let reply = cluster.propose(&command).await?;
        if matches!(command, Command::Grant { .. }) && !cluster.grant_lag.get().is_zero() {
            sleep(cluster.grant_lag.take()).await;
        }
        call.send(&cluster.with_term(&command, reply).encode());
    }
    Ok(())
}

async fn keep_alive(cluster: &Cluster, call: &mut Call) -> Result<(), Refusal> {
    while let Some(LeaseId { id }) = call.receive().await {
        if !cluster.stuck.borrow().contains(&Machine::current()) {
            call.send(&cluster.propose(&Command::KeepAlive(id)).await?.encode());
        }
    }
    Ok(())
}

async fn watch(cluster: &Cluster, call: &mut Call) -> Result<(), Refusal> {
    let (stream, mut messages) = unbounded_channel();
    // The model's ID for each of the client's.
    let mut ids = BTreeMap::new();
    let outcome = loop {
        if !cluster.has_leader(Machine::current()) {
            break Err(Refusal::NoLeader);
        }
        let request = tokio::select! {
            biased;
            Some(message) = messages.recv() => Err(message),
            request = call.receive::<WatchRequest>() => Ok(request.and_then(|it| it.request)),
        };
        match request {
            Err(message) => call.send(&Reply::Watch(message).encode()),
            Ok(Some(WatchOp::Create(create))) => {
                let watch_id = cluster.add_watcher((stream.clone(), create.watch_id));
                ids.insert(create.watch_id, watch_id);
                confirm(cluster, &Command::Watch(WatchCreate { watch_id, ..create }));
            }
            Ok(Some(WatchOp::Cancel(cancel))) => {
                ids.remove(&cancel.watch_id).into_iter().for_each(|id| unwatch(cluster, id));
            }
            Ok(None) => break Ok(()),
        }
    };
    for id in ids.into_values() {
        unwatch(cluster, id);
    }
    outcome
}

fn confirm(cluster: &Cluster, command: &Command) {
    if let Ok(Reply::Watch(message)) = cluster.apply(command) {
        cluster.notify(message);
    }
}

pub(super) fn unwatch(cluster: &Cluster, id: i64) {
    confirm(cluster, &Command::Unwatch(id));
    cluster.watchers.borrow_mut().remove(&id);
}
