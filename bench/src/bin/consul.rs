//! Lock and unlock on Consul, compared with the two requests that they need at minimum, sent by the same HTTP
//! client. Also measures the hand-off to another process.
//!
//! The agent is local and keeps its data in memory. A network and disks would add the same time to both
//! sides.
//!
//! `cargo run --profile bench -p leasehold-bench --bin consul`
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::time::{Duration, Instant};

use leasehold_bench::{cycles, driver, median, notify_on_wait, percentile, timed};
use leasehold_chaos::consul::ConsulAgent;
use serde_json::Value;
use tokio::runtime::Runtime;

const ROUNDS: usize = 7;
const CYCLES: usize = 300;
const HAND_OFFS: usize = 200;

fn main() {
    let agent = ConsulAgent::start();
    let runtime = driver();
    let locks = runtime.block_on(leasehold::connect(&agent.url())).unwrap();
    let raw = Raw::new(&agent);
    let (mut raws, mut ours) = (Vec::new(), Vec::new());
    runtime.block_on(raw.cycle());
    cycles(&runtime, &locks, 20);
    for _ in 0..ROUNDS {
        let mut round: Vec<_> = (0..CYCLES).map(|_| timed(|| runtime.block_on(raw.cycle()))).collect();
        raws.push(median(&mut round));
        ours.push(median(&mut cycles(&runtime, &locks, CYCLES)));
    }
    let (raw, ours) = (median(&mut raws), median(&mut ours));
    println!("lock + unlock, one client: medians of {ROUNDS} interleaved rounds of {CYCLES}");
    println!("{:>28} {raw:>10.2?}", "two transactions");
    println!("{:>28} {ours:>10.2?}  {:.2} of it", "Leasehold", ours.as_secs_f64() / raw.as_secs_f64());
    let mut times = hand_offs(&runtime, &agent);
    let mut at = |percent| percentile(&mut times, percent);
    println!("\nfrom the call of unlock to the waiter's grant, {HAND_OFFS} hand-offs between two stores");
    println!("{:>28} {:>10.2?}\n{:>28} {:>10.2?}", "median", at(50), "p99", at(99));
}

/// The baseline: one transaction each for lock and unlock, on an existing session.
struct Raw {
    client: reqwest::Client,
    url: String,
    session: String,
}

impl Raw {
    fn new(agent: &ConsulAgent) -> Self {
        let made = agent.ask("PUT", "/v1/session/create", "{\"TTL\": \"86400s\"}");
        let session = serde_json::from_str::<Value>(&made).unwrap()["ID"].as_str().unwrap().to_owned();
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        Self { client, url: format!("{}/v1/txn", agent.http_address()), session }
    }

    async fn txn(&self, operation: String) -> Value {
        let reply = self.client.put(&self.url).body(operation).send().await.unwrap();
        assert_eq!(reply.status(), 200);
        serde_json::from_slice(&reply.bytes().await.unwrap()).unwrap()
    }

    async fn cycle(&self) {
        let lock = format!(
            r#"[{{"KV": {{"Verb": "lock", "Key": "raw/.lock", "Value": "eA==", "Session": "{}"}}}}]"#,
            self.session
        );
        let locked = self.txn(lock).await;
        let index = &locked["Results"][0]["KV"]["ModifyIndex"];
        let delete =
            format!("[{{\"KV\": {{\"Verb\": \"delete-cas\", \"Key\": \"raw/.lock\", \"Index\": {index}}}}}]");
        self.txn(delete).await;
    }
}

/// The time from calling `unlock` to the grant of a waiter with separate connections.
fn hand_offs(runtime: &Runtime, agent: &ConsulAgent) -> Vec<Duration> {
    let connect = || runtime.block_on(leasehold::connect(&agent.url())).unwrap();
    let (holding, waiting) = (connect(), connect());
    let mut times = Vec::new();
    for _ in 0..HAND_OFFS {
        let guard = runtime.block_on(holding.mutex("passed").lock()).unwrap();
        let (mutex, queued) = notify_on_wait(waiting.mutex("passed"));
        let waiter = runtime.spawn(async move {
            let guard = mutex.lock().await.unwrap();
            (Instant::now(), guard)
        });
        queued.recv().unwrap();
        // Let the waiter's blocking query reach the agent.
        std::thread::sleep(Duration::from_millis(10));
        let start = Instant::now();
        let (granted, next) = runtime.block_on(async {
            let _ = guard.unlock().await.unwrap();
            waiter.await.unwrap()
        });
        times.push(granted - start);
        let _ = runtime.block_on(next.unlock()).unwrap();
    }
    times
}
