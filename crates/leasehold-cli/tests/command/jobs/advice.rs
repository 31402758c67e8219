//! Messages about jobs say what is known, and the commands in them work as printed.

use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::sharding::{Options, ShardingProxy};

use crate::common::{LEASEHOLD, TestEnv, parse_json, text};
use crate::processes::terminal::Terminal;

#[test]
fn advice_to_clear_a_slot_repeats_that_slot_and_no_other() {
    let env = TestEnv::new();
    let call = |slot| format!("$L run --once-per 1day --slot '{slot}' x -- echo ran");
    env.expect(&call("v 1"), 0, "ran\n");
    let script = "trap 'exit 0' TERM; echo up; while :; do sleep 0.1; done";
    let start = |slot| env.start(&["--ttl", "10s", "--once-per", "1day", "--slot", slot], script);
    let after_signal = start("v 2").terminate().2;
    let stopped = start("v 3");
    env.exits(0, ["jobs", "stop", "x"]);
    stopped.exits(123);
    let after_stop = env.expect(&call("v 3"), 123, "");
    for (slot, said) in [("v 2", after_signal), ("v 3", after_stop)] {
        env.expect(&format!("{} >/dev/null", said.split('`').nth(1).unwrap()), 0, "");
        env.expect(&call(slot), 0, "ran\n");
    }
    env.expect(&call("v 1"), 0, "");
}

#[test]
fn advice_to_break_a_lock_ends_its_holder() {
    let env = TestEnv::new();
    let holder = env.hold(&["--ttl", "10s", "x"]);
    let said = env.exits(1, ["jobs", "stop", "x"]).stdout;
    let command = text(&said).rsplit(": ").next().unwrap().trim();
    env.expect(&format!("{command} --delay 0 >/dev/null"), 0, "");
    holder.exits(123);
}

#[test]
fn check_mentions_the_failures_since_a_recent_success() {
    let env = TestEnv::new();
    env.expect("$L run --record x -- true; for _ in $(seq 21); do $L run --record x -- false; done", 1, "");
    env.expect("$L once check x --within 1h | grep -c '21 failures in a row'", 0, "1\n");
    assert_eq!(
        parse_json(&env.exits(0, ["once", "check", "x", "--within", "1h", "--json"]).stdout)["failures"],
        21
    );
}

#[test]
fn history_tells_an_unknown_name_from_a_job_that_never_ran() {
    let env = TestEnv::new();
    env.exits(0, ["jobs", "declare", "x", "--cron", "@daily"]);
    for (name, expected) in [("x", "the job is known"), ("typo", "no job has this name")] {
        assert!(text(&env.exits(0, ["jobs", "history", name]).stdout).contains(expected));
        assert_eq!(env.expect(&format!("$L jobs history --json {name}"), 0, ""), "");
    }
}

#[test]
fn run_that_replaces_the_overdue_limit_warns_unless_it_is_quiet() {
    for (flags, expected) in [
        ("--cron @daily", Some("from 2h to the default")),
        ("--record --overdue-after 3h", Some("from 2h to 3h")),
        ("--cron @daily --overdue-after 2h", None),
        ("--cron @daily -q", None),
        ("--record", None),
    ] {
        let env = TestEnv::new();
        env.exits(0, ["jobs", "declare", "x", "--cron", "@daily", "--overdue-after", "2h"]);
        let said = env.expect(&format!("$L run {flags} x -- true"), 0, "");
        assert!(expected.map_or(said.is_empty(), |part| said.contains(part)), "{flags}: {said}");
    }
}

#[test]
#[ignore = "needs redis"]
fn quiet_pause_prints_only_errors() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    assert!(
        text(&env.exits(1, ["jobs", "pause", "-q", "x", "--for", "1h"]).stderr).contains("no job matches")
    );
    env.exits(0, ["run", "--record", "x", "--", "true"]);
    assert_eq!(env.expect("$L jobs pause -q x --for 1h && $L run -q --once-per 1d x -- echo ran", 0, ""), "");
    for call in
        ["run -q --record x -- echo ran && echo serving", "hold --stdin --record x < <(sleep 20 2>&-)"]
    {
        assert!(env.expect(&format!("$L {call}"), 125, "").contains("it was paused"), "{call}");
    }
    assert!(env.expect("$L jobs pause x --for 1h >/dev/null", 0, "").contains("warning"));
}

#[test]
#[ignore = "needs redis"]
fn scans_warn_behind_a_proxy_but_not_on_a_server_without_hello() {
    let server = RedisServer::builder().args(["--rename-command", "HELLO", ""]).start();
    let proxy = ShardingProxy::start(1, Options::ENVOY);
    let [plain, proxied] = [server.url(), proxy.url()].map(TestEnv::with_store);
    for line in ["run -q --once-per 1d x -- true", "jobs records --json", "jobs check --scan", "jobs clear x"]
    {
        assert_eq!(text(&plain.exits(0, line.split(' ')).stderr), "", "{line}");
    }
    assert!(text(&proxied.exits(0, ["jobs", "records"]).stderr).contains("may not reach every shard"));
}

#[test]
fn empty_history_in_json_is_explained_on_a_terminal() {
    let env = TestEnv::new();
    env.exits(0, ["run", "x", "--", "true"]);
    Terminal::with(&env, &[LEASEHOLD, "jobs", "history", "--json", "typo"]).wait_for("no job has this name");
}
