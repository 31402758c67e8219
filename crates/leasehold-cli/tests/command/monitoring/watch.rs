//! `watch`: one line for each change to a lock.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStdout};

use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{Running, TestEnv, closed_port, eventually, expect_line, send, state, text};

/// A running `leasehold watch --json`.
struct Watcher {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Watcher {
    fn start(env: &TestEnv, arguments: &[&str]) -> Self {
        let mut child = env.spawn([&["watch", "--json", "--interval", "100ms"], arguments].concat());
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
    fn finish(mut self) -> Option<i32> {
        assert_eq!(self.lines.next().map(Result::unwrap), None);
        self.child.wait().unwrap().code()
    }

    fn interrupt(&self) {
        send(self.child.id().cast_signed(), Signal::INT);
    }
}

fn token(holding: &Running) -> &str {
    holding.first_line.split('\t').nth(1).unwrap()
}

/// Follows a lock through a hand-off to its release. Waiters are visible only if the store has a queue.
fn watch_reports_the_lifecycle(kind: Kind) {
    let (site, has_queue) = (Site::start(kind), !matches!(kind, Kind::Consul | Kind::Kubernetes));
    let env = &TestEnv::with_store(site.url());
    let first = env.hold_listed(&["x", "--label", "a\u{9b}\n", "--meta", "k=v"]);
    let mut watching = Watcher::start(env, &[]);
    let held = watching.next("held");
    let counted = |waiters: u64| if has_queue { waiters.into() } else { Value::Null };
    assert_eq!((&held["name"], &held["before"], &held["waiters"]), (&"x".into(), &Value::Null, &counted(0)));
    assert_eq!(held["holder"]["token"].to_string(), token(&first));
    assert_eq!((&held["holder"]["label"], &held["holder"]["meta"]["k"]), (&"a\u{9b}\n".into(), &"v".into()));

    let mut waiting = env.spawn(["hold", "x"]);
    if has_queue {
        let more = watching.next("waiters");
        assert_eq!((&more["waiters_before"], &more["waiters"]), (&0.into(), &1.into()));
    } else {
        expect_line(&mut waiting, "waiting for x");
    }

    let first_pid = first.pid();
    if has_queue && !matches!(kind, Kind::Quorum) {
        first.signal(Signal::TERM);
    } else {
        // Without a queue the lock is briefly free, and so is a quorum's until the next holder has a majority. Stop the
        // watcher so that it cannot see that.
        let watcher = watching.child.id().cast_signed();
        send(watcher, Signal::STOP);
        eventually("the process is stopped", || state(watcher) == Some('T'));
        first.signal(Signal::TERM);
        let mut granted = String::new();
        BufReader::new(waiting.stdout.take().unwrap()).read_line(&mut granted).unwrap();
        send(watcher, Signal::CONT);
    }
    let passed = watching.next("passed_on");
    assert_eq!(
        (&passed["before"]["pid"], &passed["holder"]["pid"]),
        (&first_pid.into(), &waiting.id().into())
    );
    assert_eq!((&passed["waiters_before"], &passed["waiters"]), (&counted(1), &counted(0)));
    assert!(passed["holder"]["token"].as_u64() > passed["before"]["token"].as_u64(), "{passed}");
    first.finish();

    send(waiting.id().cast_signed(), Signal::TERM);
    let ended = watching.next("ended");
    assert_eq!((&ended["before"]["pid"], &ended["holder"]), (&waiting.id().into(), &Value::Null));
    waiting.wait().unwrap();

    let other = env.hold_listed(&["y"]);
    assert_eq!(watching.next("acquired")["name"], "y");
    watching.interrupt();
    assert_eq!(watching.finish(), None, "killed by SIGINT");
    other.terminate();
}

on_every_store!(watch_reports_the_lifecycle; gate sqlite redis consul);

#[test]
#[ignore = "needs redis"]
fn unrenewed_lease_is_reported_as_expired() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let killed = env.hold_listed(&["x", "--ttl", "4s"]);
    let mut watching = Watcher::start(&env, &["--count", "1"]);
    watching.next("held");
    killed.signal(Signal::KILL);
    let expired = watching.next("expired");
    assert_eq!((&expired["holder"], &expired["before"]["pid"]), (&Value::Null, &killed.pid().into()));
    assert_eq!(watching.finish(), Some(0), "one change was seen");
    killed.finish();
}

#[test]
#[ignore = "needs redis"]
fn grant_after_expiry_is_reported_as_taken_over() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let killed = env.hold_listed(&["x", "--ttl", "8s"]);
    let mut watching = Watcher::start(&env, &[]);
    watching.next("held");
    let mut waiting = env.spawn(["hold", "x"]);
    watching.next("waiters");
    killed.signal(Signal::KILL);
    let pid = killed.pid();
    killed.finish();
    // Let the watcher see the lease run down, then stop it so that expiry and grant fall between two polls.
    eventually("less than a quarter is left", || {
        env.show_lock("x")["holder"]["remaining_ms"].as_u64().is_some_and(|left| left < 2000)
    });
    let watcher = watching.child.id().cast_signed();
    send(watcher, Signal::STOP);
    let mut granted = String::new();
    BufReader::new(waiting.stdout.take().unwrap()).read_line(&mut granted).unwrap();
    eventually("the lock is listed", || text(&env.run(["ls"]).stdout).contains('x'));
    send(watcher, Signal::CONT);
    let mut taken = watching.any();
    // The watcher may have been stopped in the middle of a request.
    while taken["event"] == "unreachable" || taken["event"] == "back" {
        taken = watching.any();
    }
    assert_eq!(taken["event"], "taken_over", "{taken}");
    assert_eq!((&taken["before"]["pid"], &taken["holder"]["pid"]), (&pid.into(), &waiting.id().into()));
    watching.interrupt();
    assert_eq!(watching.finish(), None);
    send(waiting.id().cast_signed(), Signal::TERM);
    waiting.wait().unwrap();
}

