//! `ask`, and how holders react to it: `run --on-ask` and `hold --on-ask`.

use std::fs;
use std::process::Output;

use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;
use serde_json::Value;

use crate::common::{
    Running, TestEnv, eventually, is_alive, parse_json, parse_pid, read_until, send, text, with_env,
};

fn ask(env: &TestEnv, why: &str, flags: &[&str]) -> Output {
    env.run([&["ask", "x", "--why", why], flags].concat())
}

/// Starts a run that writes its events to the file `events`.
fn start_with_events(env: &TestEnv, flags: &[&str], script: &str) -> Running {
    let shell = "exec \"$0\" run --status-fd 5 \"$@\" 5> events";
    let mut command = env.script("sh", shell);
    command.args(flags).args(["x", "-c", script]);
    Running::start(command)
}

/// The reasons of all `asked` events so far.
fn asked(env: &TestEnv) -> Vec<String> {
    let text = fs::read_to_string(env.path("events")).unwrap_or_default();
    let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let asked = events.filter(|event| event["event"] == "asked");
    asked.map(|event| event["why"].as_str().unwrap().to_owned()).collect()
}

on_every_store!(ask_on_a_free_lock_does_nothing; via with_env; gate redis);

fn ask_on_a_free_lock_does_nothing(env: &TestEnv) {
    let free = ask(env, "why", &["-w", "1m"]);
    assert_eq!(
        (free.status.code(), text(&free.stdout)),
        (Some(0), &*format!("x is free in {}: there is nobody to ask\n", env.searched()))
    );
    let free = parse_json(&ask(env, "why", &["--json"]).stdout);
    assert_eq!((&free["asked"], &free["holder"]), (&false.into(), &Value::Null));
    for invalid in [
        &["ask", "x"][..],
        &["ask", "x", "--why", ""],
        &["ask", "", "--why", "y"],
        &["ask", "x", "--why", "y", "-w", "10M"],
        &["ask", "x", "--why", &"y".repeat(5000)],
        &["run", "--on-ask", "what", "x", "--", "true"],
        &["run", "--on-ask", "exec:", "x", "--", "true"],
        &["hold", "--on-ask", "USR1", "x"],
    ] {
        env.exits(64, invalid);
    }
}

on_every_store!(holder_is_notified_once_per_request_and_may_keep_the_lock; via with_env; gate redis);

fn holder_is_notified_once_per_request_and_may_keep_the_lock(env: &TestEnv) {
    let running = start_with_events(
        env,
        &["--on-ask", "tell", "--ttl", "10s"],
        "echo $LEASEHOLD_TOKEN; exec sleep 1000",
    );
    let mut reasons = Vec::new();
    for why in ["hotfix\x1b", "again", "again"] {
        let refused = ask(env, why, &["-w", "400ms"]);
        assert_eq!(refused.status.code(), Some(124), "{refused:?}");
        assert!(text(&refused.stderr).contains(&format!(":{} to release x; waiting", running.pid())));
        assert!(text(&refused.stdout).contains("still holds x"), "{refused:?}");
        reasons.push(why.replace('\x1b', "\\u{1b}"));
        eventually("the holder is notified", || asked(env).len() >= reasons.len());
        assert_eq!(asked(env), reasons);
    }
    let odd = ask(env, "why", &["-w", "1ms", "-E", "9", "--json"]);
    let json = parse_json(&odd.stdout);
    assert_eq!((odd.status.code(), &json["asked"], &json["gave_up"]), (Some(9), &true.into(), &false.into()));
    assert_eq!(json["holder"]["token"].to_string(), running.first_line);
    assert_eq!(ask(env, &"y".repeat(5000), &[]).status.code(), Some(64));
    let shown = env.run(["show", "x"]);
    let line = text(&shown.stdout).lines().find(|line| line.starts_with("asked")).unwrap();
    assert!(line.contains(" ago by ") == env.has_clock() && line.ends_with(": why"), "{line}");
    assert_eq!(env.show()["asked"]["why"], "why");
    let (code, _, errors) = running.terminate();
    assert_eq!(code, Some(143));
    assert!(errors.contains("asks for the lock x: hotfix\\u{1b}\n"), "{errors}");
    // The request does not carry over to the next holder.
    let later = env.start(&[], "echo; exec sleep 1000");
    assert_eq!(env.show()["asked"], Value::Null);
    later.terminate();
}

