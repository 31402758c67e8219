//! Repairing a Sentinel group without erasing its data, and repointing its sentinels.

use std::fs;

use leasehold_chaos::sentinel::{Deployment, MASTER};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::within;

use super::passwords::{
    ROLE_CHANGE, change_only_the_running_servers, commands, deployment, detect_failures_quickly,
    detect_failures_slowly, fail_over, follow_the_whole_procedure, masters, server,
};
use super::{await_link, beside_a_holder_and_a_waiter, run_on, section};
use crate::common::{TestEnv, eventually, json_lines, text};
use crate::manual::steps::{Procedure, steps};
use crate::stores::servers::assert_has;

const PAGE: &str = "docs/reference/stores/redis-admin.md";
pub(super) const LINK: &str = "#repair-two-masters";

const REPAIR: Procedure = &[
    ("stop-clients", &["Stop", "holders"]),
    ("back-up", &["every server", "data directory", "`BGSAVE`", "`rdb_bgsave_in_progress:0`", "`dump.rdb`"]),
    ("choose", &["`INFO keyspace`"]),
    ("remove", &["every sentinel", "`sentinel.conf`", "`SENTINEL REMOVE "]),
    ("keep", &["`REPLICAOF NO ONE`"]),
    ("passwords", &["`ACL SETUSER default >NEW`", "`CONFIG SET masterauth NEW`", "every server"]),
    ("replicate", &["every other server", "`REPLICAOF HOST PORT`", "`master_link_status:up`"]),
    ("save", &["every server", "`CONFIG REWRITE`"]),
    ("monitor", &["every sentinel", "`SENTINEL MONITOR "]),
    ("set-options", &["`SENTINEL SET mymaster auth-pass NEW`", "`sentinel.conf`"]),
    ("doctor", &["`leasehold doctor`"]),
    ("check-jobs", &["`leasehold jobs`", "pause", "second time"]),
];

const PROMOTION: Procedure = &[
    ("stop-old", &["Stop", "master"]),
    ("repoint", &["`SENTINEL REMOVE ", "`SENTINEL MONITOR ", "auth-pass"]),
    ("wait", &["15 seconds"]),
    ("promote", &["`REPLICAOF NO ONE`", "`CONFIG REWRITE`"]),
    ("follow", &["every other replica", "`REPLICAOF HOST PORT`", "`CONFIG REWRITE`"]),
    ("start-old", &["`replicaof HOST PORT`", "before"]),
];

const FINISHED_JOB: &str = "run --once-per 30days --slot x invoices -- echo ran";
const PAUSED_JOB: &str = "run --record migrate -- echo ran";
/// Besides database 0, the application has these, with `CARTS` keys in each.
const DATABASES: [&str; 2] = ["1", "5"];
const CARTS: u32 = 100;

fn repair_steps() -> Vec<(&'static str, String)> {
    steps(PAGE, &section(PAGE, "Repair two masters"), REPAIR)
}

fn promotion_steps() -> Vec<(&'static str, String)> {
    steps(PAGE, &section(PAGE, "Promote a replica by hand"), PROMOTION)
}

#[test]
fn manual_has_the_steps_that_are_tested() {
    repair_steps();
    promotion_steps();
}

/// Runs the commands of a step, with `master` for its placeholders.
fn run_step(step: &str, on: &[RedisServer], master: &RedisServer) {
    let address = master.address().replace(':', " ");
    // These servers have no ACL file.
    for command in commands(step).filter(|command| *command != "ACL SAVE") {
        run_on(on, &command.replace("HOST PORT", &address).replace("QUORUM", "1").replace("PASSWORD", "OLD"));
    }
}

