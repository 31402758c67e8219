//! `run --once-per`: one run per slot, no matter where, when or how often it is started.
#![allow(clippy::disallowed_methods, reason = "these tests use real time")]

use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Output};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use leasehold_chaos::on_every_store;
use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::wall_clock::WallClock;
use rustix::process::Signal;

use crate::common::{
    TestEnv, children, event_names, eventually, json_lines, parse_json, read_until, send, state, text,
    with_env,
};

/// Long enough that tests do not cross a period boundary.
const PERIOD: &str = "300days";
const COUNT: &str = "echo ran >> runs";

fn runs(env: &TestEnv) -> usize {
    fs::read_to_string(env.path("runs")).map_or(0, |text| text.lines().count())
}

/// `leasehold run --once-per 300days FLAGS x -c SCRIPT`.
fn once(env: &TestEnv, flags: &[&str], script: &str) -> Output {
    env.run([&["run", "--once-per", PERIOD], flags, &["x", "-c", script]].concat())
}

fn was_skipped(output: &Output) -> bool {
    let errors = text(&output.stderr);
    let lines: Vec<_> = errors.lines().filter(|line| !line.contains("waiting for x")).collect();
    let expected = |code: i32| {
        lines[0].contains("x already ran ")
            && lines[0].contains(&format!("failed (exit {code})")) == (code != 0)
    };
    lines.len() == 1 && output.status.code().is_some_and(expected)
}

#[test]
fn record_is_in_the_main_database_file_after_the_run() {
    for _ in 0..10 {
        let (env, copy) = (TestEnv::new(), TestEnv::new());
        assert_eq!(once(&env, &[], "true").status.code(), Some(0));
        fs::copy(env.path("locks.db"), copy.path("locks.db")).unwrap();
        let again = once(&copy, &[], COUNT);
        assert!(was_skipped(&again) && runs(&copy) == 0, "{again:?}");
    }
}

on_every_store!(only_one_of_eight_concurrent_runs_executes; via with_env; gate redis);

fn only_one_of_eight_concurrent_runs_executes(env: &TestEnv) {
    for flags in [&[][..], &["--slot", "release 7"]] {
        let script = format!("{COUNT}; sleep 0.3");
        let outputs: Vec<Output> = std::thread::scope(|scope| {
            let all: Vec<_> = (0..8).map(|_| scope.spawn(|| once(env, flags, &script))).collect();
            all.into_iter().map(|one| one.join().unwrap()).collect()
        });
        assert_eq!(runs(env), 1, "{flags:?}: {outputs:?}");
        assert_eq!(outputs.iter().filter(|output| was_skipped(output)).count(), 7, "{outputs:?}");
        assert!(outputs.iter().all(|output| output.status.code() == Some(0)), "{outputs:?}");
        assert!(env.is_free());
        // A different name, slot or period is a different job.
        let others: [&[&str]; 4] = [
            &["--once-per", PERIOD, "y"],
            &["--once-per", PERIOD, "--slot", "another", "x"],
            &["--once-per", "299days", "x"],
            &["--once-per", PERIOD, "--slot", "1", "x"],
        ];
        for other in others.iter().filter(|_| flags.is_empty()) {
            let output = env.run([&["run"], *other, &["-c", COUNT]].concat());
            assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), ""), "{other:?}");
        }
        fs::remove_file(env.path("runs")).unwrap();
    }
}

on_every_store!(skipped_run_reports_the_earlier_run_in_text_and_json; via with_env; gate redis);

