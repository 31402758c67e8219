//! `run --once-per`: one run per slot, no matter where, when or how often it is started.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and set the wall clock"
)]

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Output, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::wall_clock::WallClock;
use rustix::process::Signal;
use serde_json::Value;

use crate::common;
use crate::common::{Place, places, text};

/// Long enough that tests do not cross a period boundary.
const PERIOD: &str = "300days";
const COUNT: &str = "echo ran >> runs";

fn runs(place: &Place) -> usize {
    fs::read_to_string(place.path("runs")).map_or(0, |text| text.lines().count())
}

/// `leasehold run --once-per 300days FLAGS x -c SCRIPT`.
fn once(place: &Place, flags: &[&str], script: &str) -> Output {
    place.run([&["run", "--once-per", PERIOD], flags, &["x", "-c", script]].concat())
}

fn is_done_already(output: &Output) -> bool {
    let errors = text(&output.stderr);
    let lines: Vec<_> = errors.lines().filter(|line| !line.contains("waiting for x")).collect();
    let says = |code: i32| {
        lines[0].contains("x already ran ")
            && lines[0].contains(&format!("failed (exit {code})")) == (code != 0)
    };
    lines.len() == 1 && output.status.code().is_some_and(says)
}

#[test]
fn record_is_in_the_main_database_file_after_the_run() {
    for _ in 0..10 {
        let (place, copy) = (Place::new(), Place::new());
        assert_eq!(once(&place, &[], "true").status.code(), Some(0));
        fs::copy(place.path("locks.db"), copy.path("locks.db")).unwrap();
        let again = once(&copy, &[], COUNT);
        assert!(is_done_already(&again) && runs(&copy) == 0, "{again:?}");
    }
}

#[test]
fn only_one_of_eight_concurrent_runs_executes() {
    let (places, _server) = places();
    for place in places {
        for flags in [&[][..], &["--slot", "release 7"]] {
            let script = format!("{COUNT}; sleep 0.3");
            let outputs: Vec<Output> = std::thread::scope(|scope| {
                let all: Vec<_> = (0..8).map(|_| scope.spawn(|| once(&place, flags, &script))).collect();
                all.into_iter().map(|one| one.join().unwrap()).collect()
            });
            assert_eq!(runs(&place), 1, "{flags:?}: {outputs:?}");
            assert_eq!(outputs.iter().filter(|output| is_done_already(output)).count(), 7, "{outputs:?}");
            assert!(outputs.iter().all(|output| output.status.code() == Some(0)), "{outputs:?}");
            assert!(place.is_free());
            // A different name, slot or period is a different job.
            let others: [&[&str]; 4] = [
                &["--once-per", PERIOD, "y"],
                &["--once-per", PERIOD, "--slot", "another", "x"],
                &["--once-per", "299days", "x"],
                &["--once-per", PERIOD, "--slot", "1", "x"],
            ];
            for other in others.iter().filter(|_| flags.is_empty()) {
                let output = place.run([&["run"], *other, &["-c", COUNT]].concat());
                assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), ""), "{other:?}");
            }
            fs::remove_file(place.path("runs")).unwrap();
        }
    }
}

#[test]
fn skipped_run_reports_the_earlier_run_in_text_and_json() {
    let (places, _server) = places();
    for place in places {
        let before = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis();
        let mut command = place.leasehold([
            "run",
            "--once-per",
            PERIOD,
            "--json",
            "x",
            "-c",
            "echo $LEASEHOLD_TOKEN; exit 3",
        ]);
        let first = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let pid = first.id();
        let first = first.wait_with_output().unwrap();
        assert_eq!(first.status.code(), Some(3), "the exit code is forwarded");
        let events: Vec<Value> =
            text(&first.stderr).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let names: Vec<_> = events.iter().map(|event| event["event"].as_str().unwrap()).collect();
        assert_eq!(names, ["acquired", "started", "exited", "recorded", "released"]);
        assert_eq!((&events[3]["code"], events[3]["slot"].is_string()), (&3.into(), true));
        let token = text(&first.stdout).trim();

        // `--quiet-if-busy` does not suppress this message.
        for flags in [&[][..], &["--quiet-if-busy"], &["-n"]] {
            let second = once(&place, flags, COUNT);
            assert_eq!((second.status.code(), text(&second.stdout)), (Some(3), ""), "{second:?}");
            let said = text(&second.stderr);
            let beginning = "leasehold: x already ran in the period since ";
            assert!(said.starts_with(beginning) && said.lines().count() == 1, "{said}");
            assert!(said.ends_with("failed (exit 3); --retry-failed runs it again\n"), "{said}");
        }
        let third = once(&place, &["--json"], COUNT);
        let events: Vec<Value> =
            text(&third.stderr).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let names: Vec<_> = events.iter().map(|event| event["event"].as_str().unwrap()).collect();
        assert_eq!(names, ["acquired", "done", "released"]);
        let done = &events[1];
        assert_eq!(
            (&done["pid"], &done["code"], done["token"].to_string().as_str()),
            (&pid.into(), &3.into(), token)
        );
        let (started, ended) =
            (done["started_unix_ms"].as_u64().unwrap(), done["ended_unix_ms"].as_u64().unwrap());
        assert!(before <= u128::from(started) + 1 && started <= ended, "{before} {done}");
        assert_eq!(runs(&place), 0);
    }
}

