//! While a stopped process holds the SQLite gate file, commands time out with an error and remain
//! interruptible.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::fs::File;
use std::process::{Child, Stdio};

use rustix::process::Signal;

use crate::common::{Place, eventually, send, text};

/// Locks the gate until the returned file is dropped.
fn stand_in_the_gate(place: &Place) -> File {
    let gate = File::open(place.path("locks.db-gate")).unwrap();
    gate.lock().unwrap();
    gate
}

/// Starts a command and waits until it has opened the gate file.
fn at_the_gate(place: &Place, arguments: &[&str]) -> Child {
    let mut command = place.leasehold(arguments);
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let (gate, open) = (place.path("locks.db-gate"), format!("/proc/{}/fd", child.id()));
    eventually("the gate file is open", || {
        let mut open = std::fs::read_dir(&open).unwrap().flatten();
        open.any(|entry| std::fs::read_link(entry.path()).is_ok_and(|target| target == gate))
    });
    child
}

#[test]
fn commands_time_out_and_name_the_gate() {
    let place = Place::new();
    assert!(place.run(["ls"]).status.success());
    let gate = stand_in_the_gate(&place);
    let lines: [(&[&str], i32); 6] = [
        (&["ls"], 125),
        (&["show", "x"], 125),
        (&["doctor"], 1),
        (&["run", "-n", "x", "--", "true"], 125),
        (&["hold", "-n", "x"], 125),
        (&["wait", "x", "--free"], 125),
    ];
    let started = lines.map(|(line, code)| (line, code, at_the_gate(&place, line)));
    for (line, code, child) in started {
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line:?}: {output:?}");
        let said = format!("{}{}", text(&output.stdout), text(&output.stderr));
        assert!(said.contains("locks.db-gate"), "{line:?}: {said}");
    }
    drop(gate);
    assert!(place.run(["run", "-n", "x", "--", "true"]).status.success());
}

#[test]
fn run_blocked_on_the_gate_reacts_to_signals() {
    let place = Place::new();
    assert!(place.run(["ls"]).status.success());
    let _gate = stand_in_the_gate(&place);
    for signal in [Signal::TERM, Signal::INT] {
        let run = at_the_gate(&place, &["run", "-n", "x", "--", "true"]);
        send(i32::try_from(run.id()).unwrap(), signal);
        let output = run.wait_with_output().unwrap();
        // A timeout would exit with 125.
        assert_eq!(crate::common::shell_code(output.status), Some(128 + signal.as_raw()), "{output:?}");
    }
}

#[test]
fn wait_limit_applies_while_the_gate_is_locked() {
    let place = Place::new();
    let holder = place.start(&[], "echo; exec sleep 100");
    let mut waiter = place.leasehold(["run", "-w", "3s", "x", "--", "true"]);
    let waiter = waiter.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    place.await_line(1);
    let gate = stand_in_the_gate(&place);
    let output = waiter.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(124), "{output:?}");
    drop(gate);
    holder.signal(Signal::TERM);
    holder.end();
}