fn skipped_run_reports_the_earlier_run_in_text_and_json(env: &TestEnv) {
    let before = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
    let first =
        env.spawn(["run", "--once-per", PERIOD, "--json", "x", "-c", "echo $LEASEHOLD_TOKEN; exit 3"]);
    let pid = first.id();
    let first = first.wait_with_output().unwrap();
    assert_eq!(first.status.code(), Some(3), "the exit code is forwarded");
    let events = json_lines(&first.stderr);
    assert_eq!(event_names(&events), ["acquired", "started", "exited", "recorded", "released"]);
    assert_eq!((&events[3]["code"], events[3]["slot"].is_string()), (&3.into(), true));
    let token = text(&first.stdout).trim();

    // `--quiet-if-busy` does not suppress this message.
    for flags in [&[][..], &["--quiet-if-busy"], &["-n"]] {
        let second = once(env, flags, COUNT);
        assert_eq!((second.status.code(), text(&second.stdout)), (Some(3), ""), "{second:?}");
        let message = text(&second.stderr);
        let beginning = "leasehold: x already ran in the period since ";
        assert!(message.starts_with(beginning) && message.lines().count() == 1, "{message}");
        assert!(message.ends_with("failed (exit 3); --retry-failed runs it again\n"), "{message}");
    }
    let third = once(env, &["--json"], COUNT);
    let events = json_lines(&third.stderr);
    assert_eq!(event_names(&events), ["acquired", "done", "released"]);
    let done = &events[1];
    assert_eq!(
        (&done["pid"], &done["code"], done["token"].to_string().as_str()),
        (&pid.into(), &3.into(), token)
    );
    let (started, ended) =
        (done["started_unix_ms"].as_u64().unwrap(), done["ended_unix_ms"].as_u64().unwrap());
    assert!(before <= u128::from(started) + 1 && started <= ended, "{before} {done}");
    assert_eq!(runs(env), 0);
}

on_every_store!(failed_run_counts_unless_retry_failed_is_given; via with_env; gate redis);

fn failed_run_counts_unless_retry_failed_is_given(env: &TestEnv) {
    for slot in [&[][..], &["--slot", "k"]] {
        let retry = [slot, &["--retry-failed"]].concat();
        assert_eq!(once(env, slot, &format!("{COUNT}; exit 3")).status.code(), Some(3));
        assert!(was_skipped(&once(env, slot, COUNT)));
        assert_eq!(once(env, &retry, &format!("{COUNT}; kill -TERM $$")).status.code(), Some(143));
        assert_eq!(runs(env), 2);
        assert_eq!(once(env, &retry, COUNT).status.code(), Some(0));
        assert_eq!(runs(env), 3);
        for flags in [&retry, slot] {
            assert!(was_skipped(&once(env, flags, COUNT)), "{flags:?}");
        }
        assert_eq!(runs(env), 3);
        fs::remove_file(env.path("runs")).unwrap();
    }
}

on_every_store! {
    killed_run_is_not_recorded; via with_env; gate redis;
    except consul: "its shortest TTL is 10 s";
}

fn killed_run_is_not_recorded(env: &TestEnv) {
    let mut running =
        env.start(&["--once-per", PERIOD, "--ttl", "2s"], &format!("{COUNT}; echo; exec sleep 1000"));
    running.signal(Signal::KILL);
    let next = once(env, &["-w", "25s"], COUNT);
    assert_eq!(next.status.code(), Some(0), "{next:?}");
    assert!(!was_skipped(&next), "{next:?}");
    running.child.wait().unwrap();
    assert_eq!(runs(env), 2);
    assert!(was_skipped(&once(env, &[], COUNT)));
}

#[test]
fn lost_run_is_not_recorded() {
    let env = TestEnv::new();
    let running =
        env.start(&["--once-per", PERIOD, "--ttl", "2s"], &format!("{COUNT}; echo; exec sleep 1000"));
    env.remove_lock();
    assert_eq!(running.finish().0, Some(123));
    assert_eq!(once(&env, &[], COUNT).status.code(), Some(0));
    assert_eq!(runs(&env), 2, "a run that lost its lock must be repeated");
}

on_every_store!(run_broken_just_before_it_ends_is_not_recorded; via with_env; gate redis);

fn run_broken_just_before_it_ends_is_not_recorded(env: &TestEnv) {
    let script = "echo $LEASEHOLD_TOKEN; cat";
    let mut running =
        env.launch_with_stdin(["run", "--once-per", PERIOD, "--ttl", "100s", "x", "-c", script]);
    env.break_now(&running.first_line, "too late");
    drop(running.child.stdin.take());
    let errors = running.exits(123);
    assert!(errors.contains("the lock x was broken by") && errors.contains(": too late"), "{errors}");
    let next = once(env, &[], COUNT);
    assert!(!was_skipped(&next) && next.status.code() == Some(0), "{next:?}");
    assert_eq!(runs(env), 1);
}

