//! Readers and permit holders of a name that migrates between two nodes.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::admin::{LockView, Page, Query};
use leasehold::store::{Acquired, Claim, ClaimId, Held, Name, Renewal, Revoked, Store};
use leasehold::stores::memory::{MemoryStore, Verb};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::{ErrorKind, FencingToken, Locks, Mode, NoneIfBusy, Released, Result, clock, connect};
use leasehold_chaos::servers::RedisServer;

use crate::support::faults::ms;
use crate::support::hooked::{Hooked, Hooks};
use crate::support::store_calls::{busy, hold, queued, release, renew, view};

const PERMIT: Mode = Mode::Permit { count: 1, of: 3 };

fn name() -> Name {
    Name::new("a").unwrap()
}

fn claim(mode: Mode) -> Claim {
    Claim::new(name(), clock::claim_id(), ms(600_000)).with_mode(mode)
}

/// A process in the transition. Those before and after it use one of the nodes directly.
fn changing(nodes: &[Arc<impl Store>; 2]) -> Arc<RingStore> {
    let [old, new] = [0, 1].map(|at: usize| Node::new(nodes[at].clone()).named(["old", "new"][at]));
    Arc::new(RingStore::new(vec![old.removing(), new.adding()]).unwrap())
}

async fn changing_redis(servers: &[RedisServer; 2]) -> Locks {
    let [old, new] = servers.each_ref().map(|server| format!("{}%3Ftimeout=30s", server.url()));
    connect(&format!("ring:?removing={old}&adding={new}")).await.unwrap()
}

fn ids(view: &LockView) -> Vec<ClaimId> {
    view.holders().map(|holder| holder.id.unwrap()).collect()
}

#[tokio::test]
async fn adjacent_stages_share_a_limit_and_each_holder_is_listed_once() {
    for side in [0, 1] {
        let nodes: [Arc<MemoryStore>; 2] = Default::default();
        let (ring, single) = (changing(&nodes), &nodes[side]);
        let first = hold(&ring, &claim(PERMIT)).await;
        let all = [first.id, hold(single, &claim(PERMIT)).await.id, hold(&ring, &claim(PERMIT)).await.id];
        for mode in [PERMIT, Mode::Shared, Mode::Exclusive] {
            assert_eq!(busy(&ring, &claim(mode)).await.mode, PERMIT);
            busy(single, &claim(mode)).await;
        }
        let listing = Query::Prefix { prefix: Vec::new(), after: None, limit: 10 };
        assert_eq!(ring.inspect(&listing).await.unwrap().items.iter().map(ids).collect::<Vec<_>>(), [all]);

        let waiter = claim(PERMIT).with_queue(true);
        queued(&ring, &waiter).await;
        let seen = view(&ring, &name()).await;
        assert_eq!((ids(&seen), seen.waiters), (all.to_vec(), 1));
        release(&ring, &first).await;
        hold(&ring, &waiter).await;
        assert_eq!(ids(&view(&ring, &name()).await), [all[1], all[2], waiter.id]);
    }
}

/// Deadlock detection would otherwise take the permit claim to be stuck behind the writer.
#[tokio::test]
async fn waiter_at_the_new_node_is_listed_ahead_of_those_at_the_old_one() {
    let nodes: [Arc<MemoryStore>; 2] = Default::default();
    let ring = changing(&nodes);
    hold(&ring, &claim(PERMIT)).await;
    let rest = hold(&nodes[1], &claim(Mode::Permit { count: 2, of: 3 })).await;
    let [permit, writer] = [PERMIT, Mode::Exclusive].map(|mode| claim(mode).with_queue(true));
    queued(&ring, &permit).await;
    queued(&ring, &writer).await;
    let queue = view(&ring, &name()).await.queue;
    assert_eq!(queue.iter().map(|waiter| waiter.id).collect::<Vec<_>>(), [permit.id, writer.id]);
    release(&nodes[1], &rest).await;
    hold(&ring, &permit).await;
}

