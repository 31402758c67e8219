//! Lock and unlock on a quorum of five, compared with one server and with a quorum that has a frozen node.
//! Also measures how often agreeing on a token takes a second round.
//!
//! All servers share the client's machine, so the benchmark runs twice: on loopback, and with replies delayed
//! by a millisecond to simulate a network. The raw row is the lower bound: two plain commands sent to all
//! five servers, waiting for a majority. node-redlock is compared with itself on one server.
//!
//! `cargo run --profile bench -p leasehold-bench --bin quorum`
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use leasehold::Locks;
use leasehold::store::Store;
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold_bench::{connect_redis, cycles, driver, percentile, runtime};
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::servers::RedisServer;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, Script, Value};
use tokio::runtime::{Handle, Runtime};

const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

const ROUNDS: usize = 7;
const CYCLES: usize = 400;

fn main() {
    let nodes: Vec<RedisServer> = (0..5).map(|_| RedisServer::start()).collect();
    let degraded: Vec<RedisServer> = (0..5).map(|_| RedisServer::start()).collect();
    let single = RedisServer::start();
    let direct = |servers: &[RedisServer]| -> Vec<String> { servers.iter().map(RedisServer::url).collect() };
    compare("on the loopback", &single.url(), &direct(&nodes), &direct(&degraded), &degraded[0]);
    node_redlock(&nodes);
    let proxies = |servers: &[RedisServer]| -> Vec<Proxy> {
        let proxies: Vec<Proxy> = servers.iter().map(|server| Proxy::start(server.port())).collect();
        for proxy in &proxies {
            proxy.delay_replies(Duration::from_millis(1));
        }
        proxies
    };
    let (one, five, others) = (proxies(std::slice::from_ref(&single)), proxies(&nodes), proxies(&degraded));
    let urls = |proxies: &[Proxy]| -> Vec<String> { proxies.iter().map(Proxy::url).collect() };
    compare("replies take 1 ms", &one[0].url(), &urls(&five), &urls(&others), &degraded[0]);
    println!("\nshare of locks that took more than one round, five nodes");
    for clients in [1, 16] {
        let (locks, rounds) = second_rounds(&direct(&nodes), clients);
        #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
        let share = rounds as f64 / locks as f64 * 100.0;
        println!("{clients:>4} clients on one lock: {share:>6.2} %  ({rounds} of {locks})");
    }
}

/// Measures node-redlock on one server and on all. `scripts/install-test-tools` installs its modules.
fn node_redlock(nodes: &[RedisServer]) {
    let bench = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut command = Command::new("node");
    command.env("NODE_PATH", bench.join("../target/test-tools/node/node_modules"));
    command.arg(bench.join("peers/redlock.js"));
    let output = command.args(nodes.iter().map(|node| node.port().to_string())).output().unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    let times: Vec<f64> = printed.split_whitespace().map(|time| time.parse().unwrap()).collect();
    let &[one, five] = times.as_slice() else {
        panic!("node-redlock: {printed}{}", String::from_utf8_lossy(&output.stderr))
    };
    println!("{:>28} {one:>8.0}\u{b5}s {:>21.2}", "node-redlock, one server", 1.0);
    println!("{:>28} {five:>8.0}\u{b5}s {:>21.2}", "node-redlock, five nodes", five / one);
}

fn compare(what: &str, single: &str, five: &[String], others: &[String], degraded: &RedisServer) {
    let runtime = runtime(1);
    let connect = |url: &str| runtime.block_on(leasehold::connect(url)).unwrap();
    let stores = [connect(single), connect(&quorum_url(five)), connect(&quorum_url(others))];
    let mut times: [Vec<Duration>; 3] = Default::default();
    let mut medians: [Vec<Duration>; 3] = Default::default();
    let raw = Raw::connect(five);
    let mut raws = Vec::new();
    for locks in &stores {
        cycles(&runtime, locks, 50);
    }
    raw.cycles(&runtime, 50);
    degraded.pause();
    // Let the quorum notice the frozen node.
    cycles(&runtime, &stores[2], 5);
    std::thread::sleep(Duration::from_millis(600));
    for _ in 0..ROUNDS {
        for (number, locks) in stores.iter().enumerate() {
            let mut round = cycles(&runtime, locks, CYCLES);
            times[number].extend_from_slice(&round);
            medians[number].push(percentile(&mut round, 50));
        }
        raws.push(percentile(&mut raw.cycles(&runtime, CYCLES), 50));
    }
    degraded.resume();
    println!("\nlock + unlock, one client, {what}: medians of {ROUNDS} interleaved rounds of {CYCLES}");
    println!("{:>28} {:>10} {:>10} {:>10}", "", "median", "p99", "ratio");
    let single = percentile(&mut medians[0], 50);
    let raw = percentile(&mut raws, 50);
    println!("{:>28} {raw:>10.0?} {:>21.2}", "raw, five nodes", raw.as_secs_f64() / single.as_secs_f64());
    let healthy = percentile(&mut medians[1], 50);
    let rows = [("one server", single), ("five nodes", single), ("five, one frozen", healthy)];
    let p99_healthy = percentile(&mut times[1].clone(), 99);
    for (number, (row, baseline)) in rows.into_iter().enumerate() {
        let (median, p99) = (percentile(&mut medians[number], 50), percentile(&mut times[number], 99));
        let ratio = median.as_secs_f64() / baseline.as_secs_f64();
        println!("{row:>28} {median:>10.0?} {p99:>10.0?} {ratio:>10.2}");
        if number == 2 {
            println!(
                "{:>28} {:>32.2}",
                "p99 relative to five nodes",
                p99.as_secs_f64() / p99_healthy.as_secs_f64()
            );
        }
    }
}

