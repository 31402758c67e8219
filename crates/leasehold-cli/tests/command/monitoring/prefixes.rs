//! What the inspecting commands say about prefixes, and about what a store cannot or may not tell.

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};

use crate::common::{TestEnv, json_lines, parse_json, text};
use crate::dashboard::Dashboard;
use crate::stores::servers::assert_has;

/// All that a command line prints.
fn said(env: &TestEnv, line: &str) -> String {
    let output = env.run(line.split(' '));
    [text(&output.stdout), text(&output.stderr)].concat()
}

fn listed(env: &TestEnv) -> Vec<String> {
    let locks = json_lines(&env.exits(0, ["ls", "--json"]).stdout);
    locks.iter().map(|lock| lock["name"].as_str().unwrap().to_owned()).collect()
}

fn only_locks_are_listed_from_a_nested_prefix(url: &str) {
    let [outer, inner] =
        ["shop", "shop/billing"].map(|prefix| TestEnv::with_store(format!("{url}/{prefix}")));
    // On Consul, only a brief record has a session, as a lock does.
    inner.exits(0, ["run", "--once-per", "1day", "invoices", "--", "true"]);
    inner.exits(0, ["run", "--once-per", "10m", "eu/reminders", "--", "true"]);
    inner.exits(0, ["acquire", "--ttl", "10m", "ledger"]);
    inner.exits(0, ["ask", "ledger", "--why", "test"]);
    let similar = ["a/leasehold:note:05:break:x", "a/leasehold:note:x", "aleasehold:note:5:break:x"];
    for name in similar {
        outer.exits(0, ["acquire", "--ttl", "10m", name]);
    }
    assert_eq!(listed(&outer), [&similar[..], &["billing/ledger"]].concat());
    assert_eq!(listed(&inner), ["ledger"]);

    let job = "b/leasehold:note:5:break:x";
    outer.exits(0, ["run", "--once-per", "1day", job, "--", "true"]);
    assert_has(&said(&outer, "jobs ls --json"), job);
}

#[test]
#[ignore = "needs etcd"]
fn etcd_lists_no_job_data_of_a_nested_prefix() {
    only_locks_are_listed_from_a_nested_prefix(&EtcdServer::start().url());
}

#[test]
#[ignore = "needs consul"]
fn consul_lists_no_job_data_of_a_nested_prefix() {
    only_locks_are_listed_from_a_nested_prefix(&ConsulAgent::start().url());
}

#[test]
#[ignore = "needs redis"]
fn messages_show_the_redis_prefix_and_json_does_not() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(format!("{}?prefix=shop:%20", server.url()));
    let store = format!("{} with prefix \"shop: \"", server.url());
    env.exits(0, ["acquire", "--ttl", "10m", "held"]);
    for line in [
        "ls x",
        "show x",
        "ask x --why test",
        "jobs ls",
        "jobs records",
        "config show",
        "doctor",
        "run --explain x -- true",
        "run -n held -- true",
    ] {
        assert_has(&said(&env, line), &store);
        let (command, rest) = line.split_once(" -- ").map_or((line, ""), |(flags, _)| (flags, " -- true"));
        let json = said(&env, &format!("{command} --json{rest}"));
        assert!(!json.contains("shop:") && !json.contains("Usage"), "{line}: {json}");
    }
    Dashboard::start(&env).awaits("/", &["with prefix", "shop: "]);
    assert_has(&said(&TestEnv::with_store(server.url()), "ls x"), &format!("found in {}\n", server.url()));
}

#[test]
fn config_shows_the_prefixes_of_clusters_and_nodes_without_a_password() {
    for (url, expected) in [
        ("redis+cluster://127.0.0.1:1?prefix={a}", r#":1 with prefix "{a}""#),
        ("redis+sentinel://127.0.0.1:1/main?prefix=a", r#"/main with prefix "a""#),
        ("ring:?node=redis://127.0.0.1:1%3Fprefix=a&node=redis://127.0.0.1:2", r#":2 with prefixes "", "a""#),
        ("redis://127.0.0.1:1?prefix=a?password=hunter2", r#":1 with prefix "a?password=...""#),
    ] {
        assert_has(&said(&TestEnv::with_store(url.into()), "config show"), expected);
    }
}

#[test]
#[ignore = "needs redis"]
fn refused_scan_is_named_with_its_fix() {
    let server = RedisServer::start();
    server.command(&["ACL", "SETUSER", "default", "-scan"]);
    let env = TestEnv::with_store(server.url());
    for command in ["ls --scan", "records", "clear x"] {
        let error = env.expect(&format!("$L jobs {command}"), 125, "");
        assert!(error.contains("ACL SETUSER default +scan") && !error.contains("doctor"), "{error}");
    }
}

#[test]
#[ignore = "needs redis"]
fn disabled_scan_is_named() {
    let server = RedisServer::builder().args(["--rename-command", "SCAN", ""]).start();
    let error = TestEnv::with_store(server.url()).expect("$L jobs records", 125, "");
    assert!(error.contains("the server lacks SCAN") && !error.contains("doctor"), "{error}");
}

/// `remembers` is whether the store keeps the token of a holder that has left.
fn wait_admits_that_it_may_have_missed_a_holder(kind: Kind) {
    const DOUBT: &str = "cannot tell whether";
    let (site, remembers) = (Site::without_eviction(kind), !matches!(kind, Kind::Etcd | Kind::Consul));
    let env = &TestEnv::with_store(site.url());
    let acquire = |line: &str| parse_json(&env.exits(0, line.split(' ')).stdout);
    let wait = |name: &str, token: &serde_json::Value| format!("wait {name} --token-above {token} -w 0");

    let writer = acquire("acquire --json --ttl 10m x");
    assert!(!said(env, &wait("x", &writer["token"])).contains(DOUBT));
    env.exits(0, ["release", writer["handle"].as_str().unwrap()]);
    let reader = acquire("acquire --json --ttl 10m --shared y");
    for (name, first, flags) in [("x", &writer, "-n"), ("y", &reader, "--shared")] {
        let line = wait(name, &first["token"]);
        assert_eq!(said(env, &line).contains(DOUBT), !remembers, "{line}");
        env.exits(0, ["run", flags, name, "--", "true"]);
        let output = env.exits(if remembers { 0 } else { 124 }, line.split(' '));
        assert_eq!(text(&output.stdout).contains(DOUBT), !remembers, "{output:?}");
        assert!(!said(env, &format!("{line} --json")).contains(DOUBT));
    }
    assert_has(&said(env, &wait("unknown", &writer["token"])), DOUBT);
    assert!(!said(env, "wait unknown --held-by nobody -w 0").contains(DOUBT));
}

on_every_store! {
    wait_admits_that_it_may_have_missed_a_holder; gate sqlite redis etcd;
    except quorum: "it has only mutexes";
}