#[tokio::test]
async fn permit_lost_on_one_node_is_released_on_the_other_and_the_rest_live() {
    for side in [0, 1] {
        let nodes: [Arc<MemoryStore>; 2] = Default::default();
        let ring = changing(&nodes);
        let (kept, lost) = (hold(&ring, &claim(PERMIT)).await, hold(&ring, &claim(PERMIT)).await);
        release(&nodes[side], &lost).await;
        assert_eq!(renew(&ring, &lost).await, Renewal::Lost);
        assert_eq!(ids(&view(&ring, &name()).await), [kept.id]);
        let other_process = changing(&nodes);
        assert_ne!(renew(&other_process, &kept).await, Renewal::Lost);
        release(&other_process, &kept).await;
    }
}

#[tokio::test]
async fn revoker_replaces_one_holder_of_any_stage_on_both_nodes() {
    for side in [None, Some(0), Some(1)] {
        let nodes: [Arc<MemoryStore>; 2] = Default::default();
        let ring = changing(&nodes);
        let kept = hold(&ring, &claim(PERMIT)).await;
        let target = match side {
            Some(side) => hold(&nodes[side], &claim(PERMIT)).await,
            None => hold(&ring, &claim(PERMIT)).await,
        };
        let by = claim(PERMIT);
        // The second call is a retry after a lost reply.
        for _ in 0..2 {
            assert!(matches!(ring.revoke(&target, &by).await, Ok(Revoked::Revoked(_))));
        }
        assert_eq!(ring.revoke(&target, &claim(PERMIT)).await.unwrap(), Revoked::HeldByOther);
        for node in &nodes {
            assert_eq!(ids(&view(node, &name()).await), [kept.id, by.id], "{side:?}");
        }
    }
}

/// A node that reorders requests, and can let another reader come and go before each claim.
#[derive(Debug, Default)]
struct Crowded {
    memory: Arc<MemoryStore>,
    has_own_readers: bool,
    latency: Duration,
    reads: AtomicU32,
}

#[async_trait::async_trait]
impl Hooks for Crowded {
    fn inner(&self) -> &dyn Store {
        &*self.memory
    }
    async fn acquire(&self, ours: &Claim) -> Result<Acquired> {
        for _ in 0..=clock::claim_id().as_bytes()[0] % 4 {
            tokio::task::yield_now().await;
        }
        clock::sleep(self.latency).await;
        if self.has_own_readers {
            release(&self.memory, &hold(&self.memory, &claim(Mode::Shared)).await).await;
        }
        self.memory.acquire(ours).await
    }
    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.reads.fetch_add(1, SeqCst);
        let page = self.memory.inspect(query).await;
        tokio::task::yield_now().await;
        page
    }
}

#[tokio::test]
async fn concurrent_readers_agree_on_distinct_tokens_in_few_rounds() {
    const READERS: usize = 200;
    let wall = || u64::try_from(clock::wall().as_micros()).unwrap();
    for (processes, side, ahead) in [(1, 0, 0), (1, 1, 0), (8, 0, 0), (8, 1, 0), (8, 0, 600_000_000)] {
        let nodes =
            [0, 1].map(|at| Arc::new(Hooked(Crowded { has_own_readers: at == side, ..Crowded::default() })));
        let earlier = claim(Mode::Shared).with_ballot(FencingToken::new(wall() + ahead));
        release(&nodes[1], &hold(&nodes[1], &earlier).await).await;
        let rings: Vec<_> = (0..processes).map(|_| changing(&nodes)).collect();
        let readers = rings.iter().cycle().take(READERS);
        let held = join_all(readers.map(|ring| async move { hold(ring, &claim(Mode::Shared)).await })).await;

        let quiet = &nodes[1 - side];
        let (rounds, reads) = (quiet.memory.calls(Verb::Acquire), quiet.reads.load(SeqCst));
        println!("{processes} processes: {rounds} rounds, {reads} reads");
        assert!(rounds < 1000 && reads < 75 * processes, "{rounds} rounds, {reads} reads");
        let tokens: HashSet<_> = held.iter().map(|held| held.token.unwrap().get()).collect();
        assert_eq!(tokens.len(), READERS);
        assert!(tokens.iter().all(|token| *token < wall() + ahead + 5_000_000), "tokens ran away");
        for node in &nodes {
            assert_all_held(node, &held).await;
        }
    }
}

