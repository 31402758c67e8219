//! Helpers shared by the quorum tests.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::sync::Arc;
use std::time::Duration;

use leasehold::Locks;
use leasehold::store::Store;
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Proxy};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

pub(crate) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Independent servers, each behind a fault-injecting proxy.
pub(crate) struct Nodes {
    pub(crate) servers: Vec<RedisServer>,
    pub(crate) proxies: Vec<Proxy>,
}

impl Nodes {
    pub(crate) fn start(count: usize) -> Self {
        let servers: Vec<RedisServer> = (0..count).map(|_| RedisServer::start()).collect();
        let proxies = servers.iter().map(|server| Proxy::start(server.port())).collect();
        Self { servers, proxies }
    }

    /// The quorum's URL, through the proxies.
    pub(crate) fn url(&self) -> String {
        crate::support::contest::url_of(&self.proxies.iter().map(Proxy::url).collect::<Vec<_>>())
    }

    pub(crate) fn connect(&self) -> Locks {
        connect(&self.url())
    }

    /// Like [`connect`](Self::connect), but also returns the store.
    pub(crate) fn store(&self) -> (Arc<QuorumStore>, Locks) {
        let sources = self.proxies.iter().map(|proxy| source(&proxy.url())).collect();
        let store = block_on(QuorumStore::connect(sources, runtime())).unwrap();
        (store.clone(), Locks::over(store).unwrap())
    }

    /// Loads the scripts on every server and resets the proxies' counts.
    pub(crate) fn warm_up(&self, locks: &Locks) {
        let guard = block_on(locks.mutex("warm-up").lock()).unwrap();
        self.wait_for_holders("warm-up", self.servers.len());
        block_on(guard.unlock()).unwrap();
        self.wait_for_holders("warm-up", 0);
        self.proxies.iter().for_each(Proxy::forget);
    }

    /// Waits until exactly `count` servers have the lock.
    #[track_caller]
    pub(crate) fn wait_for_holders(&self, name: &str, count: usize) {
        eventually(&format!("{count} servers have {name}"), || self.holders(name).len() == count);
    }

    /// The index and stored value of each server that has the lock.
    pub(crate) fn holders(&self, name: &str) -> Vec<(usize, String)> {
        let values = self.servers.iter().map(|server| server.cli(&["GET", name]));
        values.enumerate().filter(|(_, value)| !value.is_empty()).collect()
    }

    /// The tokens of a lock on the servers that have it.
    pub(crate) fn tokens(&self, name: &str) -> Vec<u64> {
        self.holders(name).iter().map(|(_, value)| token_of(value)).collect()
    }

    /// The number of acquire requests for the lock that each proxy has seen.
    pub(crate) fn acquire_counts(&self, name: &str) -> Vec<usize> {
        self.proxies.iter().map(|proxy| proxy.count(|command| is_acquire(command, name))).collect()
    }
}

/// The token in a lock's value.
pub(crate) fn token_of(value: &str) -> u64 {
    value[37..].split(':').next().unwrap().parse().unwrap()
}

/// Only the acquire script is passed a record.
pub(crate) fn is_acquire(command: &Command, name: &str) -> bool {
    command.is_script()
        && command.mentions(name)
        && command.args.iter().any(|arg| arg.starts_with(b"{\"host"))
}

pub(crate) fn is_release(command: &Command, name: &str) -> bool {
    command.is_script() && command.args.len() <= 6 && command.mentions(name) && !is_acquire(command, name)
}

pub(crate) fn connect(url: &str) -> Locks {
    block_on(leasehold::connect(url)).unwrap()
}

pub(crate) fn source(url: &str) -> NodeSource {
    let (url, location) = (url.to_owned(), url.to_owned());
    NodeSource::new(location, move || {
        let url = url.clone();
        Box::pin(async move {
            Ok(RedisStore::connect(RedisConfig::from_url(&url)?, runtime()).await? as Arc<dyn Store>)
        })
    })
}

/// The runtime of every connection that a test makes itself.
pub(crate) fn runtime() -> tokio::runtime::Handle {
    static RUNTIME: std::sync::OnceLock<tokio::runtime::Runtime> = std::sync::OnceLock::new();
    RUNTIME
        .get_or_init(|| {
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
        })
        .handle()
        .clone()
}
