//! A holder's log names the cause of an incident, and no other.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod holder;

use std::time::Duration;

use leasehold::admin::Broken;
use leasehold::clock;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::APP_PASSWORD as PASSWORD;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::site::{Kind, Server, Site};
use leasehold_chaos::{on_every_store, rented};
use pollster::block_on;
use rustix::process::Signal;

use self::holder::{Holder, LOCK};

on_every_store!(restart_with_data; via play; gate redis; except sqlite: "it has no server");
on_every_store!(restart_without_data; via play; gate redis; except sqlite: "it has no server");
on_every_store!(black_hole; via play; gate redis; except sqlite: "it has no server");
on_every_store!(changed_password; via play; gate redis; except sqlite: "it has no login";
    except kubernetes: "the test's API server has fixed tokens");
on_every_store!(frozen_holder; via play; gate redis);
on_every_store!(broken; via play; gate redis);
on_every_store!(eviction; via play; gate rented; except sqlite postgres etcd consul kubernetes: "it never evicts");

const DOWN: &str = "INFO store unavailable";
const BACK: &str = "INFO store available again";
const LOST: &str = "WARN lock lost";
const FAILED: &str = "evidence=renewals failed for";
const MISSING: &str = "evidence=it was missing after";
const LATE: &str = "evidence=no renewal failed, but the renewing thread ran";
const BROKEN: &str = ": OPS-42";
const RESTARTED: &str = "the server restarted or was replaced";
const EVICTED: &str = "the server has evicted";
/// A log has these only if its incident expects them.
const SIGNS: [&str; 9] = [DOWN, BACK, LOST, FAILED, MISSING, LATE, BROKEN, RESTARTED, EVICTED];
/// Secrets, doubts about a URL that has worked, and guesses.
const NEVER: [&str; 9] = [
    PASSWORD,
    rented::PASSWORD,
    SECRET,
    "for TLS",
    "for HTTPS",
    "address right",
    "its address",
    "was dropped",
    "expired early",
];

/// Outlasts a restart.
const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_secs(10);

struct Incident {
    start: fn(Kind) -> (Site, String),
    ttl: Duration,
    happen: fn(&mut Site, &Holder),
    expected: Vec<&'static str>,
}

fn restart_with_data(_: Kind) -> Incident {
    Incident { start: durable, ttl: LONG, happen: restart, expected: vec![DOWN, BACK] }
}

fn restart_without_data(kind: Kind) -> Incident {
    let of_store = match kind {
        Kind::Postgres => "the schema no longer exists",
        Kind::Etcd | Kind::Consul | Kind::Kubernetes => "no break is recorded",
        _ => RESTARTED,
    };
    Incident {
        start: backed_up,
        ttl: LONG,
        happen: restore,
        expected: vec![DOWN, BACK, LOST, MISSING, of_store],
    }
}

#[test]
#[ignore = "needs redis"]
fn reclaim_after_a_restart_without_data() {
    play(Kind::Redis, |_| Incident {
        start: plain,
        ttl: LONG,
        happen: restart,
        expected: vec![DOWN, BACK, "INFO lock reclaimed"],
    });
}

fn black_hole(_: Kind) -> Incident {
    Incident { start: plain, ttl: SHORT, happen: silence, expected: vec![DOWN, BACK, LOST, FAILED] }
}

fn changed_password(kind: Kind) -> Incident {
    let rejection = match kind {
        Kind::Postgres | Kind::Etcd => "authentication failed",
        Kind::Consul => "ACL not found",
        _ => "WRONGPASS",
    };
    Incident {
        start: with_login,
        ttl: SHORT,
        happen: change_password,
        expected: vec![DOWN, LOST, FAILED, rejection],
    }
}

fn frozen_holder(_: Kind) -> Incident {
    Incident { start: plain, ttl: SHORT, happen: freeze, expected: vec![LOST, LATE] }
}

fn broken(_: Kind) -> Incident {
    Incident { start: plain, ttl: SHORT, happen: break_lock, expected: vec![LOST, BROKEN] }
}

fn eviction(_: Kind) -> Incident {
    Incident {
        start: cache,
        ttl: SHORT,
        happen: evict,
        expected: vec!["INFO the server evicts keys", LOST, EVICTED],
    }
}

fn play(kind: Kind, incident: fn(Kind) -> Incident) {
    let Incident { start, ttl, happen, expected } = incident(kind);
    let (mut site, url) = start(kind);
    let holder = Holder::start(&url, ttl);
    happen(&mut site, &holder);
    for text in &expected {
        holder.wait_for(text);
    }
    let log = holder.log();
    for text in SIGNS.iter().chain(&NEVER).filter(|text| !expected.contains(text)) {
        assert!(!log.contains(text), "the log has {text:?}");
    }
    for text in [LOST, "the server evicts keys", "the schema no longer exists"] {
        assert!(log.matches(text).count() <= 1, "the log repeats {text:?}");
    }
    assert!(log.lines().all(|line| line.len() < 900 && line.matches(", lock job").count() <= 1));
}

