//! Servers on another continent, servers that are slow to connect to, and host names with a silent address.
//! Every server needs TLS and a login.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::any::Any;
use std::net::ToSocketAddrs;
use std::process::Command;
use std::time::Duration;

use leasehold::{Guard, Locks, Released, Status, clock};
use leasehold_chaos::consul::{ConsulAgent, MASTER_TOKEN};
use leasehold_chaos::etcd::{APP, APP_PASSWORD, EtcdServer};
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::relay::{Relay, SilentPort};
use leasehold_chaos::servers::{RedisServer, free_port};
use leasehold_chaos::site::Kind;
use leasehold_chaos::{eventually, on_every_store, rented};
use pollster::block_on;

use crate::support::faults::{Waiter, connect, ms};
use crate::support::own_process::{self, test_path};

const FAR: Duration = Duration::from_millis(300);
const URL_VARIABLE: &str = "LEASEHOLD_TEST_URL";

/// A store whose servers are all behind relays.
struct Remote {
    /// It names the first relay, and has a query.
    url: String,
    relays: Vec<Relay>,
    _servers: Box<dyn Any>,
}

fn redis_server() -> leasehold_chaos::servers::Builder {
    RedisServer::builder().tls().requirepass("s3cret")
}

impl Remote {
    fn start(kind: Kind, round_trip: Duration) -> Self {
        match kind {
            Kind::Sqlite => unreachable!("it has no network"),
            Kind::Redis => Self::redis(round_trip),
            Kind::Rented => Self::rented(round_trip),
            Kind::Sentinel => Self::sentinel(round_trip),
            Kind::Cluster => Self::cluster(round_trip),
            Kind::Quorum | Kind::Ring | Kind::ChangingRing => Self::several(kind, round_trip),
            Kind::Postgres => Self::postgres(round_trip),
            Kind::Etcd => Self::etcd(round_trip),
            Kind::Consul => Self::consul(round_trip),
            Kind::Kubernetes => {
                let server = ApiServer::start();
                let url = server.url().replace(&server.address(), "HOST").replace("timeout=30s&", "");
                Self::new(&url, server.port(), round_trip, server)
            }
        }
    }

    /// `url` has `HOST` in place of the host and port.
    fn new(url: &str, port: u16, round_trip: Duration, servers: impl Any) -> Self {
        let relay = Relay::start(port, round_trip);
        let url = url.replace("HOST", &format!("127.0.0.1:{}", relay.port()));
        Self { url, relays: vec![relay], _servers: Box::new(servers) }
    }

    fn redis(round_trip: Duration) -> Self {
        let server = redis_server().start();
        let url = format!("rediss://:s3cret@HOST/1?ca={}", server.ca_certificate().display());
        Self::new(&url, server.tls_port(), round_trip, server)
    }

    fn rented(round_trip: Duration) -> Self {
        let server = RedisServer::builder().tls().rented(rented::PREFIX).start();
        let url = server.url_at("HOST").replace("redis:", "rediss:");
        let url = format!("{url}&ca={}", server.ca_certificate().display());
        Self::new(&url, server.tls_port(), round_trip, server)
    }

    fn sentinel(round_trip: Duration) -> Self {
        let master = redis_server().start();
        let (relay, port) = (Relay::start(master.tls_port(), round_trip), free_port());
        let folder = master.folder().display();
        let conf = format!(
            "sentinel monitor main 127.0.0.1 {} 1\nsentinel auth-pass main s3cret\ntls-port {port}\n\
             tls-replication yes\ntls-auth-clients no\ntls-ca-cert-file {folder}/ca.crt\n\
             tls-cert-file {folder}/server.crt\ntls-key-file {folder}/server.key\nrequirepass s3cret\n",
            relay.port(),
        );
        let sentinel = RedisServer::builder().sentinel(conf).requirepass("s3cret").start();
        let url = format!("rediss+sentinel://:s3cret@HOST/main?ca={folder}/ca.crt&sentinel_password=s3cret");
        let mut remote = Self::new(&url, port, round_trip, (sentinel, master));
        remote.relays.push(relay);
        remote
    }

