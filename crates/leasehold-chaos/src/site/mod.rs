//! The servers of any store, for tests that apply to all of them.

mod list;
mod server;

use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tempfile::TempDir;

pub use self::list::Kind;
pub use self::server::Server;
use crate::cluster::Cluster;
use crate::consul::ConsulAgent;
use crate::etcd::EtcdServer;
use crate::kubernetes::ApiServer;
use crate::postgres::PostgresServer;
use crate::rented;
use crate::sentinel::{Deployment, Layout};
use crate::servers::RedisServer;

/// A running store. Its servers are killed on drop.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a test has only one")]
pub enum Site {
    /// A directory for the file `locks.db`.
    Sqlite(TempDir),
    /// Independent Redis servers: a single one, which may be [rented], a quorum or a ring.
    Redis(Kind, Vec<RedisServer>),
    /// A master, its replicas and its sentinels.
    Sentinel(Deployment),
    /// Three masters, and any replicas.
    Cluster(Cluster),
    /// One server.
    Postgres(PostgresServer),
    /// One member.
    Etcd(EtcdServer),
    /// One server, which is also the clients' agent.
    Consul(ConsulAgent),
    /// One API server.
    Kubernetes(ApiServer),
}

impl Site {
    /// Starts a store. Sentinel and Cluster do not fail over when a busy machine stalls a master.
    #[must_use]
    pub fn start(kind: Kind) -> Self {
        match kind {
            Kind::Sqlite => Self::Sqlite(TempDir::new().expect("a temporary directory")),
            Kind::Cluster => Self::Cluster(Cluster::start().without_failover()),
            Kind::Postgres => Self::Postgres(PostgresServer::start()),
            Kind::Etcd => Self::Etcd(EtcdServer::start()),
            Kind::Consul => Self::Consul(ConsulAgent::start()),
            Kind::Kubernetes => Self::Kubernetes(ApiServer::start()),
            Kind::Redis | Kind::Rented | Kind::Sentinel | Kind::Quorum | Kind::Ring | Kind::ChangingRing => {
                Self::with_redis_arguments(kind, &[])
            }
        }
    }

    /// Like [`start`](Self::start), with these arguments for any Redis servers. A cluster has no replicas.
    #[must_use]
    pub fn with_redis_arguments(kind: Kind, arguments: &[&str]) -> Self {
        let node = RedisServer::builder().args(arguments.to_vec());
        let nodes = |count| Self::Redis(kind, (0..count).map(|_| node.clone().start()).collect());
        match kind {
            Kind::Redis => nodes(1),
            Kind::Rented => Self::Redis(
                kind,
                vec![RedisServer::builder().rented(rented::PREFIX).args(arguments.to_vec()).start()],
            ),
            Kind::ChangingRing => nodes(2),
            Kind::Quorum | Kind::Ring => nodes(3),
            Kind::Sentinel => {
                Self::Sentinel(Layout::default().args(arguments.to_vec()).start().without_failover())
            }
            Kind::Cluster => {
                // As an argument, the timeout outlasts a restart.
                let arguments = [arguments, &["--cluster-node-timeout", "60000"]].concat();
                Self::Cluster(Cluster::without_replicas(&arguments).without_failover())
            }
            _ => Self::start(kind),
        }
    }

    /// Like [`start`](Self::start), but a rented server evicts nothing. Otherwise it refuses slots and `acquire`.
    #[must_use]
    pub fn without_eviction(kind: Kind) -> Self {
        match kind {
            Kind::Rented => Self::with_redis_arguments(kind, &["--maxmemory-policy", "noeviction"]),
            _ => Self::start(kind),
        }
    }

    /// Starts a store that keeps its data when its servers are killed.
    #[must_use]
    pub fn durable(kind: Kind) -> Self {
        match kind {
            Kind::Consul => Self::Consul(ConsulAgent::builder().persistent().start()),
            _ => Self::with_redis_arguments(kind, &["--appendonly", "yes", "--appendfsync", "always"]),
        }
    }

    /// A store that the concurrent tests of this process [share](shared).
    pub fn shared(kind: Kind) -> Arc<Self> {
        shared(&format!("{kind:?}"), || Self::start(kind))
    }

    /// The store's URL.
    pub fn url(&self) -> String {
        self.url_with("")
    }

