//! What must not make a scheduled job run twice, or not at all.

use std::time::Duration;

use leasehold::blocking::block_on;
use leasehold::clock;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use super::history::states;
use crate::common::{TestEnv, expect_line, json_lines, read_until, text};
use crate::manual::book::read;

const DAILY: &str = "$L run -q --once-per 1day x -- echo ran";

/// Sets the server's clock to this many seconds after a midnight in the future.
fn set_clock(server: &RedisServer, seconds: i64) {
    let now = i64::try_from(clock::wall().as_micros()).unwrap();
    server.set_clock_offset((40_000 * 86_400 + seconds) * 1_000_000 - now);
}

#[test]
#[ignore = "needs redis"]
fn early_tick_waits_for_its_period_and_runs() {
    let server = RedisServer::builder().own_clock().start();
    let env = TestEnv::with_store(server.url());
    for seconds in [1, 86_398] {
        set_clock(&server, seconds);
        env.expect(DAILY, 0, "ran\n");
        env.expect(DAILY, 0, "");
    }
    let records = json_lines(&env.run(["jobs", "records", "--json"]).stdout);
    assert_eq!(records[1]["started_unix_ms"].as_u64().unwrap() / 86_400_000, 40_001);
}

#[test]
#[ignore = "needs redis"]
fn calls_within_the_window_are_one_tick_across_midnight() {
    let server = RedisServer::builder().own_clock().start();
    let env = TestEnv::with_store(server.url());
    let job = |window: &str| format!("$L run --once-per 1day --tick-window {window} x -- echo ran");
    set_clock(&server, -600);
    env.expect(&job("1h"), 0, "ran\n");
    set_clock(&server, 600);
    assert!(env.expect(&job("1h"), 0, "").contains("x already ran at "));
    env.expect(&job("0"), 0, "ran\n");
    assert!(env.expect(&job("7h"), 64, "").contains("a quarter of the period"));
}

#[test]
#[ignore = "needs redis"]
fn hold_finds_the_period_as_run_does() {
    let server = RedisServer::builder().own_clock().start();
    server.command(&["CONFIG", "SET", "maxmemory", "64mb"]);
    server.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    let env = TestEnv::with_store(server.url());
    // The periods begin at 18:00 UTC.
    let flags =
        "--once-per 1day --time-zone Asia/Tokyo --period-start 03:00 --tick-window 1h --allow-eviction";
    let hold = ["hold", "x", "--stdin"].into_iter().chain(flags.split(' '));
    set_clock(&server, 18 * 3600 - 600);
    env.expect(&format!("$L run {flags} x -- echo ran"), 0, "ran\n");

    set_clock(&server, 18 * 3600 + 600);
    let (input, _open) = std::io::pipe().unwrap();
    let skipped = env.leasehold(hold.clone()).stdin(input).output().unwrap();
    assert_eq!((skipped.status.code(), text(&skipped.stdout)), (Some(0), ""));
    assert!(!text(&skipped.stderr).contains("evict"), "{skipped:?}");

    set_clock(&server, 20 * 3600);
    crate::locking::hold::close_with(env.launch_with_stdin(hold), "3").exits(3);
}

#[test]
#[ignore = "needs redis"]
fn look_up_outlasts_a_reset_and_with_a_wait_an_outage() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let env = TestEnv::with_store(proxy.url());
    let cut = proxy.inject(Fault::CutBeforeRequest, |command| command.contains("once:"));
    env.expect(DAILY, 0, "ran\n");
    assert!(cut.happened());

    let held = proxy.inject(Fault::HoldRequest, |command| command.contains("once:"));
    let mut waiting =
        env.spawn(["run", "-w", "2m", "--ttl", "3s", "--once-per", "1day", "y", "-c", "echo ran"]);
    held.wait();
    proxy.refuse(true);
    proxy.cut_all();
    read_until(&mut waiting, "cannot check whether");
    proxy.refuse(false);
    let output = waiting.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), "ran\n"));
}

