//! `leasehold run` when processes die, stop or ignore signals: the command is dead before the lock passes on.
#![allow(clippy::disallowed_methods, reason = "these tests use real time")]

use std::fs;
use std::io::BufRead as _;
use std::process::Stdio;

use leasehold_chaos::servers::RedisServer;
use rustix::process::{Pid, Signal, WaitOptions, waitpid};

use crate::common::{
    Running, TestEnv, children, event_names, events, eventually, is_alive, parse_pid, send, text,
};

/// Scripts that are hard to stop. Each prints its PID and writes a second process's PID to the file `other`.
const STUBBORN: &[(&str, &str)] = &[
    ("plain", "sleep 100 & echo $! > other; echo $$; wait"),
    (
        "ignores TERM",
        "trap '' TERM INT HUP; sleep 100 & echo $! > other; echo $$; while :; do wait; sleep 1; done",
    ),
    (
        "leaves its group",
        "setsid sh -c 'trap \"\" TERM; echo $$ > other; while :; do sleep 1; done' & echo $$; wait",
    ),
    #[cfg(not(leasehold_posix))]
    (
        "a daemon, its parent gone",
        "(setsid sh -c 'trap \"\" TERM HUP; echo $$ > other; while :; do sleep 1; done' &) ; echo $$; exec sleep 100",
    ),
    ("is stopped", "sleep 100 & echo $! > other; echo $$; kill -STOP $$"),
    (
        "closes its descriptors, the kernel's lock among them",
        "exec bash -c 'echo $$; for fd in /proc/$$/fd/*; do eval \"exec ${fd##*/}>&-\"; done; trap \"\" TERM; \
         sleep 100 & echo $! > other; while :; do sleep 1; done'",
    ),
];

/// The two processes of a stubborn script.
fn pids_of(env: &TestEnv, running: &Running) -> [i32; 2] {
    [parse_pid(&running.first_line), parse_pid(&env.await_file("other"))]
}

/// Stops the runner between two requests. One that is stopped in mid-request would block the SQLite store.
fn freeze(env: &TestEnv, running: &Running) {
    let gate = fs::File::open(env.path("locks.db-gate")).unwrap();
    gate.lock().unwrap();
    running.signal(Signal::STOP);
    // Returns when all of its threads have stopped.
    waitpid(Some(Pid::from_child(&running.child)), WaitOptions::UNTRACED).unwrap();
    gate.unlock().unwrap();
}

/// Runs `test` for all scripts in parallel, so that it can afford long leases. A 10 s lease leaves one second
/// after the kill, which tolerates a stalled guardian.
fn for_each_stubborn(test: impl Fn(&str, &str) + Sync) {
    let test = &test;
    std::thread::scope(|scope| {
        for &(name, script) in STUBBORN {
            scope.spawn(move || test(name, script));
        }
    });
}

/// Starts a waiter that fails if any of `pids` is still alive when it gets the lock.
fn successor(env: &TestEnv, pids: [i32; 2]) -> std::process::Child {
    let proc = crate::common::full_proc();
    let script =
        pids.map(|pid| format!("! grep -q '^State:.[^Z]' '{proc}/{pid}/status' 2> /dev/null")).join(" && ");
    env.leasehold(["run", "-w", "25s", "x", "-c", &script]).stderr(Stdio::null()).spawn().unwrap()
}

#[test]
fn command_of_a_killed_runner_dies_before_the_next_holder_starts() {
    for (name, script) in STUBBORN {
        let env = TestEnv::new();
        let mut running = env.start(&["--ttl", "10m", "-k", "200ms"], script);
        let pids = pids_of(&env, &running);
        let mut next = successor(&env, pids);
        running.signal(Signal::KILL);
        assert_eq!(next.wait().unwrap().code(), Some(0), "{name}");
        running.child.wait().unwrap();
        assert!(pids.iter().all(|&pid| !is_alive(pid)), "{name}");
    }
}

#[test]
fn command_is_killed_when_the_runner_is_stopped_past_its_ttl() {
    for_each_stubborn(|name, script| {
        let env = TestEnv::new();
        let running = env.start(&["--ttl", "10s"], script);
        let pids = pids_of(&env, &running);
        let guardians = children(running.child.id().cast_signed());
        assert_eq!(guardians.len(), 1, "{name}");
        let mut next = successor(&env, pids);
        freeze(&env, &running);
        assert_eq!(next.wait().unwrap().code(), Some(0), "{name}");
        // The guardian reports before it exits, so the resumed runner reads that report first.
        eventually("the guardian has ended", || !is_alive(guardians[0]));
        running.signal(Signal::CONT);
        let (code, _, err) = running.finish();
        assert_eq!(code, Some(123), "{name}: {err}");
        assert!(err.contains("the lock x was not renewed in time"), "{name}: {err}");
        assert!(err.contains("late (was it paused or starved?)"), "{name}: {err}");
    });
}

