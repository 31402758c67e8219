//! A ring with fixed nodes: placement, listing, node failures and configuration errors.

#![allow(
    clippy::disallowed_methods,
    clippy::unwrap_used,
    reason = "a test may panic, and measures with its own clock"
)]

use std::sync::Arc;
use std::time::Duration;

use leasehold::store::Store;
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{
    Acquired, Claim, ClaimId, ErrorKind, FencingToken, Held, Locks, Loss, Mutex, Name, Owner, Query,
    Released, Retry, Status, clock, connect,
};
use leasehold_chaos::servers::RedisServer;

use super::helpers;
use super::helpers::{migrating_names, names_at, url};
use crate::support::hooked::Hooked;
use crate::support::yielding::{Yielding, drop_after};

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

async fn is_held(locks: &Locks, name: &str) -> bool {
    locks.show(name).await.unwrap().holder.is_some()
}

/// Polls a condition for up to twenty seconds.
async fn until<F: Future<Output = bool>>(what: &str, mut holds: impl FnMut() -> F) {
    let deadline = clock::now().plus(ms(20_000));
    while !holds().await {
        assert!(clock::now() < deadline, "timed out waiting until {what}");
        clock::sleep(ms(5)).await;
    }
}

/// Three servers, with one client for each phase: before, while and after the third is added.
struct Migration {
    servers: [RedisServer; 3],
    phases: [Locks; 3],
    /// Names that migrate to the third server.
    names: Vec<String>,
}

impl Migration {
    async fn start() -> Self {
        Self::over([RedisServer::start(), RedisServer::start(), RedisServer::start()]).await
    }

    async fn over(servers: [RedisServer; 3]) -> Self {
        let [a, b, c] = [0, 1, 2].map(|at: usize| servers[at].url());
        let urls = helpers::phases(&a, &b, &c);
        let names = migrating_names(&[&a, &b], &[&a, &b, &c], 5);
        let mut phases = Vec::new();
        for url in &urls {
            phases.push(connect(url).await.unwrap());
        }
        Self { servers, phases: phases.try_into().unwrap(), names }
    }

    fn mutex(&self, phase: usize) -> Mutex {
        self.phases[phase].mutex(&self.names[0])
    }

    /// The old node of the first name.
    fn old(&self) -> &RedisServer {
        self.home(&self.names[0])
    }

    /// The old node of `name`.
    fn home(&self, name: &String) -> &RedisServer {
        let [a, b] = [self.servers[0].url(), self.servers[1].url()];
        let at_a = names_at(&[&a, &b], &a, 50).contains(name);
        &self.servers[usize::from(!at_a)]
    }
}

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
            again.mutex(format!("n{n:02}")).try_lock().await.unwrap().is_none(),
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
    let (good, bad) = (Arc::new(MemoryStore::new()), Arc::new(Hooked(helpers::Silent::default())));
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
async fn consecutive_configurations_exclude_each_other_and_tokens_grow() {
    let migration = Migration::start().await;
    let mut last = FencingToken::new(0);
    for (first, second) in [(0, 1), (1, 0), (1, 1), (1, 2), (2, 1)] {
        for _ in 0..3 {
            let guard = migration.mutex(first).lock().await.unwrap();
            assert!(migration.mutex(second).try_lock().await.unwrap().is_none(), "{first} excludes {second}");
            let next = migration.mutex(second);
            let waiter = tokio::spawn(async move { next.lock().await.unwrap() });
            assert!(guard.fencing_token() > last, "{} after {last}", guard.fencing_token());
            last = guard.fencing_token();
            assert_eq!(guard.unlock().await.unwrap(), Released::Released);
            let guard = waiter.await.unwrap();
            assert!(
                guard.fencing_token() > last,
                "{first} to {second}: {} after {last}",
                guard.fencing_token()
            );
            last = guard.fencing_token();
            assert_eq!(guard.unlock().await.unwrap(), Released::Released);
        }
    }
    // Skipping the intermediate configuration allows two holders.
    let _old = migration.mutex(0).lock().await.unwrap();
    assert!(migration.mutex(2).try_lock().await.unwrap().is_some());
}

