//! `--metrics-listen` and `--metrics-file`. Also checks the docs, dashboard and alerts against the code.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead as _, Read as _, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use leasehold::observe::{self, METRICS};
use serde_json::Value;

use crate::common::{LEASEHOLD, TestEnv, eventually, text};
use crate::dashboard::Dashboard;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

pub(crate) fn promtool(arguments: &[&str]) -> Command {
    let fetched = root().join("target/test-tools/servers/promtool");
    let mut command = Command::new(if fetched.exists() { fetched } else { "promtool".into() });
    command.args(arguments);
    command
}

/// Runs promtool with `input`, asserts success, and returns its output.
pub(crate) fn run_promtool(mut command: Command, input: &str) -> String {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect(
        "promtool is missing: run scripts/install-test-tools, or install Debian's prometheus package",
    );
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{} {}", text(&output.stdout), text(&output.stderr));
    [text(&output.stdout), text(&output.stderr)].concat()
}

/// The HTTP response from the port, or an empty string if it is closed.
pub(super) fn scrape(port: u16) -> String {
    let Ok(mut stream) = TcpStream::connect(("127.0.0.1", port)) else { return String::new() };
    stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let mut reply = String::new();
    let _ = stream.read_to_string(&mut reply);
    reply
}

/// The value of the series `line` in the exposition format.
fn value(metrics: &str, line: &str) -> Option<f64> {
    let found = metrics.lines().find_map(|it| it.strip_prefix(line))?;
    found.trim().parse().ok()
}

const GRANTED: &str = r#"leasehold_acquisitions_total{store="sqlite",lock="x",result="granted"}"#;

