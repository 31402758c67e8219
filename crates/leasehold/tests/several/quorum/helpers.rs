//! Helpers shared by the quorum tests.

use std::sync::Arc;

use leasehold::Locks;
use leasehold::store::Store;
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Proxy};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::{connect, lock};
use crate::support::redis_server::runtime;

/// Independent servers, each behind a fault-injecting proxy.
pub(super) struct Nodes {
    pub(super) servers: Vec<RedisServer>,
    pub(super) proxies: Vec<Proxy>,
}

impl Nodes {
    pub(super) fn start(count: usize) -> Self {
        let servers: Vec<RedisServer> = (0..count).map(|_| RedisServer::start()).collect();
        let proxies = servers.iter().map(|server| Proxy::start(server.port())).collect();
        Self { servers, proxies }
    }

    /// Starts `count` nodes and a warmed-up client.
    pub(super) fn connected(count: usize) -> (Self, Locks) {
        let nodes = Self::start(count);
        let locks = nodes.connect();
        nodes.warm_up(&locks);
        (nodes, locks)
    }

    /// Like [`connected`](Self::connected), but also returns the store.
    pub(super) fn with_store(count: usize) -> (Self, Arc<QuorumStore>, Locks) {
        let nodes = Self::start(count);
        let (store, locks) = nodes.store();
        nodes.warm_up(&locks);
        (nodes, store, locks)
    }

    /// The quorum's URL, through the proxies.
    pub(super) fn url(&self) -> String {
        crate::support::contest::url_of(&self.proxies.iter().map(Proxy::url).collect::<Vec<_>>())
    }

    pub(super) fn connect(&self) -> Locks {
        connect(&self.url())
    }

    /// Like [`connect`](Self::connect), but also returns the store.
    pub(super) fn store(&self) -> (Arc<QuorumStore>, Locks) {
        let sources = self.proxies.iter().map(|proxy| source(&proxy.url())).collect();
        let store = block_on(QuorumStore::connect(sources, runtime())).unwrap();
        (store.clone(), Locks::over(store).unwrap())
    }

    /// Loads the scripts on every server and resets the proxies' counts.
    pub(super) fn warm_up(&self, locks: &Locks) {
        let guard = lock(&locks.mutex("warm-up"));
        self.wait_for_holders("warm-up", self.servers.len());
        block_on(guard.unlock()).unwrap();
        self.wait_for_holders("warm-up", 0);
        self.proxies.iter().for_each(Proxy::forget);
    }

    /// Waits until exactly `count` servers have the lock.
    #[track_caller]
    pub(super) fn wait_for_holders(&self, name: &str, count: usize) {
        eventually(&format!("{count} servers have {name}"), || self.holders(name).len() == count);
    }

    /// Waits until a majority stores exactly `token`.
    #[track_caller]
    pub(super) fn wait_for_majority(&self, name: &str, token: u64) {
        eventually("a majority has the token", || {
            self.tokens(name).iter().filter(|other| **other == token).count() > self.servers.len() / 2
        });
    }

    /// Writes another library's lock to these servers.
    pub(super) fn occupy(&self, name: &str, servers: impl IntoIterator<Item = usize>) {
        for index in servers {
            self.servers[index].cli(&["SET", name, "foreign", "PX", "600000"]);
        }
    }

    /// The index and stored value of each server that has the lock.
    pub(super) fn holders(&self, name: &str) -> Vec<(usize, String)> {
        let values = self.servers.iter().map(|server| server.cli(&["GET", name]));
        values.enumerate().filter(|(_, value)| !value.is_empty()).collect()
    }

    /// The tokens of a lock on the servers that have it.
    pub(super) fn tokens(&self, name: &str) -> Vec<u64> {
        self.holders(name).iter().map(|(_, value)| token_of(value)).collect()
    }

    /// The number of acquire requests for the lock that each proxy has seen.
    pub(super) fn acquire_counts(&self, name: &str) -> Vec<usize> {
        self.proxies.iter().map(|proxy| proxy.count(|command| is_acquire(command, name))).collect()
    }
}

/// A quorum of three open stores.
pub(super) async fn quorum_over(nodes: &[Arc<impl Store>; 3]) -> Arc<QuorumStore> {
    let sources =
        ["a", "b", "c"].into_iter().zip(nodes).map(|(name, node)| NodeSource::over(name, node.clone()));
    QuorumStore::connect(sources.collect(), tokio::runtime::Handle::current()).await.unwrap()
}

/// The token in a lock's value.
fn token_of(value: &str) -> u64 {
    value[37..].split(':').next().unwrap().parse().unwrap()
}

/// Only the acquire script is passed a record.
pub(super) fn is_acquire(command: &Command, name: &str) -> bool {
    command.is_script()
        && command.mentions(name)
        && command.args.iter().any(|arg| arg.starts_with(b"{\"host"))
}

pub(super) fn is_release(command: &Command, name: &str) -> bool {
    command.is_script() && command.args.len() <= 6 && command.mentions(name) && !is_acquire(command, name)
}

fn source(url: &str) -> NodeSource {
    let (url, location) = (url.to_owned(), url.to_owned());
    NodeSource::new(location, move || {
        let url = url.clone();
        Box::pin(async move {
            Ok(RedisStore::connect(RedisConfig::from_url(&url)?, runtime()).await? as Arc<dyn Store>)
        })
    })
}
