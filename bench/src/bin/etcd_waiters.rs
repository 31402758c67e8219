//! The CPU time of an etcd server (`process_cpu_seconds_total`) while many waiters join the queue of one
//! lock, wait, and are served.
//!
//! `cargo run --profile bench -p leasehold-bench --bin etcd_waiters [WAITERS [CONNECTIONS [owner]]]`, after
//! `scripts/install-test-tools`. The defaults are 10000 waiters on one connection. Each connection stands for
//! a process, and `owner` turns on deadlock detection.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold::{Locks, Owner};
use leasehold_bench::runtime;
use leasehold_chaos::etcd::EtcdServer;

const WAITING: Duration = Duration::from_secs(30);
const HAND_OFFS: Duration = Duration::from_secs(10);
/// Waiters that join at the same time.
const JOINING: usize = 64;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let number = |at: usize, default: usize| arguments.get(at).map_or(default, |text| text.parse().unwrap());
    let (waiters, connections) = (number(0, 10_000), number(1, 1));
    let has_owner = arguments.get(2).is_some_and(|word| word == "owner");
    let server = EtcdServer::builder().args(["--quota-backend-bytes", "8000000000"]).start();
    let runtime = runtime(2);
    runtime.block_on(measure(&server, waiters, connections, has_owner));
    runtime.shutdown_background();
}

/// A reading of the server's CPU seconds, and when it was taken.
struct CpuMeter<'a>(&'a EtcdServer, f64, Instant);

impl<'a> CpuMeter<'a> {
    fn of(server: &'a EtcdServer) -> Self {
        Self(server, server.metric("process_cpu_seconds_total", &[]), Instant::now())
    }

    fn report(&mut self, what: &str) {
        let now = Self::of(self.0);
        let (cpu, time) = (now.1 - self.1, (now.2 - self.2).as_secs_f64());
        println!("{what}: {cpu:.1} s of processor time in {time:.1} s, {:.2} cores", cpu / time);
        *self = now;
    }
}

async fn connect(server: &EtcdServer) -> Locks {
    let config = EtcdConfig::from_url(&format!("{}?timeout=20s", server.url())).unwrap();
    let store = EtcdStore::connect(config, tokio::runtime::Handle::current()).await.unwrap();
    Locks::over(store).unwrap()
}

async fn measure(server: &EtcdServer, waiters: usize, connections: usize, has_owner: bool) {
    println!("{waiters} waiters for one lock over {connections} connections, with owners: {has_owner}");
    let mut locks = Vec::new();
    for _ in 0..connections {
        locks.push(connect(server).await);
    }
    let first = connect(server).await;
    let owner = Owner::new("holder");
    let held = first.mutex("job").owner(&owner).lock().await.unwrap();
    let (joined, served) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let mut meter = CpuMeter::of(server);
    for number in 0..waiters {
        while number >= joined.load(Ordering::Acquire) + JOINING {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let (joined, served) = (joined.clone(), served.clone());
        let has_joined = std::sync::atomic::AtomicBool::new(false);
        let mutex = locks[number % connections].mutex("job").on_wait(move |_: &leasehold::Ticket| {
            if !has_joined.swap(true, Ordering::AcqRel) {
                joined.fetch_add(1, Ordering::AcqRel);
            }
        });
        let mutex = if has_owner { mutex.owner(&Owner::new("waiter")) } else { mutex };
        tokio::spawn(async move {
            match mutex.lock().await {
                Ok(guard) => {
                    served.fetch_add(1, Ordering::AcqRel);
                    let _ = guard.unlock().await;
                }
                Err(error) => println!("a waiter gave up: {error}"),
            }
        });
    }
    while joined.load(Ordering::Acquire) < waiters {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    meter.report("joining");
    tokio::time::sleep(Duration::from_secs(10)).await;
    meter.report("the first ten seconds");
    tokio::time::sleep(WAITING).await;
    meter.report("waiting");
    let _ = held.unlock().await.unwrap();
    let until = Instant::now() + HAND_OFFS;
    while Instant::now() < until && served.load(Ordering::Acquire) < waiters {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    meter.report(&format!("{} hand-offs", served.load(Ordering::Acquire)));
    std::process::exit(0);
}
