//! URLs that lead to two stores, which `doctor` must report, and URLs that only look as if they did.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::{Command, Output};
use std::thread;
use std::time::Duration;

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::{APP, APP_PASSWORD, EtcdCluster, EtcdServer};
use leasehold_chaos::grpc::GrpcProxy;
use leasehold_chaos::postgres::{PgBouncer, PostgresServer};
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::relay::{Relay, SilentPort};
use leasehold_chaos::sentinel::{Layout, MASTER, url_via};
use leasehold_chaos::servers::{RedisServer, free_port};

use super::servers::assert_has;
use crate::common::{LEASEHOLD, TestEnv, closed_port, eventually, json_lines, text};

/// What `doctor` has printed.
struct Report(Output);

impl Report {
    fn of(url: String) -> Self {
        Self(TestEnv::with_store(url).run(["doctor", "--json"]))
    }

    /// Runs it where the `HOST` of the URL is `localhost`, with an address from 127.0.0.2 on for each of these ports.
    /// The servers' certificates have that name, but not those addresses.
    fn behind_a_name(url: &str, upstreams: &[u16]) -> Self {
        let (env, port) = (TestEnv::new(), free_port());
        let (mut hosts, mut relays) = (Vec::new(), Vec::new());
        for (last, upstream) in (2..).zip(upstreams) {
            hosts.push(format!("127.0.0.{last} localhost\n"));
            relays.push(Relay::start_at(([127, 0, 0, last], port).into(), *upstream, Duration::ZERO));
        }
        std::fs::write(env.path("hosts"), hosts.concat()).unwrap();
        let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", script]).arg(env.path("hosts"));
        command.args([
            LEASEHOLD,
            "--store",
            &url.replace("HOST", &format!("localhost:{port}")),
            "doctor",
            "--json",
        ]);
        Self(command.envs([("LEASEHOLD_CONFIG", "/dev/null"), ("RESOLV_MULTI", "on")]).output().unwrap())
    }

    /// The findings of a check, each as `severity: found`.
    fn findings(&self, check: &str) -> Vec<String> {
        let all = json_lines(&self.0.stdout).into_iter();
        let matching = all.filter(|it| it["check"].as_str().unwrap().contains(check));
        matching
            .map(|it| format!("{}: {}", it["severity"].as_str().unwrap(), it["found"].as_str().unwrap()))
            .collect()
    }

    /// Asserts the exit code, and that the check has one finding, with all these parts.
    #[track_caller]
    fn finds(&self, code: i32, check: &str, parts: &[&str]) {
        let findings = self.findings(check);
        assert_eq!((self.0.status.code(), findings.len()), (Some(code), 1), "{:?}", self.0);
        for part in parts {
            assert_has(&findings[0], part);
        }
    }

    #[track_caller]
    fn passes_without(&self, check: &str) {
        assert_eq!((self.0.status.code(), self.findings(check)), (Some(0), Vec::new()), "{:?}", self.0);
    }
}

const BOTH: [&str; 3] = ["failure: ", "127.0.0.2:", "127.0.0.3:"];

/// Starts a sentinel that never fails over, and waits until it has read its master's id.
fn sentinel_of(master: &RedisServer) -> RedisServer {
    let sentinel = Layout::default().down_after_ms(600_000).watching(master.port());
    await_sighting(&sentinel, master);
    sentinel
}

fn await_sighting(sentinel: &RedisServer, master: &RedisServer) {
    let info = master.cli(&["INFO", "server"]);
    let id = info.lines().find_map(|line| line.strip_prefix("run_id:")).unwrap().trim();
    eventually("the sentinel sees its master", || {
        let details = sentinel.cli(&["SENTINEL", "MASTER", MASTER]);
        details.contains(id) && details.contains("flags\nmaster\n")
    });
}

