//! What an operator needs around a break: the handle of its delay, its author, and hints after a refusal.

use leasehold::admin::MAX_RECORD_BYTES;
use leasehold_chaos::on_every_store;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{Running, TestEnv, parse_json, read_until, text, with_env};

const WARNING: &str = "only once the broken holder has stopped";

/// Takes `x` for ten minutes without a process, and returns the token.
fn acquire(env: &TestEnv, mode: &str) -> String {
    let line = format!("acquire x --ttl 10m {mode}");
    text(&env.exits(0, line.split_whitespace()).stdout).split('\t').nth(1).unwrap().to_owned()
}

/// Starts a break, and returns it with the handle that it has printed.
fn start_break(env: &TestEnv, token: &str, delay: &str) -> (Running, String) {
    let mut breaker =
        env.launch(["break", "x", "--expect-token", token, "--reason", "why", "--delay", delay, "--json"]);
    let handle = parse_json(breaker.first_line.as_bytes())["handle"].as_str().unwrap().to_owned();
    let advice = read_until(&mut breaker.child, &format!("leasehold release {handle}"));
    assert!(advice.lines().last().unwrap().contains(WARNING), "{advice}");
    (breaker, handle)
}

fn interrupted_break(env: &TestEnv, token: &str) -> String {
    let (breaker, handle) = start_break(env, token, "20m");
    breaker.signal(Signal::INT);
    breaker.finish();
    handle
}

on_every_store! {
    handle_extends_and_ends_the_delay_and_never_a_later_hold; via with_env; gate sqlite etcd;
    except quorum: "its breaks have no handle";
}

fn handle_extends_and_ends_the_delay_and_never_a_later_hold(env: &TestEnv) {
    for (mode, rival) in [("", ""), ("--shared", ""), ("--permits 3 --take 2", "--permits 3 --take 2")] {
        let token = acquire(env, mode);
        assert_eq!(env.show()["handle"], Value::Null);
        let handle = interrupted_break(env, &token);
        for format in [&["show", "x"][..], &["show", "x", "--json"]] {
            let shown = env.exits(0, format);
            assert!(text(&shown.stdout).contains(&handle), "{mode}: {shown:?}");
            assert!([shown.stdout, shown.stderr].iter().any(|it| text(it).contains(WARNING)), "{mode}");
        }
        assert!(!text(&env.exits(0, ["ls", "--json"]).stdout).contains(&handle));

        env.exits(0, ["renew", "--ttl", "1h", "--beyond-grace", &handle]);
        let shown = env.show();
        assert_eq!(shown["handle"], handle, "{mode}");
        assert!(shown["holder"]["remaining_ms"].as_u64().is_none_or(|left| left > 30 * 60_000), "{shown}");
        env.exits(1, ["check", "x", "--token", &token]);
        env.exits(124, format!("run -n {rival} x -- true").split_whitespace());

        let waiter = env.spawn(format!("hold -w 60s {rival} x").split_whitespace());
        env.exits(0, ["release", &handle]);
        let successor = Running::of(waiter);
        let next = successor.first_line.split('\t').nth(1).unwrap();
        assert!(next.parse::<u64>().unwrap() > token.parse().unwrap(), "{mode}");
        env.exits(123, ["release", &handle]);
        env.exits(123, ["renew", &handle]);
        let shown = env.show();
        assert_eq!((shown["holder"]["token"].to_string(), &shown["handle"]), (next.to_owned(), &Value::Null));
        assert_eq!(shown["broken"]["token"].to_string(), token, "the record of the break stays");
        assert_eq!(successor.terminate().0, Some(0), "{mode}");
    }
}

on_every_store! {
    each_broken_reader_has_its_own_handle; via with_env; gate sqlite;
    except quorum: "it has only mutexes";
}

fn each_broken_reader_has_its_own_handle(env: &TestEnv) {
    let tokens = [(); 3].map(|()| acquire(env, "--shared"));
    let handles = [&tokens[0], &tokens[1]].map(|token| interrupted_break(env, token));
    let shown = env.show();
    assert_eq!(shown["handle"], Value::Null);
    let printed = env.exits(0, ["show", "x"]);
    for (handle, token) in handles.iter().zip(&tokens) {
        let entry = shown["holders"].as_array().unwrap().iter().find(|it| it["handle"] == *handle).unwrap();
        assert_eq!(entry["meta"]["broken-token"], *token);
        let line = text(&printed.stdout).lines().find(|line| line.contains(handle)).unwrap();
        assert!(line.contains(&format!("token {token}")), "{line}");
    }
    env.exits(0, ["release", &handles[0]]);
    assert_eq!(env.show()["handle"], handles[1]);
    env.exits(0, ["release", &handles[1]]);
    assert_eq!(env.show()["holders"].as_array().unwrap().len(), 1);
    env.exits(0, ["check", "x", "--token", &tokens[2]]);
}

