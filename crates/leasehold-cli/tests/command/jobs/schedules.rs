//! Scheduled jobs: time zones, records, and the recipes that are shipped.

use std::process::{Command, Stdio};

use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::wall_clock::WallClock;
use rustix::process::Signal;

use crate::common::{Running, TestEnv, text};
use crate::manual::book::read;

/// Microseconds from now to a moment in UTC.
fn offset_to(moment: &str) -> i64 {
    let now = i64::try_from(leasehold::clock::wall().as_micros()).unwrap();
    format!("{moment}Z").parse::<jiff::Timestamp>().unwrap().as_microsecond() - now
}

#[test]
fn no_night_is_skipped_or_repeated_when_daylight_saving_begins() {
    let env = TestEnv::new();
    let clock = WallClock::new(env.dir.path());
    for (moment, flags, runs) in [
        // 01:15 in Berlin: the second night falls on the same UTC day as the first.
        ("2026-03-29T00:15", &[][..], true),
        ("2026-03-29T21:50", &["--time-zone", "Europe/Berlin"], false),
        ("2026-03-29T23:15", &[], false),
        ("2026-03-29T23:16", &["--time-zone", "europe/berlin"], true),
        ("2026-03-30T08:00", &["--time-zone", "local"], false),
        ("2026-03-30T09:58", &["--time-zone", "local", "--period-start", "12:00"], false),
        ("2026-03-30T10:00", &["--time-zone", "local", "--period-start", "12:00"], true),
    ] {
        clock.set_offset(offset_to(moment));
        let mut command =
            env.leasehold([&["run", "--quiet", "--once-per", "1day"], flags, &["x", "--", "echo"]].concat());
        clock.apply_to(command.env("TZ", "Europe/Berlin"));
        let output = command.output().unwrap();
        assert_eq!(
            (output.status.code(), !output.stdout.is_empty(), text(&output.stderr)),
            (Some(0), runs, ""),
            "{moment}"
        );
    }
    assert!(
        env.expect("$L run --once-per 1day --time-zone Berlin x -- true", 64, "").contains("Europe/Berlin")
    );
}

#[test]
#[ignore = "needs redis"]
fn record_of_the_early_0_1_0_is_honoured_listed_and_cleared() {
    let server = RedisServer::builder().own_clock().start();
    server.set_clock_offset(offset_to("2026-12-25T02:00"));
    let env = TestEnv::with_store(format!("{}?prefix=[a]*", server.url()));
    // As the early 0.1.0 wrote it, for a run that failed in the morning of the 25th in Tokyo.
    let value = r#"lh1:3a77c3d0e19e7209e31b9bb38155307b:1798152928518374:{"host":"vm","pid":9438,"meta":{"code":"3","ended-ms":"1798152928518","slot":"20811","started-ms":"1798152928509","token":"1798152928509657"}}"#;
    server.command(&["SET", "[a]*leasehold:note:26:once:period:86400000:20811:x", value, "EX", "100000"]);
    let job = "$L run -q --once-per 1day --time-zone Asia/Tokyo x -- echo ran";
    let failed = "leasehold: x already ran today (Asia/Tokyo) on vm and failed (exit 3); --retry-failed runs it again\n";
    assert_eq!(env.expect(job, 3, ""), failed);
    env.expect("$L run --once-per 1h --slot k x -- true; $L run --once-per 1h xy -- true", 0, "");
    let list = "$L jobs records | awk 'NR > 1 { print $1, $2, $NF }'";
    env.expect(list, 0, "x 1day 3\nx slot 0\nxy 1h 0\n");
    env.exits(0, ["jobs", "clear", "x", "--slot", "k"]);
    env.expect(list, 0, "x 1day 3\nxy 1h 0\n");
    assert!(text(&env.run(["jobs", "clear", "x"]).stdout).starts_with("cleared 1 record of x"));
    env.expect(list, 0, "xy 1h 0\n");
    env.expect(job, 0, "ran\n");
}

