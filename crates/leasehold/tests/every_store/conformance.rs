//! The store contract, clause by clause, on every store. `scripts/test-servers` repeats it on other versions of the servers.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::any::Any;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::{FutureExt as _, LocalBoxFuture};
use leasehold::Result;
#[allow(clippy::wildcard_imports, reason = "every clause is used")]
use leasehold::store::conformance::*;
use leasehold::store::{Acquired, Claim, Store};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::etcd::{EtcdCluster, EtcdServer};
use leasehold_chaos::on_every_store;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site, shared};
use tokio::runtime::Handle;

use crate::stores::{open, open_url};
use crate::support::faults::HOUR;
use crate::support::hooked::{Hooked, Hooks};
use crate::support::redis::multi_thread;

on_every_store! {
    [
        one_holder same_claim_same_grant release_by_a_stranger_changes_nothing
        releasing_again_is_not_an_error an_unrenewed_claim_becomes_free
        renewing_after_a_loss_says_lost tokens_grow the_queue_is_served_in_order
        a_cancelled_acquire_leaves_nothing a_late_request_creates_nothing names_never_collide
        leases_are_bounded_and_counted_from_before a_dead_waiter_delays_nobody_for_long
        a_lock_is_revoked_from_one_grant_only a_hold_is_known_by_its_claim notes_are_not_locks
        modes_let_readers_share modes_count_permits modes_keep_holders_apart
        modes_expire_holders_separately modes_share_one_queue modes_do_not_starve_writers
        a_late_release_undoes_no_grant overlapping_calls_leave_nothing
        a_late_hand_off_changes_no_lease an_unpolled_waiter_loses_its_place jobs_can_be_kept
    ];
    via check;
    gate memory sqlite redis sentinel cluster quorum ring changing_ring postgres etcd consul kubernetes;
    also memory: at(Arc::new(()), |()| "memory:".into());
    also redis_8: at(Arc::new(RedisServer::builder().program("redis-8").start()), RedisServer::url);
    also redis_enforcing_slots: at(shared("slots", RedisServer::enforcing_slots), RedisServer::url);
    also redis_with_grace: redis_with_grace();
    also redis_cluster_plain: at(shared("plain", without_sharded_pubsub), Cluster::url);
    also postgres_behind_pgbouncer: at(shared("pooled", start_pgbouncer), |(pooler, _)| pooler.url() + PATIENT);
    also etcd_as_a_user: at(shared("users", start_etcd_with_users), |server| server.app_url() + PATIENT);
    also etcd_of_three: at(shared("three", EtcdCluster::start), |cluster| cluster.url() + PATIENT);
    also consul_of_renewed_claims: consul_with_shared_sessions();
    also quorum_of_four: quorum(4, 0);
    also quorum_of_five: quorum(5, 0);
    also quorum_with_a_dead_node: quorum(5, 1);
}

const PATIENT: &str = "?timeout=30s";

/// Yields a store, and its servers, which must stay alive.
struct Subject(LocalBoxFuture<'static, (Arc<dyn Store>, Arc<dyn Any>)>);

impl From<Kind> for Subject {
    fn from(kind: Kind) -> Self {
        let site = Site::shared(kind);
        Self(Box::pin(async { (open(&site).await.unwrap(), site as _) }))
    }
}

fn check(subject: impl Into<Subject>, clause: impl AsyncFnOnce(&dyn Store)) {
    let runtime = multi_thread(2);
    let (store, _servers) = runtime.block_on(subject.into().0);
    runtime.block_on(async move { clause(&*store).await }.boxed_local());
}

/// Without its queue, Redis keeps clause 22 only for a writer that polls: see `redis::modes::polling`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_without_its_queue_keeps_modes_apart() {
    let server = RedisServer::start();
    let store = open_url(format!("{}?line=no", server.url()), Handle::current()).await.unwrap();
    for clause in CLAUSES.iter().filter(|clause| (17..=20).contains(&clause.number)) {
        (clause.check)(&*store).await;
    }
}

fn at<T: Any>(servers: Arc<T>, url: fn(&T) -> String) -> Subject {
    Subject(Box::pin(
        async move { (open_url(url(&servers), Handle::current()).await.unwrap(), servers as _) },
    ))
}

fn redis_with_grace() -> Subject {
    let server = RedisServer::start();
    server.end_grace(HOUR);
    at(Arc::new(server), |server| server.url() + "?grace=60m")
}

/// Behaves like a Redis 6 cluster.
fn without_sharded_pubsub() -> Cluster {
    Cluster::without_replicas(&["--rename-command", "SSUBSCRIBE", ""])
}

fn start_pgbouncer() -> (PgBouncer, PostgresServer) {
    let server = PostgresServer::start();
    (PgBouncer::start(&server), server)
}

fn start_etcd_with_users() -> EtcdServer {
    let mut server = EtcdServer::start();
    server.enable_auth("app/");
    server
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

fn consul_with_shared_sessions() -> Subject {
    let plain = Subject::from(Kind::Consul).0;
    Subject(Box::pin(plain.map(|(store, agent)| (Arc::new(Hooked(Renewing(store))) as _, agent))))
}

/// A quorum of `nodes` servers, `dead` of which are killed after connecting.
fn quorum(nodes: usize, dead: usize) -> Subject {
    Subject(Box::pin(async move {
        let mut site = Site::Redis(Kind::Quorum, (0..nodes).map(|_| RedisServer::start()).collect());
        let store = open(&site).await.unwrap();
        if let Site::Redis(_, servers) = &mut site {
            servers[..dead].iter_mut().for_each(RedisServer::kill9);
        }
        (store, Arc::new(site) as _)
    }))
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
    let (list, _) = include_str!("conformance.rs").split_once("jobs_can_be_kept").unwrap();
    let tested = list.rsplit('[').next().unwrap().split_whitespace().count();
    assert_eq!(tested, CLAUSES.len(), "a clause has no test");
}

#[test]
fn no_store_is_forgotten() {
    let modules = include_str!("../../src/stores/mod.rs").lines();
    let stores = modules.filter_map(|line| line.strip_prefix("pub mod ")?.strip_suffix(';'));
    let is_listed = |store: &str| Kind::ALL.iter().any(|kind| format!("{kind:?}").to_lowercase() == store);
    assert_eq!(stores.filter(|store| !is_listed(store)).collect::<Vec<_>>(), ["memory"]);
}