#[test]
fn run_can_be_scraped_and_tolerates_a_port_in_use() {
    let env = TestEnv::new();
    let port = leasehold_chaos::servers::free_port();
    let flags = ["--metrics-listen", &port.to_string(), "--ttl", "10s"];
    let running = env.start(&flags, "echo ready; exec sleep 1000");
    let renewed = r#"leasehold_renewals_total{store="sqlite",lock="x",result="renewed"}"#;
    eventually("the lock is renewed", || value(&scrape(port), renewed).is_some_and(|count| count >= 1.0));
    let metrics = scrape(port);
    assert!(metrics.starts_with("HTTP/1.1 200 "), "{metrics}");
    assert_eq!(value(&metrics, r#"leasehold_held{store="sqlite",lock="x"}"#), Some(1.0), "{metrics}");
    assert_eq!(value(&metrics, GRANTED), Some(1.0), "{metrics}");
    assert!(metrics.contains("leasehold_renewal_margin_seconds_bucket{"), "{metrics}");
    assert_eq!(
        value(&metrics, r#"leasehold_lost_total{store="sqlite",lock="x",reason="expired"}"#),
        Some(0.0)
    );
    // A second run warns that the port is in use and continues.
    let other = env.run(["run", "--metrics-listen", &port.to_string(), "y", "--", "echo", "ran"]);
    assert_eq!((other.status.code(), text(&other.stdout)), (Some(0), "ran\n"));
    assert!(text(&other.stderr).contains("metrics are not served: 127.0.0.1:"), "{other:?}");
    assert_eq!(running.terminate().0, Some(143));
    assert_eq!(scrape(port), "");
}

#[test]
fn standby_passes_the_probe_of_the_example_deployment() {
    let manifest = fs::read_to_string(root().join("packaging/kubernetes/deployment.yaml")).unwrap();
    let field = |name: &str| manifest.lines().find_map(|line| line.trim().strip_prefix(name)).expect(name);
    let probe = field("readinessProbe: { httpGet: { path: /metrics, port: ");
    assert!(!probe.starts_with("9464"), "the program may need the port of OpenTelemetry's exporter");
    // The kubelet connects to the pod's address.
    let address = format!("0.0.0.0:{}", probe.trim_end_matches([' ', '}']));
    let mut words: Vec<String> = serde_json::from_str(field("command: ")).unwrap();
    let port = leasehold_chaos::servers::free_port();
    *words.iter_mut().find(|word| **word == address).expect("the probe's port is served") = port.to_string();
    *words.last_mut().unwrap() = "true".into();

    let env = TestEnv::new();
    let leader = env.hold(&["billing"]);
    let mut standby = env.spawn(&words[1..]);
    eventually("the standby waits", || env.show_lock("billing")["waiters"] == 1);
    assert!(scrape(port).starts_with("HTTP/1.1 200 "));
    leader.terminate();
    assert!(standby.wait().unwrap().success());
}

#[test]
#[ignore = "needs promtool"]
fn run_replaces_the_metrics_file() {
    let env = TestEnv::new();
    let file = env.path("jobs.prom");
    fs::write(&file, "of the last run").unwrap();
    let path = file.to_str().unwrap();
    // The file is also written at the start, so a killed run does not leave the previous run's result.
    let script = "cp jobs.prom during; stat -c %a jobs.prom; exit 7";
    let mut shell = Command::new("sh");
    shell.args(["-c", r#"umask 077; exec "$@""#, "sh", LEASEHOLD]).current_dir(env.dir.path());
    shell.args(["run", "--metrics-file", path, "x", "-c", script]).stdin(Stdio::null());
    let output =
        shell.env("LEASEHOLD_STORE", env.url()).env("LEASEHOLD_CONFIG", "/dev/null").output().unwrap();
    // The collector can read the file despite the strict umask.
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(7), "644\n"), "{output:?}");
    let during = fs::read_to_string(env.path("during")).unwrap();
    assert!(during.contains("leasehold_run_started_timestamp_seconds{"), "{during}");
    assert!(!during.contains("leasehold_run_exit_code{") && !during.contains("of the last run"), "{during}");
    let metrics = fs::read_to_string(&file).unwrap();
    for (line, expected) in [
        (GRANTED, 1.0),
        (r#"leasehold_held{store="sqlite",lock="x"}"#, 0.0),
        (r#"leasehold_releases_total{store="sqlite",lock="x",result="released"}"#, 1.0),
        (r#"leasehold_hold_seconds_count{store="sqlite",lock="x"}"#, 1.0),
        (r#"leasehold_run_exit_code{command="run",lock="x"}"#, 7.0),
    ] {
        assert_eq!(value(&metrics, line), Some(expected), "{line}: {metrics}");
    }
    let time = |name: &str| value(&metrics, &format!(r#"{name}{{command="run",lock="x"}}"#)).unwrap();
    let (started, ended) =
        (time("leasehold_run_started_timestamp_seconds"), time("leasehold_run_ended_timestamp_seconds"));
    assert!(1_700_000_000.0 < started && started <= ended, "{started} {ended}");
    run_promtool(promtool(&["check", "metrics"]), &metrics);
    // The variable works too, and a run that finds the lock busy also writes the file.
    let held = env.start(&[], "echo ready; exec sleep 1000");
    let mut busy = env.leasehold(["run", "-n", "x", "--", "true"]);
    let busy = busy.env("LEASEHOLD_METRICS_FILE", path).output().unwrap();
    assert_eq!(busy.status.code(), Some(124), "{busy:?}");
    let metrics = fs::read_to_string(&file).unwrap();
    assert_eq!(value(&metrics, r#"leasehold_run_exit_code{command="run",lock="x"}"#), Some(124.0));
    let refused = r#"leasehold_acquisitions_total{store="sqlite",lock="x",result="busy"}"#;
    assert_eq!(value(&metrics, refused), Some(1.0), "{metrics}");
    // A write error is reported but does not change the exit code.
    let output = env.exits(3, ["run", "--metrics-file", "no/such/x.prom", "y", "-c", "exit 3"]);
    assert!(text(&output.stderr).contains("metrics could not be written to no/such/x.prom"), "{output:?}");
    let beside: Vec<_> = fs::read_dir(env.dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.contains("prom"))
        .collect();
    assert_eq!(beside, ["jobs.prom"]);
    for invalid in ["0", "localhost:80", ":80"] {
        env.exits(64, ["run", "--metrics-listen", invalid, "x", "--", "true"]);
    }
    held.terminate();
}

#[test]
fn metrics_file_does_not_replace_a_pipe_or_symlink() {
    let env = TestEnv::new();
    let made = Command::new("mkfifo").arg(env.path("pipe")).status().unwrap();
    assert!(made.success());
    fs::write(env.path("target"), "mine").unwrap();
    std::os::unix::fs::symlink("target", env.path("link")).unwrap();
    std::os::unix::fs::symlink("/dev/null", env.path("null")).unwrap();
    for file in ["pipe", "link", "null"] {
        let before = fs::symlink_metadata(env.path(file)).unwrap().file_type();
        let output = env.exits(3, ["run", "--metrics-file", file, "x", "-c", "exit 3"]);
        let expected = format!("metrics could not be written to {file}: not a regular file");
        assert!(text(&output.stderr).contains(&expected), "{output:?}");
        assert_eq!(fs::symlink_metadata(env.path(file)).unwrap().file_type(), before, "{file}");
    }
    assert_eq!(fs::read_to_string(env.path("target")).unwrap(), "mine");
}

#[test]
fn idle_connections_are_limited_and_time_out() {
    let env = TestEnv::new();
    let port = leasehold_chaos::servers::free_port();
    let flags = ["--metrics-listen", &port.to_string(), "--status-fd", "1"];
    let mut running = env.start(&flags, "exec sleep 1000");
    // After `started`, the runner has closed its copy of the guardian's socket.
    while !running.first_line.contains("started") {
        assert!(running.stdout.read_line(&mut running.first_line).unwrap() > 0, "{}", running.first_line);
    }
    let process = running.pid();
    let sockets = || {
        let files = fs::read_dir(format!("/proc/{process}/fd")).unwrap();
        let is_socket = |target: PathBuf| target.to_string_lossy().starts_with("socket:");
        files
            .filter(|file| file.as_ref().is_ok_and(|it| fs::read_link(it.path()).is_ok_and(is_socket)))
            .count()
    };
    // Count before the first scrape, whose socket may be closed late.
    let before = sockets();
    eventually("metrics are served", || scrape(port).contains("leasehold_held"));
    let idle: Vec<_> = (0..40).map(|_| TcpStream::connect(("127.0.0.1", port)).unwrap()).collect();
    eventually("some are accepted", || sockets() >= before + 16);
    // Queued connections are accepted as earlier ones time out, so the server eventually closes all.
    for mut stream in idle {
        stream.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
        let now = sockets();
        assert!(now <= before + 16, "{now} after {before}");
        assert_eq!(stream.read(&mut [0]).unwrap(), 0);
    }
    assert!(scrape(port).contains("leasehold_held"));
    running.terminate();
}

#[test]
fn long_names_get_consistent_and_distinct_labels() {
    let env = TestEnv::new();
    let (one, two) = ("n".repeat(200), "n".repeat(201));
    let holding = env.launch(["hold", "--metrics-file", "l.prom", &one, &two]);
    holding.terminate();
    let metrics = fs::read_to_string(env.path("l.prom")).unwrap();
    for name in [&one, &two] {
        let label = observe::lock_label(name);
        let code = format!(r#"leasehold_run_exit_code{{command="hold",lock="{label}"}}"#);
        assert_eq!(value(&metrics, &code), Some(0.0), "{metrics}");
        let held = format!(r#"leasehold_hold_seconds_count{{store="sqlite",lock="{label}"}}"#);
        assert_eq!(value(&metrics, &held), Some(1.0), "{metrics}");
    }
}

#[test]
#[ignore = "needs promtool"]
fn hold_serves_and_writes_metrics() {
    let env = TestEnv::new();
    let port = leasehold_chaos::servers::free_port().to_string();
    let mut command =
        env.leasehold(["hold", "--metrics-listen", &port, "--metrics-file", "h.prom", "x", "y\n"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let error = "with several locks";
    assert!(text(&command.output().unwrap().stderr).contains(error), "a line break in one of several names");
    let holding = env.launch(["hold", "--metrics-listen", &port, "--metrics-file", "h.prom", "a\u{1b}\"b"]);
    let port = port.parse().unwrap();
    let held = r#"leasehold_held{store="sqlite",lock="a\\u{1b}\"b"}"#;
    eventually("the lock is held", || value(&scrape(port), held) == Some(1.0));
    assert_eq!(holding.terminate().0, Some(0));
    let metrics = fs::read_to_string(env.path("h.prom")).unwrap();
    let code = r#"leasehold_run_exit_code{command="hold",lock="a\\u{1b}\"b"}"#;
    assert_eq!(value(&metrics, code), Some(0.0), "{metrics}");
    run_promtool(promtool(&["check", "metrics"]), &metrics);
}

#[test]
fn explain_shows_where_metrics_go() {
    let env = TestEnv::new();
    let arguments = ["run", "--explain", "--metrics-listen", "0.0.0.0:9464", "--metrics-file", "a\u{7}.prom"];
    let output = env.run([&arguments[..], &["x", "--", "true"]].concat());
    let message = text(&output.stdout);
    for part in ["at http://0.0.0.0:9464/metrics during the run", "to a\\u{7}.prom at the start and the end"]
    {
        assert!(message.contains(part), "{message}");
    }
    assert!(!env.path("a\u{7}.prom").exists());
}

/// All words of a text that look like the name of a metric.
fn names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("leasehold_")).map(str::to_owned).collect()
}

/// The names of all metrics that a run writes, the dashboard serves or the library declares.
fn exported() -> BTreeSet<String> {
    let env = TestEnv::new();
    let output = env.run(["run", "--metrics-file", "x.prom", "x", "--", "true"]);
    assert!(output.status.success(), "{output:?}");
    let mut exported = names(&fs::read_to_string(env.path("x.prom")).unwrap());
    exported.extend(names(&Dashboard::start(&env).awaits("/metrics", &["leasehold_job_state"])));
    for metric in METRICS {
        exported.insert(metric.name.into());
        if metric.kind == observe::Kind::Histogram {
            exported.extend(["bucket", "count", "sum"].map(|part| format!("{}_{part}", metric.name)));
        }
    }
    exported
}

/// For jobs, and for services.
const GRAFANA_FILES: [&str; 2] =
    ["packaging/grafana/leasehold-jobs.json", "packaging/grafana/leasehold.json"];

#[test]
fn grafana_has_one_file_for_jobs_and_one_for_services() {
    let is_from_dashboard =
        |name: &String| name.starts_with("leasehold_job_") || name.starts_with("leasehold_store_");
    let [jobs, services]: [Value; 2] =
        GRAFANA_FILES.map(|file| serde_json::from_str(&crate::manual::book::read(file)).unwrap());
    assert_ne!(jobs["uid"], services["uid"], "importing one would replace the other");
    for (file, is_for_jobs, least_panels) in [(jobs, true, 5), (services, false, 10)] {
        let panels = file["panels"].as_array().unwrap();
        assert!(panels.len() > least_panels, "{}", file["title"]);
        for panel in panels {
            let metrics = names(&panel["targets"].to_string());
            assert_eq!(metrics.iter().any(is_from_dashboard), is_for_jobs, "{}", panel["title"]);
        }
    }
}

#[test]
fn dashboard_alerts_and_docs_match_the_exported_metrics() {
    let exported = exported();
    let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
    let (dashboard, rules, page) = (
        GRAFANA_FILES.map(read).concat(),
        read("packaging/prometheus/leasehold.rules.yml"),
        read("docs/reference/observability.md"),
    );
    for (what, text) in [("dashboard", &dashboard), ("rules", &rules), ("page", &page)] {
        let named = names(text);
        assert!(named.len() >= 6, "{what} names {named:?}");
        let unknown: Vec<_> = named.difference(&exported).collect();
        assert!(unknown.is_empty(), "{what} refers to unknown metrics: {unknown:?}");
    }
    for metric in METRICS {
        assert!(page.contains(&format!("| `{}` |", metric.name)), "{} is not on the page", metric.name);
        assert!(dashboard.contains(metric.name), "{} is not on the dashboard", metric.name);
        let values =
            metric.label.into_iter().flat_map(|(label, values)| values.iter().copied().chain([label]));
        for word in values.collect::<Vec<_>>() {
            assert!(page.contains(&format!("`{word}`")), "{}: {word} is not on the page", metric.name);
        }
    }
    for run in exported.iter().filter(|name| name.starts_with("leasehold_run_")) {
        assert!(page.contains(&format!("| `{run}` |")), "{run} is not on the page");
    }
    let alerts: Vec<_> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 5 && alerts.iter().all(|alert| page.contains(&format!("| `{alert}` |"))));
    // Every alert has a rule test.
    let tests = read("packaging/prometheus/leasehold.rules.test.yml");
    for alert in alerts {
        assert!(tests.contains(&format!("alertname: {alert}\n")), "{alert} is not tested");
    }
}

#[test]
fn documented_spans_and_events_match_the_library() {
    let page = fs::read_to_string(root().join("docs/reference/observability.md")).unwrap();
    let files = fs::read_dir(root().join("crates/leasehold/src/observe")).unwrap();
    let code: String = files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let elections = fs::read_to_string(root().join("crates/leasehold/src/api/guard.rs")).unwrap();
    let python = fs::read_to_string(root().join("python/src/hold.rs")).unwrap();
    let python = python.replace("target: \"leasehold\"", "target: TARGET");
    let scheduler = fs::read_to_string(root().join("crates/leasehold/src/once/scheduler/mod.rs")).unwrap();
    let ticker = fs::read_to_string(root().join("crates/leasehold/src/once/scheduler/ticker.rs")).unwrap();
    let jobs = (scheduler + &ticker).replace("target: LOG_TARGET", "target: TARGET");
    let code = code + &elections + &python + &jobs;
    let code = code.replace("warn_throttled!(", "tracing::warn!(target: TARGET, ");
    let calls: Vec<&str> =
        code.split("tracing::").skip(1).filter(|call| call.contains("target: TARGET")).collect();
    let mut messages = BTreeSet::new();
    for call in calls {
        let Some((level, rest)) = call.split_once("!(") else { continue };
        let body = rest.split(");").next().unwrap();
        // The format of a field may precede the message.
        let mut literals = body.split('"').skip(1).step_by(2);
        let Some(message) = literals.find(|literal| !literal.starts_with('{')) else { continue };
        let level = level.trim_end_matches("_span");
        let row = page.lines().find(|line| line.starts_with(&format!("| `{message}`")));
        let row = row.unwrap_or_else(|| panic!("{message} is not on the page"));
        assert!(row.contains(&format!("| {level} |")), "{message} is logged at level {level}: {row}");
        messages.insert(message.to_owned());
    }
    assert!(messages.len() >= 12, "{messages:?}");
    let held = fs::read_to_string(root().join("python/pyleasehold/_held.py")).unwrap();
    let tables = page
        .lines()
        .filter(|line| ["| info |", "| debug |", "| warn |"].iter().any(|level| line.contains(level)));
    for row in tables {
        let name = row.split('`').nth(1).unwrap();
        // Some of Python's messages are logged by its own code.
        assert!(messages.contains(name) || held.contains(name), "{name} is documented but never emitted");
    }
}

#[test]
#[ignore = "needs promtool"]
fn alert_rules_pass_promtool() {
    let dir = root().join("packaging/prometheus");
    let mut check = promtool(&["check", "rules", "leasehold.rules.yml"]);
    check.current_dir(&dir);
    assert!(run_promtool(check, "").contains("7 rules found"));
    let mut test = promtool(&["test", "rules", "leasehold.rules.test.yml"]);
    test.current_dir(&dir);
    assert!(run_promtool(test, "").contains("SUCCESS"));
}
