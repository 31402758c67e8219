//! What a runner does at its start, at a tick and at each signal.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::within;
use rustix::process::Signal;

use super::{Runner, marks, write_crontab};
use crate::common::{
    LEASEHOLD, TestEnv, children, closed_port, eventually, is_alive, json_lines, parse_json, parse_pid, send,
    state, text,
};
use crate::jobs::answers::Calendar;
use crate::manual::book;
use crate::processes::inherited::{PARENTS, under};

pub(super) fn declare(env: &TestEnv, name: &str, line: &str) {
    env.exits(0, ["jobs", "declare", name, "--cron", line, "--time-zone", "UTC"]);
}

/// A store in which these hourly jobs owe the tick of 01:00, a minute ago.
pub(super) fn owing(names: &[&str], crontab: &str) -> Calendar {
    let calendar = Calendar::new();
    calendar.go_to(1);
    for name in names {
        declare(&calendar.env, name, "@hourly");
    }
    calendar.go_to(61);
    write_crontab(&calendar.env, crontab);
    calendar
}

pub(super) fn job(env: &TestEnv, name: &str) -> serde_json::Value {
    parse_json(&env.run(["jobs", "ls", "--json", name]).stdout)
}

#[test]
#[ignore = "needs redis"]
fn three_runners_run_a_tick_once_and_take_over_from_one_that_is_killed() {
    let server = RedisServer::builder().own_clock().start();
    let env = TestEnv::with_store(server.url());
    let go_to = |second: i64| {
        server.set_clock_offset(second * 1_000_000 - i64::try_from(clock::wall().as_micros()).unwrap());
    };
    let tick = 3_600_000_000;
    write_crontab(&env, "# leasehold: a\n@hourly sh job");
    fs::write(env.path("hold"), "").unwrap();
    go_to(tick - 600);
    declare(&env, "a", "@hourly");
    go_to(tick - 2);

    let mut runners = Vec::from([0, 1, 2].map(|host| Runner::start(&env, host)));
    eventually("the job starts", || !marks(&env, "start").is_empty());
    let first = marks(&env, "start").remove(0);
    let killed = runners.remove(first.host);
    for standby in &runners {
        standby.awaits("a stands by");
        eventually("a standby has no process", || children(standby.pid()).is_empty());
    }
    // One for each runner, one for the running job, and the one that asks.
    eventually("a standby has no further connection", || {
        server.ask(&["CLIENT", "LIST"]).matches(" fd=").count() == 5
    });
    killed.signal(Signal::KILL);
    eventually("another host takes over", || marks(&env, "start").len() == 2);
    assert!(!is_alive(first.pid));
    fs::remove_file(env.path("hold")).unwrap();
    for runner in &mut runners {
        eventually("it sees the result", || {
            ["a has succeeded", "a already ran"].iter().any(|it| runner.log().contains(it))
        });
        runner.stop();
    }
    let ends = marks(&env, "end");
    assert!(matches!(&ends[..], [one] if one.tick.as_second() == tick && one.host != first.host), "{ends:?}");
    let job = job(&env, "a");
    assert!(job["state"] == "ok" && job["off_schedule_unix_ms"].is_null(), "{job}");
}

#[test]
#[ignore = "needs redis"]
fn start_catches_up_only_on_a_recent_tick_of_a_stored_line_or_on_a_run_that_has_vanished() {
    let calendar = Calendar::new();
    let env = &calendar.env;
    calendar.go_to(-10);
    for (name, line) in [("recent", "@hourly"), ("old", "@daily"), ("edited", "@daily")] {
        declare(env, name, line);
    }
    calendar.go_to(1);
    let mut vanishing =
        env.launch(["run", "--cron", "@daily", "--time-zone", "UTC", "vanished", "-c", "echo; sleep 600"]);
    vanishing.signal(Signal::KILL);
    vanishing.child.wait().unwrap();
    calendar.go_to(10 * 60 + 30);
    let lines = ["recent\n@hourly", "old\n@daily", "edited\n@hourly", "new\n@hourly", "vanished\n@daily"];
    write_crontab(env, &lines.map(|line| format!("# leasehold: {line} sh job")).join("\n"));

    let mut runner = Runner::of(env.leasehold(["cron", "--catch-up", "20m", "crontab"]), env, 0);
    runner.awaits("recent has missed the tick of Thu 2084-12-28 10:00:00");
    runner.awaits("vanished has succeeded for the tick of Thu 2084-12-28 00:00:00");
    runner.awaits("new begins on Thu 2084-12-28 11:00:00");
    runner.awaits("edited begins on");
    runner.stop();
    let mut runner = Runner::start(env, 1);
    runner.awaits("recent has succeeded for the tick of Thu 2084-12-28 10:00:00");
    runner.awaits("old has missed");
    runner.awaits("new begins on");
    runner.stop();
    assert_eq!(marks(env, "start").iter().map(|run| &run.name).collect::<Vec<_>>(), ["vanished", "recent"]);
}

