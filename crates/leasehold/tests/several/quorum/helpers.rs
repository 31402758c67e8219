//! What the tests of the quorum share: servers, a link to each that can be made to fail.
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

/// Independent servers, each behind a link.
pub(crate) struct Nodes {
    pub(crate) servers: Vec<RedisServer>,
    pub(crate) links: Vec<Proxy>,
}

impl Nodes {
    pub(crate) fn start(count: usize) -> Self {
        let servers: Vec<RedisServer> = (0..count).map(|_| RedisServer::start()).collect();
        let links = servers.iter().map(|server| Proxy::start(server.port())).collect();
        Self { servers, links }
    }

    /// The quorum by way of the links.
    pub(crate) fn url(&self) -> String {
        crate::support::contest::url_of(&self.links.iter().map(Proxy::url).collect::<Vec<_>>())
    }

    pub(crate) fn connect(&self) -> Locks {
        connect(&self.url())
    }

    /// The store itself, and locks over it.
    pub(crate) fn store(&self) -> (Arc<QuorumStore>, Locks) {
        let sources = self.links.iter().map(|link| source(&link.url())).collect();
        let store = block_on(QuorumStore::connect(sources, runtime())).unwrap();
        (store.clone(), Locks::over(store).unwrap())
    }

    /// Lets every server learn the scripts, and every connection subscribe once, and counts from here.
    pub(crate) fn warm_up(&self, locks: &Locks) {
        let guard = block_on(locks.mutex("warm-up").lock()).unwrap();
        self.settle("warm-up", self.servers.len());
        block_on(guard.unlock()).unwrap();
        self.settle("warm-up", 0);
        self.links.iter().for_each(Proxy::forget);
    }

    /// Waits until so many servers have the lock.
    #[track_caller]
    pub(crate) fn settle(&self, name: &str, count: usize) {
        eventually(&format!("{count} servers have {name}"), || self.holders(name).len() == count);
    }

    /// What stands at the lock's key on each server that has it.
    pub(crate) fn holders(&self, name: &str) -> Vec<(usize, String)> {
        let values = self.servers.iter().map(|server| server.cli(&["GET", name]));
        values.enumerate().filter(|(_, value)| !value.is_empty()).collect()
    }

    /// The tokens of a lock on the servers that have it.
    pub(crate) fn tokens(&self, name: &str) -> Vec<u64> {
        self.holders(name).iter().map(|(_, value)| token_of(value)).collect()
    }

    /// How many commands of each link run the script that presents claims of this lock.
    pub(crate) fn presentations(&self, name: &str) -> Vec<usize> {
        self.links.iter().map(|link| link.count(|command| is_acquire(command, name))).collect()
    }
}

/// The token in a lock's value.
pub(crate) fn token_of(value: &str) -> u64 {
    value[37..].split(':').next().unwrap().parse().unwrap()
}

/// Whether a command presents a claim of this lock: of all scripts about one lock only that one is given a record.
pub(crate) fn is_acquire(command: &Command, name: &str) -> bool {
    command.is_script()
        && command.mentions(name)
        && command.args.iter().any(|arg| arg.starts_with(b"{\"host"))
}

/// Whether a command gives this lock back.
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