/// The nightly job of a recipe, with its options, for the lock `x` and another command.
fn nightly(env: &TestEnv, file: &str, script: &str) -> Command {
    let recipe = read(file).replace("\"15 1 * * *\"", "\"'15 1 * * *'\"").replace("\", \"", " ");
    let line =
        recipe.lines().find(|line| line.contains("leasehold run") && line.contains("report -- ")).unwrap();
    // Every other part is in quotes.
    let parts = line.split('\'').enumerate();
    let words =
        parts.flat_map(|(at, part)| if at % 2 == 1 { vec![part] } else { part.split_whitespace().collect() });
    let words = words.skip_while(|word| *word != "run").take_while(|word| !word.ends_with("report"));
    let mut command = env.leasehold(words.chain(["x", "-c", script]));
    command.env("TZ", "UTC").env("LEASEHOLD_TTL", "3s").stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

#[test]
#[ignore = "needs redis"]
fn in_every_recipe_one_host_takes_over_from_a_dead_one() {
    let server = RedisServer::builder().own_clock().start();
    server.set_clock_offset(offset_to("2026-06-01T03:00"));
    let env = TestEnv::with_store(server.url());
    for file in [
        "packaging/crontab",
        "packaging/leasehold-report.service",
        "docs/reference/stores/redis-helm.md",
        "docs/guides/cron.md",
    ] {
        for signal in [Signal::KILL, Signal::TERM] {
            server.command(&["FLUSHALL"]);
            let working = Running::start(nightly(&env, file, "echo; exec sleep 100"));
            let others = [(); 2].map(|()| nightly(&env, file, "echo made").spawn().unwrap());
            env.await_waiters(2);
            working.signal(signal);
            working.finish();
            let outputs = others.map(|other| other.wait_with_output().unwrap());
            assert!(outputs.iter().all(|output| output.status.success()), "{file}: {outputs:?}");
            assert_eq!(outputs.map(|output| output.stdout).concat(), b"made\n", "{file}");
        }
    }
}

#[test]
#[ignore = "needs redis"]
fn quorum_remembers_a_run_when_one_node_missed_it_and_another_is_down() {
    let mut servers = [(); 3].map(|()| RedisServer::start());
    let env = TestEnv::with_store(format!(
        "quorum:?{}",
        servers.each_ref().map(|server| format!("node={}", server.url())).join("&")
    ));
    let job = "$L run --once-per 1h --slot k x -- echo ran";
    servers[2].kill9();
    env.expect(job, 0, "ran\n");
    servers[2].restart();
    servers[0].kill9();
    env.expect(job, 0, "");
    env.expect("$L jobs records --json | wc -l", 0, "1\n");
}

#[test]
#[ignore = "needs redis"]
fn months_follow_the_calendar_without_a_zone_and_earlier_records_count() {
    let server = RedisServer::builder().own_clock().start();
    let env = TestEnv::with_store(server.url());
    // As 0.1.0 wrote it on 1 February, in the 30.44 days that end on the 2nd.
    let started = "2027-02-01T03:00Z".parse::<jiff::Timestamp>().unwrap().as_millisecond();
    let kind = format!("once:period:2630016000:{}", started / 2_630_016_000);
    let record = format!(r#"{{"host":"vm","pid":9,"meta":{{"code":"0","started-ms":"{started}"}}}}"#);
    let value = format!("lh1:3a77c3d0e19e7209e31b9bb38155307b:{started}000:{record}");
    server.command(&["SET", &format!("leasehold:note:{}:{kind}:old", kind.len()), &value]);
    // Each run has a day of its own, or the server's clock would go back a little.
    for (day, name, printed) in [
        ("02-03", "x", "ran\n"),
        ("02-27", "x", ""),
        ("02-28", "old", ""),
        ("03-01", "old", "ran\n"),
        ("03-03", "x", "ran\n"),
        ("03-31", "x", ""),
    ] {
        server.set_clock_offset(offset_to(&format!("2027-{day}T03:00")));
        env.expect(&format!("$L run --once-per 1month {name} -- echo ran # {day}"), 0, printed);
    }
}
