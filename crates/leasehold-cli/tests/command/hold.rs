//! `hold`: until a signal, the end of another process, or the loss of the lock.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;

use crate::common::{Place, Running, text};

fn hold(place: &Place, arguments: &[&str]) -> Running {
    let mut command = place.leasehold([&["hold"], arguments].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    Running::start(command)
}

fn sleeper() -> Child {
    Command::new("sleep").arg("1000").spawn().unwrap()
}

#[test]
fn hold_releases_on_a_termination_signal() {
    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT] {
        let place = Place::new();
        let holding = hold(&place, &["x", "--label", "freeze", "--ttl", "60s", "--owner", "unit 7"]);
        let shown = place.show();
        assert_eq!(holding.first, format!("x\t{}", shown["holder"]["token"]));
        assert_eq!(
            (&shown["holder"]["label"], &shown["holder"]["pid"]),
            (&"freeze".into(), &holding.pid().into())
        );
        assert_eq!(shown["holder"]["owner"], "unit 7");
        let busy = place.run(["hold", "-n", "x"]);
        assert_eq!((busy.status.code(), text(&busy.stdout)), (Some(124), ""));
        assert!(text(&busy.stderr).contains("x is held by"), "{busy:?}");
        // Other signals are ignored.
        holding.signal(Signal::USR1);
        holding.signal(signal);
        assert_eq!(holding.end().0, Some(0), "{signal:?}");
        assert!(place.is_free());
    }
}

#[test]
fn hold_ends_with_its_parent() {
    let place = Place::new();
    let mut parent = sleeper();
    let holding = hold(&place, &["x", "--parent", &parent.id().to_string()]);
    let other = hold(&place, &["y"]);
    let mut waiting = place.leasehold(["hold", "y", "--parent", &parent.id().to_string()]);
    let mut waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut said = String::new();
    let mut errors = BufReader::new(waiting.stderr.take().unwrap());
    errors.read_line(&mut said).unwrap();
    assert!(said.contains("waiting for y"), "{said}");
    // The parent is not reaped yet: a zombie must count as exited.
    parent.kill().unwrap();
    assert_eq!(holding.end().0, Some(0));
    assert_eq!(waiting.wait().unwrap().code(), Some(125));
    said.clear();
    errors.read_line(&mut said).unwrap();
    assert!(said.contains("the parent exited before the lock was free"), "{said}");
    assert!(place.is_free());
    other.signal(Signal::TERM);
    assert_eq!(other.end().0, Some(0));
    parent.wait().unwrap();
    let gone = place.run(["hold", "x", "--parent", &parent.id().to_string()]);
    assert_eq!(gone.status.code(), Some(64), "{gone:?}");
    assert!(text(&gone.stderr).contains("--parent"), "{gone:?}");
    for wrong in [
        &["hold"][..],
        &["hold", "x", "--parent", "0"],
        &["hold", "", "-n"],
        &["hold", "x", "--ttl", "2years"],
    ] {
        assert_eq!(place.run(wrong).status.code(), Some(64), "{wrong:?}");
    }
}

#[test]
fn hold_prints_one_line_per_lock() {
    let place = Place::new();
    let holding = hold(&place, &["x", "--ttl", "1s"]);
    place.steal();
    let (code, _, errors) = holding.end();
    assert_eq!(code, Some(123), "{errors}");
    assert!(errors.contains("the lock x is lost"), "{errors}");
    let holding = hold(&place, &["b", "a", "--json"]);
    holding.signal(Signal::TERM);
    let first = holding.first.clone();
    let (code, rest, _) = holding.end();
    assert_eq!(code, Some(0));
    let all = format!("{first}\n{rest}");
    let names: Vec<&str> = all.lines().filter_map(|line| line.split('\t').next()).collect();
    assert_eq!(names, ["b", "a"], "{all}");
}

#[test]
fn failed_release_exits_125() {
    let server = leasehold_chaos::servers::RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    let holding = hold(&place, &["x", "--ttl", "60s"]);
    server.pause();
    holding.signal(Signal::TERM);
    let (code, _, errors) = holding.end();
    server.resume();
    assert!(errors.contains("could not release the lock x; it expires in "), "{errors}");
    assert_eq!(code, Some(125), "{errors}");
}

#[test]
fn killed_hold_frees_the_lock() {
    let place = Place::new();
    let holding = hold(&place, &["x", "--ttl", "100s"]);
    holding.signal(Signal::KILL);
    holding.end();
    let next = hold(&place, &["x", "-w", "20s"]);
    next.signal(Signal::TERM);
    assert_eq!(next.end().0, Some(0));
}