#[test]
#[ignore = "needs redis"]
fn variables_reach_only_the_job_and_its_lines_get_its_name() {
    let crontab = r#"
# leasehold: plain
@hourly echo "$0 ${WORDS-unset} $HOST $LEASEHOLD_STORE"; cat; echo 100\% >&2; printf 'no end'
SHELL=/bin/bash
WORDS = " two words"
HOME=/nowhere
TZ=Asia/Tokyo
LEASEHOLD_STORE=memory:
LEASEHOLD_TTL=never
LEASEHOLD_TICK=never
# leasehold: --label 'the label' --ttl 20s --kill-after 1s --overdue-after 5m --allow-eviction set
@hourly echo "$0$WORDS $HOME $TZ $LEASEHOLD_STORE $LEASEHOLD_TICK $LEASEHOLD_TTL_MS"; ls crontab
# leasehold: --max-time 100ms slow
@hourly sleep 600"#;
    let calendar = owing(&["plain", "set", "slow"], crontab);
    let env = &calendar.env;
    let mut command = env.leasehold(["--store", &env.url(), "cron", "crontab"]);
    command.env("LEASEHOLD_STORE", "sqlite:/nowhere/locks.db").env("SHELL", "/usr/sbin/nologin");
    let mut runner = Runner::of(command, env, 7);
    for ending in ["plain has succeeded", "set has succeeded", "slow has failed (exit 122)"] {
        runner.awaits(ending);
    }
    runner.stop();
    for line in [
        format!("[plain] /bin/sh unset 7 {}", env.url()).as_str(),
        "[plain] 100%",
        "[plain] no end",
        "[set] /bin/bash two words /nowhere Asia/Tokyo memory: 2084-12-28T01:00:00Z 20000",
        "[set] crontab",
    ] {
        assert!(runner.log().lines().any(|logged| logged == line), "{line}");
    }
    let job = job(env, "set");
    assert!(job["schedule"] == "@hourly (UTC)" && job["last_success"]["label"] == "the label", "{job}");
}

#[test]
#[ignore = "needs redis"]
fn runner_in_another_zone_skips_only_the_job_whose_ticks_differ_and_says_so_at_each() {
    let calendar = owing(&["hourly"], "");
    let env = &calendar.env;
    declare(env, "daily", "@daily");
    fs::write(
        env.path("crontab"),
        "# leasehold: daily\n@daily sh job\n# leasehold: hourly\n@hourly sh job\n",
    )
    .unwrap();
    let mut command = env.leasehold(["cron", "crontab"]);
    command.env("TZ", "Asia/Tokyo");
    let mut runner = Runner::of(command, env, 0);
    runner.awaits("hourly has succeeded");
    runner.awaits("CRON_TZ=UTC");
    calendar.go_to(24 * 60 + 61);
    eventually("the next tick is refused", || runner.log().matches("daily cannot be scheduled").count() == 2);
    runner.stop();
    assert!(marks(env, "start").iter().all(|mark| mark.name == "hourly"));
    assert_eq!(job(env, "daily")["schedule"], "@daily (UTC)");
}