#[tokio::test]
async fn waiter_at_the_new_node_keeps_the_old_one() {
    let migration = Migration::start().await;
    let holder = migration.mutex(2).lock().await.unwrap();
    let waiting = migration.mutex(1).ttl(ms(4000));
    let waiter = tokio::spawn(async move { waiting.lock().await.unwrap() });
    let name = &migration.names[0];
    until("the waiter holds the old node", || async { is_held(&migration.phases[0], name).await }).await;
    // Outlast the lease, to show that it is renewed.
    let until = clock::now().plus(ms(5000));
    while clock::now() < until {
        assert!(
            migration.mutex(0).try_lock().await.unwrap().is_none(),
            "granted to a client that cannot see the holder on the new node"
        );
        clock::sleep(ms(20)).await;
    }
    let view = migration.phases[1].show(name).await.unwrap();
    assert_eq!(view.waiters, 1);
    assert_eq!(holder.unlock().await.unwrap(), Released::Released);
    let guard = waiter.await.unwrap();
    assert_eq!(guard.status(), Status::Held);
    assert_eq!(
        migration.phases[1].show(name).await.unwrap().holder.unwrap().token,
        Some(guard.fencing_token())
    );
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    for phase in 0..3 {
        let view = migration.phases[phase].show(name).await.unwrap();
        assert!(view.holder.is_none() && view.waiters == 0, "{view:?}");
    }
}

#[tokio::test]
async fn wait_cancelled_at_the_new_node_releases_both() {
    let migration = Migration::start().await;
    let holder = migration.mutex(2).lock().await.unwrap();
    assert!(migration.mutex(1).try_lock().await.unwrap().is_none());
    assert!(migration.mutex(1).lock_for(ms(300)).await.unwrap().is_none());
    let name = &migration.names[0];
    let view = migration.phases[1].show(name).await.unwrap();
    assert_eq!(
        (view.waiters, view.holder.and_then(|holder| holder.token)),
        (0, Some(holder.fencing_token()))
    );
    let old = migration.mutex(0).try_lock().await.unwrap();
    assert!(old.is_some(), "the old node is free");
}

#[tokio::test]
async fn lock_lost_on_one_node_is_released_on_the_other() {
    for on_new_node in [true, false] {
        let migration = Migration::start().await;
        let guard = migration.mutex(1).ttl(ms(6000)).lock().await.unwrap();
        let server = if on_new_node { &migration.servers[2] } else { migration.old() };
        server.cli(&["FLUSHALL"]);
        let loss = clock::timeout_at(clock::now().plus(ms(20_000)), guard.lost()).await;
        assert_eq!(loss, Some(Loss::Removed), "lost on the new node: {on_new_node}");
        // Well before the lease would expire.
        let next =
            migration.mutex(1).ttl(ms(6000)).lock_for(ms(3000)).await.unwrap().expect("both nodes are free");
        assert!(next.fencing_token() > guard.fencing_token());
        assert_eq!(guard.unlock().await.unwrap(), Released::HeldByOther);
        assert_eq!(next.status(), Status::Held);
        assert_eq!(next.unlock().await.unwrap(), Released::Released);
    }
}

#[tokio::test]
async fn dead_new_node_leaves_nothing_on_the_old_one() {
    let mut migration = Migration::start().await;
    let name = migration.names[0].clone();
    let guard = migration.mutex(1).ttl(ms(1500)).lock().await.unwrap();
    migration.servers[2].kill9();
    assert_eq!(guard.lost().await, Loss::Expired);
    drop(guard);
    let error = migration.mutex(1).lock().await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains(&migration.servers[2].url()), "{error}");
    until("the old node is free", || async { !is_held(&migration.phases[0], &name).await }).await;
    let old = migration.mutex(0).lock().await.unwrap();
    assert_eq!(old.unlock().await.unwrap(), Released::Released);
}

#[tokio::test]
async fn tokens_grow_during_migration_despite_clock_skew() {
    let clocked = || RedisServer::builder().own_clock().start();
    let migration = Migration::over([clocked(), clocked(), clocked()]).await;
    for (old, new) in [(400_000, 0), (0, 400_000)] {
        for server in &migration.servers[..2] {
            server.set_clock_offset(old);
        }
        migration.servers[2].set_clock_offset(new);
        // Use a name without earlier tokens.
        let name = &migration.names[usize::from(old == 0) + 1];
        let mut last = FencingToken::new(0);
        for phase in [0, 1, 0, 1, 1, 2, 1, 2] {
            let guard = migration.phases[phase].mutex(name).lock().await.unwrap();
            let token = guard.fencing_token();
            assert!(token > last, "phase {phase}, clocks {old} and {new} us off: {token} after {last}");
            last = token;
            assert_eq!(guard.unlock().await.unwrap(), Released::Released);
        }
    }
}