on_every_store!(on_ask_signal_reaches_the_command_and_ask_sees_the_release; via with_env; gate redis);

fn on_ask_signal_reaches_the_command_and_ask_sees_the_release(env: &TestEnv) {
    let script = "trap 'echo asked; exit 7' USR1; echo ready; while :; do sleep 0.02; done";
    let running = env.start(&["--on-ask", "USR1", "--ttl", "10s"], script);
    let gave_up = ask(env, "hotfix", &["-w", "25s"]);
    assert_eq!(gave_up.status.code(), Some(0), "{gave_up:?}");
    assert!(text(&gave_up.stdout).contains("no longer holds x"), "{gave_up:?}");
    let (code, out, errors) = running.finish();
    assert_eq!((code, out.trim()), (Some(7), "asked"), "{errors}");
    assert!(errors.contains("asks for the lock x: hotfix"), "{errors}");
}

on_every_store!(on_ask_hook_gets_the_request_and_ends_with_the_command; via with_env; gate redis);

fn on_ask_hook_gets_the_request_and_ends_with_the_command(env: &TestEnv) {
    let hook = "exec:echo \"$LEASEHOLD_NAME $LEASEHOLD_TOKEN $LEASEHOLD_ASK_WHY $LEASEHOLD_ASK_BY\" > asked; \
                    echo ${LEASEHOLD_LOST_FD-none} >> asked; echo aloud; sleep 1000 & echo $! > hook; wait";
    let running = env.start(
        &["--on-ask", hook, "--ttl", "10s"],
        "echo $LEASEHOLD_TOKEN; until test -s hook; do sleep 0.02; done; sleep 0.05",
    );
    let token: u64 = running.first_line.parse().unwrap();
    assert_eq!(ask(env, "a\nb", &[]).status.code(), Some(0));
    let (code, out, errors) = running.finish();
    assert_eq!((code, out.as_str()), (Some(0), ""), "{errors}");
    assert!(errors.contains("aloud\n"), "the hook's output goes to stderr: {errors}");
    assert!(!errors.contains("left "), "the hook is not a leftover process: {errors}");
    let recorded = env.await_file("asked");
    assert!(env.show()["last_token"] == token || !env.has_clock());
    assert!(
        recorded.starts_with(&format!("x {token} a\\u{{a}}b ")) && recorded.ends_with("\nnone"),
        "{recorded}"
    );
    assert!(!is_alive(parse_pid(&env.await_file("hook"))), "the hook outlived the lock");
}

#[test]
fn on_ask_hooks_run_one_at_a_time_and_die_with_the_runner() {
    let env = TestEnv::new();
    let hook =
        "exec:mkdir inside || echo two >> overlap; echo $LEASEHOLD_ASK_WHY >> begun; sleep 0.6; rmdir inside";
    let running = start_with_events(&env, &["--on-ask", hook, "--ttl", "2500ms"], "echo; exec sleep 1000");
    for why in ["one", "two", "three"] {
        assert_eq!(ask(&env, why, &[]).status.code(), Some(0));
        eventually("the holder is notified", || asked(&env).last().is_some_and(|last| last == why));
    }
    eventually("all hooks have started", || {
        fs::read_to_string(env.path("begun")).is_ok_and(|text| text.lines().count() == 3)
    });
    assert_eq!(env.await_file("begun"), "one\ntwo\nthree");
    assert!(!env.path("overlap").exists());
    running.terminate();

    let hook = "exec:trap '' TERM HUP; sleep 1000 & echo $! > hook; wait; wait";
    let mut running = env.start(&["--on-ask", hook, "--ttl", "10s", "-k", "100ms"], "echo; exec sleep 1000");
    assert_eq!(ask(&env, "why", &[]).status.code(), Some(0));
    let hook = parse_pid(&env.await_file("hook"));
    running.signal(Signal::KILL);
    env.exits(0, ["run", "-w", "25s", "x", "--", "true"]);
    assert!(!is_alive(hook));
    running.child.wait().unwrap();
}

