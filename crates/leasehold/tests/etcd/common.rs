//! Shared helpers: connections through fault-injecting proxies, and direct access to the server's keys.

use leasehold::{Guard, Locks, Status};
use leasehold_chaos::checker::{Hold, boot_nanos, first_token_regression};
use leasehold_chaos::etcd::{EtcdCluster, EtcdServer};
use leasehold_chaos::eventually;
use leasehold_chaos::grpc::GrpcProxy;

use crate::support::faults::{connect, lock, ms};

/// One server and a client that connects through a proxy and already has a lease.
pub(crate) struct ProxiedServer {
    pub(crate) server: EtcdServer,
    pub(crate) proxy: GrpcProxy,
    pub(crate) locks: Locks,
}

impl ProxiedServer {
    pub(crate) fn start() -> Self {
        Self::to(EtcdServer::start())
    }

    /// With a timeout that allows for many requests on a busy machine.
    pub(crate) fn for_load() -> Self {
        Self::with(EtcdServer::start(), "?timeout=30s")
    }

    pub(crate) fn to(server: EtcdServer) -> Self {
        Self::with(server, "")
    }

    fn with(server: EtcdServer, parameters: &str) -> Self {
        let proxy = GrpcProxy::start(server.port());
        let locks = connect(&url_via(std::slice::from_ref(&proxy), parameters));
        warm_up(&locks);
        proxy.forget();
        Self { server, proxy, locks }
    }
}

/// Three members and a client that connects to each through a proxy.
pub(crate) struct ProxiedCluster {
    pub(crate) cluster: EtcdCluster,
    pub(crate) proxies: Vec<GrpcProxy>,
    pub(crate) locks: Locks,
    pub(crate) tokens: Tokens,
}

impl ProxiedCluster {
    pub(crate) fn start() -> Self {
        let cluster = EtcdCluster::start();
        let proxies: Vec<_> = cluster.members.iter().map(|member| GrpcProxy::start(member.port())).collect();
        let locks = connect(&url_via(&proxies, ""));
        warm_up(&locks);
        Self { cluster, proxies, locks, tokens: Tokens::default() }
    }

    /// Another client, which bypasses the proxies.
    pub(crate) fn direct_client(&self) -> Locks {
        connect(&self.cluster.url())
    }
}

pub(crate) fn url_via(proxies: &[GrpcProxy], parameters: &str) -> String {
    let hosts: Vec<_> = proxies.iter().map(|proxy| format!("127.0.0.1:{}", proxy.port())).collect();
    format!("etcd://{}{parameters}", hosts.join(","))
}

/// Connects and obtains the lease that the test's locks will share.
pub(crate) fn warm_up(locks: &Locks) {
    pollster::block_on(lock(&locks.mutex("warm-up")).unlock()).unwrap();
}

/// Asserts that the tokens of one lock grow.
#[derive(Default)]
pub(crate) struct Tokens(Vec<Hold>);

impl Tokens {
    #[track_caller]
    pub(crate) fn record(&mut self, guard: &Guard) {
        let now = boot_nanos();
        self.0.push(Hold { start: now, end: now, token: guard.fencing_token().get() });
        assert_eq!(first_token_regression(&mut self.0), None, "the token did not grow");
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) created: u64,
    /// In hex, as in key names; `0` if the key has no lease.
    pub(crate) lease: String,
}

/// The keys with this prefix, oldest first, and the store's revision.
pub(crate) fn scan(server: &EtcdServer, prefix: &str) -> (Vec<Entry>, u64) {
    let text = server.etcdctl(&["get", prefix, "--prefix", "-w", "fields"]);
    let field = |line: &str, name: &str| Some(line.strip_prefix(&format!("\"{name}\" : "))?.to_owned());
    let (mut entries, mut revision) = (Vec::new(), 0);
    for line in text.lines() {
        if let Some(value) = field(line, "Revision") {
            revision = value.parse().unwrap();
        }
        if let Some(key) = field(line, "Key") {
            entries.push(Entry { key: key.trim_matches('"').into(), created: 0, lease: String::new() });
        }
        if let (Some(value), Some(entry)) = (field(line, "CreateRevision"), entries.last_mut()) {
            entry.created = value.parse().unwrap();
        }
        if let (Some(value), Some(entry)) = (field(line, "Lease"), entries.last_mut()) {
            entry.lease = format!("{:x}", value.parse::<u64>().unwrap());
        }
    }
    entries.sort_by_key(|entry| entry.created);
    (entries, revision)
}

/// The keys of one lock.
pub(crate) fn keys(server: &EtcdServer, name: &str) -> Vec<Entry> {
    scan(server, &format!("{name}/")).0
}

#[track_caller]
pub(crate) fn wait_until_free(server: &EtcdServer, name: &str) {
    eventually("no key of the lock is left", || keys(server, name).is_empty());
}

/// Waits until a renewal sent after this call is confirmed.
#[track_caller]
pub(crate) fn wait_for_renewal(guard: &Guard) {
    let before = guard.valid_until().plus(ms(100));
    eventually("renewed", || guard.valid_until() > before && guard.status() == Status::Held);
}

/// Discards the server's history up to the current revision.
pub(crate) fn compact(server: &EtcdServer) {
    server.etcdctl(&["compaction", &scan(server, "").1.to_string()]);
}