#[tokio::test]
async fn tokens_grow_during_migration_when_last_tokens_are_ahead_of_the_clocks() {
    let migration = Migration::start().await;
    let fence = |name: &str| format!("leasehold:{{{name}}}:fence:{name}");
    let now = u64::try_from(clock::wall().as_micros()).unwrap();
    // Each node counts on from its last token, so the clocks play no part.
    for (at, (old, new)) in [(13, 12), (12, 13), (13, 0), (0, 13), (1800, 1200)].into_iter().enumerate() {
        let name = &migration.names[at];
        let home = migration.home(name);
        for (server, ahead) in [(home, old), (&migration.servers[2], new)] {
            server.cli(&["SET", &fence(name), &(now + ahead * 1_000_000).to_string()]);
        }
        let mut last = FencingToken::new(0);
        for phase in [1, 2, 1, 1, 0, 1, 2] {
            let guard = migration.phases[phase].mutex(name).lock().await.unwrap();
            let token = guard.fencing_token();
            assert!(token > last, "phase {phase}, {old} and {new} s ahead: {token} after {last}");
            last = token;
            if phase == 1 {
                let both = [home, &migration.servers[2]].map(|server| server.cli(&["GET", &fence(name)]));
                assert_eq!(both, [token.to_string(), token.to_string()], "both nodes store the token");
            }
            assert_eq!(guard.unlock().await.unwrap(), Released::Released);
        }
    }
}

#[tokio::test]
async fn block_of_tokens_is_reserved_on_both_nodes() {
    let stores: [Arc<MemoryStore>; 2] = Default::default();
    let claim = |id: u8| Claim::new(Name::new("a").unwrap(), ClaimId::from_bytes([id; 16]), ms(5000));
    let granted = |reply: Result<Acquired, _>| match reply {
        Ok(Acquired::Granted(grant)) => grant.token.get(),
        other => panic!("{other:?}"),
    };
    // The last tokens lie within each other's blocks, a minute ahead of the clock.
    let ahead = u64::try_from(clock::wall().as_micros()).unwrap() + 60_000_000;
    for (store, last) in stores.iter().zip([ahead, ahead + 5]) {
        let one = claim(1).with_ballot(FencingToken::new(last));
        assert_eq!(granted(store.acquire(&one).await), last);
        store.release(&Held::unanswered(&one)).await.unwrap();
    }
    let [old, new] = [0, 1].map(|at: usize| Node::new(stores[at].clone()).named(["old", "new"][at]));
    let ring = RingStore::new(vec![old.removing(), new.adding()]).unwrap();
    let block = claim(2).with_tokens(10);
    let first = granted(ring.acquire(&block).await);
    assert!(first > ahead + 5);
    assert_eq!(granted(ring.acquire(&block).await), first, "resubmitting returns the same token");
    ring.release(&Held::unanswered(&block)).await.unwrap();
    for store in &stores {
        assert!(granted(store.acquire(&claim(3)).await) >= first + 10, "a token of the block was reused");
    }
}

#[tokio::test]
async fn failure_in_the_second_round_releases_both_nodes() {
    for fails_at in [0, 1] {
        let stores: [Arc<MemoryStore>; 2] = Default::default();
        let [old, new] =
            [0, 1].map(|at: usize| Node::new(Yielding::over(&stores[at])).named(["old", "new"][at]));
        let ring = RingStore::new(vec![old.removing(), new.adding()]).unwrap();
        let claim = |id: u8| Claim::new(Name::new("a").unwrap(), ClaimId::from_bytes([id; 16]), ms(60_000));
        // A last token ahead of the old node's clock forces a second round.
        let ahead = u64::try_from(clock::wall().as_micros()).unwrap() + 600_000_000;
        let earlier = claim(1).with_ballot(FencingToken::new(ahead));
        assert!(matches!(stores[1].acquire(&earlier).await, Ok(Acquired::Granted(_))));
        stores[1].release(&Held::unanswered(&earlier)).await.unwrap();

        let mine = claim(2);
        let (reply, ()) = tokio::join!(ring.acquire(&mine), async {
            // Wait for the request just before the one that is to fail.
            let (node, calls) = if fails_at == 0 { (1, 2) } else { (0, 2) };
            while stores[node].calls(Verb::Acquire) < calls {
                tokio::task::yield_now().await;
            }
            stores[fails_at].inject(Verb::Acquire, [Fault::Refuse]);
        });
        assert_eq!(reply.unwrap_err().kind(), ErrorKind::Unavailable);
        for store in &stores {
            let next = store.acquire(&claim(3)).await;
            assert!(matches!(next, Ok(Acquired::Granted(_))), "node {fails_at} failed: {next:?}");
        }
    }
}