    fn cluster(round_trip: Duration) -> Self {
        let bus = free_port().to_string();
        let node = redis_server()
            .args(["--cluster-enabled", "yes", "--cluster-port", &bus, "--tls-cluster", "yes"])
            .start();
        let relay = Relay::start(node.tls_port(), round_trip);
        let port = relay.port().to_string();
        node.cli(&["CONFIG", "SET", "cluster-announce-ip", "127.0.0.1", "cluster-announce-tls-port", &port]);
        node.cli(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
        eventually("the cluster is up", || node.cli(&["CLUSTER", "INFO"]).contains("cluster_state:ok"));
        let url = format!("rediss+cluster://:s3cret@127.0.0.1:{port}?ca={}", node.ca_certificate().display());
        Self { url, relays: vec![relay], _servers: Box::new(node) }
    }

    fn postgres(round_trip: Duration) -> Self {
        let server = PostgresServer::builder().tls().hba("host all app 127.0.0.1/32 scram-sha-256").start();
        server.sql("CREATE ROLE app LOGIN SUPERUSER PASSWORD 's3cret'");
        let url = format!("postgres://app:s3cret@HOST/postgres?ca={}", server.ca_certificate().display());
        Self::new(&url, server.port(), round_trip, server)
    }

    fn etcd(round_trip: Duration) -> Self {
        let mut server = EtcdServer::builder().tls().args(["--bcrypt-cost", "4"]).start();
        server.enable_auth("locks/");
        let [ca, cert, key] = [server.ca_certificate(), server.certificate(), server.key()]
            .map(|path| path.display().to_string());
        let url = format!("etcds://{APP}:{APP_PASSWORD}@HOST/locks?ca={ca}&cert={cert}&key={key}");
        Self::new(&url, server.port(), round_trip, server)
    }

    fn consul(round_trip: Duration) -> Self {
        let agent = ConsulAgent::builder().tls().acl().start();
        let url = format!("consuls://:{MASTER_TOKEN}@HOST?ca={}", agent.ca_certificate().display());
        Self::new(&url, agent.tls_port(), round_trip, agent)
    }

    /// Three schemas of one PostgreSQL server, which takes the longest to connect to.
    fn several(kind: Kind, round_trip: Duration) -> Self {
        let remote = Self::postgres(round_trip);
        let nodes = ["a", "b", "c"].map(|schema| format!("{}&lock_schema={schema}", remote.url));
        Self { url: kind.url_of(nodes), ..remote }
    }

    fn cut(&self) {
        self.relays.iter().for_each(Relay::cut_all);
    }
}

fn try_lock(locks: &Locks, name: &str) -> Guard {
    block_on(locks.mutex(name).try_lock()).expect("the lock is free")
}

fn unlock(guard: Guard) {
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}

/// Waits for a renewal that is sent from now on.
fn wait_for_renewal(guard: &Guard, ttl: Duration) {
    let until = clock::now().plus(ttl);
    eventually("the lock is renewed", || {
        assert_ne!(guard.status(), Status::Lost);
        guard.valid_until() > until
    });
}

fn defaults_work_across_continents(kind: Kind) {
    let remote = Remote::start(kind, FAR);
    let [first, second] = std::thread::scope(|scope| {
        [(); 2].map(|()| scope.spawn(|| connect(&remote.url))).map(|thread| thread.join().unwrap())
    });
    let guard = try_lock(&first, "a");
    let waiter = Waiter::start(&second.mutex("a"));
    unlock(guard);
    let guard = waiter.guard();
    remote.cut();
    wait_for_renewal(&guard, ms(30_000));
    unlock(guard);
    // A quorum does not wait for its nodes to reconnect.
    if !remote.url.starts_with("quorum:") {
        unlock(try_lock(&first, "a"));
    }
}

fn connect_timeout_covers_reconnects(kind: Kind) {
    let remote = Remote::start(kind, Duration::ZERO);
    let url = format!("{}&timeout=1s&connect_timeout=20", remote.url);
    let (holder, idle) = (connect(&url), connect(&url));
    let guard = try_lock(&holder, "a");
    // Longer than the default `connect_timeout` for this `timeout`.
    remote.relays[0].delay_new_connections(ms(3_500));
    remote.cut();
    std::thread::scope(|scope| {
        scope.spawn(|| wait_for_renewal(&guard, ms(30_000)));
        eventually("a client reconnects", || remote.relays[0].accepted() > 0);
        unlock(try_lock(&idle, "b"));
    });
    unlock(guard);
}

fn stuck_attempt_to_reconnect_does_not_cost_the_lock(kind: Kind) {
    let remote = Remote::start(kind, Duration::ZERO);
    let (locks, relay) =
        (connect(&format!("{}&timeout=1s&connect_timeout=300", remote.url)), &remote.relays[0]);
    let guard = try_lock(&locks, "a");
    relay.delay_new_connections(ms(300_000));
    remote.cut();
    eventually("the client reconnects", || relay.accepted() > 0);
    relay.delay_new_connections(Duration::ZERO);
    wait_for_renewal(&guard, ms(30_000));
}

/// The client runs in a mount namespace, in which `localhost` is 127.0.0.1 and then 127.0.0.2.
fn silent_first_address_is_passed_over(kind: Kind) {
    let remote = Remote::start(kind, Duration::ZERO);
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("hosts"), "127.0.0.1 localhost\n127.0.0.2 localhost\n").unwrap();
    let script = r#"mount --bind "$0/hosts" /etc/hosts && exec "$@""#;
    for silent in [SilentPort::filtered(), SilentPort::frozen()] {
        let (port, upstream) = (silent.port(), remote.relays[0].port());
        let _second = Relay::start_at(([127, 0, 0, 2], port).into(), upstream, Duration::ZERO);
        let url = remote.url.replace(&format!("127.0.0.1:{upstream}"), &format!("localhost:{port}"));
        let output = Command::new("unshare")
            .args(["--map-root-user", "--mount", "sh", "-c", script])
            .args([folder.path(), &std::env::current_exe().unwrap()])
            .args(own_process::arguments(test_path!("client_of_a_host_with_two_addresses")))
            .envs([(URL_VARIABLE, url.as_str()), ("RESOLV_MULTI", "on")])
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("locked twice"), "{silent:?}: {output:?}");
    }
}

