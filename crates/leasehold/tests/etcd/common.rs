//! What the tests over etcd share: locks by way of links that can be made to fail, and a look behind the store's back.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use leasehold::{Guard, Locks};
use leasehold_chaos::checker::{Hold, boot_nanos, first_token_step_back};
use leasehold_chaos::etcd::{EtcdCluster, EtcdServer};
use leasehold_chaos::eventually;
use leasehold_chaos::grpc::{GrpcProxy, Message};

use crate::support::bad_days::{connect, lock};

/// One member, a link to it, and locks by way of the link, which has its lease already.
pub(crate) struct Linked {
    pub(crate) server: EtcdServer,
    pub(crate) proxy: GrpcProxy,
    pub(crate) locks: Locks,
}

impl Linked {
    pub(crate) fn start() -> Self {
        Self::to(EtcdServer::start())
    }

    pub(crate) fn to(server: EtcdServer) -> Self {
        let proxy = GrpcProxy::start(server.port());
        let locks = connect(&url_by(std::slice::from_ref(&proxy), ""));
        warm_up(&locks);
        proxy.forget();
        Self { server, proxy, locks }
    }
}

/// Three members, a link to each, and locks by way of the links.
pub(crate) struct Day {
    pub(crate) cluster: EtcdCluster,
    pub(crate) links: Vec<GrpcProxy>,
    pub(crate) locks: Locks,
    pub(crate) tokens: Tokens,
}

impl Day {
    pub(crate) fn start() -> Self {
        let cluster = EtcdCluster::start();
        let links: Vec<_> = cluster.members.iter().map(|member| GrpcProxy::start(member.port())).collect();
        let locks = connect(&url_by(&links, ""));
        warm_up(&locks);
        Self { cluster, links, locks, tokens: Tokens::default() }
    }

    /// Locks of somebody who has links of nobody else's.
    pub(crate) fn others(&self) -> Locks {
        connect(&self.cluster.url())
    }
}

pub(crate) fn url_by(links: &[GrpcProxy], parameters: &str) -> String {
    let hosts: Vec<_> = links.iter().map(|link| format!("127.0.0.1:{}", link.port())).collect();
    format!("etcd://{}{parameters}", hosts.join(","))
}

/// Connects, and gets the lease that the locks of the tests will share.
pub(crate) fn warm_up(locks: &Locks) {
    pollster::block_on(lock(&locks.mutex("warm-up")).unlock()).unwrap();
}

/// The judge of one lock's tokens: whoever gets the lock later has the larger one.
#[derive(Default)]
pub(crate) struct Tokens(Vec<Hold>);

impl Tokens {
    #[track_caller]
    pub(crate) fn note(&mut self, guard: &Guard) {
        let now = boot_nanos();
        self.0.push(Hold { start: now, end: now, token: guard.fencing_token().get() });
        assert_eq!(first_token_step_back(&mut self.0), None, "a token that does not grow");
    }
}

/// What stands at one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) created: u64,
    /// In hex, as it stands in keys; `0` without one.
    pub(crate) lease: String,
}

/// All keys that begin so, the oldest first, and the revision of the whole store.
pub(crate) fn look(server: &EtcdServer, beginning: &str) -> (Vec<Entry>, u64) {
    let text = server.etcdctl(&["get", beginning, "--prefix", "-w", "fields"]);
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
    look(server, &format!("{name}/")).0
}

#[track_caller]
pub(crate) fn becomes_free(server: &EtcdServer, name: &str) {
    eventually("no key of the lock is left", || keys(server, name).is_empty());
}

/// Whether it is a transaction about that lock.
pub(crate) fn txn(name: &'static str) -> impl Fn(&Message) -> bool + Send + Copy + 'static {
    move |message| message.method == "Txn" && message.has(format!("{name}/"))
}

/// Whether it presents a claim of that lock: it brings the record.
pub(crate) fn acquires(name: &'static str) -> impl Fn(&Message) -> bool + Send + Copy + 'static {
    move |message| txn(name)(message) && message.has("\"host\"")
}

/// Whether it gives back that lock, which is held: it knows its key by the record, and a renewal looks without.
pub(crate) fn releases(name: &'static str) -> impl Fn(&Message) -> bool + Send + Copy + 'static {
    acquires(name)
}

/// Whether it keeps a lease alive.
pub(crate) fn keeps_alive(message: &Message) -> bool {
    message.method == "LeaseKeepAlive"
}