#[test]
#[ignore = "needs redis"]
fn run_without_on_ask_does_not_poll_the_store() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    // The server logs every command, and only a poll names the note of a request.
    server.cli(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    server.cli(&["CONFIG", "SET", "slowlog-max-len", "10000"]);
    let polls = || server.cli(&["SLOWLOG", "GET", "10000"]).contains(":ask:");
    let renewals = || {
        let stats = server.cli(&["INFO", "commandstats"]);
        let calls = stats
            .split("cmdstat_pexpire:calls=")
            .nth(1)
            .and_then(|rest| rest.split(',').next()?.parse().ok());
        calls.unwrap_or(0_u64)
    };
    for (flags, listens) in [(&[][..], false), (&["--on-ask", "tell"], true)] {
        let running = env.start(&[&["--ttl", "2500ms"], flags].concat(), "echo; exec sleep 1000");
        let before = renewals();
        eventually("the lock is renewed", || renewals() > before + 3);
        if listens {
            // Polling runs on another thread and may lag behind the renewals.
            eventually("the holder polls", polls);
        }
        assert_eq!(polls(), listens, "{flags:?}");
        running.terminate();
    }
}

on_every_store!(hold_releases_on_request_only_with_on_ask_release; via with_env; gate redis);

fn hold_releases_on_request_only_with_on_ask_release(env: &TestEnv) {
    let hold = |flags: &[&str]| env.launch([&["hold", "x", "--ttl", "10s"], flags].concat());
    let holding = hold(&["--on-ask", "release"]);
    let gave_up = ask(env, "my turn", &["-w", "25s"]);
    assert_eq!(gave_up.status.code(), Some(0), "{gave_up:?}");
    let errors = holding.exits(0);
    assert!(errors.contains("asks for the lock x: my turn"), "{errors}");
    let mut holding = hold(&[]);
    assert_eq!(ask(env, "my turn", &["-w", "1500ms"]).status.code(), Some(124));
    // The holder may see the request only after `ask` has timed out.
    read_until(&mut holding.child, "asks for the lock x: my turn");
    assert_eq!(holding.terminate().0, Some(0));
}

/// The mask of blocked signals in the contents of `/proc/PID/status`.
fn blocked(status: &str) -> &str {
    status.lines().find_map(|line| line.strip_prefix("SigBlk:")).unwrap().trim()
}

#[test]
fn guardian_with_a_pending_signal_survives_starting_a_hook() {
    let env = TestEnv::new();
    // Use only builtins: the shell blocks all signals while it starts another program.
    let save_mask = |file: &str| {
        format!(
            "while read -r line; do case $line in SigBlk:*) echo \"$line\" > {file};; esac; done < /proc/$$/status"
        )
    };
    let script = format!("{}; echo; until test -s hook; do sleep 0.02; done; exit 5", save_mask("mask"));
    let running = env.start(&["--on-ask", &format!("exec:{}", save_mask("hook")), "--ttl", "10s"], &script);
    // The guardian blocks this signal, so it stays pending.
    send(running.guardian(), Signal::TERM);
    assert_eq!(ask(&env, "why", &[]).status.code(), Some(0));
    running.exits(5);
    let ours = fs::read_to_string("/proc/thread-self/status").unwrap();
    for file in ["mask", "hook"] {
        assert_eq!(blocked(&env.await_file(file)), blocked(&ours), "{file}");
    }
}
