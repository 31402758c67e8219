//! Lock and unlock on Consul, compared with the two requests that they need at minimum, sent by the same HTTP
//! client on the same runtime. Also measures hand-offs.
//!
//! The agent is local and keeps its data in memory. A network and disks would add the same time to both
//! sides.
//!
//! `cargo run --profile bench -p leasehold-bench --bin consul`
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::sync::Arc;
use std::time::Duration;

use leasehold::Locks;
use leasehold::stores::consul::{ConsulConfig, ConsulStore};
use leasehold_bench::{compare, hand_offs, lock_and_unlock, measure, median, percentile, runtime};
use leasehold_chaos::consul::ConsulAgent;
use serde_json::Value;
use tokio::runtime::Runtime;

const ROUNDS: usize = 15;
const SPAN: Duration = Duration::from_millis(300);
const HAND_OFFS: usize = 200;

fn main() {
    let agent = ConsulAgent::start();
    let runtime = runtime(2);
    let on_keeper = || runtime.block_on(leasehold::connect(&agent.url())).unwrap();
    let on_caller = || {
        let config = ConsulConfig::from_url(&agent.url()).unwrap();
        let store = runtime.block_on(ConsulStore::connect(config, runtime.handle().clone())).unwrap();
        Locks::over(store).unwrap()
    };
    let (usual, direct) = (on_keeper(), on_caller());
    let raw = Arc::new(Raw::new(&agent));
    for workers in [1, 16] {
        compare(
            &format!("Consul, {workers} workers"),
            ROUNDS,
            &[
                ("two transactions", &|| raw_cycles(&runtime, &raw, workers)),
                ("leasehold::connect", &|| lock_and_unlock(&runtime, &usual, workers, SPAN)),
                ("store on the caller's runtime", &|| lock_and_unlock(&runtime, &direct, workers, SPAN)),
            ],
        );
    }
    println!("\nhand-off, from unlock to grant: median and p99 of {HAND_OFFS}");
    for (label, holder, waiter) in
        [("leasehold::connect", usual, on_keeper()), ("store on the caller's runtime", direct, on_caller())]
    {
        let mut times = hand_offs(&runtime, &holder, &waiter, HAND_OFFS);
        println!("{label:>32} {:>10.2?} {:>10.2?}", median(&mut times), percentile(&mut times, 99));
    }
}

fn raw_cycles(runtime: &Runtime, raw: &Arc<Raw>, workers: usize) -> f64 {
    measure(runtime, workers, SPAN, |worker| {
        let raw = raw.clone();
        move || raw.clone().cycle(worker)
    })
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

    async fn cycle(self: Arc<Self>, worker: usize) {
        let key = format!("raw/{worker}/.lock");
        let lock = format!(
            r#"[{{"KV": {{"Verb": "lock", "Key": "{key}", "Value": "eA==", "Session": "{}"}}}}]"#,
            self.session
        );
        let locked = self.txn(lock).await;
        let index = &locked["Results"][0]["KV"]["ModifyIndex"];
        let delete =
            format!("[{{\"KV\": {{\"Verb\": \"delete-cas\", \"Key\": \"{key}\", \"Index\": {index}}}}}]");
        self.txn(delete).await;
    }
}
