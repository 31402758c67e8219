//! The stores of release 1.

use std::fmt::Debug;
use std::hash::Hash;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use leasehold::fence::StaleToken;
use leasehold::store::Store;
use leasehold::stores::consul::{ConsulConfig, ConsulStore};
use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold::stores::memory::{Fault, MemoryStore, Verb};
use leasehold::stores::quorum::{NodeSource, Opening, QuorumStore};
use leasehold::stores::redis::{ClusterConfig, ClusterStore, KeyNames, RedisConfig, RedisFence, RedisStore};
use leasehold::stores::ring::{Node, RingStore};
use leasehold::stores::sqlite::{Options, SqliteStore};
use leasehold::stores::{consul, etcd, quorum, redis};
use leasehold::{ClaimId, FencingToken, Name, Result};

use crate::checks::{PanicSafe, SendFuture, ThreadSafe, fields, functions, traits, variants};

const _: Duration = consul::DEFAULT_TIMEOUT;
const _: Duration = consul::MOST_LOCK_DELAY;
const _: &str = consul::TOKEN_VARIABLE;
const _: Duration = etcd::DEFAULT_TIMEOUT;
const _: &str = etcd::PASSWORD_VARIABLE;
const _: &str = etcd::USERNAME_VARIABLE;
const _: usize = quorum::LEAST_NODES;
const _: Duration = quorum::NEEDED_NODE_TIMEOUT;
const _: Duration = quorum::NODE_TIMEOUT;
const _: Duration = redis::DEFAULT_TIMEOUT;
const _: &str = redis::FENCED_SET;
const _: &str = redis::PASSWORD_VARIABLE;
const _: &str = redis::SENTINEL_PASSWORD_VARIABLE;
const _: &str = redis::SENTINEL_USERNAME_VARIABLE;
const _: &str = redis::USERNAME_VARIABLE;

functions! { leasehold::stores::redis:
    fn key_names(prefix: &[u8], name: &Name, id: ClaimId) -> Result<KeyNames>;
}

functions! { leasehold::stores::sqlite:
    fn default_path() -> Result<PathBuf>;
}

traits! { ConsulConfig: PanicSafe, ThreadSafe, Clone, Debug }
functions! { ConsulConfig:
    fn from_url(text: &str) -> Result<ConsulConfig>;
    fn location(this: &ConsulConfig) -> Arc<str>;
    fn with_lock_delay(this: ConsulConfig, delay: Duration) -> Result<ConsulConfig>;
    fn with_timeout(this: ConsulConfig, timeout: Duration) -> Result<ConsulConfig>;
}

traits! { ConsulStore: ThreadSafe, Debug, Store }
functions! { ConsulStore:
    fn connect(
        config: ConsulConfig, runtime: tokio::runtime::Handle
    ) -> impl SendFuture<Result<Arc<ConsulStore>>>;
    fn remembered(this: &ConsulStore) -> (usize, usize, usize);
}

traits! { EtcdConfig: PanicSafe, ThreadSafe, Clone, Debug }
functions! { EtcdConfig:
    fn from_url(text: &str) -> Result<EtcdConfig>;
}

traits! { EtcdStore: ThreadSafe, Debug, Store }
functions! { EtcdStore:
    fn connect(
        config: EtcdConfig, runtime: tokio::runtime::Handle
    ) -> impl SendFuture<Result<Arc<EtcdStore>>>;
    fn remembered(this: &EtcdStore) -> usize;
    fn shared_leases(this: &EtcdStore) -> usize;
}

const _: fn(Fault) -> leasehold::testing::Fault = |same| same;
traits! { Fault: PanicSafe, ThreadSafe, Copy, Debug, Eq }
variants! { Fault: LoseRequest, LoseReply, Late, Refuse }

const _: fn(MemoryStore) -> leasehold::testing::MemoryStore = |same| same;
traits! { MemoryStore: PanicSafe, ThreadSafe, Debug, Default, Store }
functions! { MemoryStore:
    fn new() -> MemoryStore;
    fn inject(this: &MemoryStore, verb: Verb, faults: impl IntoIterator<Item = Fault>);
    fn deliver_late(this: &MemoryStore);
    fn grant_at_most(this: &MemoryStore, ttl: Duration);
    fn forget_everything(this: &MemoryStore);
    fn lose(this: &MemoryStore, name: &Name) -> bool;
    fn calls(this: &MemoryStore, verb: Verb) -> u64;
}