    /// A URL whose requests do not time out on a busy machine. On Consul, it also turns off the lock-delay.
    pub fn patient_url(&self) -> String {
        self.url_with(if let Self::Consul(_) = self { "lock_delay=0s&timeout=30s" } else { "timeout=30s" })
    }

    /// The URL with these options, such as `a=1&b=2`, for each server. SQLite has no server, and gets none.
    pub fn url_with(&self, options: &str) -> String {
        let with_options = |url: String| match options {
            "" => url,
            _ if url.contains('?') => format!("{url}&{options}"),
            _ => format!("{url}?{options}"),
        };
        match self {
            Self::Sqlite(folder) => format!("sqlite:{}", folder.path().join("locks.db").display()),
            Self::Redis(kind, nodes) => kind.url_of(nodes.iter().map(|node| with_options(node.url()))),
            Self::Sentinel(deployment) => with_options(deployment.url()),
            Self::Cluster(cluster) => with_options(cluster.url()),
            Self::Postgres(server) => with_options(server.url()),
            Self::Etcd(server) => with_options(server.url()),
            Self::Consul(agent) => with_options(agent.url()),
            Self::Kubernetes(server) if options.is_empty() => server.url(),
            Self::Kubernetes(server) => server.url().replace("timeout=30s", options),
        }
    }

    /// The Redis servers that have data. Other stores have none.
    pub fn redis_servers(&self) -> &[RedisServer] {
        match self {
            Self::Redis(_, nodes) => nodes,
            Self::Sentinel(deployment) => &deployment.servers,
            Self::Cluster(cluster) => &cluster.nodes,
            _ => &[],
        }
    }

    /// The ports of the servers, without the sentinels.
    pub fn ports(&self) -> Vec<u16> {
        match self {
            Self::Postgres(server) => vec![server.port()],
            Self::Etcd(server) => vec![server.port()],
            Self::Consul(agent) => vec![agent.port()],
            Self::Kubernetes(server) => vec![server.port()],
            _ => self.redis_servers().iter().map(RedisServer::port).collect(),
        }
    }

    /// Calls `action` for each server except the sentinels, as in `site.each(Server::pause)`.
    pub fn each(&mut self, action: fn(&mut (dyn Server + 'static))) {
        match self {
            Self::Sqlite(_) => {}
            Self::Redis(_, nodes)
            | Self::Sentinel(Deployment { servers: nodes, .. })
            | Self::Cluster(Cluster { nodes, .. }) => nodes.iter_mut().for_each(|node| action(node)),
            Self::Postgres(server) => action(server),
            Self::Etcd(server) => action(server),
            Self::Consul(agent) => action(agent),
            Self::Kubernetes(server) => action(server),
        }
    }

    /// Starts the servers again after they were killed or stopped, and waits until the store serves.
    pub fn restart(&mut self) {
        if let Self::Consul(agent) = self {
            return agent.restart();
        }
        self.each(Server::restart);
        match self {
            Self::Cluster(cluster) => cluster.wait_until_ok(),
            Self::Etcd(server) => server.wait_until_healthy(),
            _ => {}
        }
    }
}

impl Kind {
    /// The URL of a quorum or ring of these nodes, or else that of the only node. A changing ring moves all locks
    /// from its first node to the others.
    pub fn url_of(self, nodes: impl IntoIterator<Item = String>) -> String {
        let (scheme, role) = match self {
            Self::Quorum => ("quorum:?node=", "&node="),
            Self::Ring => ("ring:?node=", "&node="),
            Self::ChangingRing => ("ring:?removing=", "&adding="),
            _ => return nodes.into_iter().collect(),
        };
        let nodes: Vec<_> =
            nodes.into_iter().map(|url| url.replace('?', "%3F").replace('&', "%26")).collect();
        format!("{scheme}{}", nodes.join(role))
    }
}

/// Shares servers, which can take seconds to start, between concurrent tests. The last user stops them.
pub fn shared<T: Any + Send + Sync>(name: &str, start: impl FnOnce() -> T) -> Arc<T> {
    type Running = BTreeMap<(TypeId, String), Weak<dyn Any + Send + Sync>>;
    static RUNNING: Mutex<Running> = Mutex::new(BTreeMap::new());
    let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let key = (TypeId::of::<T>(), name.to_owned());
    let servers = running.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(start()));
    running.insert(key, Arc::downgrade(&servers));
    servers.downcast().expect("the key has the type")
}