fn replica_of(master: &RedisServer) -> RedisServer {
    assert_eq!(master.cli(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"]), "OK");
    let replica = RedisServer::builder().replica_of(master.port()).start();
    eventually("it replicates", || replica.cli(&["INFO", "replication"]).contains("master_link_status:up"));
    replica
}

#[test]
#[ignore = "needs redis"]
fn stray_sentinel_fails_doctor_but_a_dead_one_does_not() {
    let (master, stray) = (RedisServer::start(), RedisServer::start());
    let sentinels = [&stray, &master, &master].map(sentinel_of);
    let ports = sentinels.each_ref().map(RedisServer::port);
    let report = Report::of(url_via(&ports));
    report.finds(1, "masters", &["failure: ", &master.address(), &stray.address()]);
    assert_has(&text(&report.0.stdout), "erases");
    Report::of(url_via(&[ports[1], ports[2], closed_port()])).passes_without("master");
}

#[test]
#[ignore = "needs redis, extra-time"]
fn stray_fails_doctor_even_if_its_sentinel_cannot_log_in_to_it() {
    let [master, stray] = [(); 2].map(|()| RedisServer::builder().user("locks on >pw ~* &* +@all").start());
    assert_eq!(stray.cli(&["CONFIG", "SET", "requirepass", "other"]), "OK");
    let sentinels = [sentinel_of(&master), Layout::default().down_after_ms(600_000).watching(stray.port())];
    let url = url_via(&sentinels.each_ref().map(RedisServer::port)).replace("://", "://locks:pw@");
    Report::of(url).finds(1, "masters", &["failure: ", &master.address(), &stray.address()]);
}

#[test]
#[ignore = "needs redis, namespaces, extra-time"]
fn stray_sentinel_is_found_behind_a_name_and_beside_a_silent_address() {
    let (master, stray, silent) = (RedisServer::start(), RedisServer::start(), SilentPort::frozen());
    let sentinels = [&master, &stray].map(sentinel_of);
    let url = format!("redis+sentinel://HOST/{MASTER}");
    let report = Report::behind_a_name(&url, &[sentinels[0].port(), silent.port(), sentinels[1].port()]);
    report.finds(1, "masters", &["failure: ", &master.address(), &stray.address()]);
    report.finds(1, "addresses", &["note: 0 of 3 left unasked after 2s, and 1 timed out"]);
}

/// Starts a server, and waits until it is too old to pass for one that has just restarted.
fn old_server() -> RedisServer {
    let server = RedisServer::start();
    eventually("it has run for a while", || {
        let info = server.cli(&["INFO", "server"]);
        let uptime = info.lines().find_map(|line| line.strip_prefix("uptime_in_seconds:")).unwrap();
        uptime.trim().parse::<u64>().unwrap() > 4
    });
    server
}

#[test]
#[ignore = "needs redis, extra-time"]
fn other_redis_at_the_masters_loopback_address_fails_doctor() {
    let (master, local) = (RedisServer::start(), old_server());
    let address = Proxy::start(master.port());
    let sentinel = Layout::default().down_after_ms(600_000).watching(address.port());
    await_sighting(&sentinel, &master);
    // The sentinel keeps its connections to the master.
    address.set_upstream(local.port());
    Report::of(url_via(&[sentinel.port()])).finds(1, "master 127", &["failure: another Redis"]);
}

/// Returns the port of a proxy that passes for its server, but gives a new run id in every reply or on every connection.
fn proxy_with_changing_ids(upstream: u16, is_per_reply: bool) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let copy = move |mut from: TcpStream, mut to: TcpStream| {
        let (mut buffer, first) = (vec![0; 1 << 16], leasehold::clock::claim_id());
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            if let Some(at) = buffer[..len].windows(47).position(|part| part.starts_with(b"run_id:")) {
                let id = if is_per_reply { leasehold::clock::claim_id() } else { first };
                buffer[at + 7..][..32].copy_from_slice(&id.to_string().as_bytes()[..32]);
            }
            let _ = to.write_all(&buffer[..len]);
        }
    };
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(("127.0.0.1", upstream)) else { return };
            for (from, to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                thread::spawn(move || copy(from, to));
            }
        }
    });
    port
}

#[test]
#[ignore = "needs redis, extra-time"]
fn proxy_with_changing_run_ids_is_no_second_master() {
    let master = old_server();
    for is_per_reply in [true, false] {
        let proxy = proxy_with_changing_ids(master.port(), is_per_reply);
        let sentinel = Layout::default().down_after_ms(600_000).watching(proxy);
        eventually("the sentinel has an id", || {
            !sentinel.cli(&["SENTINEL", "MASTER", MASTER]).contains("runid\n\n")
        });
        Report::of(url_via(&[sentinel.port()])).passes_without("master");
    }
}

