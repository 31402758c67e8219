//! `run --wait-for-children`.

use rustix::process::Signal;

use super::terminal::Terminal;
use crate::common::{Running, TestEnv, eventually, is_alive, json_lines, parse_pid, state};

/// A run whose command has exited 0, and the pid of the daemon that it has started.
fn with_daemon(env: &TestEnv, flags: &[&str]) -> (Running, i32) {
    let flags = [&["--wait-for-children", "--record", "--ttl", "10s"], flags].concat();
    // macOS follows only the command's process group.
    let detach = if cfg!(leasehold_posix) { "" } else { "setsid" };
    let run = env.start(&flags, &format!("trap '' TERM; {detach} sleep 120 >/dev/null 2>&1 & echo $$ $!"));
    let (shell, daemon) = run.first_line.split_once(' ').unwrap();
    let [shell, daemon] = [shell, daemon].map(parse_pid);
    eventually("the shell is reaped", || state(shell).is_none());
    (run, daemon)
}

fn last_state(env: &TestEnv) -> serde_json::Value {
    json_lines(&env.exits(0, ["jobs", "history", "--json", "x"]).stdout)[0]["state"].clone()
}

#[test]
fn lock_is_held_until_a_grandchild_exits_and_the_exit_code_is_the_commands() {
    let script =
        "$L run --wait-for-children x -c '( (sleep 2; $L run -n x -- true 2>/dev/null; echo $?) & ); exit 3'";
    assert_eq!(TestEnv::new().expect(script, 3, "124\n"), "");
}

#[test]
fn lost_lock_stops_the_descendants() {
    let env = TestEnv::new();
    let (run, daemon) = with_daemon(&env, &[]);
    env.remove_lock();
    run.exits(123);
    assert!(!is_alive(daemon));
}

#[test]
fn max_time_stops_the_descendants() {
    let env = TestEnv::new();
    let (run, daemon) = with_daemon(&env, &["--max-time", "4s"]);
    run.exits(122);
    assert!(!is_alive(daemon));
    assert_eq!(last_state(&env), "failed");
}

#[test]
fn jobs_stop_stops_the_descendants() {
    let env = TestEnv::new();
    let (run, daemon) = with_daemon(&env, &[]);
    env.expect("set -o pipefail; $L jobs stop x | grep -c 'x was stopped'", 0, "1\n");
    assert!(!is_alive(daemon));
    run.exits(123);
}

#[test]
fn command_that_handles_a_signal_does_not_make_its_killed_work_a_success() {
    for (signal, code) in [(Signal::TERM, 143), (Signal::HUP, 129)] {
        let env = TestEnv::new();
        let script = "trap 'exit 0' TERM HUP; sleep 120 & echo; wait";
        let run = env.start(&["--wait-for-children", "--record"], script);
        run.signal(signal);
        run.exits(code);
        assert_eq!(last_state(&env), "interrupted");
    }
}

/// As when a signal goes to all processes, and the runner is the last to react.
#[test]
#[cfg(not(leasehold_posix))]
fn signal_that_has_not_been_forwarded_yet_interrupts_the_run_unless_it_is_ignored() {
    for (setup, code) in [("", 129), ("trap '' HUP;", 0)] {
        let script = format!("{setup} $L run --wait-for-children x -c 'kill -HUP $PPID &'");
        TestEnv::new().expect(&script, code, "");
    }
}

#[test]
fn signal_stops_the_descendants_and_the_run_is_no_success() {
    for (signal, code) in [(Signal::TERM, Some(143)), (Signal::KILL, None)] {
        let env = TestEnv::new();
        let (run, daemon) = with_daemon(&env, &[]);
        run.signal(signal);
        assert_eq!(run.finish().0, code);
        eventually("the daemon is stopped", || !is_alive(daemon));
        assert_ne!(last_state(&env), "succeeded");
    }
}

#[test]
#[ignore = "takes a minute: scripts/test long"]
fn awaited_daemon_is_named_only_on_a_terminal_and_without_quiet() {
    let env = TestEnv::new();
    let mut terminal = Terminal::new(&env);
    let run = "$L run --wait-for-children -c 'sleep 70 & echo pid $!'";
    terminal.pid_after(&format!("{run} -q quiet &\n"));
    terminal.pid_after(&format!("{run} logged 2> log &\n"));
    let daemon = terminal.pid_after(&format!("{run} x; wait; echo code $?\n"));
    leasehold_chaos::within(std::time::Duration::from_secs(150), "the daemon exits", || !is_alive(daemon));
    let shown = terminal.wait_for("code 0");
    assert!(shown.contains(&format!("still waiting for \"sleep\" (pid {daemon})")), "{shown}");
    assert_eq!(shown.matches("leasehold:").count(), 1, "{shown}");
    assert_eq!(std::fs::read_to_string(env.path("log")).unwrap(), "");
}