#[test]
#[ignore = "needs redis"]
fn command_dies_before_the_lock_passes_on_with_redis() {
    // The guardian notices a killed runner at once, without waiting for the lease to expire.
    for (signal, ttl) in [(Signal::KILL, "3s"), (Signal::STOP, "10s")] {
        for_each_stubborn(|name, script| {
            let server = RedisServer::start();
            let env = TestEnv::with_store(server.url());
            let mut running = env.start(&["--ttl", ttl], script);
            let pids = pids_of(&env, &running);
            let mut next = successor(&env, pids);
            running.signal(signal);
            assert_eq!(next.wait().unwrap().code(), Some(0), "{name}, {signal:?}");
            running.child.kill().unwrap();
            running.child.wait().unwrap();
            assert!(env.is_free(), "{name}");
        });
    }
}

#[test]
#[ignore = "needs redis"]
fn command_is_killed_while_the_server_is_frozen() {
    let server = RedisServer::start();
    for (name, script) in STUBBORN {
        // Waiting for the reply to a release would take the whole timeout.
        let env = TestEnv::with_store(format!("{}?timeout=10m", server.url()));
        let mut running = env.start(&["--ttl", "2s"], script);
        let pids = pids_of(&env, &running);
        let mut next = successor(&env, pids);
        eventually("the next one waits", || env.show()["waiters"] == 1);
        server.pause();
        eventually("the command is dead", || pids.iter().all(|&pid| !is_alive(pid)));
        eventually("the runner exits", || running.child.try_wait().unwrap().is_some());
        let (code, _, err) = running.finish();
        assert_eq!(code, Some(123), "{name}: {err}");
        server.resume();
        assert_eq!(next.wait().unwrap().code(), Some(0), "{name}");
    }
}

#[test]
#[ignore = "needs redis"]
fn failed_renewals_and_their_recovery_are_reported() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    // The command runs until the events show that the lock is held again.
    let shell = "exec \"$0\" run --ttl 20s --status-fd 5 y -c 'echo ready; until grep -q held events; do sleep 0.05; done' 5> events";
    let running = Running::start(env.script("sh", shell));
    eventually("the command starts", || env.await_file("events").contains("started"));
    server.pause();
    eventually("the failed renewal is reported", || env.await_file("events").contains("unsure"));
    server.resume();
    let err = running.exits(0);
    assert!(err.contains("could not be renewed") && err.contains("renewed again"), "{err}");
    let log = events(&env.path("events"));
    assert_eq!(event_names(&log), ["acquired", "started", "unsure", "held", "exited", "released"]);
}

#[test]
fn command_dies_when_the_guardian_is_killed() {
    for (name, script) in STUBBORN {
        let env = TestEnv::new();
        let running = env.start(&["--ttl", "20s"], script);
        let pids = pids_of(&env, &running);
        let mut next = successor(&env, pids);
        send(running.guardian(), Signal::KILL);
        let (code, _, err) = running.finish();
        assert_eq!(code, Some(137), "{name}: {err}");
        assert!(err.contains("the guardian of the command died"), "{name}: {err}");
        assert_eq!(next.wait().unwrap().code(), Some(0), "{name}");
    }
}

#[cfg(not(leasehold_posix))]
#[test]
fn command_dies_when_guardian_and_runner_are_killed() {
    let env = TestEnv::new();
    let mut running = env.start(&[], "echo $$; exec sleep 100");
    let (command, guardian) = (parse_pid(&running.first_line), running.guardian());
    running.signal(Signal::STOP);
    send(guardian, Signal::KILL);
    eventually("the kernel kills the command", || !is_alive(command));
    running.signal(Signal::KILL);
    running.child.wait().unwrap();
}

#[test]
fn runner_kills_the_command_when_the_guardian_is_stopped() {
    for_each_stubborn(|name, script| {
        let env = TestEnv::new();
        let running = env.start(&["--ttl", "4s"], script);
        let pids = pids_of(&env, &running);
        send(running.guardian(), Signal::STOP);
        env.remove_lock();
        let err = running.exits(123);
        assert!(err.contains("the guardian did not stop the command in time"), "{name}: {err}");
        assert!(pids.iter().all(|&pid| !is_alive(pid)), "{name}");
    });
}

#[test]
fn runner_kills_a_process_that_a_forwarded_signal_has_orphaned_when_the_guardian_dies() {
    let env = TestEnv::new();
    let running = env.start(&["--ttl", "10m", "-k", "100s"], STUBBORN[2].1);
    let [command, other] = pids_of(&env, &running);
    let guardian = running.guardian();
    running.signal(Signal::TERM);
    eventually("the command has ended", || !is_alive(command));
    assert!(is_alive(other));
    send(guardian, Signal::KILL);
    eventually("the runner has ended", || !is_alive(running.pid()));
    assert!(!is_alive(other));
    assert!(running.finish().2.contains("the guardian of the command died"));
}

