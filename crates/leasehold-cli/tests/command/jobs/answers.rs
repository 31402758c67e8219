//! `leasehold jobs` claims no success that the store does not show.

use std::io::Write as _;

use leasehold::clock;
use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use super::fleet::quiet_line;
use crate::common::{TestEnv, eventually, json_lines, parse_json, read_until, text};
use crate::dashboard::Dashboard;

/// A store whose clock the test sets, in minutes after Thursday, 2084-12-28, 00:00 UTC.
pub(crate) struct Calendar {
    pub(crate) server: RedisServer,
    pub(crate) env: TestEnv,
}

impl Calendar {
    pub(crate) fn new() -> Self {
        let server = RedisServer::builder().own_clock().start();
        Self { env: TestEnv::with_store(server.url()), server }
    }

    pub(crate) fn go_to(&self, minutes: i64) {
        self.go_to_second(minutes * 60);
    }

    pub(crate) fn go_to_second(&self, second: i64) {
        let now = i64::try_from(clock::wall().as_micros()).unwrap();
        self.server.set_clock_offset((42_000 * 86_400 + second) * 1_000_000 - now);
    }

    fn output(&self, code: i32, words: &[&str]) -> String {
        text(&self.env.exits(code, words).stdout).to_owned()
    }
}

#[test]
#[ignore = "needs redis, script"]
fn stale_copy_of_the_line_warns_and_is_shown_until_a_declaration() {
    let calendar = Calendar::new();
    let call = |flags: &str| format!("$L run -q --cron @hourly --time-zone UTC {flags} report -- echo ran");
    let is_shown = || calendar.output(0, &["jobs"]).contains("report is off schedule");
    calendar.go_to(1);
    assert_eq!(calendar.env.expect(&call(""), 0, "ran\n"), "");
    calendar.go_to(30);
    assert_eq!(calendar.env.expect(&call("--may-be-late"), 0, ""), "");
    calendar.env.expect(
        &format!("script -qec \"{}\" /dev/null | grep -c 'off schedule'", call("")),
        0,
        "1\n",
    );
    assert!(!is_shown(), "a call from a terminal only warns");

    let warning = calendar.env.expect(&call(""), 0, "");
    assert!(warning.contains("off schedule") && warning.contains("@hourly (UTC)"), "{warning}");
    assert!(is_shown());
    assert!(calendar.output(0, &["jobs", "check"]).contains("report is off schedule"));
    assert!(text(&calendar.env.exits(0, ["jobs", "check", "--json"]).stderr).contains("off schedule"));
    let job = parse_json(calendar.output(0, &["jobs", "--json"]).as_bytes());
    assert!(job["state"] == "ok" && job["trouble"] == false && job["off_schedule_unix_ms"].is_u64(), "{job}");
    let dashboard = Dashboard::start(&calendar.env);
    dashboard.awaits("/", &["1 off schedule", "<small>off schedule<"]);
    dashboard.awaits("/show?name=report", &["It is off schedule"]);

    calendar.output(0, &["jobs", "declare", "report", "--cron", "*/30 * * * *", "--time-zone", "UTC"]);
    assert!(!is_shown());
}

#[test]
#[ignore = "needs redis"]
fn declaration_runs_nothing_and_sets_the_deadline() {
    let calendar = Calendar::new();
    let declare = |name, flags: &str| {
        let words =
            ["jobs", "declare", name, "--json", "--time-zone", "UTC"].into_iter().chain(flags.split(' '));
        parse_json(&calendar.env.exits(0, words).stdout)["changed"] == true
    };
    calendar.go_to(1);
    calendar.env.expect("$L run --cron @daily --time-zone UTC report -- true", 0, "");
    assert!(declare("report", "--cron @weekly --retry-failed --tick-window 1s --allow-eviction"));
    assert!(declare("new", "--cron @daily --overdue-after 1h"));
    assert!(declare("periodic", "--once-per 1day --period-start 12:00"));
    assert_eq!(calendar.output(0, &["jobs"]).matches("never ran").count(), 2);
    calendar.go_to(26 * 60);
    assert!(!declare("new", "--cron @daily --overdue-after 1h"));
    assert_eq!(calendar.output(1, &["jobs", "check"]), "new is overdue: it never ran\n");
    assert!(declare("new", "--cron @daily"), "it loses its allowance");
    for flags in
        ["", "--record", "--once-per 1day --slot v8", "--cron @daily --once-per 1day", "--may-be-late"]
    {
        calendar.env.expect(&format!("$L jobs declare x {flags}"), 64, "");
    }
}

#[test]
#[ignore = "needs redis"]
fn job_gets_its_tick_with_the_offset_of_its_zone() {
    let calendar = Calendar::new();
    calendar.go_to(90);
    for (flags, tick) in [
        ("--cron @daily --time-zone Asia/Tokyo a", "2084-12-28T00:00:00+09:00"),
        ("--once-per 1h b", "2084-12-28T01:00:00Z"),
        ("--cron @hourly --time-zone UTC c -- $L run shared", "2084-12-28T01:00:00Z"),
        ("--cron @hourly --time-zone UTC d -- $L run --once-per 1h --slot v8 e", "none"),
    ] {
        calendar.env.expect(
            &format!("$L run {flags} -c 'echo ${{LEASEHOLD_TICK-none}}'"),
            0,
            &format!("{tick}\n"),
        );
    }
}

