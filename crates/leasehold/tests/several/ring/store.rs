//! A ring with fixed nodes: placement, listing, node failures and configuration errors.

use std::sync::Arc;

use leasehold::admin::Query;
use leasehold::store::Name;
use leasehold::stores::memory::{MemoryStore, Verb};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{ErrorKind, Locks, Loss, NoneIfBusy, Owner, Released, Status, clock, connect};
use leasehold_chaos::WAIT_TIMEOUT;
use leasehold_chaos::servers::RedisServer;

use super::helpers::{Silent, names_at, url};
use crate::support::faults::ms;
use crate::support::hooked::Hooked;

#[tokio::test]
async fn each_name_uses_one_node_and_listing_covers_all() {
    let servers = [RedisServer::start(), RedisServer::start(), RedisServer::start()];
    let urls: Vec<_> = servers.iter().map(RedisServer::url).collect();
    let locks = connect(&url(&urls)).await.unwrap();
    let again = connect(&url(&urls.iter().rev().cloned().collect::<Vec<_>>())).await.unwrap();
    let mut guards = Vec::new();
    for n in 0..40 {
        guards.push(locks.mutex(format!("n{n:02}")).ttl(ms(5000)).lock().await.unwrap());
        assert!(
            again.mutex(format!("n{n:02}")).try_lock().await.none_if_busy().unwrap().is_none(),
            "node order does not matter"
        );
    }
    // Redis lists a lock only after its first renewal.
    for changed in guards.iter().map(leasehold::Guard::changed) {
        changed.await;
    }
    let (mut seen, mut after) = (Vec::new(), None);
    loop {
        let page = locks.inspect(&prefix("n", after, 7)).await.unwrap();
        assert!(page.items.len() <= 7);
        seen.extend(page.items.iter().map(|view| view.name.to_string()));
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(seen, (0..40).map(|n| format!("n{n:02}")).collect::<Vec<_>>());
    let share = |server: &RedisServer| server.cli(&["KEYS", "n??"]).lines().count();
    let shares: Vec<_> = servers.iter().map(share).collect();
    assert_eq!(shares.iter().sum::<usize>(), 40, "{shares:?}");
    assert!(shares.iter().all(|share| (3..30).contains(share)), "{shares:?}");
    for guard in guards {
        assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    }
    let findings = locks.diagnose().await;
    for url in &urls {
        assert!(findings.iter().any(|finding| finding.check.contains(url.as_str())), "{url} is diagnosed");
    }
}

fn prefix(prefix: &str, after: Option<Name>, limit: usize) -> Query {
    Query::Prefix { prefix: prefix.into(), after, limit }
}

#[tokio::test]
async fn dead_node_affects_only_its_own_names() {
    let mut servers = [RedisServer::start(), RedisServer::start()];
    let urls: Vec<_> = servers.iter().map(RedisServer::url).collect();
    let locks = connect(&url(&urls)).await.unwrap();
    let [ours, theirs] = [0, 1].map(|at: usize| names_at(&[&urls[0], &urls[1]], &urls[at], 2));
    let held = locks.mutex(&ours[0]).lock().await.unwrap();
    servers[1].kill9();
    let error = locks.mutex(&theirs[0]).lock().await.unwrap_err();
    assert!(error.is_transient(), "{error:?}");
    assert!(error.to_string().contains(&urls[1]), "the error names the node: {error}");
    let other = locks.mutex(&ours[1]).lock().await.unwrap();
    assert_eq!((other.status(), held.status()), (Status::Held, Status::Held));
    assert_eq!(
        locks.inspect(&prefix("", None, 9)).await.unwrap_err().kind(),
        ErrorKind::Unavailable,
        "a partial listing is an error"
    );
    // Connecting fails too, and names the node.
    let error = connect(&url(&urls)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(
        error.to_string().contains(&urls[1]) && error.to_string().contains("all of its nodes"),
        "{error}"
    );
    servers[1].restart();
    let back = locks.mutex(&theirs[0]).lock().await.unwrap();
    assert_eq!(back.unlock().await.unwrap(), Released::Released);
}

#[tokio::test]
async fn silent_node_does_not_delay_renewals_on_others() {
    let (good, bad) = (Arc::new(MemoryStore::new()), Arc::new(Hooked(Silent::default())));
    let ring =
        RingStore::new(vec![Node::new(good.clone()).named("a"), Node::new(bad.clone()).named("b")]).unwrap();
    let [ours, theirs] = ["a", "b"].map(|node| names_at(&["a", "b"], node, 1).remove(0));
    let locks = Locks::over(Arc::new(ring)).unwrap();
    let [good_guard, bad_guard] = [&ours, &theirs].map(|name| locks.mutex(name).ttl(ms(3000)));
    let (good_guard, bad_guard) = (good_guard.lock().await.unwrap(), bad_guard.lock().await.unwrap());
    assert_eq!(bad_guard.lost().await, Loss::Expired);
    let renewals = good.calls(Verb::Renew);
    assert!(renewals > 0, "renewed while the other node was silent");
    assert_eq!(good_guard.status(), Status::Held);
    clock::sleep(ms(3600)).await;
    assert_ne!(good_guard.status(), Status::Lost);
    assert!(good.calls(Verb::Renew) > renewals);
}

#[tokio::test]
async fn deadlock_across_two_nodes_is_detected() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let urls: Vec<_> = servers.iter().map(RedisServer::url).collect();
    let [one, other] = [0, 1].map(|at: usize| names_at(&[&urls[0], &urls[1]], &urls[at], 1).remove(0));
    let both_hold = Arc::new(tokio::sync::Barrier::new(2));
    let unit = |label: &'static str, first: String, second: String| {
        let (url, both_hold) = (url(&urls), both_hold.clone());
        async move {
            let locks = connect(&url).await.unwrap();
            let owner = Owner::new(label);
            let mutex = |name| locks.mutex(name).owner(&owner).deadlock_after(ms(50));
            let held = mutex(first).lock().await.unwrap();
            both_hold.wait().await;
            (mutex(second).lock().await.map(drop), held)
        }
    };
    let (one, other) = tokio::join!(async { unit("left", one.clone(), other.clone()).await.0 }, async {
        unit("right", other.clone(), one.clone()).await.0
    });
    let failed: Vec<_> = [&one, &other].into_iter().filter_map(|end| end.as_ref().err()).collect();
    assert_eq!(failed.len(), 1, "exactly one owner is the victim: {failed:?}");
    assert_eq!(failed[0].kind(), ErrorKind::Deadlock);
}

