//! `ask`, and what its holder makes of it: `run --on-ask`, `hold --on-ask`.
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

/// A run that writes its events into a file.
fn listening(place: &Place, flags: &[&str], script: &str) -> Running {
    let shell = "exec \"$0\" run --status-fd 5 \"$@\" 5> events";
    let mut command = common::own_session();
    command.args(["sh", "-c", shell, common::LEASEHOLD]).args(flags).args(["x", "-c", script]);
    command.current_dir(place.folder.path()).env("LEASEHOLD_STORE", place.url());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    Running::start(command)
}

/// Why it was asked so far, each time that it was told.
fn asked(place: &Place) -> Vec<String> {
    let text = fs::read_to_string(place.path("events")).unwrap_or_default();
    let events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let asked = events.filter(|event| event["event"] == "asked");
    asked.map(|event| event["why"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn nobody_is_asked_for_a_free_lock() {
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
fn a_holder_that_refuses_is_told_each_time_once_and_keeps_its_lock() {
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
            eventually("it is told", || asked(&place).len() >= whys.len());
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
        // Who comes later was not asked.
        let later = place.start(&[], "echo; exec sleep 1000");
        assert_eq!(place.show()["asked"], Value::Null);
        later.signal(Signal::TERM);
        later.end();
    }
}

#[test]
fn a_signal_reaches_the_command_and_whoever_asked_hears_that_it_gave_up() {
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
fn what_runs_beside_the_command_finds_who_asks_and_ends_with_it() {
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
        assert!(errors.contains("aloud\n"), "its output is no output of the command: {errors}");
        assert!(!errors.contains("left "), "the command left nothing: {errors}");
        let told = place.await_file("asked");
        let token = place.show()["last_token"].to_string();
        assert!(told.starts_with(&format!("x {token} a\\u{{a}}b ")) && told.ends_with("\nnone"), "{told}");
        assert!(!is_alive(pid_in(&place.await_file("hook"))), "it outlived the lock");
    }
}

#[test]
fn what_runs_beside_the_command_does_so_one_at_a_time_and_dies_with_its_runner() {
    let place = Place::new();
    let hook =
        "exec:mkdir inside || echo two >> overlap; echo $LEASEHOLD_ASK_WHY >> begun; sleep 0.6; rmdir inside";
    let running = listening(&place, &["--on-ask", hook, "--ttl", "2500ms"], "echo; exec sleep 1000");
    for why in ["one", "two", "three"] {
        assert_eq!(ask(&place, why, &[]).status.code(), Some(0));
        eventually("it is told", || asked(&place).last().is_some_and(|last| last == why));
    }
    eventually("all have begun", || {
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
fn a_run_that_does_not_listen_asks_the_store_nothing() {
    let server = RedisServer::start();
    let place = Place { store: Some(server.url()), ..Place::new() };
    // Only a look at a lock asks how long its queue is.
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
        eventually("it is renewed", || renewals() > before + 3);
        if listens {
            // On another thread than the renewals, and perhaps later.
            eventually("it looks", looks);
        }
        assert_eq!(looks(), listens, "{flags:?}");
        running.signal(Signal::TERM);
        running.end();
    }
}

#[test]
fn a_lock_that_is_held_by_hand_is_given_up_or_not() {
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
        // It may hear of it later than whoever asked gives up.
        let mut errors = BufReader::new(holding.child.stderr.take().unwrap());
        let mut said = String::new();
        while !said.contains("asks for the lock x: my turn") {
            assert!(errors.read_line(&mut said).unwrap() > 0, "{said}");
        }
        holding.signal(Signal::TERM);
        assert_eq!(holding.end().0, Some(0));
    }
}

/// The signals that are blocked, as the kernel tells them of a process.
fn blocked(status: &str) -> &str {
    status.lines().find_map(|line| line.strip_prefix("SigBlk:")).unwrap().trim()
}

#[test]
fn a_signal_to_all_processes_of_a_run_does_not_end_the_guardian_when_it_runs_something() {
    let place = Place::new();
    // Read by the shell itself: while it starts another program it has all signals blocked.
    let tell = |file: &str| {
        format!(
            "while read -r line; do case $line in SigBlk:*) echo \"$line\" > {file};; esac; done < /proc/$$/status"
        )
    };
    let script = format!("{}; echo; until test -s hook; do sleep 0.02; done; exit 5", tell("mask"));
    let running = place.start(&["--on-ask", &format!("exec:{}", tell("hook")), "--ttl", "3s"], &script);
    // Nobody takes it.
    common::send(running.guardian(), Signal::TERM);
    assert_eq!(ask(&place, "why", &[]).status.code(), Some(0));
    let (code, _, errors) = running.end();
    assert_eq!(code, Some(5), "{errors}");
    let ours = fs::read_to_string("/proc/thread-self/status").unwrap();
    for file in ["mask", "hook"] {
        assert_eq!(blocked(&place.await_file(file)), blocked(&ours), "{file}");
    }
}