#[test]
fn job_in_progress_is_reported_as_busy() {
    let env = TestEnv::new();
    let running = env.start(&["--once-per", PERIOD], "echo; exec sleep 1000");
    assert_eq!(once(&env, &["-n"], COUNT).status.code(), Some(124));
    let quiet = once(&env, &["-w", "50ms", "--quiet-if-busy"], COUNT);
    assert_eq!((quiet.status.code(), text(&quiet.stderr)), (Some(0), ""));
    assert_eq!(running.terminate().0, Some(143));
    assert!(was_skipped(&once(&env, &[], COUNT)), "a failed run counts");
    assert_eq!(runs(&env), 0);
}

/// Runs `leasehold run --once-per 1day FLAGS x` with the wall clock shifted by `micros`.
fn at(env: &TestEnv, clock: &WallClock, micros: i64, flags: &[&str]) -> Output {
    clock.set_offset(micros);
    let mut command = env.leasehold([&["run", "--once-per", "1day"], flags, &["x", "-c", COUNT]].concat());
    clock.apply_to(&mut command);
    command.output().unwrap()
}

#[test]
fn period_ends_at_its_boundary_and_setting_the_clock_back_repeats_nothing() {
    let env = TestEnv::new();
    let clock = WallClock::new(env.dir.path());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let day = Duration::from_secs(86_400).as_micros();
    let micros = |span: u128| i64::try_from(span).unwrap();
    let to_midnight = micros(day - now.as_micros() % day);
    let minute = 60_000_000;
    // The times are minutes apart to allow for slow machines.
    for (offset, ran) in [
        (to_midnight - 2 * minute, 1),
        (to_midnight - minute, 1),
        (to_midnight + minute, 2),
        (to_midnight + 2 * minute, 2),
        // Back to the day before, then two days before.
        (to_midnight - minute, 2),
        (to_midnight - minute - 2 * micros(day), 2),
        (to_midnight + minute, 2),
        (to_midnight + minute + micros(day), 3),
    ] {
        let before = runs(&env);
        let output = at(&env, &clock, offset, &[]);
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert_eq!(runs(&env), ran, "{offset}: {output:?}");
        assert_eq!(was_skipped(&output), before == ran, "{offset}: {output:?}");
    }
    // An explicit slot ignores period boundaries.
    for (offset, ran) in [(to_midnight - minute, 4), (to_midnight + minute, 4), (0, 4)] {
        let output = at(&env, &clock, offset, &["--slot", "k"]);
        assert_eq!((output.status.code(), runs(&env)), (Some(0), ran), "{offset}: {output:?}");
    }
}

#[test]
#[ignore = "needs redis"]
fn periods_follow_the_stores_clock() {
    let server = RedisServer::builder().own_clock().start();
    let env = TestEnv::with_store(server.url());
    let clock = WallClock::new(env.dir.path());
    let day = 86_400_000_000;
    // Shift to noon, so that the server's day does not end during the test.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros();
    server.set_clock_offset(40 * day + day / 2 - i64::try_from(now).unwrap() % day);
    let first = at(&env, &clock, 0, &[]);
    assert_eq!((first.status.code(), runs(&env)), (Some(0), 1), "{first:?}");
    // Hosts whose clocks are days apart agree.
    for offset in [-3 * day, 3 * day, 40 * day, 41 * day] {
        let output = at(&env, &clock, offset, &[]);
        assert!(was_skipped(&output) && runs(&env) == 1, "{offset}: {output:?}");
    }
    // Correcting the server's clock backwards does not repeat those forty days.
    server.set_clock_offset(0);
    let back = at(&env, &clock, 0, &[]);
    assert!(was_skipped(&back) && runs(&env) == 1, "{back:?}");
}