#[test]
fn failed_run_counts_unless_retry_failed_is_given() {
    let (places, _server) = places();
    for place in places {
        for slot in [&[][..], &["--slot", "k"]] {
            let retry = [slot, &["--retry-failed"]].concat();
            assert_eq!(once(&place, slot, &format!("{COUNT}; exit 3")).status.code(), Some(3));
            assert!(is_done_already(&once(&place, slot, COUNT)));
            assert_eq!(once(&place, &retry, &format!("{COUNT}; kill -TERM $$")).status.code(), Some(143));
            assert_eq!(runs(&place), 2);
            assert_eq!(once(&place, &retry, COUNT).status.code(), Some(0));
            assert_eq!(runs(&place), 3);
            for flags in [&retry, slot] {
                assert!(is_done_already(&once(&place, flags, COUNT)), "{flags:?}");
            }
            assert_eq!(runs(&place), 3);
            fs::remove_file(place.path("runs")).unwrap();
        }
    }
}

#[test]
fn killed_or_lost_run_is_not_recorded() {
    let (places, _server) = places();
    for place in places {
        let mut running =
            place.start(&["--once-per", PERIOD, "--ttl", "2s"], &format!("{COUNT}; echo; exec sleep 1000"));
        running.signal(Signal::KILL);
        let next = once(&place, &["-w", "25s"], COUNT);
        assert_eq!(next.status.code(), Some(0), "{next:?}");
        assert!(!is_done_already(&next), "{next:?}");
        running.child.wait().unwrap();
        assert_eq!(runs(&place), 2);
        assert!(is_done_already(&once(&place, &[], COUNT)));
    }
    let place = Place::new();
    let running =
        place.start(&["--once-per", PERIOD, "--ttl", "2s"], &format!("{COUNT}; echo; exec sleep 1000"));
    place.steal();
    assert_eq!(running.end().0, Some(123));
    assert_eq!(once(&place, &[], COUNT).status.code(), Some(0));
    assert_eq!(runs(&place), 2, "a run that lost its lock must be repeated");
}

