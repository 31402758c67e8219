//! `--cron` and `leasehold jobs`: a fleet on the morning after.

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::on_every_store;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use crate::common::{Running, TestEnv, eventually, json_lines, parse_json, send, text, with_env};

pub(crate) const HANG: &str = "echo $LEASEHOLD_TOKEN; exec sleep 1000";
const EACH_SECOND: &str = "* * * * * *";

/// A line whose ticks are at least eleven hours away, daily or weekly.
pub(crate) fn quiet_line(weekday: &str) -> String {
    format!("0 {} * * {weekday}", (leasehold::clock::wall().as_secs() / 3600 + 12) % 24)
}

/// `name:state` of each job that the subcommand prints.
pub(crate) fn states(env: &TestEnv, code: i32, words: &[&str]) -> String {
    let jobs = json_lines(&env.exits(code, ["jobs", "--json"].iter().chain(words)).stdout);
    jobs.iter()
        .map(|job| format!("{}:{}", job["name"], job["state"]).replace('"', ""))
        .collect::<Vec<_>>()
        .join(" ")
}

/// Every subcommand, for the tests on every store.
pub(crate) fn operate(env: &TestEnv) {
    let line = quiet_line("*");
    let job = |script| {
        ["run", "--cron", &line, "--time-zone", "UTC", "--retry-failed", "-w", "2m", "bill", "-c", script]
    };
    env.exits(3, job("exit 3"));
    assert_eq!(states(env, 1, &["check", "bill"]), "bill:failed");
    env.exits(1, ["jobs", "pause", "bil", "--for", "1h"]);
    env.exits(0, ["jobs", "pause", "bil*", "--for", "1h", "--reason", "repairs"]);
    assert!(text(&env.exits(0, job("exit 4")).stderr).contains("repairs"));
    assert_eq!(states(env, 0, &["ls", "bill"]), "bill:paused");
    env.exits(0, ["jobs", "resume", "bill"]);
    let running = env.launch(job(HANG));
    let waiting = env.spawn(job("exit 5"));
    assert_eq!(states(env, 0, &["ls", "bill"]), "bill:running");
    assert!(text(&env.exits(125, ["jobs", "forget", "bill"]).stderr).contains("is running"));
    env.exits(0, ["jobs", "stop", "bill", "--reason", "wrong rows"]);
    assert!(running.exits(123).contains("wrong rows"));
    let waited = waiting.wait_with_output().unwrap();
    assert!(waited.status.code() == Some(123) && text(&waited.stderr).contains("was stopped"), "{waited:?}");
    env.exits(1, ["jobs", "stop", "bill"]);
    assert!(text(&env.exits(0, ["jobs", "history", "bill"]).stdout).contains("lost (stopped)"));
    env.exits(0, ["jobs", "clear", "bill"]);
    env.exits(0, ["jobs", "declare", "bill", "--cron", &line, "--time-zone", "UTC"]);
    env.exits(0, job("true"));
    env.exits(0, ["jobs", "check", "bill", "--scan"]);
    env.exits(0, ["jobs", "forget", "bill"]);
    assert_eq!(states(env, 1, &["check", "bill"]), "");
}

/// `reader` may not write.
fn check_names_exactly_the_trouble(env: &TestEnv, reader: &TestEnv) {
    let (daily, weekly) = (quiet_line("*"), quiet_line("0"));
    let run =
        |code, line: &str, rest: &str| env.expect(&format!("TZ=UTC $L run --cron '{line}' {rest}"), code, "");
    let start = |line: &str, ttl, name| {
        env.launch(["run", "--cron", line, "--time-zone", "UTC", "--ttl", ttl, name, "-c", HANG])
    };
    let crashed = start(&daily, "6s", "crashed");
    crashed.signal(Signal::KILL);
    crashed.finish();
    let alive = [
        start(EACH_SECOND, "60s", "hung"),
        start(&daily, "60s", "working"),
        env.hold_listed(&["pool", "--shared"]),
    ];
    run(0, EACH_SECOND, "unfired -- true");
    run(3, &daily, "failed -c 'exit 3'");
    run(127, &daily, "missing -- ./missing");
    run(0, &weekly, "weekly -- true");
    run(1, &daily, "retried -- false");
    run(0, &daily, "--retry-failed retried -- true");
    env.exits(0, ["run", "--record", "--overdue-after", "1s", "silent", "--", "true"]);
    let trouble = "crashed:failed failed:failed missing:failed hung:overdue silent:overdue unfired:overdue";
    eventually("the lease and the ticks have passed", || states(reader, 1, &["check"]) == trouble);
    assert_eq!(states(reader, 0, &[]), format!("{trouble} working:running retried:ok weekly:ok"));
    assert!(text(&reader.exits(1, ["jobs", "check"]).stdout).contains("failed (could not start)"));
    assert_eq!(json_lines(&reader.exits(0, ["ls", "--json"]).stdout).len(), alive.len());
    reader.exits(125, ["jobs", "pause", "weekly", "--for", "1h"]);
    run(7, &daily, "missing -c 'exit 7'");
    drop(alive.map(Running::terminate));
}