#[test]
#[ignore = "needs redis"]
fn failure_to_record_warns_that_the_job_may_run_again() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    for (exit, code) in [(0, 125), (3, 3)] {
        let script = format!("echo; cat; {COUNT}; exit {exit}");
        let mut running = env.launch_with_stdin([
            "run",
            "--once-per",
            PERIOD,
            "--slot",
            "k",
            "--ttl",
            "2s",
            "x",
            "-c",
            &script,
        ]);
        // Occupy the record's key with a value of another type.
        server.command(&["DEL", "leasehold:note:10:once:key:k:x"]);
        server.command(&["HSET", "leasehold:note:10:once:key:k:x", "another", "program"]);
        drop(running.child.stdin.take());
        let errors = running.exits(code);
        assert!(errors.contains("the command exited with") && errors.contains("may run again"), "{errors}");
        assert!(env.is_free());
    }
    assert_eq!(runs(&env), 2);
}

#[test]
fn command_that_cannot_be_executed_is_not_recorded() {
    let env = TestEnv::new();
    // This error only shows up at exec, after the lock is taken.
    fs::write(env.path("odd"), "#!/no/such/interpreter\n").unwrap();
    fs::set_permissions(env.path("odd"), fs::Permissions::from_mode(0o755)).unwrap();
    env.exits(127, ["run", "--once-per", PERIOD, "x", "--", "./odd"]);
    let next = once(&env, &[], COUNT);
    assert_eq!((next.status.code(), runs(&env)), (Some(0), 1), "{next:?}");
    // A command that itself exits with 127 is recorded.
    assert_eq!(once(&env, &["--slot", "k"], "exit 127").status.code(), Some(127));
    assert!(was_skipped(&once(&env, &["--slot", "k"], COUNT)));
}

/// Starts a run that holds the lock while its command is stopped before exec. Returns the runner and the PIDs
/// of the guardian and the command.
fn start_stopped_before_exec(env: &TestEnv) -> (Child, i32, i32) {
    let holder = env.start(&[], "echo ready; exec sleep 100");
    let waiting = env.spawn(["run", "--once-per", PERIOD, "x", "-c", COUNT]);
    let runner = waiting.id().cast_signed();
    env.await_waiters(1);
    // TSTP defers the start even without a terminal.
    send(runner, Signal::TSTP);
    holder.terminate();
    let below = || {
        let guardian = children(runner).first().copied()?;
        Some((guardian, children(guardian).first().copied()?))
    };
    eventually("the command is stopped before it begins", || {
        below().and_then(|(_, command)| state(command)) == Some('T')
    });
    assert_eq!(runs(env), 0);
    let (guardian, command) = below().unwrap();
    (waiting, guardian, command)
}

#[test]
fn command_terminated_before_exec_is_not_recorded() {
    let env = TestEnv::new();
    let (mut waiting, _, _) = start_stopped_before_exec(&env);
    let runner = waiting.id().cast_signed();
    send(runner, Signal::TERM);
    assert_eq!(waiting.wait().unwrap().code(), Some(143));
    let next = once(&env, &[], COUNT);
    assert_eq!((next.status.code(), runs(&env)), (Some(0), 1), "{next:?}");
}

#[test]
fn command_killed_before_exec_is_not_recorded() {
    for is_guardian in [false, true] {
        let env = TestEnv::new();
        let (mut waiting, guardian, command) = start_stopped_before_exec(&env);
        // Like `kill -9 %1` on a job that was stopped while waiting.
        send(if is_guardian { guardian } else { command }, Signal::KILL);
        assert_eq!(waiting.wait().unwrap().code(), Some(137));
        let next = once(&env, &[], COUNT);
        assert_eq!((next.status.code(), runs(&env)), (Some(0), 1), "{is_guardian}: {next:?}");
    }
}

#[test]
#[ignore = "needs redis"]
fn signal_aborts_recording_a_success() {
    check_signal_aborts_recording("cat", 125);
}

#[test]
#[ignore = "needs redis"]
fn signal_aborts_recording_a_failure() {
    check_signal_aborts_recording("cat; exit 3", 3);
}

