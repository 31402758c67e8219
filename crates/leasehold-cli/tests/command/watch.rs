//! `watch`: one line for each change to a lock.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStdout, Stdio};

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;
use serde_json::Value;

use crate::common;
use crate::common::{Place, Running, text};

/// A running `leasehold watch --json`.
struct Watching {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watching {
    fn start(place: &Place, arguments: &[&str]) -> Self {
        let mut command = place.leasehold([&["watch", "--json", "--interval", "100ms"], arguments].concat());
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, lines }
    }

    fn any(&mut self) -> Value {
        let line = self.lines.next().expect("watch exited early").unwrap();
        let value: Value = serde_json::from_str(&line).unwrap();
        assert_eq!(value["version"], 1, "{line}");
        value
    }

    /// The next event, which must be of this kind.
    fn next(&mut self, event: &str) -> Value {
        let value = self.any();
        assert_eq!(value["event"], event, "{value}");
        value
    }

    /// Asserts that no more events follow, and returns the exit code.
    fn end(mut self) -> Option<i32> {
        assert_eq!(self.lines.next().map(Result::unwrap), None);
        self.child.wait().unwrap().code()
    }

    fn interrupt(&self) {
        common::send(i32::try_from(self.child.id()).unwrap(), Signal::INT);
    }
}