#[test]
#[ignore = "needs redis"]
fn skip_takes_one_request_for_notes_and_a_run_nine() {
    let server = RedisServer::builder().own_clock().start();
    let proxy = Proxy::start(server.port());
    let env = TestEnv::with_store(proxy.url());
    let requests = [(0, "ran\n"), (24, "ran\n"), (48, "ran\n"), (49, "")].map(|(hours, printed)| {
        set_clock(&server, (hours + 1) * 3600);
        proxy.forget();
        env.expect(DAILY, 0, printed);
        proxy.count(|command| command.contains("leasehold:note:") && command.contains(":once"))
    });
    // The first two also load the scripts.
    assert_eq!(requests[2..], [9, 1]);
}

#[test]
#[ignore = "needs redis"]
fn what_a_server_can_evict_is_refused_until_that_is_accepted() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let calls = [
        "run NAME -- true",
        "run --once-per 1day NAME -- true",
        "run --once-per 1day --slot k NAME -- true",
        "acquire --ttl 1m NAME",
    ];
    for (limit, policy, codes) in [
        ("0", "allkeys-lru", [0, 0, 0, 0]),
        ("64mb", "noeviction", [0, 0, 0, 0]),
        ("64mb", "volatile-lru", [0, 0, 64, 64]),
        ("64mb", "allkeys-lru", [0, 64, 64, 64]),
    ] {
        server.command(&["CONFIG", "SET", "maxmemory", limit]);
        server.command(&["CONFIG", "SET", "maxmemory-policy", policy]);
        for (call, code) in calls.into_iter().zip(codes) {
            let name = format!("{limit}-{policy}");
            let errors = env.expect(&format!("$L {} >/dev/null", call.replace("NAME", &name)), code, "");
            let has_advice = errors.contains("--allow-eviction") && errors.contains("noeviction");
            assert!(if code == 0 { errors.is_empty() } else { has_advice }, "{name}, {call}: {errors}");
            if code != 0 {
                let accepted = call.replace("NAME", &format!("--allow-eviction -n {name}"));
                assert_eq!(env.expect(&format!("$L {accepted} >/dev/null"), 0, ""), "");
            }
        }
    }
    env.exits(0, ["acquire", "--ttl", "1m", "--allow-eviction", "held"]);
    env.exits(124, ["run", "-n", "held", "--", "true"]);
}

#[test]
#[ignore = "needs redis"]
fn unknown_eviction_policy_only_gets_a_warning() {
    let server = RedisServer::builder().user("app on >any ~* &* +@all -info -config").start();
    let env = TestEnv::with_store(format!("redis://app:any@127.0.0.1:{}?grace=off", server.port()));
    for call in ["run --once-per 1day --slot k x -- true", "acquire --ttl 1m x >/dev/null"] {
        assert!(env.expect(&format!("$L {call}"), 0, "").contains("does not report whether it evicts"));
    }
}

#[test]
#[ignore = "needs redis"]
fn records_move_with_a_ring_when_they_are_read_or_listed() {
    let servers = [(); 2].map(|()| RedisServer::start());
    let [old, new] = servers.each_ref().map(RedisServer::url);
    let [before, during, after] =
        [format!("node={old}"), format!("removing={old}&adding={new}"), format!("node={new}")]
            .map(|nodes| TestEnv::with_store(format!("ring:?{nodes}")));
    let job = |slot: &str| format!("$L run --once-per 30days --slot {slot} x -- echo ran");
    before.expect(&[job("read"), job("listed")].join(";"), 0, "ran\nran\n");
    during.expect(&job("read"), 0, "");
    after.expect(&job("read"), 0, "");
    during.exits(0, ["jobs", "records"]);
    after.expect(&job("listed"), 0, "");
    assert_eq!(states(&after, "x"), "succeeded succeeded");
    during.exits(0, ["jobs", "clear", "x"]);
    during.expect(&job("read"), 0, "ran\n");
}

