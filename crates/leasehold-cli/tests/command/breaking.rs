//! `break`: taking a lock from a stuck holder, and how that is reported to the holder and to others.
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

/// Starts `break x` and reads the line that it prints before the delay.
fn breaking(place: &Place, arguments: &[&str]) -> Running {
    let mut command = place.leasehold([&["break", "x"], arguments].concat());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    Running::start(command)
}

/// Reads stderr up to the announcement of the delay.
fn says_how_long(breaker: &mut Running) -> String {
    let mut errors = BufReader::new(breaker.child.stderr.take().unwrap());
    let mut said = String::new();
    while !said.contains("nobody gets x for") {
        assert!(errors.read_line(&mut said).unwrap() > 0, "{said}");
    }
    said
}

#[test]
fn broken_run_is_stopped_and_reports_the_breaker_and_reason() {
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
        // The delay applies regardless of the remaining lease.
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

        // The lock still passes on if `break` is interrupted.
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
fn first_waiter_gets_the_lock_after_the_delay_and_show_reports_the_break() {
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
        // The holder finds out at its next renewal.
        let (code, _, errors) = running.end();
        assert_eq!(code, Some(123), "{errors}");
        assert!(errors.contains("x was broken by"), "{errors}");
    }
}

#[test]
fn break_with_the_wrong_token_does_nothing() {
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
fn broken_hold_reports_the_reason() {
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

/// Breaks a new lock with this TTL. Returns the delay in milliseconds and the stderr of `break`.
fn shut(place: &Place, ttl: &str, flags: &[&str]) -> (u64, String) {
    let running = place.start(&["--ttl", ttl], HOLDER);
    let token = token_of(&running).to_string();
    let all = [&["--expect-token", &token, "--reason", "why", "--json"], flags].concat();
    let mut breaker = breaking(place, &all);
    let told: Value = serde_json::from_str(&breaker.first).unwrap();
    let said = says_how_long(&mut breaker);
    // Only the announcement matters, so skip the delay.
    breaker.signal(Signal::INT);
    breaker.end();
    running.signal(Signal::TERM);
    running.end();
    (told["free_in_ms"].as_u64().unwrap(), said)
}

#[test]
fn default_delay_lasts_until_the_holder_must_have_stopped() {
    // The delay is the remaining lease up to a minute. For longer leases it is a minute, or the time until
    // the next renewal and the kill if that is longer. A slow machine reports slightly less.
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
fn short_delay_is_honoured_with_a_warning() {
    let (free_in, said) = shut(&Place::new(), "30s", &["--delay", "9s"]);
    assert!((1..=9_000).contains(&free_in), "{free_in}");
    let lines: Vec<_> = said.lines().filter(|line| line.contains("may not have stopped")).collect();
    assert!(lines.len() == 1 && lines[0].starts_with("leasehold: 9s from now the holder "), "{said}");
    let (free_in, said) = shut(&Place::new(), "30s", &["--delay", "31s"]);
    assert!(free_in > 9_000 && !said.contains("may not have stopped"), "{free_in}, {said}");
}

#[test]
fn break_detected_at_release_is_explained() {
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
fn break_rejects_invalid_arguments() {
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
