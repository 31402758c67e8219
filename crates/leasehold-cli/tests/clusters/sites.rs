//! An installation of each network store, for the table of faults in `reach`.

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::kubernetes::ControlPlane;
use leasehold_chaos::network::{Fault, Host, Network};
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::sentinel::{Layout, MASTER};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::Kind;

/// What clients need to know.
pub(crate) struct Addresses {
    pub(crate) store: Kind,
    /// With default options, and `<0>`, `<1>` and so on for the host names.
    pub(crate) url: String,
    /// The hosts behind each name.
    pub(crate) backends: Vec<Vec<Host>>,
    /// It runs an unrelated server of the same kind.
    pub(crate) stranger: Host,
}

/// Keeps the servers running. Calling it turns one of them bad, while it still accepts connections.
pub(crate) type Servers<'a> = Box<dyn Fn() -> Option<Fault> + 'a>;

fn servers<'a, T: 'a>(all: T, spoil: impl Fn(&T) + 'a) -> Servers<'a> {
    Box::new(move || {
        spoil(&all);
        None
    })
}

pub(crate) fn start(net: &Network, store: Kind) -> (Addresses, Servers<'_>) {
    let (hosts, others) = (net.hosts("server", 6), net.hosts("stranger", 3));
    let site = |url: &str, named: &[usize]| Addresses {
        store,
        url: url.into(),
        backends: named.iter().map(|at| vec![hosts[*at].clone()]).collect(),
        stranger: others[0].clone(),
    };
    let (three, stranger) = (&hosts[..3], &others[..1]);
    let redis = |host| RedisServer::builder().on(host).start();
    match store {
        Kind::Sqlite | Kind::Ring | Kind::ChangingRing => unreachable!("{store:?} is left out"),
        Kind::Redis => {
            (site("redis://<0>", &[0]), servers([&hosts[0], &others[0]].map(redis), |it| it[0].pause()))
        }
        Kind::Rented => {
            let both = [&hosts[0], &others[0]].map(|host| RedisServer::builder().on(host).rented("").start());
            (site(&both[0].url_at("<0>"), &[0]), servers(both, |it| it[0].pause()))
        }
        Kind::Quorum => {
            let nodes: Vec<_> = three.iter().chain(stranger).map(redis).collect();
            let url = "quorum:?node=redis://<0>&node=redis://<1>&node=redis://<2>";
            (site(url, &[0, 1, 2]), servers(nodes, |it| it[0].pause()))
        }
        Kind::Sentinel => {
            let both = [three, &others].map(|hosts| Layout::default().down_after_ms(30_000).start_on(hosts));
            let url = format!("redis+sentinel://<0>,<1>,<2>/{MASTER}");
            (site(&url, &[0, 1, 2]), servers(both, |it| it[0].sentinels[0].pause()))
        }
        Kind::Cluster => {
            let both = [&hosts, &others].map(|hosts| Cluster::start_on(hosts, &[]));
            // The first seed is a replica.
            (site("redis+cluster://<0>,<1>", &[3, 0]), servers(both, |it| it[0].nodes[3].pause()))
        }
        Kind::Postgres => {
            let both = [&hosts[1], &others[0]].map(|host| PostgresServer::builder().on(host).start());
            for server in &both {
                server.sql("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app");
            }
            let standby = both[0].standby_on(&hosts[0]);
            (site("postgres://app@<0>,<1>/postgres", &[0, 1]), servers((standby, both), |it| it.0.pause()))
        }
        Kind::Etcd => {
            let both = [three, stranger].map(|hosts| EtcdServer::builder().start_on(hosts));
            let order = [1, 2, 0].map(|step| (both[0].leader() + step) % 3);
            // It still hears its leader, but its proposals are lost.
            let spoil = move || {
                let host = both[0].members[order[0]].host();
                Some(net.drop_packets(host, &format!("ip daddr {} tcp dport 2380", host.ip())))
            };
            (site("etcd://<0>,<1>,<2>", &order), Box::new(spoil))
        }
        Kind::Consul => {
            let both = [three, stranger].map(|hosts| ConsulAgent::builder().start_on(hosts));
            let leader = both[0].leader();
            let site = site("consul://<0>", &[(leader + 1) % 3]);
            (site, servers(both, move |it| it[0].agents[(leader + 2) % 3].pause()))
        }
        Kind::Kubernetes => {
            let both = [ControlPlane::start(three, &hosts[3..5]), ControlPlane::start(stranger, stranger)];
            let site = Addresses { backends: vec![hosts[3..5].into()], ..site(&both[0].url_via("<0>"), &[]) };
            (site, servers(both, |it| it[0].etcd.members[0].pause()))
        }
    }
}