fn hold(place: &Place, arguments: &[&str]) -> Running {
    let mut command = place.leasehold([&["hold"], arguments].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let holding = Running::start(command);
    // On Redis a lock that is new is listed a little later.
    let name = holding.first.split('\t').next().unwrap();
    common::eventually("the lock is listed", || text(&place.run(["ls"]).stdout).contains(name));
    holding
}

fn token(holding: &Running) -> &str {
    holding.first.split('\t').nth(1).unwrap()
}

/// Follows a lock through a hand-off to its release. Waiters are visible only if the store has a queue.
fn check_lifecycle(place: &Place, has_line: bool) {
    let first = hold(place, &["x", "--label", "a\u{9b}\n", "--meta", "k=v"]);
    let mut watching = Watching::start(place, &[]);
    let held = watching.next("held");
    let counted = |waiters: u64| if has_line { waiters.into() } else { Value::Null };
    assert_eq!((&held["name"], &held["before"], &held["waiters"]), (&"x".into(), &Value::Null, &counted(0)));
    assert_eq!(held["holder"]["token"].to_string(), token(&first));
    assert_eq!((&held["holder"]["label"], &held["holder"]["meta"]["k"]), (&"a\u{9b}\n".into(), &"v".into()));

    let mut waiting = place.leasehold(["hold", "x"]);
    let mut waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    if has_line {
        let more = watching.next("waiters");
        assert_eq!((&more["waiters_before"], &more["waiters"]), (&0.into(), &1.into()));
    } else {
        waits(&mut waiting);
    }

    let first_pid = first.pid();
    if has_line {
        first.signal(Signal::TERM);
    } else {
        // Without a queue the lock is briefly free. Stop the watcher so that it cannot see that.
        let watcher = i32::try_from(watching.child.id()).unwrap();
        common::send(watcher, Signal::STOP);
        common::eventually("the process is stopped", || common::state(watcher) == Some('T'));
        first.signal(Signal::TERM);
        let mut granted = String::new();
        BufReader::new(waiting.stdout.take().unwrap()).read_line(&mut granted).unwrap();
        common::send(watcher, Signal::CONT);
    }
    let passed = watching.next("passed_on");
    assert_eq!(
        (&passed["before"]["pid"], &passed["holder"]["pid"]),
        (&first_pid.into(), &waiting.id().into())
    );
    assert_eq!((&passed["waiters_before"], &passed["waiters"]), (&counted(1), &counted(0)));
    assert!(passed["holder"]["token"].as_u64() > passed["before"]["token"].as_u64(), "{passed}");
    first.end();

    common::send(i32::try_from(waiting.id()).unwrap(), Signal::TERM);
    let ended = watching.next("ended");
    assert_eq!((&ended["before"]["pid"], &ended["holder"]), (&waiting.id().into(), &Value::Null));
    waiting.wait().unwrap();

    let other = hold(place, &["y"]);
    assert_eq!(watching.next("acquired")["name"], "y");
    watching.interrupt();
    assert_eq!(watching.end(), None, "killed by SIGINT");
    other.signal(Signal::TERM);
    other.end();
}

/// Until it says that it waits.
fn waits(waiting: &mut Child) {
    let mut line = String::new();
    BufReader::new(waiting.stderr.take().unwrap()).read_line(&mut line).unwrap();
    assert!(line.contains("waiting for x"), "{line}");
}

#[test]
fn watch_reports_the_lifecycle_on_sqlite() {
    check_lifecycle(&Place::new(), true);
}

#[test]
fn watch_reports_the_lifecycle_on_etcd() {
    let server = EtcdServer::start();
    check_lifecycle(&Place { store: Some(server.url()), ..Place::new() }, true);
}

#[test]
fn watch_reports_the_lifecycle_on_consul() {
    let agent = ConsulAgent::start();
    check_lifecycle(&Place { store: Some(agent.url()), ..Place::new() }, false);
}

#[test]
fn watch_reports_the_lifecycle_on_redis() {
    let server = RedisServer::start();
    check_lifecycle(&Place { store: Some(server.url()), ..Place::new() }, true);
}

#[test]
fn unrenewed_lease_is_reported_as_expired() {
    let server = RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    let killed = hold(&place, &["x", "--ttl", "4s"]);
    let mut watching = Watching::start(&place, &["--count", "1"]);
    watching.next("held");
    killed.signal(Signal::KILL);
    let expired = watching.next("expired");
    assert_eq!((&expired["holder"], &expired["before"]["pid"]), (&Value::Null, &killed.pid().into()));
    assert_eq!(watching.end(), Some(0), "one change was seen");
    killed.end();
}

#[test]
fn grant_after_expiry_is_reported_as_taken_over() {
    let server = RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    let killed = hold(&place, &["x", "--ttl", "8s"]);
    let mut watching = Watching::start(&place, &[]);
    watching.next("held");
    let mut waiting = place.leasehold(["hold", "x"]);
    let mut waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    watching.next("waiters");
    killed.signal(Signal::KILL);
    let pid = killed.pid();
    killed.end();
    // Let the watcher see the lease run down, then stop it so that expiry and grant fall between two polls.
    common::eventually("less than a quarter is left", || {
        shown(&place, "x")["holder"]["remaining_ms"].as_u64().is_some_and(|left| left < 2000)
    });
    let watcher = i32::try_from(watching.child.id()).unwrap();
    common::send(watcher, Signal::STOP);
    let mut granted = String::new();
    BufReader::new(waiting.stdout.take().unwrap()).read_line(&mut granted).unwrap();
    common::eventually("the lock is listed", || text(&place.run(["ls"]).stdout).contains('x'));
    common::send(watcher, Signal::CONT);
    let mut taken = watching.any();
    // The watcher may have been stopped in the middle of a request.
    while taken["event"] == "unreachable" || taken["event"] == "back" {
        taken = watching.any();
    }
    assert_eq!(taken["event"], "taken_over", "{taken}");
    assert_eq!((&taken["before"]["pid"], &taken["holder"]["pid"]), (&pid.into(), &waiting.id().into()));
    watching.interrupt();
    assert_eq!(watching.end(), None);
    common::send(i32::try_from(waiting.id()).unwrap(), Signal::TERM);
    waiting.wait().unwrap();
}

#[test]
fn outage_and_recovery_are_reported_once() {
    let mut server = RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    let holding = hold(&place, &["x", "--ttl", "100s"]);
    let mut watching = Watching::start(&place, &[]);
    watching.next("held");
    server.kill9();
    let away = watching.next("unreachable");
    assert!(away["error"].as_str().unwrap().contains(&server.port().to_string()), "{away}");
    // An outage at start-up is an error.
    assert_eq!(place.run(["watch"]).status.code(), Some(125));
    // Further failed attempts produce no events.
    let nobody = std::net::TcpListener::bind(("127.0.0.1", server.port())).unwrap();
    for _ in 0..5 {
        drop(nobody.accept().unwrap());
    }
    drop(nobody);
    server.restart();
    assert!(watching.next("back")["away_ms"].is_u64());
    // The server restarted without its data.
    assert_eq!(watching.next("ended")["name"], "x");
    holding.signal(Signal::KILL);
    holding.end();
    watching.interrupt();
    assert_eq!(watching.end(), None);
}

#[test]
fn watch_prints_text_and_stops_at_its_time_limit() {
    let place = Place::new();
    let holding = hold(&place, &["job\u{1b}[2J:1", "other", "--label", "freeze"]);
    let output = place.run(["watch", "--for", "2s", "--interval", "100ms", "job*:?"]);
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let said = text(&output.stdout);
    let (time, rest) = said.split_once("  ").unwrap();
    assert!(time.len() == 20 && time.ends_with('Z'), "{said}");
    let process = format!("{}:{}", shown(&place, "other")["holder"]["host"].as_str().unwrap(), holding.pid());
    let expected =
        format!("held         job\\u{{1b}}[2J:1  by {process} \"freeze\" (token {})\n", token(&holding));
    assert_eq!(rest, expected);
    let none = place.run(["watch", "-w", "300ms", "--changes-only"]);
    assert_eq!((none.status.code(), text(&none.stdout)), (Some(0), ""));
    holding.signal(Signal::TERM);
    holding.end();
}

#[test]
fn watch_exits_when_stdout_is_closed() {
    let place = Place::new();
    let many: Vec<String> = (0..300).map(|n| format!("lock {n} {}", "x".repeat(400))).collect();
    let names: Vec<&str> = many.iter().map(String::as_str).collect();
    let holding = hold(&place, &names);
    let mut watching = Watching::start(&place, &[]);
    watching.next("held");
    let Watching { mut child, lines } = watching;
    drop(lines);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    let mut errors = String::new();
    std::io::Read::read_to_string(&mut child.stderr.take().unwrap(), &mut errors).unwrap();
    assert_eq!(errors, "");
    holding.signal(Signal::TERM);
    holding.end();
}

#[test]
fn invalid_arguments_are_rejected_before_connecting() {
    let place = Place { store: Some("redis://127.0.0.1:1".into()), ..Place::new() };
    for wrong in [
        &["watch", "--interval", "99ms"][..],
        &["watch", "--interval", "soon"],
        &["watch", "--count", "0"],
        &["watch", "--for", "1M"],
        &["watch", "a", "b"],
        &["top", "--interval", "0s"],
        &["top"],
    ] {
        let output = place.run(wrong);
        assert_eq!(output.status.code(), Some(64), "{wrong:?} {output:?}");
    }
    let top = place.run(["top"]);
    assert!(
        text(&top.stderr).contains("leasehold watch") && text(&top.stderr).contains("leasehold ls"),
        "{top:?}"
    );
    assert_eq!(place.run(["watch"]).status.code(), Some(125));
}

fn shown(place: &Place, name: &str) -> Value {
    serde_json::from_slice(&place.run(["show", "--json", name]).stdout).unwrap()
}
