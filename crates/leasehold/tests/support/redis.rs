//! Helpers shared by the tests of a single Redis server, Sentinel and Cluster.

use std::sync::Arc;

use leasehold::store::{Acquired, Claim, Held, Renewal, Store};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::{FencingToken, Guard};
use leasehold_chaos::default_grace::RECORD;
use leasehold_chaos::proxy::{Fault, Injected, Proxy};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use tokio::runtime::{Builder, Runtime};

use crate::support::faults::{Waiter, unlock};
use crate::support::requests::redis::refreshes;

/// Apart from the record of the default grace period, the only key of a single server that never expires.
pub(crate) const CLOCK_KEY: &str = "leasehold:clock";

pub(crate) fn current_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

pub(crate) fn multi_thread(workers: usize) -> Runtime {
    Builder::new_multi_thread().worker_threads(workers).enable_all().build().unwrap()
}

/// Connects a store whose connection runs on `runtime`.
pub(crate) fn store_on(runtime: &Runtime, url: &str) -> Arc<RedisStore> {
    let config = RedisConfig::from_url(url).unwrap();
    runtime.block_on(RedisStore::connect(config, runtime.handle().clone())).unwrap()
}

/// Acquires a lock that must be free.
pub(crate) async fn acquire_free(store: &dyn Store, claim: &Claim) -> Held {
    match store.acquire(claim).await {
        Ok(Acquired::Granted(grant)) => Held::new(claim, &grant),
        other => panic!("not granted: {other:?}"),
    }
}

pub(crate) async fn renew(store: &dyn Store, held: &Held) -> Renewal {
    store.renew(std::slice::from_ref(held)).await.remove(0).unwrap()
}

/// Unlocks `holder`, and asserts that the waiters get the lock in order.
#[track_caller]
pub(crate) fn serve_in_order(mut holder: Guard, waiters: impl IntoIterator<Item = Waiter>) {
    for waiter in waiters {
        let last = holder.fencing_token();
        unlock(holder);
        holder = waiter.guard();
        assert!(holder.fencing_token() > last, "tokens grow in arrival order");
    }
    unlock(holder);
}

/// Asserts that the waiters get the lock one at a time, with tokens that grow from `last`.
#[track_caller]
pub(crate) fn serve_in_any_order(mut last: FencingToken, mut waiters: Vec<Waiter>) {
    while !waiters.is_empty() {
        let guard = next_guard(&mut waiters);
        assert!(guard.fencing_token() > last, "tokens grow");
        assert!(!waiters.iter().any(Waiter::has_ended), "two holders");
        last = guard.fencing_token();
        unlock(guard);
    }
}

/// Removes the next waiter to get the lock and returns its guard.
#[track_caller]
pub(crate) fn next_guard(waiters: &mut Vec<Waiter>) -> Guard {
    eventually("a waiter gets the lock", || waiters.iter().any(Waiter::has_ended));
    waiters.remove(waiters.iter().position(Waiter::has_ended).unwrap()).guard()
}

pub(crate) fn side_key(name: &str, kind: &str) -> String {
    format!("leasehold:{{{name}}}:{kind}:{name}")
}

pub(crate) fn has_key(server: &RedisServer, key: &str) -> bool {
    server.cli(&["EXISTS", key]) == "1"
}

pub(crate) fn master_and_replica() -> (RedisServer, RedisServer) {
    let master = RedisServer::start();
    let replica = RedisServer::builder().replica_of(master.port()).start();
    eventually("the replica is online", || master.cli(&["INFO", "replication"]).contains("state=online"));
    master.cli(&["SET", "streamed", ""]);
    eventually("the replica follows", || has_key(&replica, "streamed"));
    (master, replica)
}

/// How often the server has run `command` since it started.
pub(crate) fn call_count(server: &RedisServer, command: &str) -> u64 {
    let stats = server.cli(&["INFO", "commandstats"]);
    let line = stats.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls=")));
    line.map_or(0, |line| line.split(',').next().unwrap().parse().unwrap())
}

#[track_caller]
pub(crate) fn assert_all_keys_expire(server: &RedisServer) {
    for key in server.cli(&["KEYS", "*"]).lines().filter(|key| ![CLOCK_KEY, RECORD].contains(key)) {
        // A key that has expired since it was listed gives -2.
        assert_ne!(server.cli(&["PTTL", key]), "-1", "{key} never expires");
    }
}

/// Counts the leases of one lock that end by expiry, as the server reports them.
pub(crate) struct Expiries(redis::Connection);

impl Expiries {
    pub(crate) fn watch(server: &RedisServer, name: &str) -> Self {
        assert_eq!(server.cli(&["CONFIG", "SET", "notify-keyspace-events", "Kx"]), "OK");
        let mut connection = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
        connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        // A pattern does not appear among the channels of waiters.
        redis::cmd("PSUBSCRIBE").arg(format!("__keyspace@0__:{name}")).exec(&mut connection).unwrap();
        Self(connection)
    }

    pub(crate) fn count(mut self) -> usize {
        // The reply follows every earlier event.
        self.0.send_packed_command(&redis::cmd("PING").get_packed_command()).unwrap();
        let messages = std::iter::repeat_with(|| format!("{:?}", self.0.recv_response().unwrap()));
        messages.take_while(|message| message.contains("expired")).count()
    }
}

/// A proxy that holds back the refreshes for the lock `a`, so that only a push message can wake a waiter. The
/// waiter needs a long TTL, because a request times out after a third of it.
pub(crate) struct PushOnly {
    proxy: Proxy,
    refresh: Injected,
}

impl PushOnly {
    pub(crate) fn start(server: &RedisServer) -> Self {
        let proxy = Proxy::start(server.port());
        Self { refresh: proxy.inject(Fault::HoldRequest, refreshes("a")), proxy }
    }

    pub(crate) fn url(&self) -> String {
        format!("{}?timeout=10m", self.proxy.url())
    }

    /// Lets a refresh pass, and the requests behind it.
    pub(crate) fn resume(&self) {
        self.refresh.let_go();
    }
}
