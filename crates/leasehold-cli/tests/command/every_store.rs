//! Every subcommand on every kind of store, in the order in which an operator might use them.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::{Output, Stdio};

use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::servers::RedisServer;
use serde_json::Value;

use crate::common::{Place, Running, eventually, text};

fn code(output: &Output, expected: i32) {
    assert_eq!(output.status.code(), Some(expected), "{output:?}");
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

fn hold(place: &Place, arguments: &[&str]) -> Running {
    let mut command = place.leasehold([&["hold", "x"], arguments].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    Running::start(command)
}

/// `run` passes a token to the command and forwards its exit code.
fn run(place: &Place) -> u64 {
    let run = place.run(["run", "x", "-c", "echo $LEASEHOLD_TOKEN; exit 7"]);
    code(&run, 7);
    code(&place.run(["wait", "x", "--free", "-w", "10s"]), 0);
    text(&run.stdout).trim().parse().unwrap()
}

/// `acquire`, `renew`, `release`, and what others see meanwhile.
fn handed(place: &Place, earlier: u64) -> u64 {
    let acquired =
        place.run(["acquire", "x", "--ttl", "60s", "--label", "freeze", "--meta", "k=v", "--json"]);
    code(&acquired, 0);
    let acquired = json(&acquired);
    let (handle, token) = (acquired["handle"].as_str().unwrap(), acquired["token"].as_u64().unwrap());
    assert!(token > earlier, "{token} after {earlier}");
    code(&place.run(["run", "-n", "x", "--", "true"]), 124);
    eventually("the lock is listed", || text(&place.run(["ls", "-l"]).stdout).contains("freeze"));
    let shown = place.show();
    assert_eq!((&shown["held"], &shown["holder"]["token"]), (&true.into(), &token.into()), "{shown}");
    assert_eq!((&shown["holder"]["label"], &shown["holder"]["meta"]["k"]), (&"freeze".into(), &"v".into()));
    code(&place.run(["check", "x", "--token", &token.to_string()]), 0);
    code(&place.run(["check", "x", "--token", &earlier.to_string()]), 1);
    code(&place.run(["wait", "x", "--token-above", &earlier.to_string(), "-w", "10s"]), 0);
    let claim = shown["holder"]["claim"].as_str().unwrap();
    code(&place.run(["wait", "x", "--held-by", claim, "-w", "10s"]), 0);
    code(&place.run(["wait", "x", "--free", "-w", "100ms"]), 124);
    code(&place.run(["renew", "--ttl", "90s", handle]), 0);
    // Consul does not report a session's remaining time.
    let left = &place.show()["holder"]["remaining_ms"];
    assert!(left.as_u64().map_or(place.url().starts_with("consul:"), |left| left > 60_000), "{left}");
    code(&place.run(["release", handle]), 0);
    code(&place.run(["release", handle]), 123);
    assert!(place.is_free());
    token
}

/// `hold` releases on request.
fn asked(place: &Place) {
    let held = hold(place, &["--on-ask", "release"]);
    let ask = place.run(["ask", "x", "--why", "hotfix", "-w", "60s", "--json"]);
    code(&ask, 0);
    assert_eq!(json(&ask)["gave_up"], true);
    let (ended, _, errors) = held.end();
    assert_eq!(ended, Some(0), "{errors}");
    assert!(errors.contains("hotfix"), "{errors}");
}

/// `break` affects only the expected holder, which is notified, and the lock passes on.
fn broken(place: &Place, earlier: u64) -> u64 {
    let held = place.start(&[], "echo $LEASEHOLD_TOKEN; exec sleep 1000");
    let token: u64 = held.first.parse().unwrap();
    assert!(token > earlier, "{token} after {earlier}");
    let stale = place.run(["break", "x", "--expect-token", &earlier.to_string(), "--reason", "r"]);
    code(&stale, 1);
    let breaking =
        place.run(["break", "x", "--expect-token", &token.to_string(), "--reason", "hangs", "--delay", "2s"]);
    code(&breaking, 0);
    let (ended, _, errors) = held.end();
    assert_eq!(ended, Some(123), "{errors}");
    assert!(errors.contains("x was broken by") && errors.contains("hangs"), "{errors}");
    code(&place.run(["check", "x", "--token", &token.to_string()]), 1);
    assert_eq!(place.show()["broken"]["reason"], "hangs");
    let next = place.run(["run", "-w", "90s", "x", "-c", "echo $LEASEHOLD_TOKEN"]);
    code(&next, 0);
    let next: u64 = text(&next.stdout).trim().parse().unwrap();
    assert!(next > token, "{next} after {token}");
    next
}

/// `run --once-per` skips the second run.
fn once(place: &Place) {
    let arguments = ["run", "--once-per", "12h", "--slot", "v1", "nightly", "-c", "echo ran"];
    let first = place.run(arguments);
    code(&first, 0);
    assert_eq!(text(&first.stdout), "ran\n");
    let second = place.run(arguments);
    code(&second, 0);
    assert_eq!(text(&second.stdout), "", "{second:?}");
    assert!(text(&second.stderr).contains("nightly"), "{second:?}");
    let listed = json(&place.run(["once", "ls", "night*", "--json"]));
    assert_eq!(
        (&listed["name"], &listed["slot"], &listed["code"]),
        (&"nightly".into(), &"v1".into(), &0.into())
    );
    code(&place.run(["once", "clear", "nightly"]), 0);
    assert_eq!(text(&place.run(arguments).stdout), "ran\n");
}

/// Several names at once.
fn several(place: &Place) {
    let both =
        place.run(["run", "set2", "set1", "-c", "echo \"$LEASEHOLD_NAMES\"; echo \"$LEASEHOLD_TOKENS\""]);
    code(&both, 0);
    let lines: Vec<&str> = text(&both.stdout).lines().collect();
    assert!(lines.len() == 4 && lines[..2] == ["set2", "set1"], "{lines:?}");
    assert!(lines[2..].iter().all(|token| token.parse::<u64>().is_ok_and(|token| token > 0)), "{lines:?}");
}

fn every_command(place: &Place) {
    code(&place.run(["doctor"]), 0);
    let first = run(place);
    let second = handed(place, first);
    asked(place);
    let third = broken(place, second);
    assert!(run(place) > third);
    once(place);
    several(place);
    place.expect("$L run outer -- $L run --reentrant outer -- echo inside", 0, "inside\n");
}

#[test]
fn every_command_works_on_the_embedded_store() {
    every_command(&Place::new());
}

#[test]
fn every_command_works_on_redis() {
    let server = RedisServer::start();
    every_command(&Place::over(server.url()));
}

#[test]
fn every_command_works_on_a_cluster() {
    let cluster = Cluster::start();
    every_command(&Place::over(cluster.url()));
}

#[test]
fn every_command_works_on_etcd() {
    let server = EtcdServer::start();
    every_command(&Place::over(server.url()));
}

#[test]
fn every_command_works_on_consul() {
    let agent = ConsulAgent::start();
    every_command(&Place::over(agent.url()));
}

#[test]
fn every_command_works_on_a_ring() {
    let servers = [RedisServer::start(), RedisServer::start()];
    every_command(&Place::over(format!("ring:?node={}&node={}", servers[0].url(), servers[1].url())));
}

#[test]
fn every_command_works_on_a_quorum() {
    let servers = [RedisServer::start(), RedisServer::start(), RedisServer::start()];
    let nodes: Vec<String> = servers.iter().map(|server| format!("node={}", server.url())).collect();
    every_command(&Place::over(format!("quorum:?{}", nodes.join("&"))));
}