#[test]
#[ignore = "needs redis"]
fn outage_and_recovery_are_reported_once() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let holding = env.hold_listed(&["x", "--ttl", "100s"]);
    let mut watching = Watcher::start(&env, &[]);
    watching.next("held");
    server.kill9();
    // A live holder would reclaim its lock after the restart.
    holding.signal(Signal::KILL);
    holding.finish();
    let away = watching.next("unreachable");
    assert!(away["error"].as_str().unwrap().contains(&server.port().to_string()), "{away}");
    // An outage at start-up is an error.
    env.exits(125, ["watch"]);
    // Further failed attempts produce no events.
    let listener = std::net::TcpListener::bind(("127.0.0.1", server.port())).unwrap();
    for _ in 0..5 {
        drop(listener.accept().unwrap());
    }
    drop(listener);
    server.restart();
    assert!(watching.next("back")["away_ms"].is_u64());
    // The server restarted without its data.
    assert_eq!(watching.next("ended")["name"], "x");
    watching.interrupt();
    assert_eq!(watching.finish(), None);
}

#[test]
fn watch_prints_text_and_stops_at_its_time_limit() {
    let env = TestEnv::new();
    let holding = env.hold_listed(&["job\u{1b}[2J:1", "other", "--label", "freeze"]);
    let output = env.exits(0, ["watch", "--for", "2s", "--interval", "100ms", "job*:?"]);
    let message = text(&output.stdout);
    let (time, rest) = message.split_once("  ").unwrap();
    assert!(time.len() == 20 && time.ends_with('Z'), "{message}");
    let process = format!("{}:{}", env.show_lock("other")["holder"]["host"].as_str().unwrap(), holding.pid());
    let expected =
        format!("held         job\\u{{1b}}[2J:1  by {process} \"freeze\" (token {})\n", token(&holding));
    assert_eq!(rest, expected);
    let none = env.run(["watch", "-w", "300ms", "--changes-only"]);
    assert_eq!((none.status.code(), text(&none.stdout)), (Some(0), ""));
    holding.terminate();
}

#[test]
fn watch_exits_when_stdout_is_closed() {
    let env = TestEnv::new();
    let many: Vec<String> = (0..300).map(|n| format!("lock {n} {}", "x".repeat(400))).collect();
    let names: Vec<&str> = many.iter().map(String::as_str).collect();
    let holding = env.hold_listed(&names);
    let mut watching = Watcher::start(&env, &[]);
    watching.next("held");
    let Watcher { mut child, lines } = watching;
    drop(lines);
    assert_eq!(child.wait().unwrap().code(), Some(0));
    let mut errors = String::new();
    std::io::Read::read_to_string(&mut child.stderr.take().unwrap(), &mut errors).unwrap();
    assert_eq!(errors, "");
    holding.terminate();
}

#[test]
fn invalid_arguments_are_rejected_before_connecting() {
    let env = TestEnv::with_store(format!("redis://127.0.0.1:{}", closed_port()));
    for invalid in [
        &["watch", "--interval", "99ms"][..],
        &["watch", "--interval", "soon"],
        &["watch", "--count", "0"],
        &["watch", "--for", "1M"],
        &["watch", "a", "b"],
        &["top", "--interval", "0s"],
        &["top"],
    ] {
        env.exits(64, invalid);
    }
    let top = env.run(["top"]);
    assert!(
        text(&top.stderr).contains("leasehold watch") && text(&top.stderr).contains("leasehold ls"),
        "{top:?}"
    );
    env.exits(125, ["watch"]);
}