#[test]
fn second_schedule_of_a_name_warns_and_the_nested_form_runs() {
    let (env, line) = (TestEnv::new(), quiet_line("*"));
    env.expect("$L run --cron '* * * * * *' --tick-window 0 repo -- true", 0, "");
    let warning = env.expect(&format!("TZ=UTC $L run -q --cron '{line}' repo -- echo ran"), 0, "");
    assert!(warning.contains("leasehold run --cron .. prune -- leasehold run repo -- .."), "{warning}");
    let nested = format!("TZ=UTC $L run -q --cron '{line}' prune -- $L run repo -- echo ran");
    assert_eq!(env.expect(&nested, 0, "ran\n"), "");
}

#[test]
fn stop_fails_until_work_that_cannot_be_interrupted_has_ended() {
    let (env, line) = (TestEnv::new(), quiet_line("*"));
    let mut work =
        env.launch_with_stdin(["hold", "x", "--stdin", "--ttl", "6s", "--cron", &line, "--time-zone", "UTC"]);
    let process = format!("process {} on ", work.pid());
    let first = parse_json(&env.exits(124, ["jobs", "stop", "x", "--json"]).stdout);
    assert!(first["stopped"] == false && first["run"]["state"] == "vanished", "{first}");
    for said in [first["message"].as_str().unwrap(), text(&env.exits(124, ["jobs", "stop", "x"]).stdout)] {
        assert!(said.contains(&process) && said.contains("leasehold jobs pause --for 1h x"), "{said}");
    }
    env.expect("$L run --record x -- true", 0, "");
    assert!(
        text(&env.exits(1, ["jobs", "stop", "x"]).stdout).contains(&process),
        "a later run hides nothing"
    );
    let later = env.start(&["--record", "--ttl", "6s"], "echo up; exec sleep 1000");
    assert!(text(&env.exits(0, ["jobs", "stop", "x"]).stdout).contains(&process), "nor does a later stop");
    later.exits(123);
    work.child.stdin.take().unwrap().write_all(b"0\n").unwrap();
    work.exits(123);
    assert!(text(&env.exits(1, ["jobs", "stop", "x"]).stdout).contains("is not running"));
}

#[test]
fn input_that_closes_without_a_code_is_no_end() {
    let env = TestEnv::new();
    let mut work = env.launch_with_stdin(["hold", "x", "--stdin", "--ttl", "6s", "--record"]);
    let stop = env.spawn(["jobs", "stop", "x"]);
    read_until(&mut work.child, "is lost");
    drop(work.child.stdin.take());
    work.exits(123);
    assert_eq!(stop.wait_with_output().unwrap().status.code(), Some(124));
    assert!(text(&env.exits(1, ["jobs", "stop", "x"]).stdout).contains("was cancelled"));
    assert_eq!(parse_json(&env.exits(0, ["jobs", "history", "x", "--json"]).stdout)["code"], 123);
}

#[test]
fn stop_does_not_call_a_vanished_or_unknown_run_ended() {
    let env = TestEnv::new();
    let crashed = env.start(&["--record", "--ttl", "6s"], "echo up; exec sleep 1000");
    crashed.signal(Signal::KILL);
    crashed.finish();
    eventually("the lock is free", || env.is_free());
    assert!(text(&env.exits(1, ["jobs", "stop", "x"]).stdout).contains("has reported no end"));
    env.expect("$L jobs stop y", 1, "y has no known run\n");
}

#[test]
fn next_attempt_does_not_end_the_trouble() {
    let env = TestEnv::new();
    env.expect("$L run --record x -- false", 1, "");
    let mut attempt = env.launch_with_stdin(["run", "--record", "x", "-c", "echo up; cat"]);
    assert!(text(&env.exits(1, ["jobs", "check"]).stdout).contains("x has failed, and is running again"));
    let job = parse_json(&env.exits(1, ["jobs", "check", "--json"]).stdout);
    assert!(job["state"] == "running" && job["trouble"] == true, "{job}");
    Dashboard::start(&env).awaits("/", &["<h1>1 job needs attention", "1 running after a failure"]);
    drop(attempt.child.stdin.take());
    attempt.exits(0);
    env.exits(0, ["jobs", "check"]);
}

#[test]
fn jobs_lists_and_clears_records_and_once_has_left_the_help() {
    let env = TestEnv::new();
    let run = |slot: &str, printed| {
        env.expect(&format!("$L run --once-per 1day --slot {slot} x -- echo ran"), 0, printed)
    };
    run("v7", "ran\n");
    run("v8", "ran\n");
    assert_eq!(json_lines(&env.exits(0, ["jobs", "records", "x", "--json"]).stdout).len(), 2);
    assert_eq!(
        parse_json(&env.exits(0, ["jobs", "clear", "x", "--slot", "v8", "--json"]).stdout)["cleared"],
        1
    );
    env.exits(1, ["jobs", "clear", "y"]);
    run("v7", "");
    run("v8", "ran\n");
    assert!(!text(&env.exits(0, ["--help"]).stdout).contains("\n  once "));
    assert!(env.expect("$L run --cron 'CRON_TZ=UTC 0 3 * * *' x -- true", 64, "").contains("--time-zone"));
    env.expect("$L ask x --reason why | grep -c x", 0, "1\n");
}