#[test]
#[ignore = "needs redis"]
fn data_under_the_name_of_a_lock_gets_a_warning_and_is_not_printed() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    server.command(&["SET", "x", "private"]);
    for (flags, code) in [("-n --quiet-if-busy", 0), ("-n", 124), ("-q -w 1s", 124)] {
        let errors = env.expect(&format!("$L run {flags} x -- echo ran"), code, "");
        assert!(errors.matches("?prefix=").count() == 1 && !errors.contains("private"), "{errors}");
    }
    server.command(&["EXPIRE", "x", "1000"]);
    assert_eq!(env.expect("$L run -n --quiet-if-busy x -- echo ran", 0, ""), "");
}

#[test]
#[ignore = "needs redis"]
fn job_whose_last_run_started_far_in_the_future_is_overdue() {
    const HOUR: i64 = 3600;
    for schedule in ["--cron @hourly --time-zone UTC", "--once-per 1h", "--record --overdue-after 1h"] {
        let server = RedisServer::builder().own_clock().start();
        let env = TestEnv::with_store(server.url());
        let job = format!("$L run {schedule} x -- echo ran");
        set_clock(&server, 48 * HOUR);
        env.expect(&job, 0, "ran\n");
        env.exits(0, ["run", "--record", "never-due", "--", "true"]);
        set_clock(&server, 48 * HOUR - HOUR / 2);
        env.exits(0, ["jobs", "check"]);

        set_clock(&server, 46 * HOUR);
        let report = String::from_utf8(env.exits(1, ["jobs", "check"]).stdout).unwrap();
        assert!(report.contains("x is overdue") && report.contains("in the future"), "{report}");
        env.exits(0, ["jobs", "check", "never-due"]);
    }
}

#[test]
#[ignore = "needs redis"]
fn job_that_was_declared_far_in_the_future_is_overdue_until_it_runs() {
    const MONTH: i64 = 30 * 86_400;
    for schedule in ["--cron @hourly --time-zone UTC", "--once-per 1h"] {
        let server = RedisServer::builder().own_clock().start();
        let env = TestEnv::with_store(server.url());
        let declare = format!("jobs declare x {schedule}");
        for (clock, code) in [(MONTH, 0), (0, 1)] {
            set_clock(&server, clock);
            env.exits(0, declare.split(' '));
            let report = String::from_utf8(env.exits(code, ["jobs", "check"]).stdout).unwrap();
            assert_eq!(report.contains("a clock that was far ahead"), code == 1, "{report}");
        }
        env.expect(&format!("$L run {schedule} x -- echo ran"), 0, "ran\n");
        env.exits(0, ["jobs", "check"]);
    }
}

#[test]
fn capital_m_is_refused() {
    let env = TestEnv::new();
    for line in
        ["run --once-per 5M x -- echo ran", "hold --stdin --once-per 5M x", "jobs declare --once-per 5M x"]
    {
        assert!(env.expect(&format!("$L {line}"), 64, "").contains("min or months"), "{line}");
    }
    assert_eq!(env.expect("$L run -q --once-per 5months x -- echo ran", 0, "ran\n"), "");
}

#[test]
fn shipped_cron_unit_fails_to_start_with_a_broken_crontab() {
    let unit = read("packaging/leasehold-cron.service");
    let check = unit.lines().find_map(|line| line.strip_prefix("ExecStartPre=/usr/local/bin/leasehold "));
    let (env, check) = (TestEnv::new(), check.unwrap().replace("/etc/leasehold/", ""));
    for (minute, code) in [(59, 0), (60, 64)] {
        std::fs::write(env.path("crontab"), format!("# leasehold: x\n{minute} * * * * true\n")).unwrap();
        env.exits(code, check.split(' '));
    }
}

