//! What the commands do and say before, during and after a grace period.

use std::time::Duration;

use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, eventually, read_until, text};
use crate::manual::book;
use crate::stores::servers::{assert_has, finding};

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
    env.expect(r#"h=$($L acquire --ttl=30s x) && $L renew "$h" >/dev/null && $L release "$h""#, 0, "");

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
fn waiter_names_the_holder_again_after_a_grace() {
    let (mut server, env) = serving(HOUR);
    env.exits(0, ["acquire", "--ttl=1h", "x"]);
    server.cli(&["SAVE"]);
    let mut waiter = env.spawn(["run", "-w", "150s", "x", "--", "true"]);
    read_until(&mut waiter, "held by");
    server.restart();
    read_until(&mut waiter, IN_GRACE);
    server.end_grace(HOUR);
    read_until(&mut waiter, "now held by");
    waiter.kill().unwrap();
    waiter.wait().unwrap();
}

#[test]
#[ignore = "needs redis"]
fn commands_wait_out_a_grace_and_then_try() {
    let (mut server, env) = serving(HOUR);
    env.exits(0, ["acquire", "--ttl=1h", "--owner=b", "held", "stuck"]);
    server.cli(&["SAVE"]);
    server.restart();
    let lines = [
        (0, "run -n a -- echo ran"),
        (0, "run -n -E0 b c -- echo ran"),
        (0, "run -n --once-per 1d --slot one d -- echo ran"),
        (0, "run -n --cron @yearly i -- echo ran"),
        (0, "run -n --record j -- echo ran"),
        (0, "run -n --permits 2 --numbered e -- echo ran"),
        (0, "run -w 1ms f g -- echo ran"),
        (0, "acquire --ttl 30s -n h"),
        (0, "break stuck --expect-owner b --reason a --delay 0"),
        (124, "run -n held -- echo ran"),
        (124, "run -w 1s held -- echo ran"),
        (124, "hold -n held"),
    ];
    let mut children = lines.map(|(_, line)| env.spawn(line.split(' ')));
    for child in &mut children {
        read_until(child, IN_GRACE);
    }
    server.end_grace(HOUR);
    for ((code, line), child) in lines.into_iter().zip(children) {
        let output = child.wait_with_output().unwrap();
        assert_eq!(
            (output.status.code(), output.stdout.is_empty()),
            (Some(code), code != 0),
            "{line}: {output:?}"
        );
    }
}

#[test]
#[ignore = "needs redis"]
fn first_command_starts_a_grace_and_outlasts_it() {
    let (server, env) = serving(Duration::from_secs(5));
    for (script, printed) in
        [("$L run -n x -- printenv LEASEHOLD_TTL_MS", "5000\n"), ("$L wait x --free -w 1s >/dev/null", "")]
    {
        server.cli(&["FLUSHALL"]);
        assert_has(&env.expect(script, 0, printed), "grace period");
    }
    // A TTL that was chosen is not cut.
    for script in ["$L acquire --ttl=30s x", "LEASEHOLD_TTL=30s $L run x -- true"] {
        assert_has(&env.expect(script, 64, ""), "--beyond-grace");
    }
}

#[test]
#[ignore = "needs redis"]
fn missing_program_is_recorded_after_a_grace() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url() + "?grace=12s");
    env.exits(127, ["run", "--cron", "@yearly", "x", "--", "./missing"]);
    assert_has(&text(&env.exits(0, ["jobs", "history", "x"]).stdout), "could not start");
}

#[test]
#[ignore = "needs redis"]
fn job_is_paused_during_a_grace_and_stopped_after_it() {
    let (mut server, env) = serving(HOUR);
    let job = env.launch(["run", "--record", "x", "-c", "echo; exec sleep 600"]);
    server.cli(&["SAVE"]);
    server.restart();
    env.exits(0, ["jobs", "pause", "x", "--for", "1h"]);
    let proxy = Proxy::start(server.port());
    let operator = TestEnv::with_store(proxy.url() + "?grace=60m");
    let stop = operator.spawn(["jobs", "stop", "x"]);
    // The first attempt takes two commands, because it loads the script.
    eventually("the break is repeated", || proxy.count(|command| command.contains("broken-token")) > 2);
    server.end_grace(HOUR);
    job.exits(123);
    let output = stop.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "needs redis"]