#[test]
fn run_broken_just_before_it_ends_is_not_recorded() {
    let (places, _server) = places();
    for place in places {
        let script = "echo $LEASEHOLD_TOKEN; cat";
        let mut command = place.leasehold(["run", "--once-per", PERIOD, "--ttl", "100s", "x", "-c", script]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut running = common::Running::start(command);
        let broken = place.run([
            "break",
            "x",
            "--expect-token",
            &running.first,
            "--reason",
            "too late",
            "--delay",
            "0s",
        ]);
        assert_eq!(broken.status.code(), Some(0), "{broken:?}");
        drop(running.child.stdin.take());
        let (code, _, errors) = running.end();
        assert_eq!(code, Some(123), "{errors}");
        assert!(errors.contains("the lock x was broken by") && errors.contains(": too late"), "{errors}");
        let next = once(&place, &[], COUNT);
        assert!(!is_done_already(&next) && next.status.code() == Some(0), "{next:?}");
        assert_eq!(runs(&place), 1);
    }
}

#[test]
fn job_in_progress_is_reported_as_busy() {
    let place = Place::new();
    let running = place.start(&["--once-per", PERIOD], "echo; exec sleep 1000");
    assert_eq!(once(&place, &["-n"], COUNT).status.code(), Some(124));
    let quiet = once(&place, &["-w", "50ms", "--quiet-if-busy"], COUNT);
    assert_eq!((quiet.status.code(), text(&quiet.stderr)), (Some(0), ""));
    running.signal(Signal::TERM);
    assert_eq!(running.end().0, Some(143));
    assert!(is_done_already(&once(&place, &[], COUNT)), "a failed run counts");
    assert_eq!(runs(&place), 0);
}

/// Runs `leasehold run --once-per 1day FLAGS x` with the wall clock shifted by `micros`.
fn at(place: &Place, clock: &WallClock, micros: i64, flags: &[&str]) -> Output {
    clock.set_offset(micros);
    let mut command = place.leasehold([&["run", "--once-per", "1day"], flags, &["x", "-c", COUNT]].concat());
    clock.give_to(&mut command);
    command.output().unwrap()
}

#[test]
fn period_ends_at_its_boundary_and_setting_the_clock_back_repeats_nothing() {
    let place = Place::new();
    let clock = WallClock::new(place.folder.path());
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
        let before = runs(&place);
        let output = at(&place, &clock, offset, &[]);
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert_eq!(runs(&place), ran, "{offset}: {output:?}");
        assert_eq!(is_done_already(&output), before == ran, "{offset}: {output:?}");
    }
    // An explicit slot ignores period boundaries.
    for (offset, ran) in [(to_midnight - minute, 4), (to_midnight + minute, 4), (0, 4)] {
        let output = at(&place, &clock, offset, &["--slot", "k"]);
        assert_eq!((output.status.code(), runs(&place)), (Some(0), ran), "{offset}: {output:?}");
    }
}

#[test]
fn periods_follow_the_stores_clock() {
    let server = RedisServer::builder().own_clock().start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    let clock = WallClock::new(place.folder.path());
    let day = 86_400_000_000;
    // Shift to noon, so that the server's day does not end during the test.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros();
    server.set_clock_offset(40 * day + day / 2 - i64::try_from(now).unwrap() % day);
    let first = at(&place, &clock, 0, &[]);
    assert_eq!((first.status.code(), runs(&place)), (Some(0), 1), "{first:?}");
    // Hosts whose clocks are days apart agree.
    for offset in [-3 * day, 3 * day, 40 * day, 41 * day] {
        let output = at(&place, &clock, offset, &[]);
        assert!(is_done_already(&output) && runs(&place) == 1, "{offset}: {output:?}");
    }
    // Correcting the server's clock backwards does not repeat those forty days.
    server.set_clock_offset(0);
    let back = at(&place, &clock, 0, &[]);
    assert!(is_done_already(&back) && runs(&place) == 1, "{back:?}");
}

