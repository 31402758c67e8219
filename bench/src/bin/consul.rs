//! Lock and unlock over a Consul agent, beside the two requests that they are at the least, by the same HTTP client; and how
//! long a released lock takes to a waiter of another process. Prints medians of interleaved rounds and their ratios; asserts
//! nothing.
//!
//! The agent shares the machine with the client and keeps its data in memory: over a network, and with disks, both sides take
//! longer by the same.
//!
//! `cargo run --profile bench -p leasehold-bench --bin consul`
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "a benchmark has nobody to report to")]

use std::time::{Duration, Instant};

use leasehold::Locks;
use leasehold_chaos::consul::ConsulAgent;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

const ROUNDS: usize = 7;
const CYCLES: usize = 300;
const HAND_OFFS: usize = 200;

fn main() {
    let agent = ConsulAgent::start();
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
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
    times.sort_unstable();
    let at = |percent: usize| times[(times.len() - 1) * percent / 100];
    println!("\nfrom the call of unlock to the waiter's grant, {HAND_OFFS} hand-overs between two stores");
    println!("{:>28} {:>10.2?}\n{:>28} {:>10.2?}", "median", at(50), "p99", at(99));
}

fn timed(work: impl FnOnce()) -> Duration {
    let began = Instant::now();
    work();
    began.elapsed()
}

fn median(times: &mut [Duration]) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

fn cycles(runtime: &Runtime, locks: &Locks, count: usize) -> Vec<Duration> {
    let mutex = locks.mutex("bench");
    let cycle = || {
        runtime.block_on(async {
            let guard = mutex.lock().await.unwrap();
            let _ = guard.unlock().await.unwrap();
        });
    };
    (0..count).map(|_| timed(cycle)).collect()
}

/// The least that lock and unlock can be: one transaction each, on a session that is there.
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
        let answer = self.client.put(&self.url).body(operation).send().await.unwrap();
        assert_eq!(answer.status(), 200);
        serde_json::from_slice(&answer.bytes().await.unwrap()).unwrap()
    }

    async fn cycle(&self) {
        let lock = format!(
            "[{{\"KV\": {{\"Verb\": \"lock\", \"Key\": \"raw/.lock\", \"Value\": \"eA==\", \"Session\": \"{}\"}}}}]",
            self.session
        );
        let locked = self.txn(lock).await;
        let index = &locked["Results"][0]["KV"]["ModifyIndex"];
        let delete =
            format!("[{{\"KV\": {{\"Verb\": \"delete-cas\", \"Key\": \"raw/.lock\", \"Index\": {index}}}}}]");
        self.txn(delete).await;
    }
}

/// From the call of `unlock` to the grant of who waits, which is another store on connections of its own.
fn hand_offs(runtime: &Runtime, agent: &ConsulAgent) -> Vec<Duration> {
    let connect = || runtime.block_on(leasehold::connect(&agent.url())).unwrap();
    let (holding, waiting) = (connect(), connect());
    let mut times = Vec::new();
    for _ in 0..HAND_OFFS {
        let guard = runtime.block_on(holding.mutex("passed").lock()).unwrap();
        let (sender, told) = std::sync::mpsc::channel();
        let mutex = waiting.mutex("passed").on_wait(move |_| {
            let _ = sender.send(());
        });
        let waiter = runtime.spawn(async move {
            let guard = mutex.lock().await.unwrap();
            (Instant::now(), guard)
        });
        told.recv().unwrap();
        // Until its blocking query is at the agent.
        std::thread::sleep(Duration::from_millis(10));
        let began = Instant::now();
        let (granted, next) = runtime.block_on(async {
            let _ = guard.unlock().await.unwrap();
            waiter.await.unwrap()
        });
        times.push(granted - began);
        let _ = runtime.block_on(next.unlock()).unwrap();
    }
    times
}