#[test]
#[ignore = "needs redis"]
fn runner_on_a_server_that_evicts_any_key_runs_only_the_job_that_accepts_that() {
    let calendar =
        owing(&["a", "b"], "# leasehold: a\n@hourly sh job\n# leasehold: --allow-eviction b\n@hourly sh job");
    calendar.server.command(&["CONFIG", "SET", "maxmemory", "64mb"]);
    calendar.server.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    let mut runner = Runner::start(&calendar.env, 0);
    runner.awaits("b has succeeded");
    runner.awaits("a cannot be scheduled: the server evicts keys");
    runner.stop();
    assert_eq!(marks(&calendar.env, "start").len(), 1);
}

#[test]
#[ignore = "needs redis"]
fn job_may_leave_a_helper_if_its_comment_says_so() {
    let calendar = owing(&["a"], "# leasehold: --kill-leftovers a\n@hourly sleep 600 & true");
    let mut runner = Runner::start(&calendar.env, 0);
    runner.awaits("a has succeeded");
    runner.stop();
}

#[test]
#[ignore = "needs redis"]
fn helpers_do_not_get_the_variables_and_a_job_with_leftovers_is_told_to_wait() {
    let crontab = r"
TZ=Asia/Tokyo
# leasehold: a
@hourly env > own; tr '\0' '\n' < /proc/$PPID/environ > guardian; sh -c 'sleep 600 &'";
    let calendar = owing(&["a"], crontab);
    let mut runner = Runner::start(&calendar.env, 0);
    runner.awaits("comment of a, add --wait-for-children");
    runner.stop();
    let history = calendar.env.exits(0, ["jobs", "history", "a"]).stdout;
    assert!(text(&history).contains("failed (its background processes were stopped)"));
    let [own, guardian] =
        ["own", "guardian"].map(|file| fs::read_to_string(calendar.env.path(file)).unwrap());
    assert_eq!(own.lines().filter(|line| line.contains("Asia/Tokyo")).collect::<Vec<_>>(), ["TZ=Asia/Tokyo"]);
    assert!(guardian.contains("LEASEHOLD_NAME=a") && guardian.lines().all(|line| line != "TZ=Asia/Tokyo"));
}

#[test]
#[ignore = "needs redis"]
fn leasehold_inside_a_job_uses_the_store_of_the_runner() {
    let calendar = owing(&["a"], &format!("# leasehold: a\n@hourly '{LEASEHOLD}' run -n shared -- true"));
    let env = &calendar.env;
    let holder = env.hold(&["shared"]);
    let mut command = env.leasehold(["--store", &env.url(), "cron", "crontab"]);
    command.env_remove("LEASEHOLD_STORE");
    let mut runner = Runner::of(command, env, 0);
    runner.awaits("a has failed (exit 124)");
    runner.stop();
    holder.terminate();
}

#[test]
#[ignore = "needs redis"]
fn tick_that_a_host_with_a_more_frequent_line_has_run_stays_done_for_the_stored_line() {
    let calendar = Calendar::new();
    let env = &calendar.env;
    write_crontab(env, "# leasehold: a\n*/5 * * * * sh job");
    calendar.go_to(56);
    let mut old = Runner::start(env, 0);
    old.awaits("a begins on");
    declare(env, "a", "@hourly");
    calendar.go_to(61);
    // It reads the store's clock only now and then.
    within(Duration::from_secs(60), "the tick succeeds", || old.log().contains("a has succeeded"));
    old.stop();

    calendar.go_to(90);
    let call = ["run", "--cron", "@hourly", "--time-zone", "UTC", "a", "--", "echo", "again"];
    assert_eq!(text(&env.exits(0, call).stdout), "");
}