/// (flags, script, expected output)
const ON_LOST: &[(&[&str], &str, &str)] = &[
    (&[], "trap 'echo asked; exit 0' TERM; echo; while :; do sleep 0.02; done", "asked"),
    (&["--on-lost", "USR1"], "trap 'echo one; exit 0' USR1; echo; while :; do sleep 0.02; done", "one"),
    (&["--on-lost", "kill"], "trap 'echo asked' TERM; echo; while :; do sleep 0.02; done", ""),
    (
        &["--on-lost", "ignore"],
        "echo; read line <&$LEASEHOLD_LOST_FD; echo told: $line; exit 0",
        "told: lost",
    ),
];

#[test]
fn on_lost_selects_how_the_command_is_notified() {
    for (flags, script, prints) in ON_LOST {
        let env = TestEnv::new();
        // The command has a sixth of the TTL to handle the signal.
        let running = env.start(&[&["--ttl", "10s"], *flags].concat(), script);
        env.remove_lock();
        let (code, out, err) = running.finish();
        assert_eq!((code, out.trim()), (Some(123), *prints), "{flags:?}: {err}");
        assert!(err.contains("the lock x is lost"), "{flags:?}: {err}");
    }
}

#[test]
fn loss_detected_at_release_exits_123() {
    let env = TestEnv::new();
    let mut running =
        env.launch_with_stdin(["run", "--status-fd", "1", "--ttl", "100s", "x", "-c", "echo ready; cat"]);
    // Skip the preceding events.
    while !running.first_line.contains("ready") {
        assert!(running.stdout.read_line(&mut running.first_line).unwrap() > 0, "{}", running.first_line);
    }
    let guardian = running.guardian();
    // Remove the lock just before the command exits. The runner is stopped, so no renewal can notice.
    freeze(&env, &running);
    env.remove_lock();
    drop(running.child.stdin.take());
    eventually("the guardian has ended", || !is_alive(guardian));
    running.signal(Signal::CONT);
    let (code, out, err) = running.finish();
    assert_eq!(code, Some(123), "{err}");
    assert!(err.contains("was no longer held at release"), "{err}");
    assert!(out.contains(r#""answer":"not-held""#), "{out}");
}

#[cfg(not(leasehold_posix))]
#[test]
fn leftover_processes_are_stopped_before_the_release() {
    for (name, script) in &STUBBORN[2..4] {
        let env = TestEnv::new();
        // Exit only after the second process has started ignoring the signal.
        let end = "until test -s other; do sleep 0.02; done; exit 6";
        let script = script.replace("wait", end).replace("exec sleep 100", end);
        let running = env.start(&["-k", "300ms"], &script);
        let other = parse_pid(&env.await_file("other"));
        let mut next = successor(&env, [other, other]);
        let (code, _, err) = running.finish();
        assert_eq!(code, Some(6), "{name}: {err}");
        assert!(
            err.contains("stopped \"") && err.contains("), left running by the command"),
            "{name}: {err}"
        );
        assert_eq!(next.wait().unwrap().code(), Some(0), "{name}");
    }
}

#[test]
fn leftover_process_that_exits_promptly_is_not_reported() {
    let env = TestEnv::new();
    let output = env.run(["run", "x", "-c", "(sleep 0.2; echo late) & exit 4"]);
    assert_eq!((output.status.code(), text(&output.stdout), text(&output.stderr)), (Some(4), "late\n", ""));
}

#[test]
fn children_inherited_through_exec_are_left_alone() {
    let env = TestEnv::new();
    let script = "sleep 100 > /dev/null 2>&1 & echo $! > stranger; exec \"$0\" run x -c 'exit 3'";
    let output = env.script("sh", script).stdout(Stdio::null()).output().unwrap();
    let unrelated = parse_pid(&fs::read_to_string(env.path("stranger")).unwrap());
    assert_eq!((output.status.code(), is_alive(unrelated)), (Some(3), true));
    send(unrelated, Signal::KILL);
}

#[test]
fn loss_is_reported_as_an_event() {
    let env = TestEnv::new();
    let shell = "exec \"$0\" run --ttl 10s --status-fd 5 x -c 'echo ready; exec sleep 100' 5> events";
    let running = Running::start(env.script("sh", shell));
    assert_eq!(children(running.guardian()).len(), 1);
    env.remove_lock();
    assert_eq!(running.finish().0, Some(123));
    let log = events(&env.path("events"));
    assert_eq!(event_names(&log), ["acquired", "started", "lost", "exited", "released"]);
    assert_eq!((&log[3]["signal"], &log[3]["lost"]), (&15.into(), &true.into()));
}