/// The commands that restore a sentinel's timeouts from its file.
fn saved_options(sentinel: &RedisServer) -> Vec<String> {
    let conf = fs::read_to_string(sentinel.folder().join("sentinel.conf")).unwrap();
    let restore = |option| {
        let value = conf.lines().find_map(|line| line.strip_prefix(&format!("sentinel {option} {MASTER} ")));
        format!("SENTINEL SET {MASTER} {option} {}", value.expect(option))
    };
    ["down-after-milliseconds", "failover-timeout"].map(restore).into()
}

fn back_up(server: &RedisServer) {
    assert_has(&server.cli(&["BGSAVE"]), "started");
    eventually("it has saved", || server.cli(&["INFO", "persistence"]).contains("rdb_bgsave_in_progress:0"));
    assert!(server.folder().join("dump.rdb").exists());
}

/// The keys of all databases.
fn count_keys(server: &RedisServer) -> u32 {
    let info = server.cli(&["INFO", "keyspace"]);
    info.split(":keys=").skip(1).map(|rest| rest.split(',').next().unwrap().parse::<u32>().unwrap()).sum()
}

fn in_database(server: &RedisServer, database: &str, command: &[&str]) -> String {
    let mut client = server.connect();
    client.call(&["SELECT", database]).unwrap();
    client.call(command).unwrap().to_string()
}

/// Follows the manual's steps.
fn repair(env: &TestEnv, site: &mut Deployment) {
    let (mut kept, options) = (0, saved_options(&site.sentinels[0]));
    for (name, step) in repair_steps() {
        let Deployment { servers, sentinels } = &mut *site;
        match name {
            "stop-clients" => {}
            "back-up" => servers.iter().for_each(back_up),
            "choose" => kept = (0..servers.len()).max_by_key(|at| count_keys(&servers[*at])).unwrap(),
            "remove" | "monitor" => run_step(&step, sentinels, &servers[kept]),
            "keep" => run_step(&step, &servers[kept..=kept], &servers[kept]),
            "passwords" | "save" => run_step(&step, servers, &servers[kept]),
            "replicate" => {
                run_step(&step, &servers[..kept], &servers[kept]);
                run_step(&step, &servers[kept + 1..], &servers[kept]);
                servers.iter().for_each(await_link);
            }
            // The password shares an item with `monitor`, and has been set there.
            "set-options" => options.iter().for_each(|command| run_on(sentinels, command)),
            "doctor" => {
                site.settle();
                eventually("doctor is content", || is_doctor_content(env));
            }
            "check-jobs" => assert_has(&text(&env.run(["jobs"]).stdout), "paused"),
            _ => panic!("the test does not know this step: {step}"),
        }
    }
}

fn is_doctor_content(env: &TestEnv) -> bool {
    let output = env.run(["doctor", "--json"]);
    let is_complaint = |finding: &serde_json::Value| {
        let check = finding["check"].as_str().unwrap();
        finding["severity"] == "warning" && (check.starts_with("sentinel ") || check.starts_with("replica "))
    };
    output.status.success() && !json_lines(&output.stdout).iter().any(is_complaint)
}

fn runs(env: &TestEnv, job: &str) -> bool {
    let output = env.run(job.split(' '));
    assert!(output.status.success() || text(&output.stderr).contains("was paused"), "{output:?}");
    text(&output.stdout) == "ran\n"
}

/// A group with an application's keys in several databases, a finished job and a paused one. Its password has changed
/// without being saved, and one server has then come back with the old password and no data.
fn after_a_restart_of(restarted: usize) -> (TestEnv, Deployment) {
    let user = "user locks on >pw ~* &* +@all";
    let mut site = deployment([server(user), server(user)], 1, "");
    let login = format!("redis+sentinel://locks:pw@{}/{MASTER}", site.sentinels[0].address());
    let env = TestEnv::with_store(format!("{login}?prefix=lock:&timeout=20s"));
    assert!(runs(&env, FINISHED_JOB) && runs(&env, PAUSED_JOB));
    env.exits(0, ["jobs", "pause", "migrate", "--for", "2days"]);
    for database in DATABASES {
        for number in 0..CARTS {
            in_database(&site.servers[0], database, &["SET", &format!("cart:{number}"), "full"]);
        }
    }
    run_on(&site.servers[..1], "MSET order:1 paid order:2 sent");
    eventually("the replica has everything", || site.servers[1].cli(&["EXISTS", "order:2"]) == "1");

    change_only_the_running_servers(&mut site);
    let server = &mut site.servers[restarted];
    server.kill9();
    // Replication leaves a snapshot, or does not, depending on the version.
    drop(fs::remove_file(server.folder().join("dump.rdb")));
    server.set_client_password("OLD");
    server.restart();
    assert_eq!(count_keys(server), 0);
    (env, site)
}