fn stop_names_the_holder_of_a_job_whose_history_was_lost() {
    let (server, env) = serving(HOUR);
    let job = env.launch(["run", "--record", "x", "-c", "echo; exec sleep 600"]);
    server.cli(&["FLUSHALL"]);
    assert_has(&text(&env.exits(1, ["jobs", "stop", "x"]).stdout), "has no recorded run, but is held by");
    job.terminate();
}

#[test]
#[ignore = "needs redis"]
fn lock_that_may_be_reclaimed_is_not_called_free() {
    let (server, env) = serving(HOUR);
    env.exits(0, ["acquire", "--ttl=1h", "x"]);
    let mut asker = env.spawn(["ask", "x", "--why", "hotfix", "-w", "150s"]);
    read_until(&mut asker, "waiting for the release");
    server.cli(&["FLUSHALL"]);
    assert!(env.show()["grace_left_ms"].is_u64());
    assert_has(&text(&env.exits(0, ["show", "x"]).stdout), "a holder may reclaim it");
    let lines =
        [(0, "wait x --free -w 1s"), (1, "break x --expect-token 1 --reason a"), (0, "ask x --why a")];
    let mut children = Vec::from(lines.map(|(code, line)| (code, env.spawn(line.split(' ')))));
    children.push((0, asker));
    for (_, child) in &mut children {
        read_until(child, "may be held");
    }
    server.end_grace(HOUR);
    assert_eq!(env.show().get("grace_left_ms"), None);
    for (code, child) in children {
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
    }
}

#[test]
#[ignore = "needs redis"]
fn looking_stores_no_length_and_another_length_costs_no_lock() {
    let (server, env) = serving(DEFAULT_TTL);
    let other = TestEnv::with_store(server.url() + "?grace=60m");
    assert_has(&other.expect("$L run x -- echo ran", 0, "ran\n"), "others have declared grace=30s");
    assert_eq!(finding(&other, 0, "length of the grace")["severity"], "warning");
    server.cli(&["FLUSHALL"]);
    other.expect("{ $L ls && $L show x && $L doctor; } >/dev/null", 0, "");
    assert_eq!(server.cli(&["EXISTS", "leasehold:grace"]), "0");

    server.end_grace(DEFAULT_TTL);
    let holder = env.hold(&["x"]);
    server.cli(&["FLUSHALL"]);
    let mut rival = other.spawn(["run", "-n", "x", "--", "true"]);
    read_until(&mut rival, IN_GRACE);
    eventually("the lock is reclaimed", || server.cli(&["EXISTS", "x"]) == "1");
    server.end_grace(HOUR);
    assert_eq!(rival.wait().unwrap().code(), Some(124));
    assert_eq!(holder.terminate().0, Some(0));
}

