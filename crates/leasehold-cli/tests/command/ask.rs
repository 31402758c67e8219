//! `ask`, and how holders react to it: `run --on-ask` and `hold --on-ask`.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Output, Stdio};

use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;
use serde_json::Value;

use crate::common;
use crate::common::{Place, Running, eventually, is_alive, pid_in, places, text};

fn ask(place: &Place, why: &str, flags: &[&str]) -> Output {
    place.run([&["ask", "x", "--why", why], flags].concat())
}

/// Starts a run that writes its events to the file `events`.
fn listening(place: &Place, flags: &[&str], script: &str) -> Running {
    let shell = "exec \"$0\" run --status-fd 5 \"$@\" 5> events";
    let mut command = common::own_session();
    command.args(["sh", "-c", shell, common::LEASEHOLD]).args(flags).args(["x", "-c", script]);
    command.current_dir(place.folder.path()).env("LEASEHOLD_STORE", place.url());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    Running::start(command)
}

/// The reasons of all `asked` events so far.
fn asked(place: &Place) -> Vec<String> {
    let text = fs::read_to_string(place.path("events")).unwrap_or_default();
    let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let asked = events.filter(|event| event["event"] == "asked");
    asked.map(|event| event["why"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn ask_on_a_free_lock_does_nothing() {
    let (places, _server) = places();
    for place in places {
        let free = ask(&place, "why", &["-w", "1m"]);
        assert_eq!(
            (free.status.code(), text(&free.stdout)),
            (Some(0), &*format!("x is free in {}: there is nobody to ask\n", place.url()))
        );
        let free: Value = serde_json::from_slice(&ask(&place, "why", &["--json"]).stdout).unwrap();
        assert_eq!((&free["asked"], &free["holder"]), (&false.into(), &Value::Null));
        for wrong in [
            &["ask", "x"][..],
            &["ask", "x", "--why", ""],
            &["ask", "", "--why", "y"],
            &["ask", "x", "--why", "y", "-w", "10M"],
            &["ask", "x", "--why", &"y".repeat(5000)],
            &["run", "--on-ask", "what", "x", "--", "true"],
            &["run", "--on-ask", "exec:", "x", "--", "true"],
            &["hold", "--on-ask", "USR1", "x"],
        ] {
            assert_eq!(place.run(wrong).status.code(), Some(64), "{wrong:?}");
        }
    }
}

#[test]
fn holder_is_notified_once_per_request_and_may_keep_the_lock() {
    let (places, _server) = places();
    for place in places {
        let running = listening(
            &place,
            &["--on-ask", "tell", "--ttl", "2500ms"],
            "echo $LEASEHOLD_TOKEN; exec sleep 1000",
        );
        let mut whys = Vec::new();
        for why in ["hotfix\x1b", "again", "again"] {
            let refused = ask(&place, why, &["-w", "400ms"]);
            assert_eq!(refused.status.code(), Some(124), "{refused:?}");
            assert!(text(&refused.stderr).contains(&format!(":{} to release x; waiting", running.pid())));
            assert!(text(&refused.stdout).contains("still holds x"), "{refused:?}");
            whys.push(why.replace('\x1b', "\\u{1b}"));
            eventually("the holder is notified", || asked(&place).len() >= whys.len());
            assert_eq!(asked(&place), whys);
        }
        let odd = ask(&place, "why", &["-w", "1ms", "-E", "9", "--json"]);
        let json: Value = serde_json::from_slice(&odd.stdout).unwrap();
        assert_eq!(
            (odd.status.code(), &json["asked"], &json["gave_up"]),
            (Some(9), &true.into(), &false.into())
        );
        assert_eq!(json["holder"]["token"].to_string(), running.first);
        assert_eq!(ask(&place, &"y".repeat(5000), &[]).status.code(), Some(64));
        let shown = place.run(["show", "x"]);
        let line = text(&shown.stdout).lines().find(|line| line.starts_with("asked")).unwrap();
        assert!(line.contains(" ago by ") && line.ends_with(": why"), "{line}");
        assert_eq!(place.show()["asked"]["why"], "why");
        running.signal(Signal::TERM);
        let (code, _, errors) = running.end();
        assert_eq!(code, Some(143));
        assert!(errors.contains("asks for the lock x: hotfix\\u{1b}\n"), "{errors}");
        // The request does not carry over to the next holder.
        let later = place.start(&[], "echo; exec sleep 1000");
        assert_eq!(place.show()["asked"], Value::Null);
        later.signal(Signal::TERM);
        later.end();
    }
}

#[test]
fn on_ask_signal_reaches_the_command_and_ask_sees_the_release() {
    let (places, _server) = places();
    for place in places {
        let script = "trap 'echo asked; exit 7' USR1; echo ready; while :; do sleep 0.02; done";
        let running = place.start(&["--on-ask", "USR1", "--ttl", "3s"], script);
        let gave_up = ask(&place, "hotfix", &["-w", "25s"]);
        assert_eq!(gave_up.status.code(), Some(0), "{gave_up:?}");
        assert!(text(&gave_up.stdout).contains("no longer holds x"), "{gave_up:?}");
        let (code, out, errors) = running.end();
        assert_eq!((code, out.trim()), (Some(7), "asked"), "{errors}");
        assert!(errors.contains("asks for the lock x: hotfix"), "{errors}");
    }
}

#[test]
fn on_ask_hook_gets_the_request_and_ends_with_the_command() {
    let (places, _server) = places();
    for place in places {
        let hook = "exec:echo \"$LEASEHOLD_NAME $LEASEHOLD_TOKEN $LEASEHOLD_ASK_WHY $LEASEHOLD_ASK_BY\" > asked; \
                    echo ${LEASEHOLD_LOST_FD-none} >> asked; echo aloud; sleep 1000 & echo $! > hook; wait";
        let running = place.start(
            &["--on-ask", hook, "--ttl", "3s"],
            "echo $LEASEHOLD_TOKEN; until test -s hook; do sleep 0.02; done; sleep 0.05",
        );
        assert_eq!(ask(&place, "a\nb", &[]).status.code(), Some(0));
        let (code, out, errors) = running.end();
        assert_eq!((code, out.as_str()), (Some(0), ""), "{errors}");
        assert!(errors.contains("aloud\n"), "the hook's output goes to stderr: {errors}");
        assert!(!errors.contains("left "), "the hook is not a leftover process: {errors}");
        let told = place.await_file("asked");
        let token = place.show()["last_token"].to_string();
        assert!(told.starts_with(&format!("x {token} a\\u{{a}}b ")) && told.ends_with("\nnone"), "{told}");
        assert!(!is_alive(pid_in(&place.await_file("hook"))), "the hook outlived the lock");
    }
}

#[test]
fn on_ask_hooks_run_one_at_a_time_and_die_with_the_runner() {
    let place = Place::new();
    let hook =
        "exec:mkdir inside || echo two >> overlap; echo $LEASEHOLD_ASK_WHY >> begun; sleep 0.6; rmdir inside";
    let running = listening(&place, &["--on-ask", hook, "--ttl", "2500ms"], "echo; exec sleep 1000");
    for why in ["one", "two", "three"] {
        assert_eq!(ask(&place, why, &[]).status.code(), Some(0));
        eventually("the holder is notified", || asked(&place).last().is_some_and(|last| last == why));
    }
    eventually("all hooks have started", || {
        fs::read_to_string(place.path("begun")).is_ok_and(|text| text.lines().count() == 3)
    });
    assert_eq!(place.await_file("begun"), "one\ntwo\nthree");
    assert!(!place.path("overlap").exists());
    running.signal(Signal::TERM);
    running.end();

    let hook = "exec:trap '' TERM HUP; sleep 1000 & echo $! > hook; wait; wait";
    let mut running =
        place.start(&["--on-ask", hook, "--ttl", "10s", "-k", "100ms"], "echo; exec sleep 1000");
    assert_eq!(ask(&place, "why", &[]).status.code(), Some(0));
    let hook = pid_in(&place.await_file("hook"));
    running.signal(Signal::KILL);
    assert_eq!(place.run(["run", "-w", "25s", "x", "--", "true"]).status.code(), Some(0));
    assert!(!is_alive(hook));
    running.child.wait().unwrap();
}

#[test]
fn run_without_on_ask_does_not_poll_the_store() {
    let server = RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    // Only inspecting a lock reads the length of its queue.
    let looks = || server.cli(&["INFO", "commandstats"]).contains("cmdstat_zcard");
    let renewals = || {
        let stats = server.cli(&["INFO", "commandstats"]);
        let calls = stats
            .split("cmdstat_pexpire:calls=")
            .nth(1)
            .and_then(|rest| rest.split(',').next()?.parse().ok());
        calls.unwrap_or(0_u64)
    };
    for (flags, listens) in [(&[][..], false), (&["--on-ask", "tell"], true)] {
        let running = place.start(&[&["--ttl", "2500ms"], flags].concat(), "echo; exec sleep 1000");
        let before = renewals();
        eventually("the lock is renewed", || renewals() > before + 3);
        if listens {
            // Polling runs on another thread and may lag behind the renewals.
            eventually("the holder polls", looks);
        }
        assert_eq!(looks(), listens, "{flags:?}");
        running.signal(Signal::TERM);
        running.end();
    }
}

#[test]
fn hold_releases_on_request_only_with_on_ask_release() {
    let (places, _server) = places();
    for place in places {
        let hold = |flags: &[&str]| {
            let mut command = place.leasehold([&["hold", "x", "--ttl", "3s"], flags].concat());
            command.stdout(Stdio::piped()).stderr(Stdio::piped());
            Running::start(command)
        };
        let holding = hold(&["--on-ask", "release"]);
        let gave_up = ask(&place, "my turn", &["-w", "25s"]);
        assert_eq!(gave_up.status.code(), Some(0), "{gave_up:?}");
        let (code, _, errors) = holding.end();
        assert_eq!(code, Some(0));
        assert!(errors.contains("asks for the lock x: my turn"), "{errors}");
        let mut holding = hold(&[]);
        assert_eq!(ask(&place, "my turn", &["-w", "1500ms"]).status.code(), Some(124));
        // The holder may see the request only after `ask` has timed out.
        let mut errors = BufReader::new(holding.child.stderr.take().unwrap());
        let mut said = String::new();
        while !said.contains("asks for the lock x: my turn") {
            assert!(errors.read_line(&mut said).unwrap() > 0, "{said}");
        }
        holding.signal(Signal::TERM);
        assert_eq!(holding.end().0, Some(0));
    }
}

/// The mask of blocked signals in the contents of `/proc/PID/status`.
fn blocked(status: &str) -> &str {
    status.lines().find_map(|line| line.strip_prefix("SigBlk:")).unwrap().trim()
}

#[test]
fn guardian_with_a_pending_signal_survives_starting_a_hook() {
    let place = Place::new();
    // Use only builtins: the shell blocks all signals while it starts another program.
    let tell = |file: &str| {
        format!(
            "while read -r line; do case $line in SigBlk:*) echo \"$line\" > {file};; esac; done < /proc/$$/status"
        )
    };
    let script = format!("{}; echo; until test -s hook; do sleep 0.02; done; exit 5", tell("mask"));
    let running = place.start(&["--on-ask", &format!("exec:{}", tell("hook")), "--ttl", "3s"], &script);
    // The guardian blocks this signal, so it stays pending.
    common::send(running.guardian(), Signal::TERM);
    assert_eq!(ask(&place, "why", &[]).status.code(), Some(0));
    let (code, _, errors) = running.end();
    assert_eq!(code, Some(5), "{errors}");
    let ours = fs::read_to_string("/proc/thread-self/status").unwrap();
    for file in ["mask", "hook"] {
        assert_eq!(blocked(&place.await_file(file)), blocked(&ours), "{file}");
    }
}
