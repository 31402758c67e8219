//! Opens the store of any [`Site`], for tests that call it without a client.

use std::sync::Arc;

use leasehold::Result;
use leasehold::store::Store;
use leasehold::stores::consul::{ConsulConfig, ConsulStore};
use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold::stores::kubernetes::{KubernetesConfig, KubernetesStore};
use leasehold::stores::postgres::{PostgresConfig, PostgresStore};
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{ClusterConfig, ClusterStore, RedisConfig, RedisStore};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};
use tokio::runtime::Handle;

use crate::support::redis::multi_thread;

/// Runs a scenario on a new store.
pub(crate) fn with_store(kind: Kind, scenario: impl AsyncFnOnce(&Arc<dyn Store>)) {
    let site = Site::start(kind);
    multi_thread(1).block_on(async { scenario(&open(&site).await.expect("the store opens")).await });
}

pub(crate) async fn open(site: &Site) -> Result<Arc<dyn Store>> {
    let runtime = Handle::current();
    Ok(match site {
        Site::Redis(Kind::Quorum, servers) => {
            let source = |server: &RedisServer| {
                let (url, runtime) = (server.url(), runtime.clone());
                NodeSource::new(server.url(), move || Box::pin(open_url(url.clone(), runtime.clone())))
            };
            QuorumStore::connect(servers.iter().map(source).collect(), runtime).await?
        }
        Site::Redis(kind @ (Kind::Ring | Kind::ChangingRing), servers) => {
            let mut nodes = Vec::new();
            for server in servers {
                let node = Node::new(open_url(server.url(), runtime.clone()).await?);
                nodes.push(match kind {
                    Kind::Ring => node,
                    _ if nodes.is_empty() => node.removing(),
                    _ => node.adding(),
                });
            }
            Arc::new(RingStore::new(nodes)?)
        }
        Site::Redis(..) | Site::Sentinel(_) | Site::Cluster(_) => open_url(site.url(), runtime).await?,
        _ => open_url(site.patient_url(), runtime).await?,
    })
}

/// Opens any store that is not made of others.
pub(crate) async fn open_url(url: String, runtime: Handle) -> Result<Arc<dyn Store>> {
    Ok(match url.split_once(':').unwrap_or_default() {
        ("memory", _) => Arc::new(leasehold::stores::memory::MemoryStore::new()),
        ("sqlite", path) => Arc::new(SqliteStore::open(path.as_ref(), &Options::default())?),
        ("redis+cluster", _) => ClusterStore::connect(ClusterConfig::from_url(&url)?, runtime).await?,
        ("postgres", _) => PostgresStore::connect(PostgresConfig::from_url(&url)?, runtime).await?,
        ("etcd", _) => EtcdStore::connect(EtcdConfig::from_url(&url)?, runtime).await?,
        ("consul", _) => ConsulStore::connect(ConsulConfig::from_url(&url)?, runtime).await?,
        ("kubernetes", _) => KubernetesStore::connect(KubernetesConfig::from_url(&url)?, runtime).await?,
        _ => RedisStore::connect(RedisConfig::from_url(&url)?, runtime).await?,
    })
}