#[test]
#[ignore = "needs redis"]
fn check_names_exactly_the_trouble_on_redis() {
    let server = RedisServer::start();
    // Before version 7, a right to keys cannot be limited to reading.
    let keys = if server.cli(&["COMMAND", "INFO", "EVAL_RO"]).contains("eval_ro") { "%R~*" } else { "~*" };
    let rule = format!("ACL SETUSER reader on >pw {keys} +@read +@scripting +time +ping +info -scan -keys");
    server.cli(&rule.split(' ').collect::<Vec<_>>());
    let reader = TestEnv::with_store(server.url().replace("://", "://reader:pw@"));
    check_names_exactly_the_trouble(&TestEnv::with_store(server.url()), &reader);
}

#[test]
#[ignore = "needs postgres"]
fn check_names_exactly_the_trouble_on_postgres() {
    let server = PostgresServer::start();
    let env = TestEnv::with_store(server.url());
    env.expect("$L run x -- true", 0, "");
    server.sql(
        "CREATE ROLE reader LOGIN; GRANT USAGE ON SCHEMA leasehold TO reader;
         GRANT SELECT ON ALL TABLES IN SCHEMA leasehold TO reader",
    );
    check_names_exactly_the_trouble(&env, &TestEnv::with_store(server.url_as("reader")));
}

#[test]
#[ignore = "needs redis"]
fn first_list_only_says_how_to_add_a_job() {
    let server = RedisServer::start();
    let listed = TestEnv::with_store(server.url()).exits(0, ["jobs"]);
    assert!(text(&listed.stdout).ends_with("--record, adds one\n"), "{listed:?}");
}

#[test]
#[ignore = "needs redis"]
fn damaged_job_hides_no_other_and_a_scan_finds_what_the_index_lacks() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    env.expect("for name in a b c; do $L run --once-per daily $name -- true; done", 0, "");
    server.command(&["SET", "leasehold:note:12:once-history:a", "garbage"]);
    // As if only version 0.1.2 had run it.
    server.command(&["ZREM", "leasehold:jobs:", "c"]);
    server.command(&["DEL", "leasehold:note:13:leasehold-job:c"]);
    assert_eq!(states(&env, 1, &["check"]), "a:damaged");
    assert_eq!(states(&env, 0, &["ls"]), "a:damaged b:ok");
    assert_eq!(states(&env, 0, &["ls", "--scan"]), "a:damaged b:ok c:ok");
}

#[test]
#[ignore = "needs redis"]
fn latest_record_and_pause_survive_eviction_but_not_their_deadline() {
    let server = RedisServer::builder().own_clock().start();
    let env = TestEnv::with_store(server.url());
    let jobs = format!(
        "TZ=UTC $L run --cron '{}' a -- echo a; $L run --once-per 300days b -- echo b; $L run --record c -- echo c",
        quiet_line("*")
    );
    env.expect(&jobs, 0, "a\nb\nc\n");
    // The second replaces the note.
    for span in ["1h", "2h"] {
        env.exits(0, ["jobs", "pause", "c", "--for", span]);
    }
    server.command(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]);
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    eventually("every key with a TTL is evicted", || server.cli(&["INFO", "keyspace"]).contains("expires=0"));
    server.command(&["CONFIG", "SET", "maxmemory", "64mb"]);
    env.expect(&jobs, 125, "");
    assert_eq!(states(&env, 0, &[]), "c:paused a:ok b:ok");
    assert!(text(&env.run(["jobs"]).stderr).contains("may be incomplete"));
    server.set_clock_offset(3 * 86_400_000_000);
    assert_eq!(parse_json(&env.run(["jobs", "records", "--json"]).stdout)["name"], "b");
    env.expect("$L run --record d -- false", 1, "");
    assert_eq!(server.cli(&["PTTL", "leasehold:note:12:once-history:d"]).trim(), "-1");
    // Any later run deletes what is past its deadline.
    server.set_clock_offset(900 * 86_400_000_000);
    env.expect("$L run --record e -- true && $L jobs forget '*'", 0, "e is forgotten\n");
    assert_eq!(server.cli(&["KEYS", "leasehold:note:*"]).trim(), "");
}