#[test]
#[ignore = "needs redis, extra-time"]
fn failover_that_a_sentinel_has_missed_is_only_a_warning() {
    let old = RedisServer::start();
    let (new, lagging) = (replica_of(&old), sentinel_of(&old));
    assert_eq!(new.cli(&["REPLICAOF", "NO", "ONE"]), "OK");
    let conf =
        format!("sentinel monitor {MASTER} 127.0.0.1 {} 2\nsentinel config-epoch {MASTER} 1\n", new.port());
    let leader = RedisServer::builder().sentinel(conf).start();
    await_sighting(&leader, &new);
    let replaced = format!("warning: {} has replaced {}", new.address(), old.address());
    Report::of(url_via(&[lagging.port(), leader.port()])).finds(0, "masters", &[&replaced]);
    // A later epoch does not excuse a server with another history.
    let stray = RedisServer::start();
    let its_sentinel = sentinel_of(&stray);
    Report::of(url_via(&[its_sentinel.port(), leader.port()])).finds(1, "masters", &["failure: "]);
}

#[test]
#[ignore = "needs redis, extra-time"]
fn replica_that_cannot_log_in_to_its_master_gets_a_warning() {
    let master = RedisServer::start();
    let replicas = [(); 2].map(|()| replica_of(&master));
    assert_eq!(replicas[0].cli(&["CONFIG", "SET", "masterauth", "wrong"]), "OK");
    assert_eq!(master.cli(&["CLIENT", "KILL", "TYPE", "replica"]), "2");
    eventually("one is back", || master.cli(&["INFO", "replication"]).matches("state=online").count() == 1);
    // A sentinel finds only connected replicas by itself.
    let conf = format!(
        "sentinel monitor {MASTER} 127.0.0.1 {} 2\nsentinel known-replica {MASTER} 127.0.0.1 {}\n",
        master.port(),
        replicas[0].port()
    );
    let sentinel = RedisServer::builder().sentinel(conf).start();
    eventually("the sentinel has asked both", || {
        let entries = sentinel.cli(&["SENTINEL", "REPLICAS", MASTER]);
        entries.matches("master-host\n127.0.0.1").count() == 2 && entries.contains("master-link-status\nok")
    });
    let report = Report::of(url_via(&[sentinel.port()]));
    let warning = "warning: it has no link to its master".to_owned();
    let is_unlinked =
        |it: &RedisServer| report.findings(&format!("replica {}", it.address())).contains(&warning);
    assert_eq!(replicas.each_ref().map(is_unlinked), [true, false], "{:?}", report.0);
}

#[test]
#[ignore = "needs redis"]
fn old_master_that_is_not_yet_demoted_is_not_taken_for_a_broken_replica() {
    let (new, old) = (RedisServer::start(), RedisServer::start());
    // The sentinel cannot demote it, however long `doctor` takes.
    assert_eq!(old.cli(&["ACL", "SETUSER", "default", "-slaveof", "-replicaof"]), "OK");
    let conf = format!(
        "sentinel monitor {MASTER} 127.0.0.1 {} 2\nsentinel known-replica {MASTER} 127.0.0.1 {}\n\
         sentinel down-after-milliseconds {MASTER} 600000\n",
        new.port(),
        old.port()
    );
    let sentinel = RedisServer::builder().sentinel(conf).start();
    eventually("the sentinel has asked it", || {
        sentinel.cli(&["SENTINEL", "REPLICAS", MASTER]).contains("role-reported\nmaster")
    });
    let report = Report::of(url_via(&[sentinel.port()]) + "?timeout=20s");
    let findings = report.findings(&format!("replica {}", old.address()));
    assert!(findings.contains(&"warning: it is still a master".to_owned()), "{findings:?}");
    assert!(!text(&report.0.stdout).contains("masterauth"), "{:?}", report.0);
}

#[test]
#[ignore = "needs redis, namespaces"]
fn name_with_two_redis_masters_gets_a_warning_but_not_one_with_a_replica() {
    let (master, other) = (RedisServer::start(), RedisServer::start());
    let report = Report::behind_a_name("redis://HOST", &[master.port(), other.port()]);
    report.finds(0, "masters", &["warning: ", BOTH[1], BOTH[2]]);
    let replica = replica_of(&master);
    let ports = [master.port(), master.port(), replica.port(), closed_port()];
    assert_eq!(Report::behind_a_name("redis://HOST", &ports).findings("masters"), [""; 0]);
}

