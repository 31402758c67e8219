//! Each store's URL for any way to reach its servers.

use std::sync::Arc;
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::relay::Relay;
use leasehold_chaos::sentinel::Layout;
use leasehold_chaos::site::{Kind, Site};

pub(super) struct Route {
    pub(super) kind: Kind,
    /// A lock that no other test uses.
    pub(super) name: String,
    /// The servers' ports, without TLS.
    pub(super) ports: Vec<u16>,
    /// The URL of one server, in which `PORT` stands for its port. It has a query.
    pub(super) plain: &'static str,
    pub(super) tls: &'static str,
    /// The parameter that names the file with a password or token. The rented Redis needs its own; the others accept any.
    pub(super) secret: &'static str,
    /// Silences the connections that servers have made their clients open to other ports.
    pub(super) silence_others: Box<dyn Fn()>,
}

impl Route {
    /// The store's URL, if each server has the URL `template` and one of `ports`.
    pub(super) fn url(&self, template: &str, ports: impl Iterator<Item = u16>) -> String {
        self.kind.url_of(ports.map(|port| template.replace("PORT", &port.to_string())))
    }
}

pub(super) fn with_route(kind: Kind, scenario: fn(&Route)) {
    let run = |ports, silence_others: Box<dyn Fn()>| {
        let (name, [plain, tls]) = (format!("recovery-{}", clock::claim_id()), templates(kind));
        let has_tokens = matches!(kind, Kind::Consul | Kind::Kubernetes);
        let secret = if has_tokens { "token_file" } else { "password_file" };
        scenario(&Route { kind, name, ports, plain, tls, secret, silence_others });
    };
    match kind {
        Kind::Sentinel => {
            let master = Site::shared(Kind::Redis);
            let relay = Relay::start(master.ports()[0], Duration::ZERO);
            let sentinel = Layout::default().sentinels(1).watching(relay.port());
            run(vec![sentinel.port()], Box::new(move || relay.silence_open_connections()));
        }
        Kind::Cluster => {
            // Not shared, because all clients use the same proxies.
            let cluster = Arc::new(Cluster::behind_proxies());
            let ports = vec![cluster.proxies[0].port()];
            run(ports, Box::new(move || cluster.proxies.iter().for_each(Proxy::silence_open_connections)));
        }
        _ => match &*Site::shared(kind) {
            Site::Kubernetes(server) => {
                let proxy = server.kubectl_proxy();
                run(vec![proxy.port()], Box::new(|| ()));
            }
            site => run(site.ports(), Box::new(|| ())),
        },
    }
}

/// The URL of one server, without and with TLS.
fn templates(kind: Kind) -> [&'static str; 2] {
    let rediss = "rediss://default@127.0.0.1:PORT?timeout=2s";
    match kind {
        Kind::Sqlite => unreachable!("it has no network"),
        Kind::Redis | Kind::Ring | Kind::ChangingRing => {
            ["redis://default@127.0.0.1:PORT?timeout=2s", rediss]
        }
        Kind::Rented => [
            "redis://locks:tenant-secret@127.0.0.1:PORT?prefix=lock:&timeout=2s",
            "rediss://locks@127.0.0.1:PORT?prefix=lock:&timeout=2s",
        ],
        // A quorum tries three times, for a second each. The nodes' timeout must clearly precede the last try.
        Kind::Quorum => ["redis://127.0.0.1:PORT?timeout=1500ms", rediss],
        Kind::Sentinel => ["redis+sentinel://127.0.0.1:PORT/mymaster", ""],
        Kind::Cluster => ["redis+cluster://127.0.0.1:PORT?timeout=2s", ""],
        Kind::Postgres => [
            "postgres://tester@127.0.0.1:PORT/postgres?timeout=3s",
            "postgres://tester@127.0.0.1:PORT/postgres?timeout=3s&sslmode=verify-full&sslnegotiation=direct",
        ],
        Kind::Etcd => ["etcd://127.0.0.1:PORT?timeout=3s", "etcds://app@127.0.0.1:PORT?timeout=3s"],
        Kind::Consul => ["consul://127.0.0.1:PORT?timeout=3s", "consuls://127.0.0.1:PORT?timeout=3s"],
        Kind::Kubernetes => [
            "kubernetes+http://127.0.0.1:PORT/default?timeout=3s",
            "kubernetes://127.0.0.1:PORT/default?timeout=3s",
        ],
    }
}