#[test]
fn failure_to_record_warns_that_the_job_may_run_again() {
    let server = RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    for (script, code) in [("cat", 125), ("cat; exit 3", 3)] {
        let script = format!("echo; {script}; {COUNT}");
        let script = script.replace("exit 3; echo ran >> runs", "echo ran >> runs; exit 3");
        let mut command =
            place.leasehold(["run", "--once-per", PERIOD, "--slot", "k", "--ttl", "2s", "x", "-c", &script]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut running = common::Running::start(command);
        // Occupy the record's key with a value of another type.
        server.command(&["DEL", "leasehold:note:10:once:key:k:x"]);
        server.command(&["HSET", "leasehold:note:10:once:key:k:x", "another", "program"]);
        drop(running.child.stdin.take());
        let (ended, _, errors) = running.end();
        assert_eq!(ended, Some(code), "{errors}");
        assert!(errors.contains("the command exited with") && errors.contains("may run again"), "{errors}");
        assert!(place.is_free());
    }
    assert_eq!(runs(&place), 2);
}

#[test]
fn command_that_cannot_be_executed_is_not_recorded() {
    let place = Place::new();
    // This error only shows up at exec, after the lock is taken.
    fs::write(place.path("odd"), "#!/no/such/interpreter\n").unwrap();
    fs::set_permissions(place.path("odd"), fs::Permissions::from_mode(0o755)).unwrap();
    let odd = place.run(["run", "--once-per", PERIOD, "x", "--", "./odd"]);
    assert_eq!(odd.status.code(), Some(127), "{odd:?}");
    let next = once(&place, &[], COUNT);
    assert_eq!((next.status.code(), runs(&place)), (Some(0), 1), "{next:?}");
    // A command that itself exits with 127 is recorded.
    assert_eq!(once(&place, &["--slot", "k"], "exit 127").status.code(), Some(127));
    assert!(is_done_already(&once(&place, &["--slot", "k"], COUNT)));
}

/// Starts a run that holds the lock while its command is stopped before exec. Returns the runner and the PIDs
/// of the guardian and the command.
fn stopped_before_it_begins(place: &Place) -> (Child, i32, i32) {
    let holder = place.start(&[], "echo ready; exec sleep 100");
    let mut waiting = place.leasehold(["run", "--once-per", PERIOD, "x", "-c", COUNT]);
    let waiting = waiting.stderr(Stdio::null()).spawn().unwrap();
    let runner = i32::try_from(waiting.id()).unwrap();
    place.await_line(1);
    // TSTP defers the start even without a terminal.
    common::send(runner, Signal::TSTP);
    holder.signal(Signal::TERM);
    holder.end();
    let below = || {
        let guardian = common::children(runner).first().copied()?;
        Some((guardian, common::children(guardian).first().copied()?))
    };
    common::eventually("the command is stopped before it begins", || {
        below().and_then(|(_, command)| common::state(command)) == Some('T')
    });
    assert_eq!(runs(place), 0);
    let (guardian, command) = below().unwrap();
    (waiting, guardian, command)
}

#[test]
fn command_terminated_before_exec_is_not_recorded() {
    let place = Place::new();
    let (mut waiting, _, _) = stopped_before_it_begins(&place);
    let runner = i32::try_from(waiting.id()).unwrap();
    common::send(runner, Signal::TERM);
    assert_eq!(waiting.wait().unwrap().code(), Some(143));
    let next = once(&place, &[], COUNT);
    assert_eq!((next.status.code(), runs(&place)), (Some(0), 1), "{next:?}");
}

#[test]
fn command_killed_before_exec_is_not_recorded() {
    for is_guardian in [false, true] {
        let place = Place::new();
        let (mut waiting, guardian, command) = stopped_before_it_begins(&place);
        // Like `kill -9 %1` on a job that was stopped while waiting.
        common::send(if is_guardian { guardian } else { command }, Signal::KILL);
        assert_eq!(waiting.wait().unwrap().code(), Some(137));
        let next = once(&place, &[], COUNT);
        assert_eq!((next.status.code(), runs(&place)), (Some(0), 1), "{is_guardian}: {next:?}");
    }
}

#[test]
fn signal_aborts_recording_a_success() {
    ends_the_attempts_to_record("cat", 125);
}

#[test]
fn signal_aborts_recording_a_failure() {
    ends_the_attempts_to_record("cat; exit 3", 3);
}

fn ends_the_attempts_to_record(script: &str, code: i32) {
    let server = RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    let script = format!("echo ready; {script}");
    let mut command =
        place.leasehold(["run", "--once-per", PERIOD, "--slot", "k", "--ttl", "90s", "x", "-c", &script]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = common::Running::start(command);
    server.pause();
    drop(running.child.stdin.take());
    let mut errors = BufReader::new(running.child.stderr.take().unwrap());
    let mut line = String::new();
    while !line.contains("cannot be recorded yet") {
        line.clear();
        assert!(errors.read_line(&mut line).unwrap() > 0, "it says that it tries");
    }
    running.signal(Signal::TERM);
    let mut rest = String::new();
    errors.read_to_string(&mut rest).unwrap();
    server.resume();
    assert!(rest.contains("the command exited with") && rest.contains("a signal"), "{rest}");
    assert_eq!(running.end().0, Some(code), "{rest}");
    // The lock could not be released, and would last for the rest of its TTL.
    server.command(&["DEL", "x"]);
    let again = once(&place, &["--slot", "k"], COUNT);
    assert_eq!(runs(&place), 1, "{again:?}");
}

#[test]
fn connection_lost_while_recording_causes_no_second_run() {
    let server = RedisServer::start();
    let link = Proxy::start(server.port());
    let place = Place { store: Some(link.url()), ..Place::new() };
    for (number, fault) in [Fault::CutBeforeRequest, Fault::CutBeforeReply].into_iter().enumerate() {
        let slot = format!("k{number}");
        let part = format!("once:key:{slot}");
        // The first command for the slot reads the record and the second writes it.
        let cut = link.inject_nth(2, fault, move |command| command.is_script() && command.contains(&part));
        let first = once(&place, &["--slot", &slot], COUNT);
        assert!(cut.happened());
        assert_eq!((first.status.code(), runs(&place)), (Some(0), number + 1), "{fault:?}: {first:?}");
        assert!(is_done_already(&once(&place, &["--slot", &slot], COUNT)), "{fault:?}");
        assert_eq!(runs(&place), number + 1);
    }
}

#[test]
fn record_expires_with_its_period() {
    let (places, _server) = places();
    for place in places {
        let flags = ["run", "--once-per", "1s", "--slot", "k", "x", "-c", COUNT];
        assert_eq!(place.run(flags).status.code(), Some(0));
        // The job runs again once the record has expired.
        common::eventually("the job runs again", || {
            place.run(flags);
            runs(&place) == 2
        });
        // A run that outlasts its period leaves no record.
        let long = |json: &[&str]| {
            place.run(
                [&["run", "--once-per", "1s", "--slot", "long"], json, &["x", "-c", "sleep 1.1; exit 3"]]
                    .concat(),
            )
        };
        let told = long(&[]);
        assert_eq!(told.status.code(), Some(3));
        assert!(
            text(&told.stderr).starts_with("leasehold: the run of x for slot \"long\" was not recorded"),
            "{told:?}"
        );
        let told = long(&["--json"]);
        let events: Vec<Value> =
            text(&told.stderr).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let names: Vec<_> = events.iter().map(|event| event["event"].as_str().unwrap()).collect();
        assert_eq!(names, ["acquired", "started", "exited", "not-kept", "released"]);
        assert_eq!((&events[3]["slot"], &events[3]["code"]), (&"long".into(), &3.into()));
        let again = place.run(["run", "--once-per", "1s", "--slot", "long", "x", "-c", COUNT]);
        assert!(!is_done_already(&again) && runs(&place) == 3, "{again:?}");
    }
}

#[test]
fn period_longer_than_the_store_keeps_records_is_rejected() {
    let agent = leasehold_chaos::consul::ConsulAgent::start();
    let place = Place { store: Some(agent.url()), ..Place::new() };
    let run = |per: &str| place.run(["run", "--once-per", per, "x", "-c", COUNT]);
    let refused = run("25h");
    assert_eq!(refused.status.code(), Some(64), "{refused:?}");
    assert!(text(&refused.stderr).contains("keeps records for at most 1day"), "{refused:?}");
    assert_eq!(runs(&place), 0);
    assert_eq!(
        place.run(["run", "--once-per", "24h", "--slot", "k", "x", "-c", COUNT]).status.code(),
        Some(0)
    );
    let again = place.run(["run", "--once-per", "24h", "--slot", "k", "x", "-c", COUNT]);
    assert!(is_done_already(&again) && runs(&place) == 1, "{again:?}");
}

#[test]
fn invalid_slots_and_periods_are_rejected() {
    let place = Place::new();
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
        let output = place.run([&["run"], flags, &["x", "-c", COUNT]].concat());
        assert_eq!(output.status.code(), Some(64), "{flags:?}: {output:?}");
    }
    let odd = std::os::unix::ffi::OsStrExt::from_bytes(b"a\xff");
    let words: [&std::ffi::OsStr; 7] = [
        "run".as_ref(),
        "--once-per".as_ref(),
        "1day".as_ref(),
        "--slot".as_ref(),
        odd,
        "x".as_ref(),
        "-ctrue".as_ref(),
    ];
    assert_eq!(place.run(words).status.code(), Some(64));
    assert!(runs(&place) == 0 && !place.path("locks.db").exists());
    let explain = place.run(["run", "--explain", "--once-per", "1day", "--retry-failed", "x", "--", "true"]);
    let line = " 00:00:00 (UTC); a failed run is retried\n";
    assert!(text(&explain.stdout).contains(line), "{explain:?}");
    let explain =
        place.run(["run", "--explain", "--json", "--once-per", "1day", "--slot", "k", "x", "--", "true"]);
    let json: Value = serde_json::from_slice(&explain.stdout).unwrap();
    assert_eq!(
        (&json["once_per_ms"], &json["slot"], &json["retry_failed"]),
        (&86_400_000.into(), &"k".into(), &false.into())
    );
}