#[test]
#[ignore = "needs redis, namespaces, extra-time"]
fn each_address_is_verified_against_the_urls_name() {
    let [one, other] = [(); 2].map(|()| RedisServer::builder().tls().start());
    let both = one.folder().join("both.crt");
    std::fs::write(&both, [&one, &other].map(|it| std::fs::read(it.ca_certificate()).unwrap()).concat())
        .unwrap();
    let ports = [one.tls_port(), other.tls_port()];
    Report::behind_a_name(&format!("rediss://HOST?ca={}", both.display()), &ports).finds(
        0,
        "masters",
        &["warning: "],
    );
    let url = format!("rediss://HOST?ca={}", one.ca_certificate().display());
    assert_eq!(Report::behind_a_name(&url, &ports).findings("masters"), [""; 0]);
}

#[test]
#[ignore = "needs redis"]
fn seeds_of_two_clusters_fail_doctor() {
    let [one, other] = [(); 2].map(|()| RedisServer::enforcing_slots());
    let report = Report::of(format!("redis+cluster://{},{}", one.address(), other.address()));
    report.finds(1, "clusters", &["failure: ", &one.address(), &other.address()]);
}

#[test]
#[ignore = "needs redis, extra-time"]
fn replicas_dead_seeds_and_empty_nodes_are_no_second_cluster() {
    let (cluster, empty) =
        (Cluster::start(), RedisServer::builder().args(["--cluster-enabled", "yes"]).start());
    let seeds: Vec<_> = cluster.nodes.iter().chain([&empty]).map(RedisServer::address).collect();
    Report::of(format!("redis+cluster://{},127.0.0.1:{}", seeds.join(","), closed_port()))
        .passes_without("clusters");
}

#[test]
#[ignore = "needs postgres, namespaces, extra-time"]
fn name_with_two_primaries_fails_doctor_but_not_one_with_a_standby_and_two_poolers() {
    let old = PostgresServer::start();
    let url = &old.url().replace(&old.address(), "HOST");
    let (new, poolers) = (old.standby(), [(); 2].map(|()| PgBouncer::start(&old)));
    let ports = [old.port(), new.port(), poolers[0].port(), poolers[1].port(), closed_port()];
    Report::behind_a_name(url, &ports).passes_without("primaries");
    new.promote();
    Report::behind_a_name(url, &ports[..2]).finds(1, "primaries", &BOTH);
}

#[test]
#[ignore = "needs etcd, namespaces, extra-time"]
fn members_of_two_etcd_clusters_fail_doctor() {
    let (cluster, other) = (EtcdCluster::start(), EtcdServer::start());
    Report::of(format!("{},127.0.0.1:{}", cluster.url(), closed_port())).passes_without("clusters");
    Report::of(format!("{},{}", cluster.url(), other.address())).finds(
        1,
        "clusters",
        &["failure: ", &other.address()],
    );
    Report::behind_a_name("etcd://HOST", &[cluster.members[0].port(), other.port()])
        .finds(1, "clusters", &BOTH);
}

#[test]
#[ignore = "needs etcd, extra-time"]
fn two_etcd_clusters_fail_doctor_even_if_only_root_may_read_their_status() {
    let mut servers = [(); 2].map(|()| EtcdServer::start());
    let proxies = servers.each_mut().map(|server| {
        server.enable_auth("locks/");
        let proxy = GrpcProxy::start(server.port());
        proxy.reroute("Status", "/etcdserverpb.Auth/UserList");
        proxy
    });
    let [one, other] = proxies.each_ref().map(|proxy| format!("127.0.0.1:{}", proxy.port()));
    let url = format!("etcd://{APP}:{APP_PASSWORD}@{one},{other}/locks?timeout=20s");
    let report = Report::of(url.clone());
    report.finds(1, "clusters", &["failure: ", &one, &other]);
    report.finds(1, "version", &["only to root"]);
    // A user with only a certificate gets no reply to a login. This one gets no header, which is the first field.
    proxies[1].rewrite(|reply| {
        let header = if reply.method == "Authenticate" { 2 + usize::from(reply.body[1]) } else { 0 };
        reply.body[header..].to_vec()
    });
    Report::of(url).finds(0, "comparison", &[&format!("note: {other}: "), "cluster id"]);
}

#[test]
#[ignore = "needs postgres, extra-time"]
fn postgres_that_hides_its_start_time_is_named_as_not_compared() {
    let servers = [(); 2].map(|()| PostgresServer::start());
    for server in &servers {
        server.sql("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app");
    }
    servers[1].sql("REVOKE ALL ON FUNCTION pg_postmaster_start_time FROM PUBLIC");
    let [one, other] = servers.each_ref().map(PostgresServer::address);
    let report = Report::of(format!("postgres://app@{one},{other}/postgres?timeout=20s"));
    report.finds(0, "comparison", &[&format!("note: {other}: "), "pg_postmaster_start_time"]);
    report.passes_without("primaries");
    let standby = servers[0].standby();
    Report::of(format!("postgres://app@{one},{}/postgres?timeout=20s", standby.address()))
        .passes_without("comparison");
}

