//! The store contract, clause by clause, on every store. `scripts/test-servers` repeats it on other versions of the servers.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use async_trait::async_trait;
use leasehold::store::Store;
use leasehold::store::conformance::CLAUSES;
use leasehold::stores::consul::{ConsulConfig, ConsulStore};
use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold::stores::kubernetes::{KubernetesConfig, KubernetesStore};
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::postgres::{PostgresConfig, PostgresStore};
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{ClusterConfig, ClusterStore, RedisConfig, RedisStore};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::{Acquired, Claim, Result};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::{EtcdCluster, EtcdServer};
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::servers::{RedisServer, default_program};
use tokio::runtime::Handle;

use crate::support::faults::HOUR;
use crate::support::hooked::{Hooked, Hooks};

/// One test per clause. `$make` yields the servers, which must stay alive, and the store.
macro_rules! suite {
    ($store:ident, $make:expr $(, #[$needs:meta])?) => {
        mod $store {
            use super::*;
            suite! { @each $make; [$($needs)?]
                one_holder same_claim_same_grant release_by_a_stranger_changes_nothing
                releasing_again_is_not_an_error an_unrenewed_claim_becomes_free
                renewing_after_a_loss_says_lost tokens_grow the_queue_is_served_in_order
                a_cancelled_acquire_leaves_nothing a_late_request_creates_nothing names_never_collide
                leases_are_bounded_and_counted_from_before a_dead_waiter_delays_nobody_for_long
                a_lock_is_revoked_from_one_grant_only a_hold_is_known_by_its_claim notes_are_not_locks
                modes_let_readers_share modes_count_permits modes_keep_holders_apart
                modes_expire_holders_separately modes_share_one_queue modes_do_not_starve_writers
                a_late_release_undoes_no_grant overlapping_calls_leave_nothing
                a_late_hand_off_changes_no_lease an_unpolled_waiter_loses_its_place
            }
        }
    };
    (@one $make:expr; [$($needs:meta)?] $clause:ident) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        $(#[$needs])?
        async fn $clause() {
            let (_server, store) = $make.await;
            leasehold::store::conformance::$clause(&*store).await;
        }
    };
    (@each $make:expr; $needs:tt $($clause:ident)*) => {
        $(suite!(@one $make; $needs $clause);)*
        suite!(@one $make; $needs jobs_can_be_kept);

        const _: () = assert!([$(stringify!($clause)),*].len() == CLAUSES.len(), "a clause has no test");
    };
}

suite!(memory, async { ((), Arc::new(MemoryStore::new())) });
suite!(sqlite, async { sqlite() });
suite!(redis, redis(&default_program()));
suite!(redis_8, redis("redis-8"));
suite!(redis_enforcing_slots, redis_enforcing_slots());
suite!(redis_with_grace, redis_with_grace());
suite!(redis_sentinel, redis_sentinel());
suite!(redis_cluster, redis_cluster(shared("cluster", Cluster::start)));
suite!(redis_cluster_plain, redis_cluster(shared("plain cluster", without_sharded_pubsub)));
suite!(postgres, postgres(shared("postgres", PostgresServer::start), PostgresServer::url));
suite!(postgres_behind_pgbouncer, postgres(shared("pgbouncer", start_pgbouncer), |(pooler, _)| pooler.url()));
suite!(etcd, etcd(shared("etcd", EtcdServer::start), EtcdServer::url));
suite!(etcd_as_a_user, etcd(shared("etcd with users", start_etcd_with_users), EtcdServer::app_url));
suite!(etcd_of_three, etcd(shared("etcd cluster", EtcdCluster::start), EtcdCluster::url));
suite!(consul, consul());
suite!(consul_of_renewed_claims, consul_with_shared_sessions());
suite!(kubernetes, kubernetes(), #[ignore = "needs kubernetes"]);
suite!(quorum, quorum(5, 0));
suite!(quorum_with_a_dead_node, quorum(5, 1));
suite!(quorum_of_four, quorum(4, 0));
suite!(ring, ring(&[|node| node, |node| node, |node| node]));
suite!(ring_that_changes, ring(&[Node::removing, Node::adding]));

/// Without its queue, Redis keeps clause 22 only for a writer that polls: see `redis::modes::polling`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_without_its_queue_keeps_modes_apart() {
    let server = RedisServer::start();
    let store = connect_redis(format!("{}?line=no", server.url()), Handle::current()).await.unwrap();
    for clause in CLAUSES.iter().filter(|clause| (17..=20).contains(&clause.number)) {
        (clause.check)(&*store).await;
    }
}

/// Shares servers, which can take seconds to start, between concurrent tests. The last user stops them.
pub(crate) fn shared<T: Any + Send + Sync>(name: &'static str, start: impl FnOnce() -> T) -> Arc<T> {
    type Running = BTreeMap<(TypeId, &'static str), Weak<dyn Any + Send + Sync>>;
    static RUNNING: Mutex<Running> = Mutex::new(BTreeMap::new());
    let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let key = (TypeId::of::<T>(), name);
    let servers = running.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(start()));
    running.insert(key, Arc::downgrade(&servers));
    servers.downcast().unwrap()
}

fn sqlite() -> (tempfile::TempDir, Arc<dyn Store>) {
    let dir = tempfile::tempdir().unwrap();
    let store = SqliteStore::open(&dir.path().join("locks.db"), &Options::default()).unwrap();
    (dir, Arc::new(store))
}

async fn connect_redis(url: String, runtime: Handle) -> Result<Arc<dyn Store>> {
    Ok(RedisStore::connect(RedisConfig::from_url(&url)?, runtime).await?)
}

async fn redis(program: &str) -> (RedisServer, Arc<dyn Store>) {
    let server = RedisServer::builder().program(program).start();
    let store = connect_redis(server.url(), Handle::current()).await.unwrap();
    (server, store)
}

async fn redis_enforcing_slots() -> (Arc<RedisServer>, Arc<dyn Store>) {
    let server = shared("slots", RedisServer::enforcing_slots);
    let store = connect_redis(server.url(), Handle::current()).await.unwrap();
    (server, store)
}

async fn redis_with_grace() -> (RedisServer, Arc<dyn Store>) {
    let server = RedisServer::start();
    server.end_grace(HOUR);
    let store = connect_redis(format!("{}?grace=60m", server.url()), Handle::current()).await.unwrap();
    (server, store)
}

async fn redis_sentinel() -> (Arc<Deployment>, Arc<dyn Store>) {
    let deployment = shared("sentinel", Deployment::start);
    let store = connect_redis(deployment.url(), Handle::current()).await.unwrap();
    (deployment, store)
}

async fn redis_cluster(cluster: Arc<Cluster>) -> (Arc<Cluster>, Arc<dyn Store>) {
    let config = ClusterConfig::from_url(&cluster.url()).unwrap();
    (cluster, ClusterStore::connect(config, Handle::current()).await.unwrap())
}

/// Behaves like a Redis 6 cluster.
fn without_sharded_pubsub() -> Cluster {
    Cluster::without_replicas(&["--rename-command", "SSUBSCRIBE", ""])
}

async fn postgres<T>(servers: Arc<T>, url: fn(&T) -> String) -> (Arc<T>, Arc<dyn Store>) {
    let config = PostgresConfig::from_url(&format!("{}?timeout=30s", url(&servers))).unwrap();
    (servers, PostgresStore::connect(config, Handle::current()).await.unwrap())
}

fn start_pgbouncer() -> (PgBouncer, PostgresServer) {
    let server = PostgresServer::start();
    (PgBouncer::start(&server), server)
}

async fn etcd<T>(servers: Arc<T>, url: fn(&T) -> String) -> (Arc<T>, Arc<dyn Store>) {
    let config = EtcdConfig::from_url(&format!("{}?timeout=30s", url(&servers))).unwrap();
    (servers, EtcdStore::connect(config, Handle::current()).await.unwrap())
}

fn start_etcd_with_users() -> EtcdServer {
    let mut server = EtcdServer::start();
    server.enable_auth("app/");
    server
}

/// Without a lock-delay, because waiting for Consul's leases is slow enough.
async fn consul() -> (Arc<ConsulAgent>, Arc<dyn Store>) {
    let agent = shared("consul", ConsulAgent::start);
    let config = ConsulConfig::from_url(&format!("{}?lock_delay=0s&timeout=30s", agent.url())).unwrap();
    (agent, ConsulStore::connect(config, Handle::current()).await.unwrap())
}

/// Marks every claim as renewed, which lets the store put it on a shared session.
#[derive(Debug)]
struct Renewing(Arc<dyn Store>);

#[async_trait]
impl Hooks for Renewing {
    fn inner(&self) -> &dyn Store {
        &*self.0
    }
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.0.acquire(&claim.clone().with_renewals(true)).await
    }
}

