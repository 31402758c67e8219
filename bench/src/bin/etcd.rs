//! Lock and unlock on etcd, compared with two raw transactions from the same client crate and with the mutex
//! of etcd's Go client (`clientv3/concurrency`). Also measures hand-offs.
//!
//! `cargo run --profile bench -p leasehold-bench --bin etcd [3.4]`, after `scripts/install-test-tools`.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use leasehold::Locks;
use leasehold_bench::{driver, lock_and_unlock, measure, median, runtime};
use leasehold_chaos::etcd::{EtcdServer, Version};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

const ROUNDS: usize = 5;
const SPAN: Duration = Duration::from_millis(1_500);
const HAND_OFFS: usize = 200;

fn main() {
    let version = match std::env::args().nth(1).as_deref() {
        Some("3.4") => Version::V3_4,
        _ => Version::V3_5,
    };
    let server = EtcdServer::builder().version(version).start();
    println!("etcd {version:?}: lock + unlock cycles/s, medians of {ROUNDS} interleaved rounds of {SPAN:?}");
    println!("{:>8} {:>12} {:>12} {:>12}", "workers", "raw", "leasehold", "concurrency");
    for workers in [1, 64] {
        let (mut raws, mut ours, mut theirs) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            raws.push(raw(&server, workers));
            ours.push(leasehold(&server, workers));
            theirs.push(peer(&server, &["cycles", &workers.to_string(), &SPAN.as_millis().to_string()])[0]);
        }
        let (raw, our, their) = (median(&mut raws), median(&mut ours), median(&mut theirs));
        println!(
            "{workers:>8} {raw:>12.0} {our:>12.0} {their:>12.0}   {:.2} of raw's time, {:.2} x concurrency",
            raw / our,
            our / their
        );
    }
    println!("hand-off to one waiter, from unlock to grant: us, median and p99 of {HAND_OFFS}");
    for round in 1..=3 {
        let round_trip = raw_round_trip(&server);
        let (ours, p99) = hand_off(&server);
        let theirs = peer(&server, &["handoff", &HAND_OFFS.to_string()]);
        println!(
            "round {round}: raw transaction {round_trip:.0}; \
             leasehold {ours:.0}, {p99:.0} ({:.2} transactions); \
             concurrency {:.0}, {:.0}",
            ours / round_trip,
            theirs[0],
            theirs[1]
        );
    }
}

/// Runs the Go program and parses the numbers that it prints.
fn peer(server: &EtcdServer, arguments: &[&str]) -> Vec<f64> {
    let program = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/test-tools/peers/concurrency");
    assert!(
        program.exists(),
        "{} is missing: run scripts/test --long the_mutex_of_the_go_client",
        program.display()
    );
    let mut command = Command::new(program);
    command.arg(arguments[0]).arg(server.port().to_string()).args(&arguments[1..]);
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    text.split_whitespace().map(|number| number.parse().unwrap()).collect()
}

fn leasehold(server: &EtcdServer, workers: usize) -> f64 {
    lock_and_unlock(&connect(server), workers, SPAN)
}

/// Connects, and locks once so that the lease exists.
fn connect(server: &EtcdServer) -> Locks {
    runtime(1).block_on(async {
        let locks = leasehold::connect(&server.url()).await.unwrap();
        let _ = locks.mutex("warm-up").lock().await.unwrap().unlock().await.unwrap();
        locks
    })
}

/// Median and 99th percentile in microseconds.
fn hand_off(server: &EtcdServer) -> (f64, f64) {
    let (mut holder, mut waiter) = (connect(server), connect(server));
    let runtime = runtime(2);
    let mut times = Vec::new();
    let mut guard = runtime.block_on(holder.mutex("handoff").lock()).unwrap();
    for _ in 0..HAND_OFFS {
        let mutex = waiter.mutex("handoff");
        let waiting = runtime.spawn(async move { (mutex.lock().await.unwrap(), Instant::now()) });
        runtime.block_on(async { tokio::time::sleep(Duration::from_millis(5)).await });
        let start = Instant::now();
        let _ = runtime.block_on(guard.unlock()).unwrap();
        let (next, got) = runtime.block_on(waiting).unwrap();
        times.push((got - start).as_secs_f64() * 1e6);
        guard = next;
        std::mem::swap(&mut holder, &mut waiter);
    }
    (median(&mut times), times[times.len() * 99 / 100])
}

fn connect_raw(server: &EtcdServer) -> (tokio::runtime::Runtime, Raw) {
    let driver = driver();
    let endpoint = Endpoint::from_shared(server.endpoint()).unwrap().tcp_nodelay(true);
    let channel = driver.block_on(driver.spawn(async move { endpoint.connect().await.unwrap() })).unwrap();
    let mut raw = Raw { channel, lease: 0 };
    raw.lease = driver.block_on(async { raw.clone().grant().await });
    (driver, raw)
}

