//! Lock and unlock on one Redis server, compared with two raw round trips from the same client crate. Prints
//! the medians of interleaved rounds, their ratio, and its spread. Takes two minutes.
//!
//! `cargo run --profile bench -p leasehold-bench --bin redis [WORKERS]`
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use leasehold_bench::{connect_redis, driver, lock_and_unlock, measure, median, runtime};
use leasehold_chaos::servers::RedisServer;
use redis::Script;

/// A single worker's speed depends on thread placement: with five rounds the ratio ranged from 0.97 to 1.40.
const ROUNDS: usize = 25;
const SPAN: Duration = Duration::from_millis(800);
const RELEASE: &str =
    "if redis.call('GET',KEYS[1])==ARGV[1] then return redis.call('DEL',KEYS[1]) else return 0 end";

fn main() {
    let server = RedisServer::start();
    println!("lock + unlock cycles per second, medians of {ROUNDS} interleaved rounds of {SPAN:?}");
    println!("{:>8} {:>12} {:>12} {:>26}", "workers", "raw", "leasehold", "leasehold / raw");
    let asked = std::env::args().nth(1).map(|workers| vec![workers.parse().unwrap()]);
    for workers in asked.unwrap_or_else(|| vec![1, 64, 512]) {
        let (mut raws, mut ours, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let (raw, our) = (raw(&server.url(), workers), leasehold(&server.url(), workers));
            raws.push(raw);
            ours.push(our);
            ratios.push(raw / our);
        }
        let (raw, our) = (median(&mut raws), median(&mut ours));
        println!(
            "{workers:>8} {raw:>12.0} {our:>12.0} {:>10.2} of the speed, {:.2} of the time",
            our / raw,
            raw / our
        );
        let middle = median(&mut ratios);
        let (low, high) = (ratios[ROUNDS / 4], ratios[ROUNDS * 3 / 4]);
        println!("{:>8} time by round: median {middle:.2}, half of them {low:.2} to {high:.2}", "");
    }
}

fn raw(url: &str, workers: usize) -> f64 {
    let driver = driver();
    let mut connection = connect_redis(&driver, url);
    let sha = driver.block_on(Script::new(RELEASE).load_async(&mut connection)).unwrap();
    let unique = AtomicU64::new(0);
    let cycles = measure(workers, SPAN, |worker| {
        let (connection, sha) = (connection.clone(), sha.clone());
        let name = format!("raw:{worker}");
        let value = format!("{:032x}", unique.fetch_add(1, Ordering::Relaxed));
        move || {
            let (mut acquire, mut release) = (redis::cmd("SET"), redis::cmd("EVALSHA"));
            acquire.arg(&name).arg(&value).arg("NX").arg("PX").arg(30_000);
            release.arg(&sha).arg(1).arg(&name).arg(&value);
            let mut connection = connection.clone();
            async move {
                let set: Option<String> = acquire.query_async(&mut connection).await.unwrap();
                assert!(set.is_some());
                let deleted: i64 = release.query_async(&mut connection).await.unwrap();
                assert_eq!(deleted, 1);
            }
        }
    });
    drop(connection);
    driver.shutdown_background();
    cycles
}

fn leasehold(url: &str, workers: usize) -> f64 {
    lock_and_unlock(&runtime(1).block_on(leasehold::connect(url)).unwrap(), workers, SPAN)
}