async fn consul_with_shared_sessions() -> (Arc<ConsulAgent>, Arc<dyn Store>) {
    let (agent, store) = consul().await;
    (agent, Arc::new(Hooked(Renewing(store))))
}

async fn kubernetes() -> (Arc<ApiServer>, Arc<dyn Store>) {
    let server = shared("kubernetes", ApiServer::start);
    let config = KubernetesConfig::from_url(&server.url()).unwrap();
    (server, KubernetesStore::connect(config, Handle::current()).await.unwrap())
}

/// A quorum of `nodes` servers, `dead` of which are killed after connecting.
async fn quorum(nodes: usize, dead: usize) -> (Arc<[RedisServer; 5]>, Arc<dyn Store>) {
    let mut doomed: Vec<_> = (0..dead).map(|_| RedisServer::start()).collect();
    let servers = shared("quorum", || [(); 5].map(|()| RedisServer::start()));
    let node = |server: &RedisServer| {
        let (url, runtime) = (server.url(), Handle::current());
        NodeSource::new(server.url(), move || Box::pin(connect_redis(url.clone(), runtime.clone())))
    };
    let sources = doomed.iter().chain(&servers[dead..nodes]).map(node).collect();
    let store = QuorumStore::connect(sources, Handle::current()).await.unwrap();
    doomed.iter_mut().for_each(RedisServer::kill9);
    (servers, store)
}

