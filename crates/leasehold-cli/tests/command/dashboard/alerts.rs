//! The alerts for jobs, on the metrics of real runs.

use std::collections::BTreeMap;
use std::fs;

use leasehold::clock;
use leasehold_chaos::servers::RedisServer;
use serde_json::json;

use super::Dashboard;
use crate::common::TestEnv;
use crate::jobs::answers::Calendar;
use crate::manual::book::read;
use crate::monitoring::metrics::{promtool, run_promtool};

const RULES: &str = "packaging/prometheus/leasehold-jobs.rules.yml";

#[track_caller]
fn assert_firing(scrapes: &[(&str, usize)], expected: &[&str]) {
    assert_rules_fire(RULES, scrapes, expected);
}

/// Prometheus scrapes each text for the given minutes. Exactly these alerts must then fire, each with its lock.
#[track_caller]
pub(crate) fn assert_rules_fire(rules: &str, scrapes: &[(&str, usize)], expected: &[&str]) {
    let minutes: Vec<_> = scrapes.iter().flat_map(|&(text, minutes)| [text].repeat(minutes)).collect();
    let mut series = BTreeMap::new();
    for (minute, text) in minutes.iter().enumerate() {
        for (name, value) in
            text.lines().filter(|it| !it.starts_with('#')).filter_map(|it| it.rsplit_once("} "))
        {
            series.entry(name).or_insert_with(|| vec!["stale"; minutes.len()])[minute] = value;
        }
    }
    let series = series.iter().map(|(name, values)| {
        json!({ "series": format!(r#"{name},job="a",instance="b"}}"#), "values": values.join(" ") })
    });
    let samples = expected.iter().map(|alert| {
        json!({ "labels": format!(r#"{{alertname="Leasehold{}"}}"#, alert.replace(' ', r#"",lock=""#)), "value": 1 })
    });
    let query = json!({
        "expr": r#"count by (alertname, lock) (ALERTS{alertstate="firing"})"#,
        "eval_time": format!("{}m", minutes.len() - 1),
        "exp_samples": samples.collect::<Vec<_>>(),
    });
    let test =
        json!({ "interval": "1m", "input_series": series.collect::<Vec<_>>(), "promql_expr_test": [query] });
    let env = TestEnv::new();
    fs::write(env.path("rules"), read(rules)).unwrap();
    fs::write(env.path("test"), json!({ "rule_files": ["rules"], "tests": [test] }).to_string()).unwrap();
    run_promtool(promtool(&["test", "rules", env.path("test").to_str().unwrap()]), "");
}

#[test]
#[ignore = "needs redis, promtool"]
fn each_job_is_judged_by_its_own_schedule() {
    let server = RedisServer::builder().own_clock().start();
    // Minutes after a Thursday's midnight.
    let set_clock = |minutes: i64| {
        let now = i64::try_from(clock::wall().as_micros()).unwrap();
        server.set_clock_offset((42_000 * 1440 + minutes) * 60_000_000 - now);
    };
    let env = TestEnv::with_store(server.url());
    set_clock(1);
    for (line, job, code) in [
        ("0 0 * * *", "daily -- true", 0),
        ("0 0 * * thu", "weekly -- true", 0),
        ("0 0 * * thu", "--retry-failed retried -- false", 1),
        ("0 0 * * thu", "--retry-failed retried -- true", 0),
        ("0 0 * * thu", "missing -- no-such-program", 127),
        ("*/5 * * * *", "often -- true", 0),
    ] {
        env.expect(&format!("$L run --time-zone UTC --cron '{line}' {job}"), code, "");
    }
    set_clock(7);
    let dashboard = Dashboard::start(&env);
    let soon = dashboard.awaits("/metrics", &[r#""often",state="overdue""#]);
    assert_firing(&[(&soon, 3)], &["JobFailed missing", "JobOverdue often"]);

    set_clock(27 * 60);
    let daemon = env.start(&["--campaign"], "echo up; exec sleep 300");
    env.exits(0, ["jobs", "pause", "missing", "--for", "1h"]);
    let later = dashboard.awaits("/metrics", &[r#""missing",state="paused""#, r#"locks{store="redis"} 1"#]);
    assert_firing(&[(&later, 27 * 60)], &["JobOverdue daily", "JobOverdue often"]);
    daemon.terminate();
}

#[test]
#[ignore = "needs redis, promtool"]
fn call_off_schedule_alerts() {
    let calendar = Calendar::new();
    for minute in [1, 30] {
        calendar.go_to(minute);
        calendar.env.expect("$L run --cron @hourly --time-zone UTC x -- true", 0, "");
    }
    let metrics = Dashboard::start(&calendar.env).awaits("/metrics", &[r#""x",state="ok""#]);
    assert_firing(&[(&metrics, 3)], &["JobOffSchedule x"]);
}

#[test]
#[ignore = "needs promtool"]
fn killed_background_work_alerts_as_a_failure_until_a_run_leaves_none() {
    let env = TestEnv::new();
    let dashboard = Dashboard::start(&env);
    let scrape =
        |value| dashboard.awaits("/metrics", &[&format!(r#"killed{{store="sqlite",lock="x"}} {value}"#)]);
    env.expect("$L run --record x -c 'sleep 120 &'", 121, "");
    let killed = scrape(1);
    assert_firing(&[(&killed, 3)], &["JobFailed x"]);
    env.expect("$L run --record --wait-for-children x -c 'true &'", 0, "");
    assert_firing(&[(&killed, 3), (&scrape(0), 1)], &[]);
}

#[test]
#[ignore = "needs promtool"]
fn failure_alerts_through_the_next_attempt_until_a_success() {
    let env = TestEnv::new();
    let dashboard = Dashboard::start(&env);
    let scrape = |state: &str| dashboard.awaits("/metrics", &[&format!(r#""x",state="{state}""#)]);
    env.expect("$L run --record x -- false", 1, "");
    let failed = scrape("failed");
    let mut attempt = env.launch_with_stdin(["run", "--record", "x", "-c", "echo up; cat"]);
    let running = scrape("running");
    drop(attempt.child.stdin.take());
    attempt.exits(0);
    assert_firing(&[(&failed, 1), (&running, 3)], &["JobFailed x"]);
    assert_firing(&[(&failed, 5), (&scrape("ok"), 1)], &[]);
}

#[test]
#[ignore = "needs redis, promtool"]
fn whatever_could_hide_trouble_is_an_alert() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    env.expect(
        r#"for name in x 'a"\xff' $'a"\xff' $'é\n\\'; do $L run --record "$name" -- true; done"#,
        0,
        "",
    );
    let dashboard = Dashboard::start(&env);
    let well = dashboard.awaits("/metrics", &[r#"jobs{store="redis"} 4"#, "lock_hex=\"6122ff\""]);
    run_promtool(promtool(&["check", "metrics"]), &well);
    assert_firing(&[(&well, 10)], &[]);
    assert_firing(&[(&well, 1), ("", 7)], &["DashboardDown"]);
    assert_firing(&[("", 7)], &["DashboardDown"]);

    let key = server.cli(&["KEYS", "leasehold:note:*history*:x"]);
    server.command(&["SET", key.trim(), "nonsense"]);
    let damaged = dashboard.awaits("/metrics", &[r#""x",state="damaged""#]);
    dashboard.awaits("/", &["<h1>1 job needs attention", "is damaged: "]);
    assert_firing(&[(&damaged, 3)], &["JobDamaged x", "JobsIncomplete"]);

    server.command(&["FLUSHALL"]);
    let empty = dashboard.awaits("/metrics", &[r#"jobs{store="redis"} 0"#]);
    assert_firing(&[(&well, 1), (&empty, 3)], &["JobsVanished"]);

    server.command(&["CONFIG", "SET", "maxmemory", "64mb"]);
    server.command(&["CONFIG", "SET", "maxmemory-policy", "allkeys-lru"]);
    dashboard.awaits("/", &["<h1>Jobs may be missing"]);
    assert_firing(&[(&dashboard.get("/metrics"), 3)], &["JobsIncomplete"]);

    server.stop();
    let down = dashboard.awaits("/metrics", &[r#"up{store="redis"} 0"#]);
    assert_firing(&[(&well, 5), (&down, 1), (&well, 2)], &[]);
    assert_firing(&[(&well, 1), (&down, 3)], &["StoreUnreadable"]);
    for gap in [&*down, ""] {
        assert_firing(&[(&*well, 1), (gap, 1)].repeat(4), &["DashboardFlaps"]);
    }
}

#[test]
#[ignore = "needs redis, promtool"]
fn alerts_of_jobs_outlast_an_outage_but_not_a_recovery() {
    let mut calendar = Calendar::new();
    let env = &calendar.env;
    let dashboard = Dashboard::start(env);
    let run = |job: &str, code| env.expect(&format!("$L run {job}"), code, "");
    calendar.go_to(1);
    run("--record failed -- false", 1);
    run("--record --kill-leftovers killed -c 'sleep 120 &'", 0);
    run("--record damaged -- true", 0);
    run("--time-zone UTC --cron '*/5 * * * *' late -- true", 0);
    run("--time-zone UTC --cron @hourly off -- true", 0);
    calendar.go_to(30);
    run("--time-zone UTC --cron @hourly off -- true", 0);
    let key = calendar.server.cli(&["KEYS", "leasehold:note:*history*:damaged"]);
    calendar.server.command(&["SET", key.trim(), "nonsense"]);
    let bad = dashboard.awaits("/metrics", &[r#"state="damaged""#, r#""late",state="overdue""#]);
    run("--record failed -- true", 0);
    env.exits(0, ["jobs", "forget", "late"]);
    let better = dashboard.awaits("/metrics", &[r#""failed",state="ok""#, r#"jobs{store="redis"} 4"#]);
    calendar.server.command(&["FLUSHALL"]);
    let empty = dashboard.awaits("/metrics", &[r#"jobs{store="redis"} 0"#]);
    calendar.server.stop();
    let down = dashboard.awaits("/metrics", &[r#"up{store="redis"} 0"#]);

    let rest = ["JobOffSchedule off", "JobDamaged damaged", "JobsIncomplete"];
    let all = [&rest[..], &["JobFailed failed", "JobOverdue late"]].concat();
    // A read fails, or a scrape does.
    for gap in [&*down, ""] {
        assert_firing(&[(&bad, 3), (gap, 2)], &all);
        assert_firing(&[(&bad, 3), (gap, 2), (&bad, 1)], &all);
        assert_firing(&[(&bad, 3), (gap, 2), (&better, 1)], &rest);
        // An outage neither brings back an alert that has ended, nor starts one.
        assert_firing(&[(&bad, 3), (&better, 1), (gap, 2)], &rest);
        assert_firing(&[(&bad, 1), (gap, 2)], &[]);
        assert_firing(&[(&bad, 1), (&empty, 3), (gap, 2)], &["JobsVanished"]);
    }
    // After a restart of Prometheus, the old series stay visible for a while beside the failed read.
    let lingering = bad.replace(r#"up{store="redis"} 1"#, r#"up{store="redis"} 0"#);
    assert_firing(&[(&bad, 3), (&lingering, 3)], &[&all[..], &["StoreUnreadable"]].concat());
    assert_firing(&[(&bad, 3), (&down, 50)], &[&all[..], &["StoreUnreadable"]].concat());
    assert_firing(&[(&bad, 3), (&down, 62)], &["StoreUnreadable"]);
    assert_firing(&[(&bad, 3), ("", 62)], &["DashboardDown"]);
}

#[test]
#[ignore = "needs promtool"]
fn configuration_of_the_manual_is_valid() {
    let (env, page) = (TestEnv::new(), read("docs/reference/dashboard.md"));
    fs::write(env.path("leasehold-jobs.rules.yml"), read(RULES)).unwrap();
    fs::write(env.path("config"), page.split("```yaml").nth(1).unwrap().split("```").next().unwrap())
        .unwrap();
    let report = run_promtool(promtool(&["check", "config", env.path("config").to_str().unwrap()]), "");
    assert!(report.contains("9 rules found"), "{report}");
}

#[test]
fn manual_has_every_metric_and_alert() {
    let (env, rules, page) = (TestEnv::new(), read(RULES), read("docs/reference/dashboard.md"));
    let metrics = Dashboard::start(&env).awaits("/metrics", &["leasehold_job_state"]);
    let metrics = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" gauge"));
    let mut names: Vec<_> =
        metrics.chain(rules.lines().filter_map(|it| it.trim().strip_prefix("- alert: "))).collect();
    let mut rows: Vec<_> =
        page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next()).collect();
    names.sort_unstable();
    rows.sort_unstable();
    assert_eq!(names, rows);
}
