//! Claims that are released and then presented again, as stores made of others do: they were over, and live again.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::sync::Arc;
use std::time::Duration;

use leasehold::store::Store;
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{Acquired, Claim, Held, Locks, Name, Released, Renewal, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::servers::RedisServer;
use tokio::runtime::Handle;

use crate::support::bad_days::{Waiter, ms};

/// Longer than any patience here.
const TTL: Duration = Duration::from_secs(60);

async fn store(deployment: &Deployment) -> Arc<RedisStore> {
    RedisStore::connect(RedisConfig::from_url(&deployment.url()).unwrap(), Handle::current()).await.unwrap()
}

/// A claim that does not wait.
fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL)
}

async fn granted(store: &dyn Store, claim: &Claim) -> Held {
    match store.acquire(claim).await {
        Ok(Acquired::Granted(grant)) => Held::new(claim, &grant),
        other => panic!("{other:?}"),
    }
}

async fn busy(store: &dyn Store, claim: &Claim) {
    let answer = store.acquire(claim).await;
    assert!(matches!(answer, Ok(Acquired::Busy(_))), "{answer:?}");
}

fn value(claim: &Claim) -> String {
    format!("lh1:{}", claim.id)
}

/// Another claim of this process waits for the lock, looks at who has it several times, and the lock stays with `holder`; which then is
/// released by `store`, and goes to who waits.
async fn stays_while_somebody_looks(
    there: Arc<RedisStore>,
    master: &RedisServer,
    store: &dyn Store,
    holder: &Held,
) {
    let name = std::str::from_utf8(holder.name.as_bytes()).unwrap();
    let before = master.cli(&["GET", name]);
    let waiter = Waiter::start(&Locks::over(there).unwrap().mutex(name).ttl(ms(3_000)));
    let heard = || master.cli(&["HVALS", &format!("leasehold:{{{name}}}:alive:{name}")]);
    for look in 0..5 {
        let last = heard();
        eventually("it looks again", || heard() != last || waiter.has_ended());
        assert!(!waiter.has_ended(), "two hold it, after look {look}");
    }
    // The lock's value may bear the mark of a line by now.
    assert_eq!(master.cli(&["GET", name])[..36], before[..36]);
    assert_eq!(store.release(holder).await.unwrap(), Released::Released);
    let _ = waiter.guard();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_claim_that_was_released_and_holds_again_is_not_given_back_when_it_is_seen() {
    let deployment = Deployment::start();
    let store = store(&deployment).await;
    let claim = claim("a");
    let held = granted(&*store, &claim).await;
    assert_eq!(store.release(&held).await.unwrap(), Released::Released);
    let held = granted(&*store, &claim).await;
    let master = &deployment.servers[deployment.master()];
    stays_while_somebody_looks(store.clone(), master, &*store, &held).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quorum_that_wins_after_a_defeat_keeps_its_node_with_sentinels() {
    let deployment = Deployment::start();
    let there = store(&deployment).await;
    let others = [(); 2].map(|()| Arc::new(MemoryStore::new()));
    let nodes = vec![
        NodeSource::over("there", there.clone()),
        NodeSource::over("one", others[0].clone()),
        NodeSource::over("two", others[1].clone()),
    ];
    let quorum = QuorumStore::connect(nodes, Handle::current()).await.unwrap();
    let (mine, other) = (claim("a"), claim("a"));
    let theirs = [granted(&*others[0], &other).await, granted(&*others[1], &other).await];
    busy(&*quorum, &mine).await;
    let master = &deployment.servers[deployment.master()];
    eventually("the defeat is given back", || master.cli(&["GET", "a"]).is_empty());
    eventually("and forgotten", || quorum.remembered() == 0);
    for (node, held) in others.iter().zip(&theirs) {
        assert_eq!(node.release(held).await.unwrap(), Released::Released);
    }
    let held = granted(&*quorum, &mine).await;
    eventually("the node has it under the same id", || master.cli(&["GET", "a"]).starts_with(&value(&mine)));
    stays_while_somebody_looks(there, master, &*quorum, &held).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_on_the_move_that_had_to_wait_for_its_new_place_outlives_a_failover_at_the_old_one() {
    let deployment = Deployment::start();
    let old = store(&deployment).await;
    let new = Arc::new(MemoryStore::new());
    let ring = RingStore::new(vec![
        Node::new(old.clone()).named("old").removing(),
        Node::new(new.clone()).named("new").adding(),
        Node::new(Arc::new(MemoryStore::new())).named("third"),
    ])
    .unwrap();
    // A name that comes from the one and goes to the other: the third has nothing to do with it.
    let mut names = (0..).map(|number| claim(&format!("name-{number}")));
    let (mine, held) = loop {
        let mine = names.next().unwrap();
        let held = granted(&ring, &mine).await;
        let is_there = async |store: &dyn Store| {
            let page = store.inspect(&leasehold::Query::One(mine.name.clone())).await.unwrap();
            page.items[0].holder.is_some()
        };
        if is_there(&*old).await && is_there(&*new).await {
            break (mine, held);
        }
        ring.release(&held).await.unwrap();
    };
    assert_eq!(ring.release(&held).await.unwrap(), Released::Released);
    let name = std::str::from_utf8(mine.name.as_bytes()).unwrap();
    let theirs = granted(&*new, &claim(name)).await;
    // The old place is taken, found to be for nothing, and given back.
    let mine = claim(name);
    busy(&ring, &mine).await;
    assert_eq!(new.release(&theirs).await.unwrap(), Released::Released);
    let held = granted(&ring, &mine).await;

    // Another lock, which was given back, and of which the next master has not heard.
    let over = granted(&*old, &claim("over")).await;
    let left = deployment.servers[deployment.master()].cli(&["GET", "over"]);
    assert_eq!(old.release(&over).await.unwrap(), Released::Released);
    eventually("the replicas have the one and not the other", || {
        deployment.servers.iter().all(|server| {
            server.cli(&["GET", name]).starts_with(&value(&mine)) && server.cli(&["GET", "over"]).is_empty()
        })
    });
    let master = deployment.master();
    for (_, replica) in deployment.servers.iter().enumerate().filter(|(number, _)| *number != master) {
        replica.cli(&["CONFIG", "SET", "replica-read-only", "no"]);
        replica.cli(&["SET", "over", &left, "PX", "60000"]);
        replica.cli(&["CONFIG", "SET", "replica-read-only", "yes"]);
    }
    let next = &deployment.servers[deployment.fail_over()];
    eventually("what is over was looked for on the next master, and given back", || {
        next.cli(&["GET", "over"]).is_empty() && old.remembered() == 0
    });
    assert!(next.cli(&["GET", name]).starts_with(&value(&mine)), "what is held was given back");
    let renewed = ring.renew(std::slice::from_ref(&held)).await.pop().unwrap();
    assert!(matches!(renewed, Ok(Renewal::Renewed(_))), "{renewed:?}");
}