/// A ring with one Redis server per role.
async fn ring(roles: &[fn(Node) -> Node]) -> (Vec<RedisServer>, Arc<dyn Store>) {
    let (mut servers, mut nodes) = (Vec::new(), Vec::new());
    for role in roles {
        let (server, store) = redis(&default_program()).await;
        servers.push(server);
        nodes.push(role(Node::new(store)));
    }
    (servers, Arc::new(RingStore::new(nodes).unwrap()))
}

#[test]
fn every_clause_of_the_contract_has_a_check() {
    let contract = include_str!("../../src/store/contract.md");
    let written: Vec<u8> =
        contract.lines().filter_map(|line| line.split_once(". ")?.0.parse().ok()).collect();
    // The tests in `recovery` check clauses 27 and 30, and the modules `grace` of the stores 28 and 29.
    let checked: Vec<u8> = CLAUSES.iter().map(|clause| clause.number).chain(27..=30).collect();
    assert_eq!(written, checked);
    assert!(checked.iter().zip(1..).all(|(number, expected)| *number == expected), "{checked:?}");
}

#[test]
fn no_store_is_forgotten() {
    let stores = include_str!("../../src/stores/mod.rs");
    let suites = include_str!("conformance.rs");
    let mut seen = 0;
    for store in stores.lines().filter_map(|line| line.strip_prefix("pub mod ")?.strip_suffix(';')) {
        seen += 1;
        assert!(suites.contains(&format!("\nsuite!({store}, ")), "the contract is not run on {store}");
        let has_connections = !["memory", "sqlite"].contains(&store);
        let is_tested =
            include_str!("recovery/mod.rs").contains(&format!("\nsuite!({store}: silence files outages)"));
        assert_eq!(is_tested, has_connections, "recovery on {store}");
    }
    assert!(seen >= 1);
}