#[tokio::test]
async fn excessive_clock_skew_is_an_error_and_leaves_nothing() {
    let clocked = || RedisServer::builder().own_clock().start();
    let migration = Migration::over([clocked(), clocked(), clocked()]).await;
    for (at, old, new) in [(0, 0, 7_200_000_000), (1, 7_200_000_000, 0)] {
        migration.servers[0].set_clock_offset(old);
        migration.servers[1].set_clock_offset(old);
        migration.servers[2].set_clock_offset(new);
        let name = &migration.names[at];
        let mutex = migration.phases[1].mutex(name);
        let refused = clock::timeout_at(clock::now().plus(ms(20_000)), mutex.lock()).await;
        let error = refused.expect("the claim fails promptly").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        assert!(
            error.to_string().contains(&migration.servers[2].url()) && error.to_string().contains("clocks"),
            "{error}"
        );
        for phase in [0, 2] {
            let free = migration.phases[phase].mutex(name).try_lock().await.unwrap();
            assert!(free.is_some(), "free for phase {phase}");
        }
    }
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
        ("ring:?node=redis://user:hunter2@host:0x", ""),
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
async fn migrating_lock_cancelled_at_any_await_leaves_nothing() {
    let stores: [Arc<MemoryStore>; 2] = Default::default();
    let [old, new] = &stores;
    let node = |store: &Arc<MemoryStore>, name: &str| Node::new(Yielding::over(store)).named(name);
    let ring = RingStore::new(vec![node(old, "old").removing(), node(new, "new").adding()]).unwrap();
    let locks = Locks::over(Arc::new(ring)).unwrap();
    // Clients that each use only one node.
    let others = [old, new].map(|store| Locks::over(store.clone()).unwrap());
    // From here on, each node counts on from its last token.
    let ahead = u64::try_from(clock::wall().as_micros()).unwrap() + 600_000_000;
    let first = Claim::new(Name::new("a").unwrap(), ClaimId::from_bytes([1; 16]), ms(5000))
        .with_ballot(FencingToken::new(ahead));
    for store in [old, new] {
        assert!(matches!(store.acquire(&first).await, Ok(Acquired::Granted(_))));
        store.release(&Held::unanswered(&first)).await.unwrap();
    }
    for (busy, tokens_differ) in
        [(None, false), (None, true), (Some(0), false), (Some(1), false), (Some(1), true)]
    {
        let mut ended = 0;
        for polls in 0..120 {
            if tokens_differ {
                // A larger last token on the new node forces a second round.
                others[1].mutex("a").lock().await.unwrap().unlock().await.unwrap();
            }
            let blocker = match busy {
                Some(at) => Some(others[at].mutex("a").lock().await.unwrap()),
                None => None,
            };
            let mutex = locks.mutex("a").retry(Retry::constant(ms(1)));
            let work = async {
                let (guard, ()) = tokio::join!(mutex.lock(), async {
                    for _ in 0..polls / 2 {
                        tokio::task::yield_now().await;
                    }
                    drop(blocker);
                });
                assert_eq!(guard.unwrap().unlock().await.unwrap(), Released::Released);
            };
            ended += usize::from(drop_after(polls, work).await);
            let deadline = clock::now().plus(ms(20_000));
            loop {
                let mut left = Vec::new();
                for locks in &others {
                    let view = locks.show("a").await.unwrap();
                    left.push((view.holder.is_some(), view.waiters));
                }
                if left == [(false, 0); 2] {
                    break;
                }
                assert!(clock::now() < deadline, "{busy:?}, dropped after {polls} polls: {left:?}");
                clock::sleep(ms(2)).await;
            }
        }
        assert!((1..120).contains(&ended), "{ended} of 120 ran to completion");
    }
    locks.close().await;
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
        let notified = clock::timeout_at(clock::now().plus(ms(15_000)), changed).await;
        assert!(notified.is_some(), "no revalidation on {at}");
        assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    }
}
