//! Every subcommand on every kind of store, in the order in which an operator might use them.

use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};
use serde_json::Value;

use crate::common::{TestEnv, eventually, json_lines, parse_json, text};

/// `run` passes a token to the command and forwards its exit code.
fn run(env: &TestEnv) -> u64 {
    let run = env.exits(7, ["run", "x", "-c", "echo $LEASEHOLD_TOKEN; exit 7"]);
    env.exits(0, ["wait", "x", "--free", "-w", "10s"]);
    text(&run.stdout).trim().parse().unwrap()
}

/// `acquire`, `renew`, `release`, and what others see meanwhile.
fn handles(env: &TestEnv, earlier: u64) -> u64 {
    let acquired =
        env.exits(0, ["acquire", "x", "--ttl", "60s", "--label", "freeze", "--meta", "k=v", "--json"]);
    let acquired = parse_json(&acquired.stdout);
    let (handle, token) = (acquired["handle"].as_str().unwrap(), acquired["token"].as_u64().unwrap());
    assert!(token > earlier, "{token} after {earlier}");
    env.exits(124, ["run", "-n", "x", "--", "true"]);
    eventually("the lock is listed", || text(&env.run(["ls", "-l"]).stdout).contains("freeze"));
    let shown = env.show();
    assert_eq!((&shown["held"], &shown["holder"]["token"]), (&true.into(), &token.into()), "{shown}");
    assert_eq!((&shown["holder"]["label"], &shown["holder"]["meta"]["k"]), (&"freeze".into(), &"v".into()));
    env.exits(0, ["check", "x", "--token", &token.to_string()]);
    env.exits(1, ["check", "x", "--token", &earlier.to_string()]);
    env.exits(0, ["wait", "x", "--token-above", &earlier.to_string(), "-w", "10s"]);
    let claim = shown["holder"]["claim"].as_str().unwrap();
    env.exits(0, ["wait", "x", "--held-by", claim, "-w", "10s"]);
    env.exits(124, ["wait", "x", "--free", "-w", "100ms"]);
    env.exits(0, ["renew", "--ttl", "90s", handle]);
    // Consul does not report a session's remaining time.
    let left = &env.show()["holder"]["remaining_ms"];
    assert!(left.as_u64().map_or(env.url().starts_with("consul:"), |left| left > 60_000), "{left}");
    env.exits(0, ["release", handle]);
    env.exits(123, ["release", handle]);
    assert!(env.is_free());
    token
}

/// `hold` releases on request.
fn asked(env: &TestEnv) {
    let held = env.hold(&["x", "--on-ask", "release"]);
    let ask = env.exits(0, ["ask", "x", "--why", "hotfix", "-w", "60s", "--json"]);
    assert_eq!(parse_json(&ask.stdout)["gave_up"], true);
    let errors = held.exits(0);
    assert!(errors.contains("hotfix"), "{errors}");
}

/// `break` affects only the expected holder, which is notified, and the lock passes on.
fn broken(env: &TestEnv, earlier: u64) -> u64 {
    let held = env.start(&[], "echo $LEASEHOLD_TOKEN; exec sleep 1000");
    let token: u64 = held.first_line.parse().unwrap();
    assert!(token > earlier, "{token} after {earlier}");
    env.exits(1, ["break", "x", "--expect-token", &earlier.to_string(), "--reason", "r"]);
    env.exits(0, ["break", "x", "--expect-token", &token.to_string(), "--reason", "hangs", "--delay", "2s"]);
    let errors = held.exits(123);
    assert!(errors.contains("x was broken by") && errors.contains("hangs"), "{errors}");
    env.exits(1, ["check", "x", "--token", &token.to_string()]);
    assert_eq!(env.show()["broken"]["reason"], "hangs");
    let next = env.exits(0, ["run", "-w", "90s", "x", "-c", "echo $LEASEHOLD_TOKEN"]);
    let next: u64 = text(&next.stdout).trim().parse().unwrap();
    assert!(next > token, "{next} after {token}");
    next
}

/// `run --once-per` skips the second run.
fn once(env: &TestEnv) {
    let arguments = ["run", "--once-per", "12h", "--slot", "v1", "nightly", "-c", "echo ran"];
    let first = env.exits(0, arguments);
    assert_eq!(text(&first.stdout), "ran\n");
    let second = env.exits(0, arguments);
    assert_eq!(text(&second.stdout), "", "{second:?}");
    assert!(text(&second.stderr).contains("nightly"), "{second:?}");
    let listed = parse_json(&env.run(["jobs", "records", "night*", "--json"]).stdout);
    assert_eq!(
        (&listed["name"], &listed["slot"], &listed["code"]),
        (&"nightly".into(), &"v1".into(), &0.into())
    );
    env.exits(0, ["jobs", "clear", "nightly"]);
    assert_eq!(text(&env.run(arguments).stdout), "ran\n");
    env.expect("$L run --record nightly -c '$L jobs history nightly | grep -c running; exit 3'", 3, "1\n");
    assert_eq!(crate::jobs::history::states(env, "nightly"), "succeeded succeeded failed");
    env.exits(0, ["once", "check", "nightly", "--within", "1h"]);
}