fn with_url(site: Site) -> (Site, String) {
    let url = site.url_with("timeout=2s");
    (site, url)
}

fn plain(kind: Kind) -> (Site, String) {
    with_url(Site::with_redis_arguments(kind, &[]))
}

fn durable(kind: Kind) -> (Site, String) {
    with_url(Site::durable(kind))
}

fn cache(kind: Kind) -> (Site, String) {
    if kind == Kind::Rented {
        return plain(kind);
    }
    with_url(Site::with_redis_arguments(
        kind,
        &["--maxmemory", "100mb", "--maxmemory-policy", "volatile-ttl"],
    ))
}

fn backed_up(kind: Kind) -> (Site, String) {
    let (site, url) = plain(kind);
    match &site {
        Site::Postgres(server) => server.back_up(),
        Site::Kubernetes(server) => server.back_up(),
        // Otherwise the holder would reclaim its lock.
        _ if !site.redis_servers().is_empty() => {
            let url = site.url_with("timeout=2s&grace=off");
            return (site, url);
        }
        _ => {}
    }
    (site, url)
}

fn with_login(kind: Kind) -> (Site, String) {
    let mut site = match kind {
        Kind::Postgres => Site::Postgres(PostgresServer::builder().hba("host all app all md5").start()),
        Kind::Consul => Site::Consul(ConsulAgent::builder().acl().start()),
        _ => plain(kind).0,
    };
    let mut url = site.url().replace("://", &format!("://app:{PASSWORD}@"));
    match &mut site {
        Site::Postgres(server) => {
            server.sql(&format!("CREATE ROLE app LOGIN SUPERUSER PASSWORD '{PASSWORD}'"));
            url = server.url_as(&format!("app:{PASSWORD}"));
        }
        Site::Etcd(server) => {
            server.enable_auth("app/");
            url = server.app_url();
        }
        Site::Consul(agent) => {
            let policies = r#""Policies": [{"Name": "global-management"}]"#;
            agent.ask(
                "PUT",
                "/v1/acl/token",
                &format!(r#"{{"AccessorID": "{ACCESSOR}", "SecretID": "{SECRET}", {policies}}}"#),
            );
            url = format!("consul://:{SECRET}@{}", agent.address());
        }
        Site::Redis(Kind::Rented, _) => url = site.url(),
        site => on_redis(site, &format!("ACL SETUSER app on >{PASSWORD} ~* &* +@all")),
    }
    (site, url)
}

const ACCESSOR: &str = "11111111-1111-1111-1111-111111111111";
const SECRET: &str = "22222222-2222-2222-2222-222222222222";

fn on_redis(site: &Site, command: &str) {
    for server in site.redis_servers() {
        server.cli(&command.split(' ').collect::<Vec<_>>());
    }
}

fn restart(site: &mut Site, holder: &Holder) {
    site.each(Server::kill9);
    holder.wait_for(DOWN);
    site.restart();
}

fn restore(site: &mut Site, holder: &Holder) {
    site.each(Server::kill9);
    holder.wait_for(DOWN);
    match site {
        Site::Postgres(server) => server.restore(),
        Site::Etcd(server) => server.restore(),
        Site::Kubernetes(server) => server.restore(),
        site => site.restart(),
    }
}

fn silence(site: &mut Site, holder: &Holder) {
    site.each(Server::pause);
    holder.wait_for(LOST);
    holder.wait_for(DOWN);
    site.each(Server::resume);
}

fn change_password(site: &mut Site, _: &Holder) {
    match site {
        Site::Postgres(server) => {
            server.sql("ALTER ROLE app PASSWORD 'other'");
            server.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'");
        }
        Site::Etcd(server) => drop(server.etcdctl(&["user", "delete", "app"])),
        Site::Consul(agent) => drop(agent.ask("DELETE", &format!("/v1/acl/token/{ACCESSOR}"), "")),
        // It has no `CLIENT KILL`, but a user's connections end with it.
        Site::Redis(Kind::Rented, _) => on_redis(site, &format!("ACL DELUSER {}", rented::USER)),
        site => {
            on_redis(site, "ACL SETUSER app resetpass >other");
            on_redis(site, "CLIENT KILL USER app");
        }
    }
}

fn freeze(_: &mut Site, holder: &Holder) {
    holder.signal(Signal::STOP);
    block_on(clock::sleep(SHORT + SHORT / 10));
    holder.signal(Signal::CONT);
}

fn break_lock(site: &mut Site, _: &Holder) {
    let locks = block_on(leasehold::connect(&site.url())).unwrap();
    let token = block_on(locks.show(LOCK)).unwrap().holder.unwrap().token.unwrap();
    assert!(matches!(block_on(locks.break_lock(LOCK, token, "OPS-42", LONG)), Ok(Broken::Broken(_))));
}

fn evict(site: &mut Site, holder: &Holder) {
    match site {
        Site::Redis(Kind::Rented, _) => on_redis(site, "SETRANGE filler 40000000 x"),
        _ => on_redis(site, "CONFIG SET maxmemory 1"),
    }
    holder.wait_for(LOST);
}