/// Three runners. The first has run the job to its end in an outage that has outlasted its lease, and in which the
/// last has started.
fn after_run_that_ends_in_an_outage(before: impl Fn(&TestEnv)) -> (RedisServer, TestEnv, Vec<Runner>) {
    let mut server = RedisServer::builder().own_clock().args(["--appendonly", "yes"]).start();
    let env = TestEnv::with_store(server.url());
    let now = i64::try_from(clock::wall().as_micros()).unwrap();
    server.set_clock_offset(3_599_999_400_000_000 - now);
    declare(&env, "a", "@hourly");
    server.set_clock_offset(3_600_000_060_000_000 - now);
    write_crontab(&env, "# leasehold: --ttl 10s a\n@hourly sh job");
    fs::write(env.path("hold"), "").unwrap();
    let mut runners = vec![Runner::start(&env, 0)];
    eventually("the job starts", || !marks(&env, "start").is_empty());
    runners.push(Runner::start(&env, 1));
    runners[1].awaits("a stands by");
    before(&env);
    server.stop();
    fs::remove_file(env.path("hold")).unwrap();
    runners.push(Runner::start(&env, 2));
    runners[0].awaits("waiting for the store, to record the run");
    runners[1].awaits("a waits for the store");
    runners[2].awaits("refused");
    (server, env, runners)
}

#[test]
#[ignore = "needs redis"]
fn run_that_ends_in_a_long_outage_is_recorded_afterwards_and_not_repeated() {
    let (mut server, env, mut runners) = after_run_that_ends_in_an_outage(|_| {});
    server.restart();
    runners[0].awaits("a has succeeded");
    runners[1].awaits("a already ran");
    runners.iter_mut().for_each(Runner::stop);
    assert_eq!(marks(&env, "start").len(), 1);
    let history = json_lines(&env.exits(0, ["jobs", "history", "--json", "a"]).stdout);
    assert!(history.len() == 1 && history[0]["state"] == "succeeded", "{history:?}");
    env.exits(0, ["jobs", "check"]);
}

#[test]
#[ignore = "needs redis"]
fn such_a_run_is_recorded_even_if_its_job_is_paused() {
    let pause = |env: &TestEnv| drop(env.exits(0, ["jobs", "pause", "a", "--for", "1h"]));
    let (mut server, _env, runners) = after_run_that_ends_in_an_outage(pause);
    server.restart();
    runners[0].awaits("a has succeeded");
}

#[test]
#[ignore = "needs redis"]
fn runner_that_is_stopped_in_such_an_outage_says_that_its_run_is_not_recorded() {
    let (_server, _env, mut runners) = after_run_that_ends_in_an_outage(|_| {});
    runners[0].stop();
    assert!(runners[0].log().contains("the result is not recorded"));
}

#[test]
#[ignore = "needs redis"]
fn declaration_that_the_store_rejects_is_an_error_and_is_made_once_it_can_be() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    write_crontab(&env, "# leasehold: a\n@yearly true");
    let mut runner = Runner::start(&env, 0);
    runner.awaits("a begins on");
    server.ask(&["CONFIG", "SET", "maxmemory", "1"]);
    write_crontab(&env, "# leasehold: b\n@yearly true");
    runner.signal(Signal::HUP);
    runner.awaits("error: b cannot be scheduled: ");
    server.ask(&["CONFIG", "SET", "maxmemory", "0"]);
    runner.awaits("b begins on");
    runner.stop();
    assert!(runner.log().contains("memory") && !runner.log().contains("waits for the store"));
}

/// A runner whose connections wait until the test relays them.
fn start_behind_gate(env: &TestEnv) -> (Runner, TcpListener) {
    let gate = TcpListener::bind("127.0.0.1:0").unwrap();
    gate.set_nonblocking(true).unwrap();
    let store = format!("redis://{}", gate.local_addr().unwrap());
    (Runner::of(env.leasehold(["--store", &store, "cron", "crontab"]), env, 0), gate)
}

fn accept(gate: &TcpListener) -> TcpStream {
    let mut client = None;
    eventually("a client connects", || {
        client = gate.accept().ok();
        client.is_some()
    });
    client.unwrap().0
}

/// Connects a client with the store, until both have closed.
fn relay(client: TcpStream, env: &TestEnv) {
    let server = TcpStream::connect(env.url().split('/').nth(2).unwrap()).unwrap();
    for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
        std::thread::spawn(move || std::io::copy(&mut from, &mut to));
    }
}

