//! Quorum and ring resubmit claims that they have released. The clean-up after a failover must leave those
//! alone.

use std::sync::Arc;
use std::time::Duration;

use leasehold::store::{Acquired, Claim, Held, Name, Renewal, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{Locks, Released, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::servers::RedisServer;
use tokio::runtime::Handle;

use crate::helpers::edit_replicas;
use crate::support::faults::{Waiter, ms};
use crate::support::redis::acquire_free;

/// Longer than any timeout in these tests.
const TTL: Duration = Duration::from_secs(60);

async fn store(deployment: &Deployment) -> Arc<RedisStore> {
    RedisStore::connect(RedisConfig::from_url(&deployment.url()).unwrap(), Handle::current()).await.unwrap()
}

/// A claim that does not wait.
fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL)
}

async fn busy(store: &dyn Store, claim: &Claim) {
    let reply = store.acquire(claim).await;
    assert!(matches!(reply, Ok(Acquired::Busy(_))), "{reply:?}");
}

fn value(claim: &Claim) -> String {
    format!("lh1:{}", claim.id)
}

/// Asserts that `holder` keeps the lock while a waiter in the same process refreshes several times, and that
/// the waiter gets the lock once `store` releases it.
async fn assert_survives_refreshes(
    redis: Arc<RedisStore>,
    master: &RedisServer,
    store: &dyn Store,
    holder: &Held,
) {
    let name = std::str::from_utf8(holder.name.as_bytes()).unwrap();
    let before = master.cli(&["GET", name]);
    let waiter = Waiter::start(&Locks::over(redis).unwrap().mutex(name).ttl(ms(3_000)));
    let liveness = || master.cli(&["HVALS", &format!("leasehold:{{{name}}}:alive:{name}")]);
    for round in 0..5 {
        let last = liveness();
        eventually("the waiter refreshes", || liveness() != last || waiter.has_ended());
        assert!(!waiter.has_ended(), "two holders after refresh {round}");
    }
    // The rest of the value may now carry the queue marker.
    assert_eq!(master.cli(&["GET", name])[..36], before[..36]);
    assert_eq!(store.release(holder).await.unwrap(), Released::Released);
    let _ = waiter.guard();
}

#[tokio::test(flavor = "multi_thread")]
async fn reacquired_claim_is_not_released_by_a_waiters_refresh() {
    let deployment = Deployment::start();
    let store = store(&deployment).await;
    let claim = claim("a");
    let held = acquire_free(&*store, &claim).await;
    assert_eq!(store.release(&held).await.unwrap(), Released::Released);
    let held = acquire_free(&*store, &claim).await;
    let master = &deployment.servers[deployment.master()];
    assert_survives_refreshes(store.clone(), master, &*store, &held).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quorum_claim_that_wins_on_retry_keeps_its_sentinel_node() {
    let deployment = Deployment::start();
    let redis = store(&deployment).await;
    let others = [(); 2].map(|()| Arc::new(MemoryStore::new()));
    let nodes = vec![
        NodeSource::over("there", redis.clone()),
        NodeSource::over("one", others[0].clone()),
        NodeSource::over("two", others[1].clone()),
    ];
    let quorum = QuorumStore::connect(nodes, Handle::current()).await.unwrap();
    let (mine, other) = (claim("a"), claim("a"));
    let theirs = [acquire_free(&*others[0], &other).await, acquire_free(&*others[1], &other).await];
    busy(&*quorum, &mine).await;
    let master = &deployment.servers[deployment.master()];
    eventually("the partial grant is released", || master.cli(&["GET", "a"]).is_empty());
    eventually("no state is left", || quorum.remembered() == 0);
    for (node, held) in others.iter().zip(&theirs) {
        assert_eq!(node.release(held).await.unwrap(), Released::Released);
    }
    let held = acquire_free(&*quorum, &mine).await;
    eventually("the node grants the same claim again", || {
        master.cli(&["GET", "a"]).starts_with(&value(&mine))
    });
    assert_survives_refreshes(redis, master, &*quorum, &held).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_claim_on_a_migrating_ring_survives_failover_of_the_old_node() {
    let deployment = Deployment::start();
    let old = store(&deployment).await;
    let new = Arc::new(MemoryStore::new());
    let ring = RingStore::new(vec![
        Node::new(old.clone()).named("old").removing(),
        Node::new(new.clone()).named("new").adding(),
        Node::new(Arc::new(MemoryStore::new())).named("third"),
    ])
    .unwrap();
    // Find a name that moves from `old` to `new`.
    let mut names = (0..).map(|number| claim(&format!("name-{number}")));
    let (mine, held) = loop {
        let mine = names.next().unwrap();
        let held = acquire_free(&ring, &mine).await;
        let is_there = async |store: &dyn Store| {
            let page = store.inspect(&leasehold::admin::Query::One(mine.name.clone())).await.unwrap();
            page.items[0].holder.is_some()
        };
        if is_there(&*old).await && is_there(&*new).await {
            break (mine, held);
        }
        ring.release(&held).await.unwrap();
    };
    assert_eq!(ring.release(&held).await.unwrap(), Released::Released);
    let name = std::str::from_utf8(mine.name.as_bytes()).unwrap();
    let theirs = acquire_free(&*new, &claim(name)).await;
    // The old node grants the claim, the new node is busy, and the grant is released.
    let mine = claim(name);
    busy(&ring, &mine).await;
    assert_eq!(new.release(&theirs).await.unwrap(), Released::Released);
    let held = acquire_free(&ring, &mine).await;

    // A second lock, whose release the next master will have missed.
    let over = acquire_free(&*old, &claim("over")).await;
    let left = deployment.servers[deployment.master()].cli(&["GET", "over"]);
    assert_eq!(old.release(&over).await.unwrap(), Released::Released);
    eventually("the replicas have only the held lock", || {
        deployment.servers.iter().all(|server| {
            server.cli(&["GET", name]).starts_with(&value(&mine)) && server.cli(&["GET", "over"]).is_empty()
        })
    });
    edit_replicas(&deployment, |replica| {
        replica.cli(&["SET", "over", &left, "PX", "60000"]);
    });
    let next = &deployment.servers[deployment.fail_over()];
    eventually("the stale lock is released on the new master", || {
        next.cli(&["GET", "over"]).is_empty() && old.remembered() == 0
    });
    assert!(next.cli(&["GET", name]).starts_with(&value(&mine)), "the held lock was released too");
    let renewed = ring.renew(std::slice::from_ref(&held)).await.pop().unwrap();
    assert!(matches!(renewed, Ok(Renewal::Renewed(_))), "{renewed:?}");
}