#[test]
#[ignore = "needs consul"]
fn consul_runs_a_line_with_a_weekend_once() {
    let agent = ConsulAgent::start();
    let run = format!("TZ=UTC $L run -q --may-be-late --cron '{}' x -- echo ran", quiet_line("1-5"));
    TestEnv::with_store(agent.url()).expect(&format!("{run} && {run}"), 0, "ran\n");
}

#[test]
fn line_with_a_longer_gap_than_records_last_is_refused() {
    let errors = TestEnv::new().expect("$L run --cron '0 0 29 2 *' x -- echo ran", 64, "");
    assert!(errors.contains("at most 366days, but a period lasts 4years"), "{errors}");
}

#[test]
fn line_is_checked_explained_and_compared_with_the_last_run() {
    let env = TestEnv::new();
    assert!(env.expect("$L run --cron '0 25 * * *' x -- true", 64, "").contains("the hour cannot be \"25\""));
    for flags in ["--once-per 1h", "--slot k", "--period-start 12:00", "--shared", "--reentrant", "y"] {
        env.expect(&format!("$L run --cron @daily {flags} x -- echo ran"), 64, "");
    }
    env.expect(
        "$L run --explain --cron '30 6 * * mon' x -- true | grep -c 'next tick Mon .* 06:30:00'",
        0,
        "5\n",
    );
    let run =
        |zone: &str| env.expect(&format!("$L run -q --cron @yearly --time-zone {zone} x -- true"), 0, "");
    assert_eq!(run("UTC") + &run("Etc/UTC"), "");
    assert!(run("Asia/Tokyo").contains("had @yearly (UTC)"));
}

#[test]
fn hold_takes_a_line() {
    let (env, line) = (TestEnv::new(), quiet_line("*"));
    let mut held = env.launch_with_stdin([
        "hold",
        "x",
        "--stdin",
        "--cron",
        &line,
        "--time-zone",
        "UTC",
        "--overdue-after",
        "1h",
        "--may-be-late",
    ]);
    std::io::Write::write_all(&mut held.child.stdin.take().unwrap(), b"3\n").unwrap();
    held.exits(3);
    env.expect(&format!("TZ=UTC $L run --cron '{line}' x -- echo ran"), 3, "");
}

#[test]
fn history_says_what_happened() {
    let env = TestEnv::new();
    env.expect("$L run --record x -c 'ulimit -c 0; kill -SEGV $$'", 139, "");
    env.expect("$L run --once-per daily --slot v8 --label nightly --max-time 100ms x -- sleep 100", 122, "");
    env.expect("touch plain; $L run --record x -- ./plain", 126, "");
    let history = env.exits(0, ["jobs", "history", "x"]).stdout;
    for part in
        ["failed (signal SEGV)", "failed (time limit)", "slot v8: nightly", "failed (could not start)"]
    {
        assert!(text(&history).contains(part), "{}", text(&history));
    }
}

#[test]
fn jobs_that_share_a_metrics_file_keep_each_others_results() {
    let env = TestEnv::new();
    let script = r#"run() { $L run --metrics-file all.prom "$@"; }
        run 'a"' -- true; for code in 1 2 3; do run "a\"$code" -c "exit $code" & done; run 'a"' -- ./missing; wait
        awk '/^leasehold_run_exit_code/ { print $NF }' all.prom | sort -n; grep . all.prom | sort | uniq -d"#;
    env.expect(script, 0, "1\n2\n3\n127\n");
}

#[test]
fn standby_outlives_the_signals_for_its_worker_and_break_mentions_it() {
    let env = TestEnv::new();
    let leader = env.start(&[], HANG);
    let standby = env.spawn(["run", "--campaign", "x", "-c", "echo up >up; echo; exec sleep 1000"]);
    env.await_waiters(1);
    for signal in [Signal::HUP, Signal::TSTP] {
        send(standby.id().cast_signed(), signal);
    }
    assert!(text(&env.break_now(&leader.first_line, "test").stderr).contains("1 waiting"));
    env.await_file("up");
    let worker = Running::of(standby);
    worker.signal(Signal::HUP);
    worker.exits(129);
    leader.exits(123);
}

on_every_store!(different_jobs_are_cleared_at_the_same_time; via with_env; gate changing_ring);

fn different_jobs_are_cleared_at_the_same_time(env: &TestEnv) {
    for _ in 0..3 {
        env.expect(
            "seq 6 | xargs -P 6 -I @ $L run --once-per 300days job-@ -- echo ran",
            0,
            &"ran\n".repeat(6),
        );
        env.expect("seq 6 | xargs -P 6 -I @ $L jobs clear job-@ >/dev/null", 0, "");
    }
}