#[test]
#[ignore = "needs redis"]
fn call_that_has_no_lock_yet_when_the_runner_stops_starts_no_job() {
    let calendar = owing(&["a"], "# leasehold: a\n@hourly sh job");
    let env = &calendar.env;
    let (mut runner, gate) = start_behind_gate(env);
    relay(accept(&gate), env);
    let call = accept(&gate);
    runner.signal(Signal::TERM);
    runner.awaits("stopping after the end of a");
    relay(call, env);
    runner.exits(0);
    assert!(runner.log().contains("a leaves the tick") && marks(env, "start").is_empty());
    assert_eq!(job(env, "a")["last_success"], serde_json::Value::Null);
    env.exits(0, ["run", "-n", "a", "--", "true"]);
}

#[test]
#[ignore = "needs redis"]
fn first_tick_of_a_job_that_comes_while_the_runner_waits_for_the_store_is_run() {
    let calendar = Calendar::new();
    let env = &calendar.env;
    write_crontab(env, "# leasehold: a\n@hourly sh job");
    let (mut runner, gate) = start_behind_gate(env);
    let waiting = accept(&gate);
    calendar.go_to(60);
    relay(waiting, env);
    eventually("the tick succeeds", || {
        if let Ok((client, _)) = gate.accept() {
            relay(client, env);
        }
        runner.log().contains("a has succeeded for the tick of Thu 2084-12-28 01:00:00")
    });
    runner.stop();
}

#[test]
#[ignore = "needs redis"]
fn runner_that_has_seen_a_stop_says_that_it_does_not_come_back() {
    let calendar = owing(&["a"], "# leasehold: --ttl 3s a\n@hourly sh job");
    fs::write(calendar.env.path("hold"), "").unwrap();
    let mut runner = Runner::start(&calendar.env, 0);
    runner.awaits("a has started");
    calendar.env.exits(0, ["jobs", "stop", "a", "--reason", "test"]);
    runner.awaits("this runner waits for the next tick, even after `leasehold jobs clear`");
    runner.stop();
    assert_eq!(marks(&calendar.env, "start").len(), 1);
}

#[test]
#[ignore = "needs redis"]
fn last_output_that_nobody_reads_is_dropped_with_a_warning() {
    // More than one pipe takes, and less than two.
    let calendar = owing(&["a"], "# leasehold: a\n@hourly head -c 80000 /dev/zero");
    let (_reader, writer) = std::io::pipe().unwrap();
    let log = calendar.env.path("log");
    let mut command = calendar.env.leasehold(["cron", "crontab"]);
    command.stdout(writer).stderr(fs::File::create(&log).unwrap());
    let mut runner = Runner { child: command.spawn().unwrap(), log };
    within(Duration::from_secs(60), "the call gives up", || runner.log().contains("a has succeeded"));
    runner.stop();
    assert!(runner.log().contains("warning: the last output of a was dropped"));
}

#[test]
#[ignore = "needs redis"]
fn failure_is_left_unless_each_runner_is_to_try_once() {
    let crontab = "# leasehold: left\n@hourly sh job; exit 3\n# leasehold: --retry-failed retried\n@hourly sh job; exit 124";
    let calendar = owing(&["left", "retried"], crontab);
    let mut runners = [0, 1].map(|host| Runner::start(&calendar.env, host));
    for runner in &runners {
        runner.awaits("retried has failed (exit 124)");
    }
    eventually("the other job fails", || {
        runners.iter().any(|it| it.log().contains("left has failed (exit 3)"))
    });
    runners.iter_mut().for_each(Runner::stop);
    let mut names: Vec<_> = marks(&calendar.env, "start").into_iter().map(|run| run.name).collect();
    names.sort();
    assert_eq!(names, ["left", "retried", "retried"]);
}

#[test]
#[ignore = "needs redis"]
fn lone_runner_repeats_a_run_whose_call_is_killed() {
    let calendar = owing(&["a"], "# leasehold: a\n@hourly sh job");
    let env = &calendar.env;
    fs::write(env.path("hold"), "").unwrap();
    let mut runner = Runner::start(env, 0);
    eventually("the job starts", || marks(env, "start").len() == 1);
    send(children(runner.pid())[0], Signal::KILL);
    runner.awaits("a stands by");
    eventually("the job is stopped", || !is_alive(marks(env, "start")[0].pid));
    fs::remove_file(env.path("hold")).unwrap();
    calendar.go_to(63);
    runner.awaits("a has succeeded");
    runner.stop();
    assert_eq!([marks(env, "start").len(), marks(env, "end").len()], [2, 1]);
}