on_every_store! {
    break_that_outlives_its_handle_leaves_the_next_holder_alone; via with_env; gate sqlite;
    except quorum: "its breaks have no handle";
}

fn break_that_outlives_its_handle_leaves_the_next_holder_alone(env: &TestEnv) {
    let (breaker, handle) = start_break(env, &acquire(env, ""), "5s");
    // On a slow machine, the delay has ended by now.
    env.run(["release", &handle]);
    let next = acquire(env, "-w 60s");
    breaker.exits(0);
    assert_eq!(env.show()["holder"]["token"].to_string(), next);
}

#[test]
#[ignore = "needs redis"]
fn break_on_a_quorum_has_no_handle() {
    with_env(leasehold_chaos::site::Kind::Quorum, |env| {
        let token = acquire(env, "");
        let breaker = env.launch([
            "break",
            "x",
            "--expect-token",
            &token,
            "--reason",
            "why",
            "--delay",
            "5m",
            "--json",
        ]);
        let (report, shown) = (parse_json(breaker.first_line.as_bytes()), env.show());
        breaker.terminate();
        assert_eq!((&report["broken"], &report["handle"]), (&true.into(), &Value::Null));
        assert_eq!((&shown["held"], &shown["handle"]), (&true.into(), &Value::Null));
    });
}

#[test]
fn break_and_ask_record_their_user_as_text() {
    let env = TestEnv::new();
    let as_user = |user: &str, line: &str| {
        let output = env.leasehold(line.split(' ')).env("SUDO_USER", user).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let mut holder = env.hold(&["x", "--ttl", "6s", "--json"]);
    let token = holder.first_line.split('\t').nth(1).unwrap().to_owned();
    as_user("ann\x1b[2J", "ask x --why hotfix");
    let asked = &env.show()["asked"];
    assert_eq!(asked["user"], "ann\x1b[2J");
    let process = format!("{}:{}", asked["host"].as_str().unwrap(), asked["pid"]);
    let event = read_until(&mut holder.child, r#""event":"asked""#);
    let event = parse_json(event.lines().last().unwrap().as_bytes());
    assert_eq!((&event["user"], &event["by"]), (&asked["user"], &process.as_str().into()));
    let shown = env.exits(0, ["show", "x"]);
    assert!(text(&shown.stdout).contains(&format!("by ann\\u{{1b}}[2J@{process}: hotfix")), "{shown:?}");

    let own = env.show()["holder"]["user"].clone();
    as_user("", "ask x --why again");
    assert_eq!(env.show()["asked"]["user"], own);

    as_user("bob\n", &format!("break x --expect-token {token} --reason stuck --delay 0s"));
    assert_eq!(env.show()["broken"]["user"], "bob\n");
    assert!(text(&env.exits(0, ["show", "x"]).stdout).contains("by bob\\u{a}@"));
    let errors = holder.exits(123);
    assert!(errors.contains(r#""user":"bob\n""#), "{errors}");
}

#[test]
fn user_is_left_out_if_the_record_would_be_too_long() {
    let env = TestEnv::new();
    let (token, user) = (acquire(&env, ""), "u".repeat(MAX_RECORD_BYTES));
    let breaking = format!("break x --expect-token {token} --reason why --delay 0s");
    for (line, note) in [("ask x --why why", "asked"), (&breaking, "broken")] {
        let output = env.leasehold(line.split(' ')).env("SUDO_USER", &user).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let note = &env.show()[note];
        assert!(note["pid"].is_u64() && note["user"].is_null(), "{note}");
    }
}

#[test]
fn refusal_hints_at_a_misunderstanding_but_never_at_another_holder() {
    let env = TestEnv::new();
    let holder = env.hold(&["x"]);
    let token = holder.first_line.split('\t').nth(1).unwrap();
    let process = format!("{}:{}", env.show()["holder"]["host"].as_str().unwrap(), holder.pid());
    let refusal = |name: &str, owner: &str| {
        env.expect(&format!("$L break '{name}' --expect-owner {owner} --reason why >/dev/null"), 1, "")
    };
    assert!(refusal("x", &process).ends_with(&format!("--expect-token {token}\n")));
    assert!(refusal("x*", &process).contains("takes an exact name"));
    assert_eq!([refusal("x", "job-17"), refusal("y", &process)], ["", ""]);

    interrupted_break(&env, token);
    assert!(refusal("x", &process).contains("an earlier break is still in its delay"));
    holder.terminate();
}