#[tokio::test]
async fn invalid_ring_is_rejected_before_connecting() {
    for (url, part) in [
        ("ring:", "node"),
        ("ring:?", "needs a node"),
        ("ring:?node=memory:&node=memory:", "twice"),
        ("ring:?node=memory:&adding=memory:", "twice"),
        ("ring:?adding=memory:", "needs a node"),
        ("ring:?node=memory:&weight=3", "not a node"),
        ("ring:?node=nonsense:", "nonsense"),
        ("ring:?node=redis://user:hunter2@127.0.0.1:0x", ""),
    ] {
        let error = connect(url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{url}: {error}");
        assert!(error.to_string().contains(part), "{url}: {error}");
        assert!(!error.to_string().contains("hunter2"), "{error}");
    }
    let folder = tempfile::tempdir().unwrap();
    let error =
        connect(&format!("ring:?node=sqlite:{}", folder.path().join("l.db").display())).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
    assert!(connect("ring:?node=memory:").await.is_ok());
}

#[tokio::test]
async fn broken_connection_revalidates_the_locks_of_its_node() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let urls: Vec<_> = servers.iter().map(RedisServer::url).collect();
    let locks = connect(&url(&urls)).await.unwrap();
    for (server, at) in servers.iter().zip(&urls) {
        let name = names_at(&[&urls[0], &urls[1]], at, 1).remove(0);
        // Renewed once soon after the grant, and then every hour.
        let guard = locks.mutex(name).ttl(ms(36_000_000)).lock().await.unwrap();
        guard.changed().await;
        let changed = guard.changed();
        server.cli(&["CLIENT", "KILL", "TYPE", "normal"]);
        let notified = clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), changed).await;
        assert!(notified.is_some(), "no revalidation on {at}");
        assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    }
}
