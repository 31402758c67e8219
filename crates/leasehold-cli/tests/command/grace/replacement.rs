//! An address moves to a server whose grace period was used up by a trial.

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::resp::Client;
use leasehold_chaos::servers::RedisServer;

use super::rounds::JOB;
use crate::common::{TestEnv, eventually, read_until};
use crate::manual::steps::{Procedure, section, steps};
use crate::stores::servers::{assert_has, finding};

const PAGE: &str = "docs/concepts/grace.md";
const SWITCH: Procedure = &[
    ("stop-clients", &["Stop", "client", "new server"]),
    ("stop-old", &["Stop", "old server"]),
    ("delete", &["#delete-the-grace-record"]),
    ("check-due", &["`leasehold doctor`", "`grace`", "`due`"]),
    ("move", &["address"]),
];
/// The columns of the manual's table.
const BY_DEFAULT: usize = 1;
const WITH_A_LENGTH: usize = 2;
/// How many keys another application has in each database or on each master.
const ORDERS: usize = 100;

#[test]
fn manual_has_the_steps_that_are_tested() {
    steps(PAGE, &section(PAGE, "Replace a server"), SWITCH);
}

/// The manual's commands that delete the grace record.
fn deletion(store: &str, column: usize) -> Vec<String> {
    let table = section(PAGE, "Delete the grace record");
    let row = table.lines().find_map(|line| line.strip_prefix(&format!("| {store} "))).expect(store);
    row.split('|').nth(column).unwrap().split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[track_caller]
fn call(client: &mut Client, command: &str) -> String {
    client.call(&command.split(' ').collect::<Vec<_>>()).unwrap().to_string()
}

fn in_database(server: &RedisServer, database: u8) -> Client {
    let mut client = server.connect();
    assert_eq!(call(&mut client, &format!("SELECT {database}")), "OK");
    client
}

/// Writes another application's keys, which have this hash tag.
fn add_orders(client: &mut Client, tag: &str) {
    for number in 0..ORDERS {
        assert_eq!(call(client, &format!("SET order:{{{tag}}}:{number} paid")), "OK");
    }
}

fn count_orders(client: &mut Client) -> usize {
    call(client, "KEYS order:*").lines().count()
}

fn is_due(env: &TestEnv) -> bool {
    finding(env, 0, "grace")["found"].as_str().unwrap().contains("due")
}

/// Uses up the server's grace period. A short one has the same effect as a long one.
fn try_out(url: &str) {
    let env = TestEnv::with_store(format!("{url}?timeout=20s&grace=1s"));
    env.exits(0, ["run", "--ttl=1m", "--beyond-grace", "test", "--", "true"]);
}

/// `prepare` stops the old server and deletes the grace record. `switch` moves the address.
fn job_survives(address: &str, replacement: &str, prepare: impl FnOnce(), switch: impl FnOnce()) {
    let [env, direct] =
        [address, replacement].map(|url| TestEnv::with_store(format!("{url}?timeout=20s&grace=60m")));
    try_out(address);
    let mut job = env.launch_with_stdin(["run", "--ttl=1m", "x", "-c", JOB]);
    let token: u64 = job.first_line.parse().unwrap();
    try_out(replacement);
    assert!(!is_due(&direct));

    prepare();
    assert!(is_due(&direct));
    switch();
    let mut rival = env.spawn(["run", "-n", "x", "--", "true"]);
    read_until(&mut rival, "grants no locks for another");
    rival.kill().unwrap();
    rival.wait().unwrap();
    eventually("the job has reclaimed its lock", || env.show_lock("x")["holder"]["token"] == token);
    drop(job.child.stdin.take());
    job.exits(0);
}

#[test]
#[ignore = "needs redis"]
fn job_survives_the_move_to_a_tried_redis() {
    let (mut old, new) = (RedisServer::start(), RedisServer::start());
    let address = Proxy::start(old.port());
    for database in [0, 3] {
        add_orders(&mut in_database(&new, database), "shop");
    }
    let prepare = || {
        old.stop();
        for command in deletion("Redis", WITH_A_LENGTH) {
            call(&mut in_database(&new, 3), &command);
        }
    };
    job_survives(&(address.url() + "/3"), &(new.url() + "/3"), prepare, || address.set_upstream(new.port()));
    assert_eq!([0, 3].map(|database| count_orders(&mut in_database(&new, database))), [ORDERS; 2]);
}

#[test]
#[ignore = "needs redis"]
fn job_survives_the_move_to_a_tried_redis_by_default() {
    // The new server has had its period, and has no persistence.
    let (mut old, new) = (RedisServer::start(), RedisServer::start());
    let address = Proxy::start(old.port());
    let [env, direct] = [address.url(), new.url()].map(|url| TestEnv::with_store(url + "/3"));
    for database in [0, 3] {
        add_orders(&mut in_database(&new, database), "shop");
    }
    let mut job = env.launch_with_stdin(["run", "--ttl=10m", "x", "-c", JOB]);
    let token: u64 = job.first_line.parse().unwrap();
    direct.exits(0, ["run", "test", "--", "true"]);

    old.stop();
    for command in deletion("Redis", BY_DEFAULT) {
        assert!(!is_due(&direct), "{command} is needless");
        call(&mut in_database(&new, 3), &command);
    }
    assert!(is_due(&direct));
    address.set_upstream(new.port());

    eventually("the job has reclaimed its lock", || direct.show_lock("x")["holder"]["token"] == token);
    env.exits(124, ["run", "-n", "x", "--", "true"]);
    drop(job.child.stdin.take());
    job.exits(0);
    assert_eq!([0, 3].map(|database| count_orders(&mut in_database(&new, database))), [ORDERS; 2]);
}

#[test]
#[ignore = "needs redis"]
fn deletion_makes_a_period_due_on_a_tried_cluster() {
    let cluster = Cluster::without_replicas(&[]);
    let env = TestEnv::with_store(cluster.url());
    for (at, master) in cluster.nodes.iter().enumerate() {
        let name = cluster.name_at(at, "test");
        add_orders(&mut master.connect(), &name);
        env.exits(0, ["run", name.as_str(), "--", "true"]);
    }
    assert!(!is_due(&env));

    let [delete, flush] = deletion("Redis Cluster, on every master", BY_DEFAULT).try_into().unwrap();
    let pattern = delete.strip_prefix("DEL ").unwrap().replace("{N}", "{*}");
    assert_has(&section(PAGE, "Delete the grace record"), &format!("--pattern '{pattern}'"));
    for master in &cluster.nodes {
        assert_eq!(master.cli(&["DEL", &master.cli(&["KEYS", &pattern])]), "1");
        call(&mut master.connect(), &flush);
    }
    assert!(is_due(&env));
    for master in &cluster.nodes {
        assert_eq!(count_orders(&mut master.connect()), ORDERS);
    }
}

#[test]
#[ignore = "needs postgres"]
fn job_survives_the_move_to_a_tried_postgres() {
    let (mut old, new) = (PostgresServer::start(), PostgresServer::start());
    let address = Proxy::start_postgres(old.port());
    let url = format!("postgres://tester@127.0.0.1:{}/postgres", address.port());
    new.sql(&format!("CREATE TABLE orders AS SELECT generate_series(1, {ORDERS})"));
    let prepare = || {
        old.stop();
        for command in deletion("PostgreSQL", WITH_A_LENGTH) {
            new.sql(&command);
        }
    };
    job_survives(&url, &new.url(), prepare, || address.set_upstream(new.port()));
    assert_eq!(new.sql("SELECT count(*) FROM orders"), ORDERS.to_string());
}

#[test]
#[ignore = "needs redis"]
fn doctor_does_not_advise_using_up_the_grace_of_a_replacement() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url() + "?grace=30s");
    assert_has(
        &finding(&env, 0, "probe lock")["meaning"],
        "if this server replaces another, stop that one first",
    );
}
