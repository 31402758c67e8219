//! Locks that migrate between the nodes of a changing ring.

use std::sync::Arc;

use leasehold::store::{Acquired, Claim, ClaimId, Held, Name, Store};
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{
    ErrorKind, FencingToken, Locks, Loss, Mutex, NoneIfBusy, Released, Retry, Status, clock, connect,
};
use leasehold_chaos::WAIT_TIMEOUT;
use leasehold_chaos::servers::RedisServer;

use super::helpers::{migrating_names, names_at, phases};
use crate::support::faults::{HOUR, ms};
use crate::support::hooked::{Hooked, Hooks};
use crate::support::yielding::{Yielding, drop_after};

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
        let urls = phases(&a, &b, &c);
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
async fn consecutive_configurations_exclude_each_other_and_tokens_grow() {
    let migration = Migration::start().await;
    let mut last = FencingToken::new(0);
    for (first, second) in [(0, 1), (1, 0), (1, 1), (1, 2), (2, 1)] {
        for _ in 0..3 {
            let guard = migration.mutex(first).lock().await.unwrap();
            assert!(
                migration.mutex(second).try_lock().await.none_if_busy().unwrap().is_none(),
                "{first} excludes {second}"
            );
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
    assert!(migration.mutex(2).try_lock().await.none_if_busy().unwrap().is_some());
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
            migration.mutex(0).try_lock().await.none_if_busy().unwrap().is_none(),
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
    for phase in &migration.phases {
        let view = phase.show(name).await.unwrap();
        assert!(view.holder.is_none() && view.waiters == 0, "{view:?}");
    }
}

#[tokio::test]
async fn wait_cancelled_at_the_new_node_releases_both() {
    let migration = Migration::start().await;
    let holder = migration.mutex(2).lock().await.unwrap();
    assert!(migration.mutex(1).try_lock().await.none_if_busy().unwrap().is_none());
    assert!(migration.mutex(1).lock_for(ms(300)).await.none_if_busy().unwrap().is_none());
    let name = &migration.names[0];
    let view = migration.phases[1].show(name).await.unwrap();
    assert_eq!(
        (view.waiters, view.holder.and_then(|holder| holder.token)),
        (0, Some(holder.fencing_token()))
    );
    let old = migration.mutex(0).try_lock().await.none_if_busy().unwrap();
    assert!(old.is_some(), "the old node is free");
}

#[tokio::test]
async fn lock_lost_on_one_node_is_released_on_the_other() {
    for on_new_node in [true, false] {
        let migration = Migration::start().await;
        let guard = migration.mutex(1).ttl(ms(6000)).lock().await.unwrap();
        // A lock that is left on the other node outlasts the wait for it.
        guard.extend(HOUR).await.unwrap();
        let server = if on_new_node { &migration.servers[2] } else { migration.old() };
        server.cli(&["FLUSHALL"]);
        let loss = clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), guard.lost()).await;
        assert_eq!(loss, Some(Loss::Removed), "lost on the new node: {on_new_node}");
        let next =
            migration.mutex(1).ttl(ms(6000)).lock_for(WAIT_TIMEOUT).await.expect("both nodes are free");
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
async fn claim_is_not_granted_while_its_back_out_may_still_arrive() {
    let stores = [(); 2].map(|()| Arc::new(MemoryStore::new()));
    let [old, new] = [0, 1].map(|at: usize| Node::new(stores[at].clone()).named(["old", "new"][at]));
    let ring = RingStore::new(vec![old.removing(), new.adding()]).unwrap();
    let claim = |id: u8| Claim::new(Name::new("a").unwrap(), ClaimId::from_bytes([id; 16]), ms(60_000));
    // The new node is busy, and the release of the old one is delayed.
    assert!(matches!(stores[1].acquire(&claim(1)).await, Ok(Acquired::Granted(_))));
    stores[0].inject(Verb::Release, [Fault::Late]);
    assert_eq!(ring.acquire(&claim(2)).await.unwrap_err().kind(), ErrorKind::Unknown);
    stores[1].release(&Held::unanswered(&claim(1))).await.unwrap();

    assert_eq!(ring.acquire(&claim(2)).await.unwrap_err().kind(), ErrorKind::Unknown);
    ring.release(&Held::unanswered(&claim(2))).await.unwrap();
    assert!(matches!(ring.acquire(&claim(3)).await, Ok(Acquired::Granted(_))));
    stores[0].deliver_late();
    assert!(matches!(stores[0].acquire(&claim(4)).await, Ok(Acquired::Busy(_))));
}

#[tokio::test]
async fn waiter_continues_with_a_new_claim_after_an_unanswered_back_out() {
    let stores = [(); 2].map(|()| Arc::new(MemoryStore::new()));
    let [old, new] = [0, 1].map(|at: usize| Node::new(stores[at].clone()).named(["old", "new"][at]));
    let locks = Locks::over(Arc::new(RingStore::new(vec![old.removing(), new.adding()]).unwrap())).unwrap();
    stores[1].inject(Verb::Acquire, [Fault::Refuse]);
    stores[0].inject(Verb::Release, [Fault::Late]);
    let guard = locks.mutex("a").lock_for(ms(20_000)).await.unwrap();
    stores[0].deliver_late();
    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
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
        let result = clock::timeout_at(clock::now().plus(ms(20_000)), mutex.lock()).await;
        let error = result.expect("the claim fails promptly").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        assert!(
            error.to_string().contains(&migration.servers[2].url()) && error.to_string().contains("clocks"),
            "{error}"
        );
        for phase in [0, 2] {
            let free = migration.phases[phase].mutex(name).try_lock().await.none_if_busy().unwrap();
            assert!(free.is_some(), "free for phase {phase}");
        }
    }
}

/// Hides that the keeper should run the ring's calls, so that each of their steps takes one poll of the caller.
#[derive(Debug)]
struct PolledByCaller(RingStore);

impl Hooks for PolledByCaller {
    fn inner(&self) -> &dyn Store {
        &self.0
    }
}

#[tokio::test]
async fn migrating_lock_cancelled_at_any_await_leaves_nothing() {
    let stores: [Arc<MemoryStore>; 2] = Default::default();
    let [old, new] = &stores;
    let node = |store: &Arc<MemoryStore>, name: &str| Node::new(Yielding::over(store)).named(name);
    let ring = RingStore::new(vec![node(old, "old").removing(), node(new, "new").adding()]).unwrap();
    let locks = Locks::over(Arc::new(Hooked(PolledByCaller(ring)))).unwrap();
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
        // Another thread releases the blocker, so a busy machine needs more polls to see the work complete.
        for polls in (0..120).chain((7..24).map(|power| 1 << power)) {
            if polls >= 120 && ended > 0 {
                break;
            }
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
        assert!((1..120).contains(&ended), "{ended} ran to completion");
    }
    locks.close().await;
}