#[test]
fn client_of_a_host_with_two_addresses() {
    let Ok(url) = std::env::var(URL_VARIABLE) else { return };
    let addresses: Vec<_> = "localhost:1".to_socket_addrs().unwrap().map(|it| it.to_string()).collect();
    assert_eq!(addresses, ["127.0.0.1:1", "127.0.0.2:1"]);
    let locks = connect(&url);
    unlock(try_lock(&locks, "a"));
    unlock(try_lock(&locks, "a"));
    println!("locked twice");
}

on_every_store!(defaults_work_across_continents; gate redis; except sqlite: "it has no network");
on_every_store! {
    connect_timeout_covers_reconnects; gate redis postgres etcd;
    except sqlite quorum ring changing_ring: "they open no connection of their own";
    except consul: "it has no `connect_timeout`: each request connects within its own timeout";
    except rented: "its idle timeout closes a connection that the relay holds up for so long";
    except kubernetes: "a renewal gets at most one more `timeout` to connect, to leave time for another";
}
on_every_store! {
    stuck_attempt_to_reconnect_does_not_cost_the_lock; gate redis postgres etcd;
    except sqlite quorum ring changing_ring: "they open no connection of their own";
    except consul: "it has no `connect_timeout`: each request connects within its own timeout";
}
on_every_store! {
    silent_first_address_is_passed_over; ignore "needs servers, namespaces";
    except sqlite quorum ring changing_ring: "they open no connection of their own";
}
