//! Measures how soon each client works again after a fault. `bench/recovery` prints the figures.

use std::process::Stdio;
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold_chaos::consul::{self, ConsulAgent};
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::network::Network;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::jobs::leasehold;
use crate::reach::pass;

/// Calls start at this interval, whether or not the earlier ones have ended.
const INTERVAL: Duration = Duration::from_millis(500);
const MAX_CALLS: u32 = 120;
/// The seconds until the test replaces a server that has no election.
const OUTAGE: u64 = 10;

/// Takes and releases a lock with this name, or writes this key.
type Call<'a> = Box<dyn Fn(&str) -> bool + Sync + 'a>;

/// Runs a line of shell, in which `$0` is the name.
fn shell(net: &Network, line: String) -> Call<'_> {
    Box::new(move |name| {
        let mut command = net.local().command("timeout");
        command.args(["-sKILL", "15", "sh", "-c", &line, name]).stdin(Stdio::null());
        command.output().unwrap().status.success()
    })
}

fn first_success(client: usize, call: &Call<'_>, start: Instant) -> Option<Duration> {
    let first = &OnceLock::new();
    thread::scope(|scope| {
        for number in (1..=MAX_CALLS).take_while(|_| first.get().is_none()) {
            scope.spawn(move || {
                call(&format!("call-{client}-{number}")) && first.set(clock::now().since(start)).is_ok()
            });
            block_on(clock::sleep_until(start.plus(INTERVAL * number)));
        }
    });
    first.get().copied()
}

/// Prints the time from the fault to each client's first success. `repair` runs meanwhile.
fn measure(
    net: &Network,
    url: &str,
    others: Vec<(&str, String)>,
    fault: impl FnOnce(),
    repair: impl FnOnce(),
) {
    let locks = block_on(leasehold::connect(url)).unwrap();
    let library = |name: &str| block_on(async { locks.mutex(name).lock().await?.unlock().await }).is_ok();
    let command = |name: &str| {
        leasehold(net.local(), url).args(["run", name, "--", "true"]).output().unwrap().status.success()
    };
    let mut clients: Vec<(&str, Call<'_>)> =
        vec![("library", Box::new(library)), ("leasehold run", Box::new(command))];
    clients.extend(others.into_iter().map(|(client, line)| (client, shell(net, line))));
    for (number, (client, call)) in clients.iter().enumerate() {
        assert!(call(&format!("before-{number}")), "{client} fails without a fault");
    }
    fault();
    let (start, (store, _)) = (clock::now(), url.split_once(':').unwrap());
    thread::scope(|scope| {
        for (number, (client, call)) in clients.iter().enumerate() {
            scope.spawn(move || {
                let time =
                    first_success(number, call, start).unwrap_or_else(|| panic!("{client} did not recover"));
                println!("\nrecovered\t{store}\t{client}\t{:.2}", time.as_secs_f64());
            });
        }
        repair();
    });
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn redis_is_replaced_at_a_new_address() {
    let Some(net) = Network::isolated() else { return };
    let [old, new] = ["db", "next"].map(|name| RedisServer::builder().fresh().on(&net.host(name)).start());
    let mut others = vec![("plain client", "redis-cli -e -h db set $0 1".to_owned())];
    if std::env::var_os("BENCH_GO_CLIENT").is_some() {
        let line = r#"printf 'lock %s\nrelease 0\n' $0 | "$BENCH_GO_CLIENT" redislock 30 redis://db"#;
        others.push(("redislock", line.into()));
    }
    let repair = || {
        pass(OUTAGE);
        net.dns().set("db", &[new.host().ip()]);
    };
    measure(&net, "redis://db", others, || old.host().power_off(), repair);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn postgres_standby_is_promoted() {
    let Some(net) = Network::isolated() else { return };
    let old = PostgresServer::builder().on(&net.host("old")).start();
    old.sql("CREATE TABLE plain (name text)");
    let new = old.standby_on(&net.host("new"));
    net.dns().set("primary", &[old.host().ip()]);
    let psql = old.programs().join("psql");
    let plain = format!(
        "'{}' -h primary -U tester -d postgres -c \"INSERT INTO plain VALUES ('$0')\"",
        psql.display()
    );
    let repair = || {
        pass(OUTAGE);
        net.dns().set("primary", &[new.host().ip()]);
        new.promote();
    };
    let url = "postgres://tester@old,new/postgres";
    measure(&net, url, vec![("plain client", plain)], || old.host().power_off(), repair);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn etcd_leader_vanishes() {
    let Some(net) = Network::isolated() else { return };
    let cluster = EtcdServer::builder().start_on(&net.hosts("etcd", 3));
    let members = [0, 1, 2].map(|step| &cluster.members[(cluster.leader() + step) % 3]);
    let all = members.map(EtcdServer::address).join(",");
    let etcdctl = format!("'{}' --endpoints", leasehold_chaos::tool("etcdctl").display());
    let others = vec![
        ("plain client", format!("{etcdctl} {} put $0 1", members[1].address())),
        ("etcdctl lock", format!("{etcdctl} {all} lock $0 true")),
    ];
    measure(&net, &format!("etcd://{all}"), others, || members[0].host().power_off(), || {});
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn consul_leader_vanishes() {
    let Some(net) = Network::isolated() else { return };
    let cluster = ConsulAgent::builder().start_on(&net.hosts("consul", 3));
    cluster.wait_for_all_voters();
    let [leader, agent] = [0, 1].map(|step| &cluster.agents[(cluster.leader() + step) % 3]);
    let consul = format!("CONSUL_HTTP_ADDR={} '{}'", agent.address(), consul::program().display());
    let others = vec![
        ("plain client", format!("{consul} kv put $0 1")),
        ("consul lock", format!("{consul} lock $0 true")),
    ];
    measure(&net, &agent.url(), others, || leader.host().power_off(), || {});
}