/// The options with which a shipped unit calls `run`.
fn flags_of(unit: &str) -> String {
    let unit = read(&format!("packaging/leasehold-{unit}.service"));
    let (_, line) = unit.split_once("ExecStart=/usr/local/bin/leasehold run ").unwrap();
    line.split_once(" -- ").unwrap().0.rsplit_once(' ').unwrap().0.into()
}

#[test]
#[ignore = "needs redis"]
fn catch_up_run_of_the_shipped_timer_does_not_replace_the_next() {
    let server = RedisServer::builder().own_clock().start();
    let env = TestEnv::with_store(server.url());
    for minutes in [20, 180] {
        set_clock(&server, minutes * 60);
        env.expect(&format!("TZ=UTC $L run {} x -- echo ran", flags_of("report")), 0, "ran\n");
    }
}

#[test]
fn shipped_service_lets_its_command_drain_but_a_loss_stops_everything() {
    // The child lasts until standard input is closed.
    let script = "exec 3<&0; trap 'echo draining >&2; wait $!; exit $?' TERM; \
                  sh -c 'echo $LEASEHOLD_TOKEN; exec cat' <&3 & wait";
    let env = TestEnv::new();
    let start =
        |flags: &str| env.launch_with_stdin(["run", "x", "-c", script].into_iter().chain(flags.split(' ')));
    for (flags, code) in [(flags_of("worker").as_str(), 0), ("--campaign", 143)] {
        let mut running = start(flags);
        running.signal(Signal::TERM);
        expect_line(&mut running.child, "draining");
        drop(running.child.stdin.take());
        running.exits(code);
        assert!(env.is_free());
    }
    let mut running = start("--signal-to command");
    let _open = running.child.stdin.take();
    env.break_now(&running.first_line, "test");
    running.exits(123);
}

const PERIOD: Duration = Duration::from_secs(8);

/// When one of three processes fires, within a tenth of a period of the tick's boundary.
///
/// Until a run has counted for the period after its boundary, only the window of a quarter of a period holds a
/// tick together, and a slow start can exceed it. So the first tick straddles its boundary closely, and the second
/// is late. From then on, a process may take more than half a period to start.
fn firing_time(boundary: Duration, tick: u32, process: u32) -> Duration {
    match tick {
        0 => (boundary + PERIOD / 40 * process).saturating_sub(PERIOD / 40),
        1 => boundary + PERIOD / 10,
        _ => (boundary + PERIOD.mul_f64(fastrand::f64() / 5.0)).saturating_sub(PERIOD / 10),
    }
}

/// Three processes fire around each boundary. `LEASEHOLD_TEST_TICKS` sets another number of ticks.
fn hundred_ticks(env: &TestEnv) {
    let ticks = std::env::var("LEASEHOLD_TEST_TICKS").map_or(100_u32, |text| text.parse().unwrap());
    env.expect("$L run x -- true", 0, "");
    let first = Duration::from_secs((clock::wall().as_secs() + 2).next_multiple_of(PERIOD.as_secs()));
    std::thread::scope(|scope| {
        for process in 0..3 {
            scope.spawn(move || {
                for tick in 0..ticks {
                    let due = firing_time(first + PERIOD * tick, tick, process);
                    block_on(clock::sleep(due.saturating_sub(clock::wall())));
                    env.exits(0, ["run", "--once-per", "8s", "x", "-c", &format!("echo {tick} >> runs")]);
                }
            });
        }
    });
    let runs = std::fs::read_to_string(env.path("runs")).unwrap();
    assert_eq!(
        runs.lines().map(|tick| tick.parse().unwrap()).collect::<Vec<u32>>(),
        (0..ticks).collect::<Vec<_>>()
    );
}

#[test]
#[ignore = "takes fourteen minutes: scripts/test long"]
fn hundred_ticks_run_once_each_on_redis_and_postgres() {
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    std::thread::scope(|scope| {
        for url in [redis.url(), postgres.url()] {
            scope.spawn(|| hundred_ticks(&TestEnv::with_store(url)));
        }
    });
}