/// The baseline: plain connections to all nodes.
struct Raw {
    nodes: Vec<MultiplexedConnection>,
    _driver: Runtime,
}

impl Raw {
    fn connect(urls: &[String]) -> Self {
        let driver = driver();
        let connect = |url: &String| {
            let mut node = connect_redis(&driver, url);
            driver.block_on(Script::new(RELEASE).load_async(&mut node)).unwrap();
            node
        };
        Self { nodes: urls.iter().map(connect).collect(), _driver: driver }
    }

    /// Sends a command to all nodes and waits for a majority of the replies.
    async fn broadcast(&self, command: &Cmd) {
        let calls = self.nodes.iter().cloned().map(|mut node| async move {
            let _: Value = command.query_async(&mut node).await.unwrap();
        });
        let mut calls: FuturesUnordered<_> = calls.collect();
        for _ in 0..=self.nodes.len() / 2 {
            calls.next().await;
        }
    }

    fn cycles(&self, runtime: &Runtime, count: usize) -> Vec<Duration> {
        let release = Script::new(RELEASE);
        let cycle = |number: usize| {
            let start = Instant::now();
            let (mut acquire, mut unlock) = (redis::cmd("SET"), redis::cmd("EVALSHA"));
            acquire.arg("raw").arg(number).arg("NX").arg("PX").arg(30_000);
            unlock.arg(release.get_hash()).arg(1).arg("raw").arg(number);
            runtime.block_on(async {
                self.broadcast(&acquire).await;
                self.broadcast(&unlock).await;
            });
            start.elapsed()
        };
        (0..count).map(cycle).collect()
    }
}

fn quorum_url(nodes: &[String]) -> String {
    let nodes: Vec<String> = nodes.iter().map(|url| format!("node={url}")).collect();
    format!("quorum:?{}", nodes.join("&"))
}

/// Returns the number of grants to `clients` clients in two seconds, and the number of extra rounds.
fn second_rounds(urls: &[String], clients: usize) -> (u64, u64) {
    let connections = driver();
    let runtime = runtime(2);
    let stores: Vec<Arc<QuorumStore>> = (0..clients)
        .map(|_| {
            let sources = urls.iter().map(|url| source(url, connections.handle())).collect();
            runtime.block_on(QuorumStore::connect(sources, connections.handle().clone())).unwrap()
        })
        .collect();
    let count = Arc::new(AtomicU64::new(0));
    let end = Instant::now() + Duration::from_secs(2);
    let tasks: Vec<_> = stores
        .iter()
        .map(|store| {
            let (locks, count) = (Locks::over(store.clone()).unwrap(), count.clone());
            runtime.spawn(async move {
                while Instant::now() < end {
                    if let Some(guard) =
                        locks.mutex("contended").lock_for(Duration::from_millis(500)).await.unwrap()
                    {
                        count.fetch_add(1, Ordering::Relaxed);
                        let _ = guard.unlock().await.unwrap();
                    }
                }
            })
        })
        .collect();
    runtime.block_on(async {
        for task in tasks {
            task.await.unwrap();
        }
    });
    (count.load(Ordering::Relaxed), stores.iter().map(|store| store.second_rounds()).sum())
}

fn source(url: &str, runtime: &Handle) -> NodeSource {
    let (url, runtime) = (url.to_owned(), runtime.clone());
    NodeSource::new(url.clone(), move || {
        let (config, runtime) = (RedisConfig::from_url(&url), runtime.clone());
        Box::pin(async move { Ok(RedisStore::connect(config?, runtime).await? as Arc<dyn Store>) })
    })
}
