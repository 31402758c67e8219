//! Features for shell scripts: surviving services, detached holds, and clean-up after a cancelled job.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::ExitStatusExt as _;

use rustix::process::Signal;

use crate::common::{TestEnv, children, eventually, is_alive, parse_pid, send, text};

#[cfg(not(leasehold_posix))]
const SERVICE: &str = "setsid sleep 100 > /dev/null 2>&1 & echo $!";
/// A daemon would escape.
#[cfg(leasehold_posix)]
const SERVICE: &str = "sleep 100 > /dev/null 2>&1 & echo $!";

#[test]
#[ignore = "needs namespaces"]
fn run_dies_of_the_interrupt_that_killed_its_command() {
    let env = TestEnv::new();
    for (script, signal, code) in [
        ("kill -INT $$", Some(2), None),
        ("kill -QUIT $$", Some(3), None),
        ("exit 130", None, Some(130)),
        ("kill $$", None, Some(143)),
    ] {
        let status = env.run(["run", "x", "-c", script]).status;
        assert_eq!((status.signal(), status.code(), status.core_dumped()), (signal, code, false), "{script}");
    }
    env.expect("unshare -r --pid --fork --mount-proc $L run x -c 'kill -INT $$'", 130, "");
}

#[test]
#[ignore = "needs namespaces"]
fn subcommands_that_wait_exit_on_a_signal_as_process_1() {
    let env = TestEnv::new();
    env.exits(0, ["acquire", "x", "--ttl", "1h"]);
    let has_store_open = |pid: &i32| {
        let mut files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files.any(|file| file.path().read_link().is_ok_and(|path| path.ends_with("locks.db")))
    };
    for line in ["dashboard --listen 127.0.0.1:0", "watch", "wait x --free -w 1h", "ask x --why test -w 1h"] {
        for (signal, code) in [(Signal::TERM, 143), (Signal::INT, 130)] {
            let script = format!("exec unshare -r --pid --fork --kill-child --mount-proc $L {line}");
            let mut timeout = env.shell(&script).spawn().unwrap();
            let pid = timeout.id().cast_signed();
            let init = || children(pid).into_iter().flat_map(children).next();
            if line.starts_with("dashboard") {
                // It has the store open only during a read, which is easy to miss.
                let url = BufReader::new(timeout.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
                assert!(url.starts_with("http://"), "{url}");
            } else {
                eventually("it opens the store", || init().as_ref().is_some_and(has_store_open));
            }
            send(init().unwrap(), signal);
            let output = timeout.wait_with_output().unwrap();
            assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        }
    }
}

#[test]
fn leave_running_spares_a_service_unless_the_command_was_stopped() {
    let env = TestEnv::new();
    let running = env.start(&["--leave-running"], &format!("{SERVICE}; exit 3"));
    let service = parse_pid(&running.first_line);
    assert_eq!(running.finish(), (Some(3), String::new(), String::new()));
    assert!(is_alive(service) && env.is_free());
    send(service, Signal::KILL);
    for is_lost in [false, true] {
        let running =
            env.start(&["--leave-running", "--ttl", "6s"], &format!("trap 'exit 0' TERM; {SERVICE}; wait"));
        let service = parse_pid(&running.first_line);
        if is_lost {
            env.remove_lock();
        } else {
            running.signal(Signal::TERM);
        }
        assert_eq!(running.finish().0, Some(if is_lost { 123 } else { 0 }));
        assert!(!is_alive(service));
    }
}

#[test]
fn subshell_in_the_help_of_hold_unlocks_before_the_script_ends() {
    let env = TestEnv::new();
    let help = env.exits(0, ["hold", "--help"]);
    let example = text(&help.stdout).lines().find(|line| line.starts_with("  ( leasehold")).unwrap();
    let work = r"printf '#!/bin/sh\n$L run -n deploy -- true; echo $?\n' >deploy; chmod +x deploy";
    env.expect(&format!("{work}; {example} | tail -1; $L run deploy -- echo free; exit"), 0, "124\nfree\n");
}

#[test]
fn detached_hold_keeps_the_lock_until_the_script_ends() {
    let env = TestEnv::new();
    let hold = "line=$($L hold x --parent $$ --detach 2>&1 3>&1) || exit";
    env.expect(
        &format!("{hold}; echo ${{line%%[[:space:]]*}}; $L hold -n x --parent $$ --detach; echo $?"),
        0,
        "x\n124\n",
    );
    eventually("the lock is released", || env.is_free());
    env.expect(&format!("LEASEHOLD_STORE=sqlite:$PWD; {hold}; echo unlocked"), 125, "");
    env.expect("$L hold x --parent $$ --detach --quiet-if-busy", 64, "");
    env.exits(64, ["hold", "--detach", "--quiet", "x"]);
}

#[test]
fn interrupted_detached_hold_leaves_the_queue() {
    let env = TestEnv::new();
    env.exits(0, ["acquire", "--quiet", "x", "--ttl", "5m"]);
    let mut waiting = env.spawn(["hold", "x", "--detach", "--parent", &std::process::id().to_string()]);
    env.await_waiters(1);
    send(waiting.id().cast_signed(), Signal::INT);
    assert_eq!(waiting.wait().unwrap().signal(), Some(2));
    env.await_waiters(0);
}

#[test]
fn break_by_owner_spares_every_other_holder() {
    let env = TestEnv::new();
    let of =
        |owner| env.run(["break", "x", "--expect-owner", owner, "--reason", "cancelled", "--delay", "0"]);
    assert_eq!(of("job-1").status.code(), Some(1));
    env.exits(0, ["acquire", "x", "--ttl", "5m", "--owner", "job-12"]);
    let other = of("job-1");
    assert!(other.status.code() == Some(1) && text(&other.stdout).contains("held by job-12"), "{other:?}");
    assert!(!env.is_free() && of("job-12").status.success() && env.is_free());
}