const _: fn(Verb) -> leasehold::testing::Verb = |same| same;
traits! { Verb: PanicSafe, ThreadSafe, Copy, Debug, Eq, Hash }
variants! { Verb: Acquire, Renew, Release }

traits! { NodeSource: ThreadSafe, Debug }
functions! { NodeSource:
    fn new(location: impl Into<Arc<str>>, open: impl Fn() -> Opening + Send + Sync + 'static) -> NodeSource;
    fn over(location: impl Into<Arc<str>>, store: Arc<dyn Store>) -> NodeSource;
}

const _: fn(Opening) -> Pin<Box<dyn Future<Output = Result<Arc<dyn Store>>> + Send>> = |same| same;

traits! { QuorumStore: ThreadSafe, Debug, Store }
functions! { QuorumStore:
    fn connect(
        nodes: Vec<NodeSource>, runtime: tokio::runtime::Handle
    ) -> impl SendFuture<Result<Arc<QuorumStore>>>;
    fn remembered(this: &QuorumStore) -> usize;
    fn second_rounds(this: &QuorumStore) -> u64;
    fn set_aside(this: &QuorumStore) -> Vec<Arc<str>>;
}

traits! { ClusterConfig: PanicSafe, ThreadSafe, Clone, Debug }
functions! { ClusterConfig:
    fn from_url(text: &str) -> Result<ClusterConfig>;
    fn with_prefix(this: ClusterConfig, prefix: impl AsRef<[u8]>) -> Result<ClusterConfig>;
    fn with_timeout(this: ClusterConfig, timeout: Duration) -> Result<ClusterConfig>;
    fn location(this: &ClusterConfig) -> Arc<str>;
}

traits! { ClusterStore: PanicSafe, ThreadSafe, Debug, Store }
functions! { ClusterStore:
    fn connect(
        config: ClusterConfig, runtime: tokio::runtime::Handle
    ) -> impl SendFuture<Result<Arc<ClusterStore>>>;
    fn remembered(this: &ClusterStore) -> usize;
}

traits! { KeyNames: Debug }
fields! { KeyNames: lock: Vec<u8>, fence: Vec<u8>, gone: Vec<u8> }

traits! { RedisConfig: PanicSafe, ThreadSafe, Clone, Debug }
functions! { RedisConfig:
    fn from_url(text: &str) -> Result<RedisConfig>;
    fn location(this: &RedisConfig) -> Arc<str>;
    fn with_prefix(this: RedisConfig, prefix: impl AsRef<[u8]>) -> Result<RedisConfig>;
    fn with_timeout(this: RedisConfig, timeout: Duration) -> Result<RedisConfig>;
    fn without_line(this: RedisConfig) -> RedisConfig;
}

traits! { RedisFence: ThreadSafe, Clone, Debug }
functions! { RedisFence:
    fn set(
        this: &RedisFence, key: &[u8], value: &[u8], token: FencingToken
    ) -> impl SendFuture<Result<Result<(), StaleToken>>>;
    fn set_for(
        this: &RedisFence, key: &[u8], value: &[u8], token: FencingToken, ttl: Duration
    ) -> impl SendFuture<Result<Result<(), StaleToken>>>;
}

traits! { RedisStore: ThreadSafe, Debug, Store }
functions! { RedisStore:
    fn fence(this: &Arc<RedisStore>) -> RedisFence;
    fn connect(
        config: RedisConfig, runtime: tokio::runtime::Handle
    ) -> impl SendFuture<Result<Arc<RedisStore>>>;
    fn remembered(this: &RedisStore) -> usize;
}

traits! { Node: ThreadSafe, Clone, Debug }
functions! { Node:
    fn new(store: Arc<dyn Store>) -> Node;
    fn named(this: Node, identity: impl Into<Arc<str>>) -> Node;
    fn adding(this: Node) -> Node;
    fn removing(this: Node) -> Node;
}

traits! { RingStore: ThreadSafe, Debug, Store }
functions! { RingStore:
    fn new(nodes: Vec<Node>) -> Result<RingStore>;
    fn node_of['a](this: &'a RingStore, name: &Name) -> &'a str;
}

traits! { Options: PanicSafe, ThreadSafe, Clone, Debug, Default }
fields! { Options: create: bool; .. }
functions! { Options:
    fn with_create(this: Options, create: bool) -> Options;
}

traits! { SqliteStore: PanicSafe, ThreadSafe, Debug, Store }
functions! { SqliteStore:
    fn open(path: &Path, options: &Options) -> Result<SqliteStore>;
    fn connect(path: &Path, options: &Options) -> impl SendFuture<Result<SqliteStore>>;
}
