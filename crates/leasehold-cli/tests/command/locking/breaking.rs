//! `break`: taking a lock from a stuck holder, and how that is reported to the holder and to others.

use leasehold_chaos::on_every_store;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{Running, TestEnv, closed_port, parse_json, read_until, text, with_env};

fn token_of(running: &Running) -> u64 {
    running.first_line.parse().unwrap()
}

const HOLDER: &str = "echo $LEASEHOLD_TOKEN; exec sleep 1000";

/// Starts `break x` and reads the line that it prints before the delay.
fn start_break(env: &TestEnv, arguments: &[&str]) -> Running {
    env.launch([&["break", "x"], arguments].concat())
}

/// Reads stderr up to the announcement of the delay.
fn read_delay_notice(breaker: &mut Running) -> String {
    read_until(&mut breaker.child, "nobody gets x for")
}

on_every_store! {
    broken_run_is_stopped_and_reports_the_breaker_and_reason; via with_env; gate redis;
    except consul: "its shortest TTL is 10 s";
}

fn broken_run_is_stopped_and_reports_the_breaker_and_reason(env: &TestEnv) {
    let running = env.start(&["--ttl", "6s", "--status-fd", "2"], HOLDER);
    let token = token_of(&running);
    let mut breaker = start_break(
        env,
        &["--expect-token", &token.to_string(), "--reason", "hangs\x1b[2J", "--delay", "14s", "--json"],
    );
    let report: Value = serde_json::from_str(&breaker.first_line).unwrap();
    assert_eq!((&report["broken"], &report["holder"]["token"]), (&true.into(), &token.into()), "{report}");
    assert_eq!((&report["reason"], &report["written_down"]), (&"hangs\x1b[2J".into(), &true.into()));
    assert!(!breaker.first_line.contains('\x1b'));
    // The delay applies regardless of the remaining lease.
    assert!((6_001..=14_000).contains(&report["free_in_ms"].as_u64().unwrap()), "{report}");
    env.exits(124, ["run", "-n", "x", "--", "true"]);
    let check = env.exits(1, ["check", "x", "--token", &token.to_string()]);
    assert!(text(&check.stdout).contains(&format!("token {token} of x was broken")), "{check:?}");

    let by = format!(":{}: hangs\\u{{1b}}[2J", breaker.pid());
    let errors = running.exits(123);
    let line = errors.lines().find(|line| line.contains("the lock x was broken by"));
    assert!(line.is_some_and(|line| line.ends_with(&by)), "{errors}");
    let event = errors.lines().find(|line| line.contains(r#""event":"broken""#)).unwrap();
    let event: Value = serde_json::from_str(event).unwrap();
    assert_eq!((&event["pid"], &event["token"]), (&breaker.pid().into(), &token.into()));

    // The lock still passes on if `break` is interrupted.
    let message = read_delay_notice(&mut breaker);
    assert!(message.contains("^C"), "{message}");
    breaker.signal(Signal::INT);
    assert_eq!(breaker.finish().0, None);
    let next = env.exits(0, ["run", "-w", "60s", "x", "-c", "echo $LEASEHOLD_TOKEN"]);
    assert!(text(&next.stdout).trim().parse::<u64>().unwrap() > token);
    let check = env.run(["check", "x", "--token", &token.to_string(), "--json"]);
    let check = parse_json(&check.stdout);
    assert_eq!((&check["newest"], &check["broken"]["reason"]), (&false.into(), &"hangs\x1b[2J".into()));
}

on_every_store! {
    first_waiter_gets_the_lock_after_the_delay_and_show_reports_the_break; via with_env; gate redis;
    except consul kubernetes: "they do not count waiters";
}

fn first_waiter_gets_the_lock_after_the_delay_and_show_reports_the_break(env: &TestEnv) {
    let running = env.start(&["--ttl", "100s"], HOLDER);
    let token = token_of(&running);
    let holder = running.pid();
    let waiter = env.spawn(["run", "x", "-c", "echo $LEASEHOLD_TOKEN"]);
    env.await_waiters(1);
    let breaker = start_break(
        env,
        &["--expect-token", &token.to_string(), "--reason", "see OPS-42", "--delay", "300ms"],
    );
    assert!(
        breaker.first_line.starts_with("x was taken from ")
            && breaker.first_line.ends_with(&format!("with token {token}"))
    );
    let pid = breaker.pid();
    assert_eq!(breaker.finish().0, Some(0));
    let next = waiter.wait_with_output().unwrap();
    assert_eq!(next.status.code(), Some(0));
    assert!(text(&next.stdout).trim().parse::<u64>().unwrap() > token);

    let shown = env.run(["show", "x"]);
    let line = text(&shown.stdout).lines().find(|line| line.starts_with("broken")).unwrap();
    assert!(
        line.contains(" ago by ") == env.has_clock()
            && line.contains(&format!(":{pid}: see OPS-42 (it was held by ")),
        "{line}"
    );
    assert!(line.contains(&format!(":{holder}, token {token}")), "{line}");
    let broken = &env.show()["broken"];
    assert_eq!(
        (&broken["pid"], &broken["token"], &broken["reason"]),
        (&pid.into(), &token.into(), &"see OPS-42".into())
    );
    assert_eq!(broken["since_unix_ms"].is_u64(), env.has_clock());
    assert_eq!(env.run(["show", "y"]).stdout.windows(6).filter(|part| part == b"broken").count(), 0);
    // The holder finds out at its next renewal.
    let errors = running.exits(123);
    assert!(errors.contains("x was broken by"), "{errors}");
}

on_every_store!(break_with_the_wrong_token_does_nothing; via with_env; gate redis);

fn break_with_the_wrong_token_does_nothing(env: &TestEnv) {
    let free = env.run(["break", "x", "--expect-token", "7", "--reason", "why"]);
    assert_eq!((free.status.code(), text(&free.stdout)), (Some(1), "nothing was done: nobody holds x\n"));
    let running = env.start(&[], HOLDER);
    let token = token_of(&running);
    let other = env.exits(1, ["break", "x", "--expect-token", &(token - 1).to_string(), "--reason", "why"]);
    let expected = format!(":{} with token {token}\n", running.pid());
    assert!(
        text(&other.stdout).starts_with("nothing was done: x is held by ")
            && text(&other.stdout).ends_with(&expected),
        "{other:?}"
    );
    let other = env.run(["break", "x", "--json", "--expect-token", "0", "--reason", "why"]);
    let json = parse_json(&other.stdout);
    assert_eq!((&json["broken"], &json["holder"]["token"]), (&false.into(), &token.into()));
    assert_eq!(env.show()["broken"], Value::Null);
    env.exits(0, ["check", "x", "--token", &token.to_string()]);
    let (code, _, errors) = running.terminate();
    assert_eq!((code, errors.as_str()), (Some(143), ""), "it was not disturbed");
}

#[test]
fn broken_hold_reports_the_reason() {
    let env = TestEnv::new();
    let holding = env.launch(["hold", "x", "--ttl", "10s"]);
    let token = holding.first_line.split('\t').nth(1).unwrap().to_owned();
    let broken = env.break_now(&token, "the freeze is over");
    assert!(!text(&broken.stderr).contains("nobody gets"), "there is nothing to wait for: {broken:?}");
    let errors = holding.exits(123);
    assert!(
        errors.contains("the lock x was broken by") && errors.contains(": the freeze is over"),
        "{errors}"
    );
}

/// Breaks a new lock with this TTL. Returns the delay in milliseconds and the stderr of `break`.
fn announced_delay(env: &TestEnv, ttl: &str, flags: &[&str]) -> (u64, String) {
    let running = env.start(&["--ttl", ttl], HOLDER);
    let token = token_of(&running).to_string();
    let all = [&["--expect-token", &token, "--reason", "why", "--json"], flags].concat();
    let mut breaker = start_break(env, &all);
    let report: Value = serde_json::from_str(&breaker.first_line).unwrap();
    let message = read_delay_notice(&mut breaker);
    // Only the announcement matters, so skip the delay.
    breaker.signal(Signal::INT);
    breaker.finish();
    running.terminate();
    (report["free_in_ms"].as_u64().unwrap(), message)
}

#[test]
fn default_delay_lasts_until_the_holder_must_have_stopped() {
    // A slow machine reports slightly less.
    for (ttl, min, max) in [("6s", 10_000, 15_000), ("30s", 20_000, 30_000), ("20m", 1_100_000, 1_200_000)] {
        let (free_in, message) = announced_delay(&TestEnv::new(), ttl, &[]);
        assert!((min..=max).contains(&free_in), "--ttl {ttl}: {free_in} ms, {message}");
        assert!(!message.contains("may not have stopped"), "{message}");
    }
}

on_every_store!(default_delay_covers_a_long_lease; via with_env; gate redis consul);

fn default_delay_covers_a_long_lease(env: &TestEnv) {
    let modes = if env.url().starts_with("quorum:") { 1 } else { 2 };
    for (name, mode) in [("alone", "-x"), ("reader", "-s")].into_iter().take(modes) {
        let taken = env.exits(0, ["acquire", name, mode, "--ttl", "1m", "--owner", "ci"]);
        env.exits(0, ["renew", "--ttl", "30m", text(&taken.stdout)]);
        let breaker = env.launch(["break", name, "--expect-owner", "ci", "--reason", "why", "--json"]);
        let free_in = parse_json(breaker.first_line.as_bytes())["free_in_ms"].as_u64().unwrap();
        breaker.terminate();
        assert!((1_600_000..=1_801_000).contains(&free_in), "{name}: {free_in} ms");
    }
}

#[test]
fn short_delay_is_honoured_with_a_warning() {
    let (free_in, message) = announced_delay(&TestEnv::new(), "30s", &["--delay", "9s"]);
    assert!((1..=9_000).contains(&free_in), "{free_in}");
    let lines: Vec<_> = message.lines().filter(|line| line.contains("may not have stopped")).collect();
    assert!(lines.len() == 1 && lines[0].starts_with("leasehold: 9s from now the holder "), "{message}");
    let (free_in, message) = announced_delay(&TestEnv::new(), "30s", &["--delay", "31s"]);
    assert!(free_in > 9_000 && !message.contains("may not have stopped"), "{free_in}, {message}");
}

#[test]
fn break_detected_at_release_is_explained() {
    let env = TestEnv::new();
    let mut running =
        env.launch_with_stdin(["run", "--ttl", "100s", "x", "-c", "echo $LEASEHOLD_TOKEN; cat"]);
    env.break_now(&running.first_line, "too late");
    drop(running.child.stdin.take());
    let errors = running.exits(123);
    assert!(errors.contains("the lock x was broken by") && errors.contains(": too late"), "{errors}");
}

#[test]
fn break_rejects_invalid_arguments() {
    let env = TestEnv::with_store(format!("redis://127.0.0.1:{}", closed_port()));
    let long = "x".repeat(5000);
    for invalid in [
        &["break", "x"][..],
        &["break", "x", "--expect-token", "1"],
        &["break", "x", "--reason", "why"],
        &["break", "x", "--expect-token", "1", "--reason", " \t"],
        &["break", "x", "--expect-token", "-1", "--reason", "why"],
        &["break", "x", "--expect-token", "1", "--reason", "why", "--delay", "15M"],
        &["break", "", "--expect-token", "1", "--reason", "why"],
        &["break", "leasehold:note:5:break:x", "--expect-token", "1", "--reason", "why"],
    ] {
        env.exits(64, invalid);
    }
    let env = TestEnv::new();
    env.exits(64, ["break", "x", "--expect-token", "1", "--delay", "0", "--reason", &long]);
}