/// A server whose user `locks` may not run these commands.
fn server_without(commands: &str) -> RedisServer {
    RedisServer::builder().user(&format!("locks on >pw ~* &* +@all {commands}")).start()
}

#[test]
#[ignore = "needs redis"]
fn redis_servers_that_hide_their_ids_are_named_as_not_compared() {
    let servers = [server_without(""), server_without(""), server_without("-info")];
    let [one, two, hidden] =
        servers.each_ref().map(|it| format!("redis://locks:pw@{}%3Fgrace=off", it.address()));
    let report = Report::of(format!("quorum:?node={one}&node={two}&node={hidden}"));
    report.finds(0, "comparison", &["note: ", &servers[2].address()]);

    let sentinels = [&servers[0], &servers[2]].map(sentinel_of);
    let url = |ports: &[u16]| url_via(ports).replace("://", "://locks:pw@") + "?timeout=20s&grace=off";
    let report = Report::of(url(&sentinels.each_ref().map(RedisServer::port)));
    report.finds(0, "comparison", &[&format!("note: {}: ", servers[2].address()), "run id"]);
    Report::of(url(&[sentinels[1].port()])).passes_without("comparison");
}

#[test]
#[ignore = "needs redis, namespaces"]
fn address_of_a_name_that_hides_its_id_is_named_as_not_compared() {
    let servers = [server_without(""), server_without("-info")];
    let report =
        Report::behind_a_name("redis://locks:pw@HOST?grace=off", &servers.each_ref().map(RedisServer::port));
    report.finds(0, "comparison", &["note: 127.0.0.3:", "run id"]);
}

#[test]
#[ignore = "needs redis"]
fn seed_that_is_down_is_named_as_not_compared() {
    let (node, down) = (RedisServer::enforcing_slots(), format!("127.0.0.1:{}", closed_port()));
    let report = Report::of(format!("redis+cluster://{},{down}", node.address()));
    report.finds(0, "comparison", &[&format!("note: {down}: ")]);
}

#[test]
#[ignore = "needs etcd"]
fn etcd_url_with_a_second_scheme_is_refused_with_one_that_works() {
    let etcd = EtcdServer::start();
    let url = format!("etcd://{0}/app,etcd://{0}/app", etcd.address());
    let errors = TestEnv::with_store(url).expect("$L run a -- echo ran", 64, "");
    let advised = errors.split_once("every client ").unwrap().1.split_once(", with").unwrap().0;
    assert_eq!(TestEnv::with_store(advised.into()).expect("$L run a -- echo ran", 0, "ran\n"), "");
}

#[test]
#[ignore = "needs redis"]
fn one_redis_twice_in_a_quorum_gets_a_warning() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let [one, two, three] = servers.each_ref().map(RedisServer::url);
    let report = Report::of(format!("quorum:?node={one}&node={two}&node={three}"));
    report.passes_without("independent nodes");
    report.passes_without("server id");
    Report::of(one.clone()).passes_without("server id");
    let report = Report::of(format!("quorum:?node={one}&node={two}&node={one}/1"));
    report.finds(0, "independent nodes", &["warning: ", &format!("{one}/1")]);
}

#[test]
#[ignore = "needs postgres, redis, extra-time"]
fn one_postgres_twice_in_a_quorum_gets_a_warning() {
    let (one, other, redis) = (PostgresServer::start(), PostgresServer::start(), RedisServer::start());
    let (pooler, first) =
        (PgBouncer::start(&one), format!("quorum:?node={}&node={}", redis.url(), one.url()));
    Report::of(format!("{first}&node={}", other.url())).passes_without("independent nodes");
    Report::of(format!("{first}&node={}", pooler.url())).finds(0, "independent nodes", &["warning: "]);
}

#[test]
#[ignore = "needs consul, extra-time"]
fn consul_url_without_a_datacenter_gets_a_note_if_there_are_several() {
    let (here, _there) = ConsulAgent::builder().start_datacenters();
    Report::of(here.url()).finds(0, "datacenters", &["note: dc1, dc2"]);
    Report::of(format!("{}?dc=dc1", here.url())).passes_without("datacenters");
}
