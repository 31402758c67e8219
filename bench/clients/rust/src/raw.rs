//! The baselines: the fewest commands that each scenario needs, sent by redis-rs on the caller's runtime.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, IntoConnectionInfo, PushInfo, PushKind, Script};
use tokio::sync::Notify;

use crate::libraries::Library;

const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
/// The cheapest token: one counter for all names, which repeats itself after the server loses its data.
const ACQUIRE_WITH_TOKEN: &str = "if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then return redis.call('INCR', KEYS[2]) end return 0";
const ACQUIRE_OR_WAIT: &str = "
    if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then return 1 end
    redis.call('SET', KEYS[2], ARGV[1])
    return 0";
const HAND_OFF: &str = "
    local waiter = redis.call('GETDEL', KEYS[2])
    if not waiter then return redis.call('DEL', KEYS[1]) end
    return redis.call('PUBLISH', waiter, KEYS[1])";

type LockValue = [u8; 16];

pub(crate) fn fresh_value() -> LockValue {
    fastrand::u128(..).to_le_bytes()
}

/// A client with `TCP_NODELAY`.
pub(crate) fn client(url: &str) -> Client {
    let info = url.into_connection_info().unwrap();
    let tcp = info.tcp_settings().clone().set_nodelay(true);
    Client::open(info.set_tcp_settings(tcp)).unwrap()
}

async fn connect(url: &str, config: AsyncConnectionConfig) -> MultiplexedConnection {
    let config = config.set_response_timeout(None);
    client(url).get_multiplexed_async_connection_with_config(&config).await.unwrap()
}

/// Loads a script and returns its hash.
fn load(url: &str, script: &str) -> String {
    Script::new(script).load(&mut client(url).get_connection().unwrap()).unwrap()
}

/// Builds `SET NX PX`, or a script that also issues a token, and the compare-and-delete call.
#[derive(Clone)]
pub(crate) struct Commands {
    acquire_hash: Option<String>,
    release_hash: String,
    ttl_millis: String,
}

impl Commands {
    pub(crate) fn load(url: &str, ttl: Duration, has_token: bool) -> Self {
        let acquire_hash = has_token.then(|| load(url, ACQUIRE_WITH_TOKEN));
        Self { acquire_hash, release_hash: load(url, RELEASE), ttl_millis: ttl.as_millis().to_string() }
    }

    pub(crate) fn acquire(&self, name: &str, value: &[u8]) -> Cmd {
        if let Some(hash) = &self.acquire_hash {
            let mut command = redis::cmd("EVALSHA");
            command.arg(hash).arg(2).arg(name).arg("raw-token").arg(value).arg(&self.ttl_millis);
            return command;
        }
        let mut command = redis::cmd("SET");
        command.arg(name).arg(value).arg("NX").arg("PX").arg(&self.ttl_millis);
        command
    }

    pub(crate) fn release(&self, name: &str, value: &[u8]) -> Cmd {
        let mut command = redis::cmd("EVALSHA");
        command.arg(&self.release_hash).arg(1).arg(name).arg(value);
        command
    }
}

/// Free locks on one server.
#[derive(Clone)]
pub(crate) struct Raw {
    connection: MultiplexedConnection,
    commands: Commands,
}

impl Raw {
    pub(crate) async fn connect(url: &str, ttl: Duration, has_token: bool) -> Self {
        let connection = connect(url, AsyncConnectionConfig::new()).await;
        Self { connection, commands: Commands::load(url, ttl, has_token) }
    }

    async fn send(&mut self, command: &Cmd) -> bool {
        command.query_async(&mut self.connection).await.unwrap()
    }
}

impl Library for Raw {
    type Guard = LockValue;

    async fn lock(&mut self, name: &str) -> LockValue {
        let value = fresh_value();
        assert!(self.send(&self.commands.acquire(name, &value)).await);
        value
    }

    async fn unlock(&mut self, name: &str, value: LockValue) {
        assert!(self.send(&self.commands.release(name, &value)).await);
    }
}

/// Free locks on a quorum: each command goes to all nodes and waits for a majority of the replies.
#[derive(Clone)]
pub(crate) struct RawQuorum {
    nodes: Vec<Raw>,
}

impl RawQuorum {
    pub(crate) async fn connect(urls: &[String], ttl: Duration, has_token: bool) -> Self {
        Self { nodes: join_all(urls.iter().map(|url| Raw::connect(url, ttl, has_token))).await }
    }

    async fn broadcast(&mut self, command: &Cmd) {
        let mut missing = self.nodes.len() / 2 + 1;
        let mut replies: FuturesUnordered<_> = self.nodes.iter_mut().map(|node| node.send(command)).collect();
        while missing > 0 {
            missing -= usize::from(replies.next().await.expect("a majority agrees"));
        }
    }
}

impl Library for RawQuorum {
    type Guard = (String, LockValue);

    async fn lock(&mut self, name: &str) -> Self::Guard {
        // redis-rs may skip a release whose reply is no longer awaited, so a name is not reused.
        let (key, value) = (format!("{name}/{}", fastrand::u64(..)), fresh_value());
        self.broadcast(&self.nodes[0].commands.acquire(&key, &value)).await;
        (key, value)
    }

    async fn unlock(&mut self, _: &str, (key, value): Self::Guard) {
        self.broadcast(&self.nodes[0].commands.release(&key, &value)).await;
    }
}

/// A hand-off to a single waiter: one script call, which sends one push message.
#[derive(Clone)]
pub(crate) struct RawPush {
    connection: MultiplexedConnection,
    granted: Arc<Notify>,
    channel: String,
    ttl_millis: String,
    acquire_hash: String,
    hand_off_hash: String,
}

impl RawPush {
    pub(crate) async fn connect(url: &str, ttl: Duration) -> Self {
        let granted = Arc::new(Notify::new());
        let notify = granted.clone();
        let config = AsyncConnectionConfig::new().set_push_sender(move |push: PushInfo| {
            if push.kind == PushKind::Message {
                notify.notify_one();
            }
            Ok::<(), ()>(())
        });
        let mut connection = connect(&format!("{url}?protocol=resp3"), config).await;
        let channel = std::process::id().to_string();
        connection.subscribe(&channel).await.unwrap();
        let (acquire_hash, hand_off_hash) = (load(url, ACQUIRE_OR_WAIT), load(url, HAND_OFF));
        let ttl_millis = ttl.as_millis().to_string();
        Self { connection, granted, channel, ttl_millis, acquire_hash, hand_off_hash }
    }

    fn call(&self, hash: &str, name: &str) -> Cmd {
        let mut command = redis::cmd("EVALSHA");
        command.arg(hash).arg(2).arg(name).arg("raw-waiter").arg(&self.channel).arg(&self.ttl_millis);
        command
    }
}

impl Library for RawPush {
    type Guard = ();

    async fn lock(&mut self, name: &str) {
        if !self.call(&self.acquire_hash, name).query_async::<bool>(&mut self.connection).await.unwrap() {
            self.granted.notified().await;
        }
    }

    async fn unlock(&mut self, name: &str, (): ()) {
        self.call(&self.hand_off_hash, name).exec_async(&mut self.connection).await.unwrap();
    }
}