#[test]
#[ignore = "needs redis"]
fn running_job_outlasts_reloads_and_gets_only_a_second_signal() {
    let stubborn = "# leasehold: b\n@hourly trap 'echo told; exit 9' TERM; echo ready; sleep 600 & wait";
    let calendar = owing(&["a", "b"], &format!("# leasehold: a\n@hourly sh job\n{stubborn}"));
    let env = &calendar.env;
    fs::write(env.path("hold"), "").unwrap();
    let mut runner = Runner::start(env, 0);
    runner.awaits("a has started");
    runner.awaits("[b] ready");

    write_crontab(env, "@hourly nameless");
    runner.signal(Signal::HUP);
    runner.awaits("crontab:2: the job has no name");
    runner.awaits("previous version stays");
    write_crontab(env, &stubborn.replace("@hourly", "@daily"));
    runner.signal(Signal::HUP);
    runner.awaits("leasehold jobs forget a");
    eventually("the new line is stored", || job(env, "b")["schedule"] == "@daily (UTC)");

    runner.signal(Signal::TERM);
    runner.awaits("stopping after the end of a, b");
    fs::remove_file(env.path("hold")).unwrap();
    runner.awaits("a has succeeded");
    assert!(!runner.log().contains("told"));
    runner.signal(Signal::TERM);
    runner.exits(0);
    assert!(runner.log().contains("[b] told") && runner.log().contains("b has failed (exit 9)"));
}

#[test]
#[ignore = "needs redis"]
fn runner_with_an_older_file_runs_its_own_tick_and_warns_but_replaces_no_schedule() {
    let calendar = owing(&["a"], "# leasehold: a\n@hourly sh job");
    let env = &calendar.env;
    let holder = env.hold(&["a"]);
    let mut runner = Runner::start(env, 0);
    runner.awaits("a stands by");
    declare(env, "a", "@daily");
    holder.terminate();
    runner.awaits("a has succeeded");
    runner.stop();
    assert!(runner.log().contains("has declared @daily (UTC); give all hosts the same"));
    assert_eq!(job(env, "a")["schedule"], "@daily (UTC)");
}

#[test]
#[ignore = "needs redis"]
fn job_that_prints_without_end_to_a_stalled_reader_waits_and_delays_no_other() {
    let crontab =
        "# leasehold: loud\n@hourly echo $$ > loud; exec cat /dev/zero\n# leasehold: other\n@hourly sh job";
    let calendar = owing(&["loud", "other"], crontab);
    let env = &calendar.env;
    let holder = env.hold(&["other"]);
    let (reader, writer) = std::io::pipe().unwrap();
    let child = env
        .leasehold(["cron", "crontab"])
        .env("HOST", "0")
        .stdout(writer.try_clone().unwrap())
        .stderr(writer)
        .spawn();
    let runner = Runner { child: child.unwrap(), log: env.path("runs") };
    let loud = parse_pid(&env.await_file("loud"));
    eventually("it waits for the reader", || state(loud) == Some('S'));
    holder.terminate();
    eventually("the other job succeeds", || job(env, "other")["last_success"].is_object());
    let written = fs::read_to_string(format!("/proc/{loud}/io")).unwrap_or_default();
    let written = written.lines().find_map(|line| line.strip_prefix("wchar: ")?.parse::<u64>().ok());
    assert!(written.is_none_or(|bytes| bytes < 1 << 20), "{written:?}");
    let mut lines =
        BufReader::new(reader).lines().map(Result::unwrap).filter(|line| line.contains('\0')).take(50);
    assert!(lines.all(|line| line.starts_with("[loud] \0") && line.len() < 4096));
    drop(runner);
    eventually("it is stopped with its runner", || !is_alive(loud));
}

