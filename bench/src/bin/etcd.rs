//! Lock and unlock on etcd, compared with two raw transactions from the same client crate and with the mutex
//! of etcd's Go client (`clientv3/concurrency`). Also measures hand-offs.
//!
//! `cargo run --profile bench -p leasehold-bench --bin etcd [3.4]`, after `scripts/install-test-tools`.
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use leasehold::Locks;
use leasehold::stores::etcd::{EtcdConfig, EtcdStore};
use leasehold_bench::{compare, hand_offs, lock_and_unlock, measure, median, percentile, runtime};
use leasehold_chaos::etcd::{EtcdServer, Version};
use tokio::runtime::Runtime;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

const ROUNDS: usize = 15;
const SPAN: Duration = Duration::from_millis(300);
const HAND_OFFS: usize = 200;

fn main() {
    let version = match std::env::args().nth(1).as_deref() {
        Some("3.4") => Version::V3_4,
        _ => Version::V3_5,
    };
    let server = EtcdServer::builder().version(version).start();
    let runtime = runtime(2);
    let on_keeper = || runtime.block_on(leasehold::connect(&server.url())).unwrap();
    let on_caller = || {
        let config = EtcdConfig::from_url(&server.url()).unwrap();
        let store = runtime.block_on(EtcdStore::connect(config, runtime.handle().clone())).unwrap();
        Locks::over(store).unwrap()
    };
    let (usual, direct) = (on_keeper(), on_caller());
    let raw = runtime.block_on(Raw::connect(&server));
    for workers in [1, 64] {
        let concurrency =
            || peer(&server, &["cycles", &workers.to_string(), &SPAN.as_millis().to_string()])[0];
        compare(
            &format!("etcd {version:?}, {workers} workers"),
            ROUNDS,
            &[
                ("two transactions", &|| raw_cycles(&runtime, &raw, workers)),
                ("leasehold::connect", &|| lock_and_unlock(&runtime, &usual, workers, SPAN)),
                ("store on the caller's runtime", &|| lock_and_unlock(&runtime, &direct, workers, SPAN)),
                ("concurrency", &concurrency),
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
    let micros = peer(&server, &["handoff", &HAND_OFFS.to_string()]);
    let [p50, p99] = [0, 1].map(|at| Duration::from_secs_f64(micros[at] / 1e6));
    println!("{:>32} {p50:>10.2?} {p99:>10.2?}", "concurrency");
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

fn raw_cycles(runtime: &Runtime, raw: &Raw, workers: usize) -> f64 {
    measure(runtime, workers, SPAN, |worker| {
        let raw = raw.clone();
        let key = format!("raw/{worker}/{:x}", raw.lease).into_bytes();
        move || {
            let (mut raw, key) = (raw.clone(), key.clone());
            async move {
                raw.put_if_absent(key.clone()).await;
                raw.delete(key).await;
            }
        }
    })
}

/// The baseline: minimal gRPC calls on the caller's runtime.
#[derive(Clone)]
struct Raw {
    channel: Channel,
    lease: i64,
}

impl Raw {
    async fn connect(server: &EtcdServer) -> Self {
        let endpoint = Endpoint::from_shared(server.endpoint()).unwrap().tcp_nodelay(true);
        let mut raw = Self { channel: endpoint.connect().await.unwrap(), lease: 0 };
        raw.lease = raw.grant().await;
        raw
    }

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