/// Follows the manual's "Repair an incomplete change", whose steps `passwords` checks.
fn repair_and_find_the_data(env: &TestEnv, site: &mut Deployment) {
    repair(env, site);
    follow_the_whole_procedure(env, site);
    for server in &site.servers {
        assert_eq!(server.cli(&["MGET", "order:1", "order:2"]), "paid\nsent", "the application's keys");
        for database in DATABASES {
            assert_eq!(in_database(server, database, &["DBSIZE"]), CARTS.to_string(), "database {database}");
        }
    }
    assert_eq!([FINISHED_JOB, PAUSED_JOB].map(|job| runs(env, job)), [false; 2]);
}

#[test]
#[ignore = "needs redis"]
fn repair_keeps_the_data_if_an_empty_replica_was_promoted() {
    let (env, mut site) = after_a_restart_of(1);
    detect_failures_quickly(&site);
    within(ROLE_CHANGE, "the restarted server is promoted", || site.master() == 1);
    detect_failures_slowly(&site);
    assert_eq!(masters(&site.servers), 2);
    // Its clients have since written to the empty server, whose database 0 is now the larger one.
    for number in 0..CARTS {
        run_on(&site.servers[1..], &format!("SET session:{number} new"));
    }
    let sizes = [0, 1].map(|at| site.servers[at].cli(&["DBSIZE"]).parse::<u32>().unwrap());
    assert!(sizes[0] < sizes[1], "{sizes:?}");
    repair_and_find_the_data(&env, &mut site);
    beside_a_holder_and_a_waiter(&env, || fail_over(&mut site));
}

#[test]
#[ignore = "needs redis, extra-time"]
fn repair_keeps_the_data_if_only_a_replica_has_it() {
    let (env, mut site) = after_a_restart_of(0);
    assert_eq!(masters(&site.servers), 1);
    repair_and_find_the_data(&env, &mut site);
}

#[test]
#[ignore = "needs redis, extra-time"]
fn sentinels_can_fail_over_after_a_promotion_by_hand() {
    let mut site = deployment([server(""), server("")], 1, "");
    site.servers.push(server("").replica_of(site.servers[0].port()).start());
    await_link(&site.servers[2]);
    let options = saved_options(&site.sentinels[0]);
    for (name, step) in promotion_steps() {
        let Deployment { servers, sentinels } = &mut site;
        match name {
            "stop-old" => servers[0].stop(),
            // This test has no client to wait for. `sim::redis_addresses` shows that the time suffices.
            "wait" => {}
            "promote" => run_step(&step, &servers[1..2], &servers[1]),
            "follow" => run_step(&step, &servers[2..], &servers[1]),
            "repoint" => {
                run_step(&step, sentinels, &servers[1]);
                for command in &options {
                    run_on(sentinels, command);
                }
            }
            "start-old" => {
                let port = servers[1].port();
                servers[0] = server("").replica_of(port).start();
            }
            _ => panic!("the test does not know this step: {step}"),
        }
    }
    site.servers.iter().for_each(await_link);
    assert_has(&site.servers[1].cli(&["INFO", "replication"]), "connected_slaves:2");
    fail_over(&mut site);
}