/// Each read lists the whole group, so one per reader would overload the nodes.
#[tokio::test]
async fn readers_whose_turn_does_not_come_in_time_are_refused_instead_of_competing() {
    const READERS: usize = 400;
    const TTL: Duration = Duration::from_secs(12);
    let crowded = |at| Crowded { has_own_readers: at == 1, latency: ms(10), ..Crowded::default() };
    let nodes = [0, 1].map(|at| Arc::new(Hooked(crowded(at))));
    let ring = changing(&nodes);
    let replies = join_all((0..READERS).map(async |_| {
        let mut claim = claim(Mode::Shared);
        claim.ttl = TTL;
        match ring.acquire(&claim).await {
            Ok(Acquired::Granted(_)) => return Some(claim.id),
            Ok(other) => panic!("{other:?}"),
            Err(error) => assert!(error.to_string().contains("too many claims"), "{error}"),
        }
        None
    }));
    let granted: HashSet<_> = replies.await.into_iter().flatten().collect();
    let reads = nodes[0].reads.load(SeqCst);
    assert!((1..READERS).contains(&granted.len()) && reads < 50, "{} grants, {reads} reads", granted.len());
    for node in &nodes {
        assert!(
            ids(&view(node, &name()).await).iter().all(|id| granted.contains(id)),
            "a refused claim holds"
        );
    }
}

/// A renewal compares the token.
async fn assert_all_held(node: &Arc<impl Store>, held: &[Held]) {
    for held in held {
        assert_ne!(renew(node, held).await, Renewal::Lost);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_keeps_the_limit_and_distinct_tokens_under_contention_and_clock_skew() {
    let servers = [(); 2].map(|()| RedisServer::builder().own_clock().start());
    for (side, mode, limit) in [(0, PERMIT, 3), (1, PERMIT, 3), (0, Mode::Shared, 16), (1, Mode::Shared, 16)]
    {
        servers[side].set_clock_offset(60_000_000);
        servers[1 - side].set_clock_offset(0);
        let mut processes = vec![connect(&format!("{}?timeout=30s", servers[side].url())).await.unwrap()];
        for _ in 0..3 {
            processes.push(changing_redis(&servers).await);
        }
        let inside = Arc::new(AtomicU32::new(0));
        let workers = processes.iter().cycle().take(16).map(|locks| {
            let (mutex, inside) = (locks.mutex(format!("{side}-{limit}")).mode(mode), inside.clone());
            tokio::spawn(async move {
                let mut tokens = Vec::new();
                for _ in 0..10 {
                    let guard = mutex.lock_for(ms(60_000)).await.unwrap();
                    assert!(inside.fetch_add(1, SeqCst) < limit);
                    guard.ttl().await.unwrap();
                    tokens.push(guard.fencing_token());
                    inside.fetch_sub(1, SeqCst);
                    assert_eq!(guard.unlock().await.unwrap(), Released::Released);
                }
                assert!(tokens.is_sorted());
                tokens
            })
        });
        let tokens: HashSet<_> = join_all(workers).await.into_iter().flat_map(Result::unwrap).collect();
        assert_eq!(tokens.len(), 160);
    }
}

#[tokio::test]
async fn redis_with_excessive_clock_skew_rejects_a_reader_and_keeps_nothing() {
    let servers = [(); 2].map(|()| RedisServer::builder().own_clock().start());
    let locks = changing_redis(&servers).await;
    for (side, name) in [(0, "a"), (1, "b")] {
        servers[side].set_clock_offset(7_200_000_000);
        servers[1 - side].set_clock_offset(0);
        let error = locks.rw_lock(name).try_read().await.none_if_busy().unwrap_err();
        assert!(error.kind() == ErrorKind::Rejected && error.to_string().contains("clocks"), "{error}");
        assert_eq!(locks.show(name).await.unwrap().holder, None);
    }
}
