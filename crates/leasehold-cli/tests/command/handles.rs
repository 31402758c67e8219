//! `acquire`, `renew` and `release`: a lock passed between processes by its handle.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Output, Stdio};

use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use crate::common;
use crate::common::{LEASEHOLD, Place, Running, eventually, places, text};

/// The columns of the lines that `acquire` printed.
fn lines(output: &Output) -> Vec<[String; 3]> {
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let columns = |line: &str| line.split('\t').map(str::to_owned).collect::<Vec<_>>().try_into().unwrap();
    text(&output.stdout).lines().map(columns).collect()
}

fn is_free(place: &Place, name: &str) -> bool {
    let shown = place.run(["show", "--json", name]);
    serde_json::from_slice::<serde_json::Value>(&shown.stdout).unwrap()["held"] == false
}

#[test]
fn other_processes_renew_and_release_by_handle() {
    let (places, _server) = places();
    for place in places {
        let taken = place.run(["acquire", "x", "--ttl", "100s", "--label", "freeze", "--owner", "unit 7"]);
        let [[name, token, handle]] = &lines(&taken)[..] else { panic!("{taken:?}") };
        let holder = &place.show()["holder"];
        assert_eq!((name.as_str(), token), ("x", &holder["token"].to_string()));
        assert_eq!((&holder["label"], &holder["owner"]), (&"freeze".into(), &"unit 7".into()));
        assert_eq!(place.run(["run", "-n", "x", "--", "true"]).status.code(), Some(124));
        assert_eq!(place.run(["acquire", "-n", "-E", "9", "x"]).status.code(), Some(9));
        assert_eq!(place.run(["acquire", "-n", "--quiet-if-busy", "x"]).stdout, b"");

        let renewed = place.run(["renew", "--ttl", "5m", handle]);
        assert_eq!((renewed.status.code(), text(&renewed.stdout)), (Some(0), "x\t5m\n"), "{renewed:?}");
        assert!(place.show()["holder"]["remaining_ms"].as_u64().unwrap() > 200_000);
        // Renewing never shortens the lease.
        let renewed = place.run(["renew", "--json", "--ttl", "1s", handle]);
        let json: serde_json::Value = serde_json::from_slice(&renewed.stdout).unwrap();
        assert_eq!((&json["name"], &json["held"]), (&"x".into(), &true.into()));
        assert!(json["remaining_ms"].as_u64().unwrap() > 200_000, "{json}");

        // The whole line is accepted, as in `release "$(leasehold acquire x)"`.
        let released = place.run(["release", text(&taken.stdout).trim_end()]);
        assert_eq!((released.status.code(), text(&released.stdout)), (Some(0), ""), "{released:?}");
        assert!(place.is_free());
        let again = place.run(["release", handle]);
        assert_eq!(again.status.code(), Some(123));
        assert!(text(&again.stderr).contains("the lock x was no longer held"), "{again:?}");
        let lost = place.run(["renew", handle]);
        assert_eq!((lost.status.code(), text(&lost.stdout)), (Some(123), ""));
        assert!(text(&lost.stderr).contains("the lock x is lost"), "{lost:?}");
        // A stale handle does not affect the next holder.
        let other = place.start(&[], "echo; exec sleep 100");
        let theirs = place.run(["release", "--json", handle]);
        assert_eq!(theirs.status.code(), Some(123));
        assert!(text(&theirs.stdout).contains(r#""answer":"held-by-other""#), "{theirs:?}");
        assert_eq!(place.run(["renew", handle]).status.code(), Some(123));
        assert!(!place.is_free());
        other.signal(Signal::TERM);
        assert_eq!(other.end().0, Some(143));
    }
}

#[test]
fn unrenewed_handle_expires() {
    let (places, _server) = places();
    for place in places {
        let taken = place.run(["acquire", "x", "--ttl", "2s"]);
        let [[_, _, handle]] = &lines(&taken)[..] else { panic!("{taken:?}") };
        assert_eq!(place.run(["wait", "x", "--free", "-w", "20s"]).status.code(), Some(0));
        assert_eq!(place.run(["renew", handle]).status.code(), Some(123));
        assert!(place.is_free(), "renewing a lost lock must not recreate it");
    }
}

#[test]
fn several_locks_are_acquired_atomically_and_released_from_stdin() {
    let (places, _server) = places();
    for place in places {
        let busy = lines(&place.run(["acquire", "b"]))[0].clone();
        let none = place.run(["acquire", "-w", "50ms", "c", "b", "a"]);
        assert_eq!((none.status.code(), text(&none.stdout)), (Some(124), ""));
        assert!(is_free(&place, "a") && is_free(&place, "c"));
        assert_eq!(place.run(["release", &busy[2]]).status.code(), Some(0));

        let all = place.run(["acquire", "c", "b", "a", "c", "--json"]);
        let objects: Vec<serde_json::Value> =
            text(&all.stdout).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(
            objects.iter().map(|object| object["name"].as_str().unwrap()).collect::<Vec<_>>(),
            ["c", "b", "a"]
        );
        assert!(
            objects.iter().all(|object| object["token"].is_u64() && object["ttl_ms"] == 30_000),
            "{all:?}"
        );
        let handles: Vec<&str> = objects.iter().map(|object| object["handle"].as_str().unwrap()).collect();
        let given = |verb: &str, arguments: &[&str], input: String| {
            let mut command = place.leasehold([&[verb], arguments].concat());
            let mut child =
                command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
            child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
            child.wait_with_output().unwrap()
        };
        let renewed = given("renew", &["-"], format!("\n{}\r\n  {}\n", handles[0], handles[1]));
        assert_eq!(text(&renewed.stdout), "c\t30s\nb\t30s\n", "{renewed:?}");
        // One stale handle does not prevent the release of the others.
        assert_eq!(place.run(["release", handles[1]]).status.code(), Some(0));
        let released = given("release", &["-", handles[2]], format!("{}\n{}", handles[0], handles[1]));
        assert_eq!(released.status.code(), Some(123), "{released:?}");
        assert!(text(&released.stderr).contains("the lock b was no longer held"), "{released:?}");
        assert!(["a", "b", "c"].iter().all(|name| is_free(&place, name)));
        assert_eq!(given("release", &["-"], "\n".into()).status.code(), Some(64));
        assert_eq!(given("release", &["-"], format!("{}\nwhat\n", handles[0])).status.code(), Some(64));
    }
}

#[test]
fn corrupted_handle_is_rejected_before_connecting() {
    let place = Place::new();
    let taken = lines(&place.run(["acquire", "x y"]))[0].clone();
    let handle = &taken[2];
    assert!(handle.contains("x%20y"), "{handle}");
    let nowhere = ["--store", "redis://127.0.0.1:1"];
    for at in [0, 4, 20, 40, handle.len() - 12, handle.len() - 1] {
        let other = if &handle[at..=at] == "7" { "8" } else { "7" };
        let changed = format!("{}{other}{}", &handle[..at], &handle[at + 1..]);
        for verb in ["renew", "release"] {
            let refused = place.run([&nowhere[..], &[verb, &changed]].concat());
            assert_eq!(refused.status.code(), Some(64), "{changed}: {refused:?}");
            assert!(text(&refused.stderr).contains("not the handle of a hold"), "{refused:?}");
        }
    }
    assert_eq!(place.run([&nowhere[..], &["renew", handle]].concat()).status.code(), Some(125));
    for wrong in [
        &["acquire"][..],
        &["acquire", ""],
        &["acquire", "leasehold:x"],
        &["acquire", "x", "--ttl", "2years"],
        &["renew"],
        &["release"],
        &["release", ""],
        &["renew", "--ttl", "2years", handle],
        &["renew", "--ttl", "1us", handle],
    ] {
        assert_eq!(place.run(wrong).status.code(), Some(64), "{wrong:?}");
    }
    assert_eq!(place.run(["release", handle]).status.code(), Some(0));
}

#[test]
fn locks_are_released_if_the_handle_cannot_be_printed() {
    let place = Place::new();
    let mut command = place.leasehold(["acquire", "x", "y", "--ttl", "100s"]);
    let full = command.stdout(File::options().write(true).open("/dev/full").unwrap()).output().unwrap();
    assert_eq!(full.status.code(), Some(125), "{full:?}");
    assert!(text(&full.stderr).contains("the handle could not be written"), "{full:?}");
    assert!(place.is_free() && is_free(&place, "y"));
}

#[test]
fn failed_detach_releases_all_locks() {
    let server = RedisServer::start();
    let link = Proxy::start(server.port());
    let direct = Place { store: Some(server.url()), ..Place::new() };
    let place = Place { store: Some(link.url()), ..Place::new() };
    // Load the scripts into the server.
    let warm = lines(&place.run(["acquire", "x", "y"]));
    assert_eq!(place.run(["release", &warm[0][2], &warm[1][2]]).status.code(), Some(0));
    // The first command for the lock acquires it and the second detaches it.
    let cut =
        link.inject_nth(2, Fault::CutBeforeReply, |command| command.is_script() && command.mentions("y"));
    let failed = place.run(["acquire", "x", "y", "--ttl", "100s"]);
    assert!(cut.happened());
    assert_eq!((failed.status.code(), text(&failed.stdout)), (Some(125), ""), "{failed:?}");
    assert!(text(&failed.stderr).contains("nothing is held"), "{failed:?}");
    assert!(direct.is_free(), "{failed:?}");
    eventually("the other is released too", || is_free(&direct, "y"));
}

#[test]
fn lock_is_not_reported_free_if_detach_and_release_fail() {
    let server = RedisServer::start();
    let link = Proxy::start(server.port());
    let direct = Place { store: Some(server.url()), ..Place::new() };
    let place = Place { store: Some(format!("{}?timeout=4s", link.url())), ..Place::new() };
    // Load the scripts into the server.
    let warm = lines(&direct.run(["acquire", "x"]));
    assert_eq!(direct.run(["release", &warm[0][2]]).status.code(), Some(0));
    // The first command for the lock acquires it and the second detaches it.
    let handed = link.inject_nth(2, Fault::HoldReply, |command| command.is_script() && command.mentions("x"));
    let mut taking = place.leasehold(["acquire", "x", "--ttl", "100s"]);
    let taking = taking.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    handed.wait();
    link.black_hole(true);
    let failed = taking.wait_with_output().unwrap();
    assert_eq!((failed.status.code(), text(&failed.stdout)), (Some(125), ""), "{failed:?}");
    let errors = text(&failed.stderr);
    assert!(errors.contains("expire after their TTL") && !errors.contains("nothing is held"), "{errors}");
    assert!(!direct.is_free(), "{errors}");
}

#[test]
fn detached_lock_is_not_reported_free_if_its_release_fails() {
    let server = RedisServer::start();
    let link = Proxy::start(server.port());
    let direct = Place { store: Some(server.url()), ..Place::new() };
    let place = Place { store: Some(link.url()), ..Place::new() };
    // Load the scripts into the server.
    let warm = lines(&direct.run(["acquire", "x", "y"]));
    assert_eq!(direct.run(["release", &warm[0][2], &warm[1][2]]).status.code(), Some(0));
    let is_of_y = |command: &leasehold_chaos::proxy::Command| command.is_script() && command.mentions("y");
    let taken = link.inject(Fault::HoldReply, is_of_y);
    let mut taking = place.leasehold(["acquire", "x", "y", "--ttl", "100s"]);
    let mut taking = taking.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    taken.wait();
    // Detaching succeeds for x and fails for y. Then releasing x fails.
    let cut = link.inject(Fault::CutBeforeReply, is_of_y);
    link.refuse(true);
    taken.release();
    let (mut errors, mut said) = (BufReader::new(taking.stderr.take().unwrap()), String::new());
    while !said.contains("could not release the lock x") {
        assert_ne!(errors.read_line(&mut said).unwrap(), 0, "{said}");
    }
    // The background release of y succeeds.
    link.refuse(false);
    errors.read_to_string(&mut said).unwrap();
    assert_eq!((taking.wait().unwrap().code(), cut.happened()), (Some(125), true), "{said}");
    assert!(!said.contains("nothing is held"), "{said}");
    assert!(!direct.is_free(), "{said}");
}

#[test]
fn interrupted_acquire_leaves_the_queue() {
    let place = Place::new();
    let holder = place.start(&[], "echo; exec sleep 100");
    let mut waiter = place.leasehold(["acquire", "x"]);
    let mut waiter = waiter.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    place.await_line(1);
    common::send(i32::try_from(waiter.id()).unwrap(), Signal::INT);
    assert_eq!(waiter.wait().unwrap().signal(), Some(2));
    place.await_line(0);
    holder.signal(Signal::TERM);
    holder.end();
    assert!(place.is_free());
}

/// A hand-off grants a short initial lease, which must be extended to the requested TTL.
#[test]
fn acquire_after_waiting_gets_the_full_ttl() {
    let (places, _server) = places();
    for place in places {
        let holder = place.start(&[], "echo; exec sleep 100");
        let waiter = place
            .leasehold(["acquire", "x", "--ttl", "10m"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        place.await_line(1);
        holder.signal(Signal::TERM);
        holder.end();
        let output = waiter.wait_with_output().unwrap();
        let handle = lines(&output)[0][2].clone();
        assert!(place.show()["holder"]["remaining_ms"].as_u64().unwrap() > 500_000, "{}", place.show());
        assert_eq!(place.run(["release", &handle]).status.code(), Some(0));
    }
}

#[test]
fn help_lists_every_option_and_exit_code() {
    for (verb, parts) in [
        (
            "acquire",
            &[
                "--nonblock",
                "--wait",
                "--conflict-exit-code",
                "--quiet-if-busy",
                "--ttl",
                "--label",
                "--meta",
                "--owner",
                "--json",
                "124",
                "handle",
            ][..],
        ),
        ("renew", &["--ttl", "--json", "HANDLE", "123"]),
        ("release", &["--json", "HANDLE", "123"]),
        ("break", &["--expect-token", "--reason", "--delay", "--json", "Exit codes"]),
        ("ask", &["--why", "--wait", "-w", "--conflict-exit-code", "--json", "124"]),
        ("run", &["--once-per", "--slot", "--retry-failed", "--on-ask", "LEASEHOLD_ASK_WHY"]),
        ("hold", &["--on-ask"]),
    ] {
        let output = Command::new(LEASEHOLD).args([verb, "--help"]).output().unwrap();
        let help = text(&output.stdout);
        assert!(parts.iter().all(|part| help.contains(part)), "{verb}: {help}");
    }
}

#[test]
fn killed_acquire_does_not_block_the_lock() {
    // Until the handle is printed, the claim is bound to the process like any other.
    let place = Place::new();
    let holder = place.start(&[], "echo; exec sleep 100");
    let mut waiter = place.leasehold(["acquire", "x", "--ttl", "100s"]);
    let waiter = waiter.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    place.await_line(1);
    common::send(i32::try_from(waiter.id()).unwrap(), Signal::KILL);
    holder.signal(Signal::TERM);
    holder.end();
    let mut next = place.leasehold(["hold", "x", "-w", "20s"]);
    next.stdout(Stdio::piped()).stderr(Stdio::piped());
    let next = Running::start(next);
    next.signal(Signal::TERM);
    assert_eq!(next.end().0, Some(0));
    waiter.wait_with_output().unwrap();
}
