//! Slots that migrate between nodes while their locks are held or waited for.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::sync::Arc;
use std::time::Duration;

use leasehold::store::Store;
use leasehold::stores::redis::{ClusterConfig, ClusterStore};
use leasehold::{Acquired, Claim, Held, Name, Query, Record, Released, Replication, Ticket, clock};
use leasehold_chaos::cluster::Cluster;
use tokio::runtime::Handle;

use crate::support::bad_days::ms;

const TTL: Duration = Duration::from_secs(60);

async fn store(cluster: &Cluster) -> Arc<ClusterStore> {
    ClusterStore::connect(ClusterConfig::from_url(&cluster.url()).unwrap(), Handle::current()).await.unwrap()
}

fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL)
}

async fn granted(store: &dyn Store, claim: &Claim) -> Held {
    match store.acquire(claim).await {
        Ok(Acquired::Granted(grant)) => Held::new(claim, &grant),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_awaited_while_the_slot_migrates() {
    let cluster = Cluster::start();
    let store = store(&cluster).await;
    let name = cluster.name_at(0, "moving-");
    let slot = cluster.slot(name.as_bytes());
    let mut held = granted(&*store, &claim(&name)).await;
    held.extend = Some(TTL);
    let replication = Replication::new(1, ms(5_000));
    cluster.begin_move(slot, 0, 1);
    assert_eq!(store.replicate(&held, &replication).await.unwrap(), 1, "the keys have not moved yet");
    assert!(cluster.move_keys(slot, 0, 1, |_| true) >= 2);
    let asked = cluster.errors("ASK");
    assert_eq!(store.replicate(&held, &replication).await.unwrap(), 1);
    assert!(cluster.errors("ASK") > asked, "the request was redirected");
    let too_many = Replication::new(9, ms(2_000));
    assert_eq!(store.replicate(&held, &too_many).await.unwrap(), 1, "the actual count is reported");
    assert_eq!(store.release(&held).await.unwrap(), Released::Released);
    cluster.end_move(slot, 1);
    let gone = store.replicate(&held, &replication).await;
    assert_eq!(gone.unwrap_err().kind(), leasehold::ErrorKind::Lost);
}

#[tokio::test(flavor = "multi_thread")]
async fn waits_of_an_owner_are_tracked_while_its_slot_migrates() {
    let cluster = Cluster::without_replicas(&[]);
    let store = store(&cluster).await;
    let owner = cluster.name_at(0, "leasehold:owner::unit-").split_off("leasehold:owner::".len());
    let slot = cluster.slot(format!("leasehold:owner::{owner}").as_bytes());
    let record: Arc<str> = Record { owner: Some(owner.clone()), ..Record::default() }.encode().into();
    // The locks are on two other nodes, in slots that do not move.
    let names = [cluster.name_at(1, "one-"), cluster.name_at(2, "two-")];
    let mut tickets: Vec<Ticket> = Vec::new();
    for name in &names {
        granted(&*store, &claim(name)).await;
        let waits = claim(name).with_queue(true).with_record(record.clone());
        match store.acquire(&waits).await {
            Ok(Acquired::Queued(ticket)) => tickets.push(ticket),
            other => panic!("{other:?}"),
        }
    }
    store.announce(&tickets[0], &owner).await.unwrap();
    cluster.begin_move(slot, 0, 1);
    assert_eq!(cluster.move_keys(slot, 0, 1, |_| true), 1, "the owner's key is in that slot");
    let waits = async || {
        let page = store.inspect(&Query::Waits { owner: owner.clone() }).await.unwrap();
        page.items.len()
    };
    assert_eq!(waits().await, 1);
    store.announce(&tickets[1], &owner).await.unwrap();
    assert_eq!(waits().await, 2);
    assert_eq!(cluster.errors("MOVED"), 0, "no request was redirected back");
}