fn raw(server: &EtcdServer, workers: usize) -> f64 {
    let (driver, raw) = connect_raw(server);
    let cycles = measure(workers, SPAN, |worker| {
        let raw = raw.clone();
        let key = format!("raw/{worker}/{:x}", raw.lease).into_bytes();
        move || {
            let (mut raw, key) = (raw.clone(), key.clone());
            async move {
                raw.put_if_absent(key.clone()).await;
                raw.delete(key).await;
            }
        }
    });
    drop(raw);
    driver.shutdown_background();
    cycles
}

/// The time of one raw transaction, in microseconds.
fn raw_round_trip(server: &EtcdServer) -> f64 {
    5e5 / raw(server, 1)
}

/// The baseline: minimal gRPC calls.
#[derive(Clone)]
struct Raw {
    channel: Channel,
    lease: i64,
}

impl Raw {
    async fn call<Q, A>(&mut self, path: &'static str, request: Q) -> A
    where
        Q: prost::Message + Send + Sync + 'static,
        A: prost::Message + Default + Send + Sync + 'static,
    {
        let mut grpc = Grpc::new(self.channel.clone());
        grpc.ready().await.unwrap();
        let path = PathAndQuery::from_static(path);
        let codec = ProstCodec::<Q, A>::default();
        grpc.unary(tonic::Request::new(request), path, codec).await.unwrap().into_inner()
    }

    async fn grant(&mut self) -> i64 {
        let reply: Granted = self.call("/etcdserverpb.Lease/LeaseGrant", Grant { ttl: 600 }).await;
        reply.id
    }

    /// Creates the key on the lease, and reads the lock's oldest key.
    async fn put_if_absent(&mut self, key: Vec<u8>) {
        let compare = Compare { result: 0, target: 1, key: key.clone(), create_revision: Some(0) };
        let until = [&key[..key.len() - 1], b"~"].concat();
        let put = Put { key: key.clone(), value: vec![b'x'; 120], lease: self.lease };
        let range = Range { key, until, limit: 1, sort_order: 1, sort_target: 2 };
        let txn = Txn { compare: vec![compare], success: vec![RequestOp::put(put), RequestOp::range(range)] };
        let reply: TxnReply = self.call("/etcdserverpb.KV/Txn", txn).await;
        assert!(reply.succeeded);
    }

    async fn delete(&mut self, key: Vec<u8>) {
        let compare = Compare { result: 1, target: 1, key: key.clone(), create_revision: Some(0) };
        let txn = Txn { compare: vec![compare], success: vec![RequestOp::delete(Delete { key })] };
        let reply: TxnReply = self.call("/etcdserverpb.KV/Txn", txn).await;
        assert!(reply.succeeded);
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct Grant {
    #[prost(int64, tag = "1")]
    ttl: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Granted {
    #[prost(int64, tag = "2")]
    id: i64,
}

/// `result`: 0 equal, 1 greater; `target`: 1 the create revision.
#[derive(Clone, PartialEq, prost::Message)]
struct Compare {
    #[prost(int32, tag = "1")]
    result: i32,
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "vec", tag = "3")]
    key: Vec<u8>,
    #[prost(int64, optional, tag = "5")]
    create_revision: Option<i64>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Put {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
    #[prost(int64, tag = "3")]
    lease: i64,
}

/// `sort_order`: 1 ascending; `sort_target`: 2 the create revision.
#[derive(Clone, PartialEq, prost::Message)]
struct Range {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    until: Vec<u8>,
    #[prost(int64, tag = "3")]
    limit: i64,
    #[prost(int32, tag = "5")]
    sort_order: i32,
    #[prost(int32, tag = "6")]
    sort_target: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Delete {
    #[prost(bytes = "vec", tag = "1")]
    key: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RequestOp {
    #[prost(message, optional, tag = "1")]
    range: Option<Range>,
    #[prost(message, optional, tag = "2")]
    put: Option<Put>,
    #[prost(message, optional, tag = "3")]
    delete: Option<Delete>,
}

impl RequestOp {
    fn range(range: Range) -> Self {
        Self { range: Some(range), ..Self::default() }
    }

    fn put(put: Put) -> Self {
        Self { put: Some(put), ..Self::default() }
    }

    fn delete(delete: Delete) -> Self {
        Self { delete: Some(delete), ..Self::default() }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
struct Txn {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnReply {
    #[prost(bool, tag = "2")]
    succeeded: bool,
}