#[test]
#[ignore = "needs redis"]
fn long_leases_and_the_configuration_of_the_manual_work() {
    let (_server, env) = serving(DEFAULT_TTL);
    for page in ["docs/reference/command.md", "docs/guides/scripts.md"].map(book::read) {
        let is_handle =
            |line: &&str| ["acquire ", "renew ", "release "].iter().any(|it| line.starts_with(it));
        let page = page.replace("    run: ", "$ ");
        let lines: Vec<_> =
            page.lines().filter_map(|line| line.strip_prefix("$ leasehold ")).filter(is_handle).collect();
        env.expect(
            &format!("set -eo pipefail; CI_JOB_ID=1; exec >/dev/null; $L {}", lines.join("; $L ")),
            0,
            "",
        );
    }
    for page in ["docs/reference/command.md", "docs/guides/cron.md", "docs/concepts/grace.md"].map(book::read)
    {
        let sample = page.split("```toml").nth(1).unwrap().split("```").next().unwrap();
        std::fs::write(env.path("sample.toml"), sample).unwrap();
        env.expect("$L --config sample.toml run x -- echo ran", 0, "ran\n");
    }
    env.expect("$L run --ttl 1h --beyond-grace x -- echo ran", 0, "ran\n");
    env.launch(["hold", "--ttl=1h", "--beyond-grace", "x"]).terminate();
    let acquired = env.exits(0, ["acquire", "--ttl=1h", "--beyond-grace", "x"]);
    let handle = text(&acquired.stdout).trim().rsplit('\t').next().unwrap();
    env.exits(64, ["renew", "--ttl=2h", handle]);
    env.exits(0, ["renew", "--ttl=2h", "--beyond-grace", handle]);
}

#[test]
#[ignore = "needs redis"]
fn doctor_tries_what_it_advises_and_goes_by_the_configured_ttl() {
    let server = RedisServer::start();
    server.cli(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", "-@dangerous"]);
    for (url, ttl, code, expected) in [
        (server.url(), "1m", 0, "add grace=60s"),
        (server.url(), "2h", 0, "no TTL above 60m"),
        (server.url() + "?grace=30s", "1m", 1, "configured TTL is refused"),
        (server.url().replace("//", "//app:secret@"), "30s", 1, "lacks the permission +info"),
    ] {
        let told = TestEnv::with_store(url).expect(&format!("LEASEHOLD_TTL={ttl} $L doctor >&2"), code, "");
        assert_has(&told, expected);
        assert_eq!(
            told.replace("add grace=off", "").contains("add grace="),
            expected.contains("add grace="),
            "{told}"
        );
    }
}

#[test]
#[ignore = "needs redis"]
fn doctor_warns_if_sentinels_notice_a_failure_after_half_the_ttl() {
    let site = Deployment::start().without_failover();
    let env = TestEnv::with_store(site.url());
    assert_eq!(finding(&env, 0, "down-after-milliseconds")["severity"], "warning");
    assert!(!text(&env.exits(0, ["doctor", "--ttl", "2m"]).stdout).contains("down-after-milliseconds"));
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
    for script in ["$L run --ttl 31s x -- echo ran", r#"$L renew --ttl 31s "$($L acquire --ttl 30s y)""#] {
        assert_has(&env.expect(script, 64, ""), "a TTL of 31s is longer than the store's grace=30s");
    }
    server.cli(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", "-info"]);
    let node = RedisServer::enforcing_slots();
    for (url, code, cause) in [
        (server.url() + "?grace=0s", 64, "grace"),
        (server.url() + "?grace=61m", 64, "from 1s to 60m"),
        (server.url() + "?replicas=1", 64, "replicas needs grace"),
        (env.url().replace("//", "//app:secret@"), 125, "must be able to call INFO"),
        (node.url() + "?grace=30s", 125, "a cluster cannot keep"),
        (node.url().replace("redis", "redis+cluster") + "?grace=30s", 64, "hash tag in the prefix"),
        (
            node.url().replace("redis", "redis+cluster") + "?prefix={a}&grace=30s&replicas=1",
            64,
            "not available on a cluster",
        ),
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
    server.end_grace(HOUR);
    assert_eq!(finding(&outsider, 0, "grace")["severity"], "warning");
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

#[test]
#[ignore = "needs redis"]
fn reader_is_told_that_it_cannot_start_a_grace() {
    let server = RedisServer::start();
    server.cli(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all", "-@write"]);
    let env = TestEnv::with_store(server.url().replace("//", "//app:secret@") + "?grace=60m");
    assert_has(&env.expect("$L wait x --free", 125, ""), "this user cannot start");
}
