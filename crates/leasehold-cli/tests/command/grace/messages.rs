//! What the commands do and say before, during and after a grace period.

use std::time::Duration;

use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, eventually, read_until, text};
use crate::servers::{assert_has, finding};

const DEFAULT_TTL: Duration = Duration::from_secs(30);
/// A grace that only the test ends.
const HOUR: Duration = Duration::from_secs(3600);
const IN_GRACE: &str = "grants no locks for another";

/// A server whose first grace is over.
fn serving(grace: Duration) -> (RedisServer, TestEnv) {
    let server = RedisServer::start();
    server.end_grace(grace);
    let env = TestEnv::with_store(format!("{}?grace={grace:?}", server.url()));
    (server, env)
}

#[test]
#[ignore = "needs redis"]
fn defaults_fit_the_recommended_grace() {
    let (_server, env) = serving(DEFAULT_TTL);
    for flags in
        ["", "--shared", "--permits 2", "--permits 2 --numbered", "--record", "--once-per 1d --slot a"]
    {
        assert_eq!(env.expect(&format!("$L run {flags} x -- echo ran"), 0, "ran\n"), "");
    }
    env.expect("$L run --once-per 1d --slot a x -- echo ran", 0, "");
    env.expect(r#"h=$($L acquire x) && $L renew "$h" >/dev/null && $L release "$h""#, 0, "");

    let holder = env.hold(&["x"]);
    let token = holder.first_line.split('\t').nth(1).unwrap();
    let mut breaker = env.spawn(["break", "x", "--expect-token", token, "--reason", "it hangs"]);
    read_until(&mut breaker, "nobody gets x");
    assert_has(&holder.exits(123), "it hangs");
    breaker.kill().unwrap();
    breaker.wait().unwrap();
}

#[test]
#[ignore = "needs redis"]
fn job_that_ends_before_its_reclaim_succeeds_and_waiters_are_told_why_they_wait() {
    let (mut server, env) = serving(HOUR);
    let mut job = env.launch_with_stdin(["run", "--ttl=1h", "x", "-c", "echo; exec cat"]);
    let mut earlier = env.spawn(["run", "-w", "150s", "x", "--", "true"]);
    read_until(&mut earlier, "held by");
    server.restart();
    drop(job.child.stdin.take());
    job.exits(0);

    let mut waiters = [earlier, env.spawn(["run", "x", "y", "--", "true"])];
    for waiter in &mut waiters {
        let told = read_until(waiter, IN_GRACE);
        assert!(told.contains("restarted") && !told.contains("held by"), "{told}");
    }
    server.end_grace(HOUR);
    for waiter in waiters {
        let output = waiter.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
#[ignore = "needs redis"]
fn grace_is_never_reported_as_busy() {
    let (mut server, env) = serving(HOUR);
    server.restart();
    let lines = [
        "run -n x -- echo ran",
        "run -n -q -E0 x y -- echo ran",
        "run -n --quiet-if-busy --once-per 1d x -- echo ran",
        "run -n --permits 2 --numbered x -- echo ran",
        "run -w 1ms -q x y -- echo ran",
        "run -w 2s -q --quiet-if-busy x -- echo ran",
        "run -w 2s -q --shared x y -- echo ran",
        "hold -n x",
        "acquire -n x",
    ];
    for (line, child) in lines.map(|line| (line, env.spawn(line.split(' ')))) {
        let output = child.wait_with_output().unwrap();
        assert_eq!((output.status.code(), text(&output.stdout)), (Some(125), ""), "{line}: {output:?}");
        assert!(text(&output.stderr).contains(IN_GRACE), "{line}: {output:?}");
    }
}

#[test]
#[ignore = "needs redis"]
fn lock_that_may_be_reclaimed_is_not_called_free() {
    let (server, env) = serving(HOUR);
    env.exits(0, ["acquire", "--ttl=1h", "x"]);
    let mut asker = env.spawn(["ask", "x", "--why", "hotfix", "-w", "5s"]);
    read_until(&mut asker, "waiting for the release");
    server.cli(&["FLUSHALL"]);
    assert!(env.show()["grace_left_ms"].is_u64());
    assert_has(&text(&env.exits(0, ["show", "x"]).stdout), "a holder may reclaim it");
    assert_has(&text(&env.exits(124, ["wait", "x", "--free", "-w", "1s"]).stdout), "may be held");
    for line in
        ["break x --expect-token 1 --reason a", "break x --expect-owner b --reason a", "ask x --why a"]
    {
        assert_has(&text(&env.exits(125, line.split(' ')).stderr), "grace period");
    }
    assert_eq!(asker.wait().unwrap().code(), Some(124));
    server.end_grace(HOUR);
    assert_eq!(env.show().get("grace_left_ms"), None);
    env.exits(0, ["wait", "x", "--free", "-w", "30s"]);
}

#[test]
#[ignore = "needs redis"]
fn commands_inside_a_job_wait_for_its_reclaim() {
    let (server, env) = serving(HOUR);
    for (inner, code, message) in [
        ("run -w 30s --reentrant x -- true", 0, ""),
        ("run -w 30s x -- true", 125, "wait for itself"),
        ("check x --token $LEASEHOLD_TOKEN", 0, ""),
    ] {
        server.end_grace(HOUR);
        let flush = format!("redis-cli -p {} flushall", server.port());
        let script = format!("$L run x -c '{flush} && $L {inner}' >/dev/null");
        assert_has(&env.expect(&script, code, ""), message);
    }
}

#[test]
#[ignore = "needs redis"]
fn permit_that_meets_a_grace_waits_for_its_number() {
    let (server, env) = serving(HOUR);
    env.exits(0, ["acquire", "--ttl=1h", "x:permit:0"]);
    let mut job = env.spawn(["run", "-w", "150s", "--permits=1", "--numbered", "x", "--", "true"]);
    read_until(&mut job, "a former holder");
    server.cli(&["FLUSHALL"]);
    read_until(&mut job, IN_GRACE);
    eventually("the permit is reclaimed", || server.cli(&["EXISTS", "x"]) == "1");
    server.end_grace(HOUR);
    let output = job.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "needs redis"]
fn waiter_and_doctor_name_a_missing_replica() {
    let (_server, env) = serving(DEFAULT_TTL);
    let env = TestEnv::with_store(env.url() + "&replicas=1");
    let mut waiter = env.spawn(["run", "-w", "60s", "x", "--", "true"]);
    assert_eq!(finding(&env, 1, "awaited replicas")["severity"], "failure");
    let told = read_until(&mut waiter, "the replicas did not confirm");
    waiter.kill().unwrap();
    waiter.wait().unwrap();
    assert!(!told.contains("held by"), "{told}");
}

#[test]
#[ignore = "needs redis"]
fn unfit_leases_options_and_servers_are_named() {
    let (server, env) = serving(DEFAULT_TTL);
    for script in ["$L run --ttl 31s x -- echo ran", r#"$L renew --ttl 31s "$($L acquire y)""#] {
        assert_has(&env.expect(script, 64, ""), "a TTL of 31s is longer than the store's grace=30s");
    }
    server.cli(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", "-info"]);
    let node = RedisServer::enforcing_slots();
    for (url, code, cause) in [
        (server.url() + "?grace=40s", 125, "have declared grace=30s"),
        (server.url() + "?grace=0s", 64, "grace"),
        (server.url() + "?grace=61m", 64, "from 1s to 60m"),
        (server.url() + "?replicas=1", 64, "replicas needs grace"),
        (env.url().replace("//", "//app:secret@"), 125, "must be able to call INFO"),
        (node.url() + "?grace=30s", 125, "a cluster cannot keep"),
        (node.url().replace("redis", "redis+cluster") + "?grace=30s", 64, "a cluster cannot keep"),
    ] {
        assert_has(&TestEnv::with_store(url).expect("$L run -w 30s x -- echo ran", code, ""), cause);
    }
}

#[test]
#[ignore = "needs redis"]
fn doctor_recommends_and_verifies_the_option_and_names_holders_without_it() {
    let (mut server, env) = serving(HOUR);
    let outsider = TestEnv::with_store(server.url());
    server.restart();
    assert_has(&finding(&outsider, 0, "grace")["meaning"], "add grace=30s");
    assert_has(&finding(&env, 0, "grace")["found"], "in progress");
    assert_eq!(finding(&outsider, 0, "grace")["severity"], "warning");
    server.end_grace(HOUR);
    assert_eq!(finding(&env, 0, "grace")["severity"], "good");
    assert_eq!(finding(&env, 0, "probe lock")["severity"], "good");

    let holders = [&env, &env, &outsider].map(|env| env.hold_listed(&["x", "--shared"]));
    let found = &finding(&env, 0, "clients without grace")["found"];
    assert_has(found, "1 of the current holders");
    assert_has(found, &holders[2].pid().to_string());
    for holder in holders {
        holder.terminate();
    }
}