/// Several names at once.
fn several(env: &TestEnv) {
    let both =
        env.exits(0, ["run", "set2", "set1", "-c", "echo \"$LEASEHOLD_NAMES\"; echo \"$LEASEHOLD_TOKENS\""]);
    let lines: Vec<&str> = text(&both.stdout).lines().collect();
    assert!(lines.len() == 4 && lines[..2] == ["set2", "set1"], "{lines:?}");
    assert!(lines[2..].iter().all(|token| token.parse::<u64>().is_ok_and(|token| token > 0)), "{lines:?}");
}

/// Readers and permits admit a second holder, and keep a writer out.
fn modes(env: &TestEnv) {
    for mode in ["--shared", "--permits 2"] {
        env.expect(&format!("$L run {mode} m -- $L run -n {mode} m -- echo both"), 0, "both\n");
        env.expect(&format!("$L run {mode} m -- $L run -n m -- echo writer"), 124, "");
    }
}

/// `doctor` takes its probe lock in every mode, and leaves no lock behind.
fn doctor(env: &TestEnv) {
    let findings = json_lines(&env.exits(0, ["doctor", "--json"]).stdout);
    let is_probe = |finding: &&Value| finding["check"].as_str().unwrap().starts_with("probe lock");
    let probes: Vec<_> = findings.iter().filter(is_probe).map(|finding| &finding["found"]).collect();
    // A ring also probes each of its nodes.
    let count = if env.url().starts_with("ring:") { 1 + env.url().matches("redis:").count() } else { 1 };
    assert_eq!(probes, vec![&Value::from(probed_modes(env)); count], "{findings:#?}");
    assert_eq!(text(&env.exits(0, ["ls", "--json"]).stdout), "");
}

fn has_modes(env: &TestEnv) -> bool {
    !env.url().starts_with("quorum:")
}

fn probed_modes(env: &TestEnv) -> &'static str {
    if has_modes(env) { "exclusive, shared, permit" } else { "exclusive" }
}

fn every_command(env: &TestEnv) {
    let first = run(env);
    doctor(env);
    let second = handles(env, first);
    asked(env);
    let third = broken(env, second);
    assert!(run(env) > third);
    once(env);
    crate::jobs::fleet::operate(env);
    several(env);
    if has_modes(env) {
        modes(env);
    }
    env.expect("$L run outer -- $L run --reentrant outer -- echo inside", 0, "inside\n");
}

on_every_store!(every_command_works; gate sqlite rented changing_ring postgres etcd consul);

fn every_command_works(kind: Kind) {
    let site = Site::without_eviction(kind);
    let env = TestEnv::with_store(site.url());
    every_command(&env);
    if let Site::Kubernetes(server) = &site {
        works_in_a_pod(server, &env);
    }
}

#[test]
#[ignore = "needs redis, extra-time"]
fn every_command_works_on_an_endpoint_that_enforces_slots() {
    let server = RedisServer::enforcing_slots();
    let env = TestEnv::with_store(server.url());
    every_command(&env);
    // These names are in different slots, and outlive their TTL.
    env.expect("$L run --ttl 2s a b -c 'sleep 2.5; $L ls | grep -c \"^[ab]\\b\"'", 0, "2\n");
}

#[test]
#[ignore = "needs etcd, extra-time"]
fn every_command_works_on_etcd_as_a_user() {
    let mut server = EtcdServer::start();
    server.enable_auth("app/");
    every_command(&TestEnv::with_store(server.app_url()));
}

fn works_in_a_pod(server: &ApiServer, env: &TestEnv) {
    // Like a pod: its variables name the server, and a private mount has its service account.
    std::fs::write(env.path("token"), server.kubectl(&["create", "token", "default"])).unwrap();
    std::fs::write(env.path("namespace"), "default").unwrap();
    std::fs::copy(server.ca_certificate(), env.path("ca.crt")).unwrap();
    let (account, port) = ("/var/run/secrets/kubernetes.io/serviceaccount", server.port());
    let in_pod = format!(
        "KUBERNETES_SERVICE_HOST=127.0.0.1 KUBERNETES_SERVICE_PORT={port} LEASEHOLD_STORE=kubernetes: \
         unshare --map-root-user --mount sh -ec 'mount -t tmpfs pod /var/run; mkdir -p {account}; \
         cp token namespace ca.crt {account}; $L run in-pod -- echo ran'"
    );
    env.expect(&in_pod, 0, "ran\n");
    assert_eq!(server.kubectl(&["get", "lease", "in-pod", "-o=name"]), "lease.coordination.k8s.io/in-pod");
    let outside =
        env.expect("env -u KUBERNETES_SERVICE_HOST $L --store kubernetes: ls || echo failed", 0, "failed\n");
    assert!(outside.contains("this is not a pod"), "{outside}");
}