fn check_signal_aborts_recording(script: &str, code: i32) {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let script = format!("echo ready; {script}");
    let mut running = env.launch_with_stdin([
        "run",
        "--once-per",
        PERIOD,
        "--slot",
        "k",
        "--ttl",
        "90s",
        "x",
        "-c",
        &script,
    ]);
    server.pause();
    drop(running.child.stdin.take());
    read_until(&mut running.child, "cannot be recorded yet");
    running.signal(Signal::TERM);
    let mut rest = String::new();
    running.child.stderr.take().unwrap().read_to_string(&mut rest).unwrap();
    server.resume();
    assert!(rest.contains("the command exited with") && rest.contains("a signal"), "{rest}");
    assert_eq!(running.finish().0, Some(code), "{rest}");
    // The lock could not be released, and would last for the rest of its TTL.
    server.command(&["DEL", "x"]);
    let again = once(&env, &["--slot", "k"], COUNT);
    assert_eq!(runs(&env), 1, "{again:?}");
}

#[test]
#[ignore = "needs redis"]
fn connection_lost_while_recording_causes_no_second_run() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let env = TestEnv::with_store(proxy.url());
    for (number, fault) in [Fault::CutBeforeRequest, Fault::CutBeforeReply].into_iter().enumerate() {
        let slot = format!("k{number}");
        let part = format!("once:key:{slot}");
        let cut = proxy
            .inject_nth(1, fault, move |command| command.contains(&part) && command.contains("ended-ms"));
        let first = once(&env, &["--slot", &slot], COUNT);
        assert!(cut.happened());
        assert_eq!((first.status.code(), runs(&env)), (Some(0), number + 1), "{fault:?}: {first:?}");
        assert!(was_skipped(&once(&env, &["--slot", &slot], COUNT)), "{fault:?}");
        assert_eq!(runs(&env), number + 1);
    }
}

on_every_store! {
    record_expires_with_its_period; via with_env; gate redis;
    except consul: "its shortest TTL is 10 s";
}

fn record_expires_with_its_period(env: &TestEnv) {
    let flags = ["run", "--once-per", "1s", "--slot", "k", "x", "-c", COUNT];
    env.exits(0, flags);
    // The job runs again once the record has expired.
    eventually("the job runs again", || {
        env.run(flags);
        runs(env) == 2
    });
}

#[test]
fn slot_that_outlasts_its_period_is_recorded() {
    let job = "$L run --json --once-per 1s --slot long x -c 'sleep 1.1; exit 3'";
    let events = json_lines(TestEnv::new().expect(job, 3, "").as_bytes());
    assert_eq!(event_names(&events), ["acquired", "started", "exited", "recorded", "released"]);
}

#[test]
fn invalid_slots_and_periods_are_rejected() {
    let env = TestEnv::new();
    let long = "x".repeat(101);
    for flags in [
        &["--once-per", "1day", "--slot", ""][..],
        &["--once-per", "1day", "--slot", "a\nb"],
        &["--once-per", "1day", "--slot", "\u{e9}"],
        &["--once-per", "1day", "--slot", &long],
        &["--once-per", "0s"],
        &["--once-per", "10"],
        &["--once-per", "367days"],
        &["--slot", "a"],
        &["--retry-failed"],
        &["--once-per", "1day", "y"],
    ] {
        env.exits(64, [&["run"], flags, &["x", "-c", COUNT]].concat());
    }
    let odd = std::os::unix::ffi::OsStrExt::from_bytes(b"a\xff");
    let words = ["run", "x", "-ctrue", "--once-per", "1day", "--slot"].map(std::ffi::OsStr::new);
    env.exits(64, words.into_iter().chain([odd]));
    assert!(runs(&env) == 0 && !env.path("locks.db").exists());
    let explain = env.run(["run", "--explain", "--once-per", "1day", "--retry-failed", "x", "--", "true"]);
    let line = " 00:00:00 (UTC); a failed run is retried\n";
    assert!(text(&explain.stdout).contains(line), "{explain:?}");
    let explain =
        env.run(["run", "--explain", "--json", "--once-per", "1day", "--slot", "k", "x", "--", "true"]);
    let json = parse_json(&explain.stdout);
    assert_eq!(
        (&json["once_per_ms"], &json["slot"], &json["retry_failed"]),
        (&86_400_000.into(), &"k".into(), &false.into())
    );
}
