//! Lock and unlock on a quorum of five, compared with one server, when replies take a millisecond as on a
//! network. Also measures how often agreeing on a token takes a second round. `bench/compare` covers loopback.
//!
//! `cargo run --profile bench -p leasehold-bench --bin quorum`
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use leasehold::Locks;
use leasehold::store::Store;
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold_bench::{compare, lock_and_unlock, runtime};
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::servers::RedisServer;
use tokio::runtime::Handle;

const ROUNDS: usize = 15;
const SPAN: Duration = Duration::from_millis(300);

fn main() {
    let nodes = [(); 5].map(|()| RedisServer::start());
    with_latency(&nodes);
    println!("\nshare of locks that took more than one round, five nodes");
    for clients in [1, 16] {
        let (locks, rounds) = second_rounds(&nodes.each_ref().map(RedisServer::url), clients);
        #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
        let share = rounds as f64 / locks as f64 * 100.0;
        println!("{clients:>4} clients on one lock: {share:>6.2} %  ({rounds} of {locks})");
    }
}

fn with_latency(nodes: &[RedisServer]) {
    let proxies: Vec<Proxy> = nodes.iter().map(|server| Proxy::start(server.port())).collect();
    for proxy in &proxies {
        proxy.delay_replies(Duration::from_millis(1));
    }
    let urls: Vec<String> = proxies.iter().map(Proxy::url).collect();
    let runtime = runtime(2);
    let connect = |url: &str| runtime.block_on(leasehold::connect(url)).unwrap();
    let (one, five) = (connect(&format!("{}?prefix=one:", urls[0])), connect(&quorum_url(&urls)));
    let cycles = |locks| lock_and_unlock(&runtime, locks, 1, SPAN);
    compare(
        "replies take 1 ms",
        ROUNDS,
        &[("one server", &|| cycles(&one)), ("five nodes", &|| cycles(&five))],
    );
}

fn quorum_url(nodes: &[String]) -> String {
    let nodes: Vec<String> = nodes.iter().map(|url| format!("node={url}")).collect();
    format!("quorum:?{}", nodes.join("&"))
}

/// Returns the number of grants to `clients` clients in two seconds, and the number of extra rounds.
fn second_rounds(urls: &[String], clients: usize) -> (u64, u64) {
    let runtime = runtime(2);
    let stores: Vec<Arc<QuorumStore>> = (0..clients)
        .map(|_| {
            let sources = urls.iter().map(|url| source(url, runtime.handle())).collect();
            runtime.block_on(QuorumStore::connect(sources, runtime.handle().clone())).unwrap()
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