#[test]
#[ignore = "needs redis"]
fn store_that_is_down_is_waited_for_and_one_that_refuses_the_password_is_not() {
    let env = TestEnv::with_store(format!("redis://127.0.0.1:{}", closed_port()));
    write_crontab(&env, "# leasehold: a\n@hourly sh job");
    let mut runner = Runner::start(&env, 0);
    runner.awaits("waiting for the store");
    runner.stop();

    let server = RedisServer::builder().requirepass("right").start();
    let store = format!("redis://:hunter2@127.0.0.1:{}", server.port());
    let mut runner = Runner::of(env.leasehold(["--store", &store, "cron", "crontab"]), &env, 0);
    runner.exits(125);
    assert!(!runner.log().contains("hunter2"));
}

#[test]
fn embedded_store_that_was_chosen_is_used_unless_it_is_denied() {
    let env = TestEnv::new();
    write_crontab(&env, "# leasehold: a\n@yearly sh job");
    let mut runner = Runner::start(&env, 0);
    runner.awaits("a begins on");
    runner.signal(Signal::INT);
    runner.exits(0);
    assert!(runner.log().contains("locks.db\n") && !runner.log().contains("warning"));
    env.exits(64, ["--local-store", "deny", "cron", "crontab"]);
}

#[test]
fn check_prints_the_ticks_or_the_mistakes_and_touches_no_store() {
    let env = TestEnv::new();
    write_crontab(&env, "MAILTO=ops\n# leasehold: a\n30 3 1 1 * sync now");
    let output = env.exits(0, ["--local-store", "deny", "cron", "--check", "crontab"]);
    let printed = text(&output.stdout);
    assert!(
        printed.starts_with("a: 30 3 1 1 * (UTC)\n") && printed.matches("-01-01 03:30:00\n").count() == 3
    );
    assert!(text(&output.stderr).contains("crontab:2: no mail is sent"));

    write_crontab(&env, "# leasehold: a\n30 3 * * * root backup");
    for arguments in [&["cron", "--check", "crontab"][..], &["cron", "crontab"]] {
        assert!(text(&env.exits(64, arguments).stderr).contains("crontab:3: root is a user"));
    }
    assert!(!env.path("locks.db").exists());
}

#[test]
fn crontabs_of_the_manual_and_of_the_deployment_pass_the_check() {
    let env = TestEnv::new();
    for (file, before, after) in [
        ("docs/guides/cron.md", "```text", "```"),
        ("docs/reference/cron.md", "```text", "```"),
        ("packaging/kubernetes/cron.yaml", "crontab: |", "---"),
    ] {
        let page = book::read(file);
        fs::write(env.path("crontab"), page.split(before).nth(1).unwrap().split(after).next().unwrap())
            .unwrap();
        assert_eq!(text(&env.exits(0, ["cron", "--check", "crontab"]).stderr), "", "{file}");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn as_process_1_it_reaps_orphans() {
    let env = TestEnv::new();
    write_crontab(&env, "# leasehold: a\n@yearly true");
    // The orphan ends once the runner is up. Its entry in /proc then lasts until it is reaped.
    let observer = r"
        orphan=$(sh -c 'until grep -q begins log; do sleep 0.05; done > /dev/null & echo $!')
        while [ -e /proc/$orphan ]; do sleep 0.05; done
        echo reaped; kill 1";
    fs::write(env.path("observer"), observer).unwrap();
    let script =
        "unshare -Urpf --mount-proc --kill-child sh -c ': > log; sh observer & exec $L cron crontab 2> log'";
    let output = env.shell(script).output().unwrap();
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), "reaped\n"), "{output:?}");
}

#[test]
#[ignore = "needs redis"]
fn runner_works_reaps_and_stops_whatever_it_inherits() {
    for parent in PARENTS {
        let calendar = owing(&["a"], "# leasehold: a\n@hourly true");
        let env = &calendar.env;
        let mut runner = Runner::of(under(env, parent, r#"cron "$DIR/crontab""#), env, 0);
        eventually(&format!("the job succeeds and is reaped under `{parent}`"), || {
            text(&env.run(["jobs", "history", "a"]).stdout).contains("succeeded")
                && children(runner.pid()).is_empty()
        });
        runner.stop();
    }
}
