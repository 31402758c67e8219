//! While a stopped process holds the SQLite gate file, commands time out with an error and remain
//! interruptible.

use std::fs::File;
use std::process::Child;

use rustix::process::Signal;

use crate::common::{TestEnv, eventually, send, shell_code, text};

/// Locks the gate until the returned file is dropped.
fn lock_gate(env: &TestEnv) -> File {
    let gate = File::open(env.path("locks.db-gate")).unwrap();
    gate.lock().unwrap();
    gate
}

/// Starts a command and waits until it has opened the gate file.
fn start_blocked(env: &TestEnv, arguments: &[&str]) -> Child {
    let child = env.spawn(arguments);
    let (gate, open) = (env.path("locks.db-gate"), format!("/proc/{}/fd", child.id()));
    eventually("the gate file is open", || {
        let mut open = std::fs::read_dir(&open).unwrap().flatten();
        open.any(|entry| std::fs::read_link(entry.path()).is_ok_and(|target| target == gate))
    });
    child
}

#[test]
fn commands_time_out_and_name_the_gate() {
    let env = TestEnv::new();
    env.exits(0, ["ls"]);
    let gate = lock_gate(&env);
    let lines: [(&[&str], i32); 6] = [
        (&["ls"], 125),
        (&["show", "x"], 125),
        (&["doctor"], 1),
        (&["run", "-n", "x", "--", "true"], 125),
        (&["hold", "-n", "x"], 125),
        (&["wait", "x", "--free"], 125),
    ];
    let started = lines.map(|(line, code)| (line, code, start_blocked(&env, line)));
    for (line, code, child) in started {
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line:?}: {output:?}");
        let message = format!("{}{}", text(&output.stdout), text(&output.stderr));
        assert!(message.contains("locks.db-gate"), "{line:?}: {message}");
    }
    drop(gate);
    env.exits(0, ["run", "-n", "x", "--", "true"]);
}

#[test]
fn run_blocked_on_the_gate_reacts_to_signals() {
    let env = TestEnv::new();
    env.exits(0, ["ls"]);
    let _gate = lock_gate(&env);
    for signal in [Signal::TERM, Signal::INT] {
        let run = start_blocked(&env, &["run", "-n", "x", "--", "true"]);
        send(run.id().cast_signed(), signal);
        let output = run.wait_with_output().unwrap();
        // A timeout would exit with 125.
        assert_eq!(shell_code(output.status), Some(128 + signal.as_raw()), "{output:?}");
    }
}

#[test]
fn wait_limit_applies_while_the_gate_is_locked() {
    let env = TestEnv::new();
    let holder = env.start(&[], "echo; exec sleep 100");
    let waiter = env.spawn(["run", "-w", "3s", "x", "--", "true"]);
    env.await_waiters(1);
    let gate = lock_gate(&env);
    let output = waiter.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(124), "{output:?}");
    drop(gate);
    holder.terminate();
}
