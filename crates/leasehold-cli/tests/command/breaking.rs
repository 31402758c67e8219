//! `break`: a lock is taken from a holder that is stuck; and what its holder, onlookers and later holders hear of it.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::Value;

use crate::common::{Place, Running, places, text};

fn token_of(running: &Running) -> u64 {
    running.first.parse().unwrap()
}

const HOLDER: &str = "echo $LEASEHOLD_TOKEN; exec sleep 1000";

/// Starts `break x`, and reads what it prints when it is done but for the delay.
fn breaking(place: &Place, arguments: &[&str]) -> Running {
    let mut command = place.leasehold([&["break", "x"], arguments].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    Running::start(command)
}

/// What it says on standard error, up to for how long nobody gets the lock.
fn says_how_long(breaker: &mut Running) -> String {
    let mut errors = BufReader::new(breaker.child.stderr.take().unwrap());
    let mut said = String::new();
    while !said.contains("nobody gets x for") {
        assert!(errors.read_line(&mut said).unwrap() > 0, "{said}");
    }
    said
}

#[test]
fn the_command_is_stopped_and_told_by_whom_and_why() {
    let (places, _server) = places();
    for place in places {
        let running = place.start(&["--ttl", "6s", "--status-fd", "2"], HOLDER);
        let token = token_of(&running);
        let mut breaker = breaking(
            &place,
            &["--expect-token", &token.to_string(), "--reason", "hangs\x1b[2J", "--delay", "14s", "--json"],
        );
        let told: Value = serde_json::from_str(&breaker.first).unwrap();
        assert_eq!((&told["broken"], &told["holder"]["token"]), (&true.into(), &token.into()), "{told}");
        assert_eq!((&told["reason"], &told["written_down"]), (&"hangs\x1b[2J".into(), &true.into()));
        assert!(!breaker.first.contains('\x1b'));
        // Whatever was left of the lease.
        assert!((6_001..=14_000).contains(&told["free_in_ms"].as_u64().unwrap()), "{told}");
        assert_eq!(
            place.run(["run", "-n", "x", "--", "true"]).status.code(),
            Some(124),
            "nobody gets it yet"
        );
        let check = place.run(["check", "x", "--token", &token.to_string()]);
        assert_eq!(check.status.code(), Some(1), "{check:?}");
        assert!(text(&check.stdout).contains(&format!("token {token} of x was broken")), "{check:?}");

        let by = format!(":{}: hangs\\u{{1b}}[2J", breaker.pid());
        let (code, _, errors) = running.end();
        assert_eq!(code, Some(123), "{errors}");
        let line = errors.lines().find(|line| line.contains("the lock x was broken by"));
        assert!(line.is_some_and(|line| line.ends_with(&by)), "{errors}");
        let event = errors.lines().find(|line| line.contains(r#""event":"broken""#)).unwrap();
        let event: Value = serde_json::from_str(event).unwrap();
        assert_eq!((&event["pid"], &event["token"]), (&breaker.pid().into(), &token.into()));

        // Interrupted, it passes on by itself.
        let said = says_how_long(&mut breaker);
        assert!(said.contains("^C"), "{said}");
        breaker.signal(Signal::INT);
        assert_eq!(breaker.end().0, None);
        let next = place.run(["run", "-w", "60s", "x", "-c", "echo $LEASEHOLD_TOKEN"]);
        assert_eq!(next.status.code(), Some(0), "{next:?}");
        assert!(text(&next.stdout).trim().parse::<u64>().unwrap() > token);
        let check = place.run(["check", "x", "--token", &token.to_string(), "--json"]);
        let check: Value = serde_json::from_slice(&check.stdout).unwrap();
        assert_eq!((&check["newest"], &check["broken"]["reason"]), (&false.into(), &"hangs\x1b[2J".into()));
    }
}

#[test]
fn the_first_in_line_gets_it_after_the_delay_and_show_remembers() {
    let (places, _server) = places();
    for place in places {
        let running = place.start(&["--ttl", "100s"], HOLDER);
        let token = token_of(&running);
        let holder = running.pid();
        let waiter = place
            .leasehold(["run", "x", "-c", "echo $LEASEHOLD_TOKEN"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        place.await_line(1);
        let breaker = breaking(
            &place,
            &["--expect-token", &token.to_string(), "--reason", "see OPS-42", "--delay", "300ms"],
        );
        assert!(
            breaker.first.starts_with("x was taken from ")
                && breaker.first.ends_with(&format!("with token {token}"))
        );
        let pid = breaker.pid();
        assert_eq!(breaker.end().0, Some(0));
        let next = waiter.wait_with_output().unwrap();
        assert_eq!(next.status.code(), Some(0));
        assert!(text(&next.stdout).trim().parse::<u64>().unwrap() > token);

        let shown = place.run(["show", "x"]);
        let line = text(&shown.stdout).lines().find(|line| line.starts_with("broken")).unwrap();
        assert!(
            line.contains(" ago by ") && line.contains(&format!(":{pid}: see OPS-42 (it was held by ")),
            "{line}"
        );
        assert!(line.contains(&format!(":{holder}, token {token}")), "{line}");
        let broken = &place.show()["broken"];
        assert_eq!(
            (&broken["pid"], &broken["token"], &broken["reason"]),
            (&pid.into(), &token.into(), &"see OPS-42".into())
        );
        assert!(broken["since_unix_ms"].is_u64());
        assert_eq!(place.run(["show", "y"]).stdout.windows(6).filter(|part| part == b"broken").count(), 0);
        // Its own renewal tells the holder, however long that takes.
        let (code, _, errors) = running.end();
        assert_eq!(code, Some(123), "{errors}");
        assert!(errors.contains("x was broken by"), "{errors}");
    }
}

#[test]
fn another_holder_is_left_alone() {
    let (places, _server) = places();
    for place in places {
        let free = place.run(["break", "x", "--expect-token", "7", "--reason", "why"]);
        assert_eq!((free.status.code(), text(&free.stdout)), (Some(1), "nothing was done: nobody holds x\n"));
        let running = place.start(&[], HOLDER);
        let token = token_of(&running);
        let other = place.run(["break", "x", "--expect-token", &(token - 1).to_string(), "--reason", "why"]);
        assert_eq!(other.status.code(), Some(1), "{other:?}");
        let says = format!(":{} with token {token}\n", running.pid());
        assert!(
            text(&other.stdout).starts_with("nothing was done: x is held by ")
                && text(&other.stdout).ends_with(&says),
            "{other:?}"
        );
        let other = place.run(["break", "x", "--json", "--expect-token", "0", "--reason", "why"]);
        let json: Value = serde_json::from_slice(&other.stdout).unwrap();
        assert_eq!((&json["broken"], &json["holder"]["token"]), (&false.into(), &token.into()));
        assert_eq!(place.show()["broken"], Value::Null);
        assert_eq!(place.run(["check", "x", "--token", &token.to_string()]).status.code(), Some(0));
        running.signal(Signal::TERM);
        let (code, _, errors) = running.end();
        assert_eq!((code, errors.as_str()), (Some(143), ""), "it was not disturbed");
    }
}

#[test]
fn a_lock_that_is_held_by_hand_hears_of_it_too() {
    let place = Place::new();
    let mut command = place.leasehold(["hold", "x", "--ttl", "3s"]);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let holding = Running::start(command);
    let token = holding.first.split('\t').nth(1).unwrap().to_owned();
    let broken = place.run([
        "break",
        "x",
        "--expect-token",
        &token,
        "--reason",
        "the freeze is over",
        "--delay",
        "0s",
    ]);
    assert_eq!(broken.status.code(), Some(0), "{broken:?}");
    assert!(!text(&broken.stderr).contains("nobody gets"), "there is nothing to wait for: {broken:?}");
    let (code, _, errors) = holding.end();
    assert_eq!(code, Some(123));
    assert!(
        errors.contains("the lock x was broken by") && errors.contains(": the freeze is over"),
        "{errors}"
    );
}

/// How long a `break` of a fresh holder with that TTL keeps the lock shut, and what it says on standard error.
fn shut(place: &Place, ttl: &str, flags: &[&str]) -> (u64, String) {
    let running = place.start(&["--ttl", ttl], HOLDER);
    let token = token_of(&running).to_string();
    let all = [&["--expect-token", &token, "--reason", "why", "--json"], flags].concat();
    let mut breaker = breaking(place, &all);
    let told: Value = serde_json::from_str(&breaker.first).unwrap();
    let said = says_how_long(&mut breaker);
    // It is about what is said, and not about what comes of it.
    breaker.signal(Signal::INT);
    breaker.end();
    running.signal(Signal::TERM);
    running.end();
    (told["free_in_ms"].as_u64().unwrap(), said)
}

#[test]
fn without_a_delay_the_lock_stays_shut_until_the_holder_must_have_stopped() {
    // What is left of the lease up to a minute, then a minute or the time to the next renewal and to the kill. Looked at as it was:
    // a machine that is slow tells somewhat less.
    for (ttl, least, most) in [
        ("6s", 10_000, 15_000),
        ("30s", 20_000, 30_000),
        ("2m", 50_000, 60_000),
        ("20m", 1_200_000 * 11 / 100 + 6_000, 1_200_000 / 7 + 7_000),
    ] {
        let (free_in, said) = shut(&Place::new(), ttl, &[]);
        assert!((least..=most).contains(&free_in), "--ttl {ttl}: {free_in} ms, {said}");
        assert!(!said.contains("may not have stopped"), "{said}");
    }
}

#[test]
fn a_delay_that_is_shorter_than_the_holder_may_need_is_obeyed_and_said() {
    let (free_in, said) = shut(&Place::new(), "30s", &["--delay", "9s"]);
    assert!((1..=9_000).contains(&free_in), "{free_in}");
    let lines: Vec<_> = said.lines().filter(|line| line.contains("may not have stopped")).collect();
    assert!(lines.len() == 1 && lines[0].starts_with("leasehold: 9s from now the holder "), "{said}");
    let (free_in, said) = shut(&Place::new(), "30s", &["--delay", "31s"]);
    assert!(free_in > 9_000 && !said.contains("may not have stopped"), "{free_in}, {said}");
}

#[test]
fn a_loss_that_is_found_at_the_release_is_explained_too() {
    let place = Place::new();
    let mut command = place.leasehold(["run", "--ttl", "100s", "x", "-c", "echo $LEASEHOLD_TOKEN; cat"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = Running::start(command);
    let broken =
        place.run(["break", "x", "--expect-token", &running.first, "--reason", "too late", "--delay", "0s"]);
    assert_eq!(broken.status.code(), Some(0), "{broken:?}");
    drop(running.child.stdin.take());
    let (code, _, errors) = running.end();
    assert_eq!(code, Some(123), "{errors}");
    assert!(errors.contains("the lock x was broken by") && errors.contains(": too late"), "{errors}");
}

#[test]
fn a_break_without_a_token_or_a_reason_is_refused() {
    let place = Place { store: Some("redis://127.0.0.1:1".into()), ..Place::new() };
    let long = "x".repeat(5000);
    for wrong in [
        &["break", "x"][..],
        &["break", "x", "--expect-token", "1"],
        &["break", "x", "--reason", "why"],
        &["break", "x", "--expect-token", "1", "--reason", " \t"],
        &["break", "x", "--expect-token", "-1", "--reason", "why"],
        &["break", "x", "--expect-token", "1", "--reason", "why", "--delay", "15M"],
        &["break", "", "--expect-token", "1", "--reason", "why"],
        &["break", "leasehold:note:5:break:x", "--expect-token", "1", "--reason", "why"],
    ] {
        assert_eq!(place.run(wrong).status.code(), Some(64), "{wrong:?}");
    }
    let place = Place::new();
    let refused = place.run(["break", "x", "--expect-token", "1", "--reason", &long]);
    assert_eq!(refused.status.code(), Some(64), "{refused:?}");
}
