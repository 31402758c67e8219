//! `run` and `hold`: a job and its descendants are dead before the lock passes on.

use std::io::{Read as _, Write as _};
use std::process::Stdio;

use crate::actor::is_alive;
use crate::machine::{LEASEHOLD, Machine, Running, eventually};

const SHORT_LEASE: [&str; 4] = ["--ttl", "10s", "--kill-after", "300ms"];

fn family_is_dead(machine: &Machine) -> bool {
    !is_alive(&machine.path(""), "parent") && !is_alive(&machine.path(""), "child")
}

#[test]
fn command_gets_its_lock_and_decides_the_exit_code() {
    let machine = Machine::native();
    machine.exits(7, &["run", "x", "-c", "exit 7"]);
    machine.exits(127, &["run", "x", "--", "no-such-program"]);
    let script =
        if cfg!(windows) { r#"echo "a  b" %LEASEHOLD_NAME%"# } else { r#"echo '"a  b"' $LEASEHOLD_NAME"# };
    assert_eq!(machine.exits(0, &["run", "x", "-c", script]).trim(), r#""a  b" x"#);
    assert_eq!(machine.show()["held"], false);
}

#[cfg(windows)]
#[test]
fn batch_file_is_found_and_a_large_exit_code_is_a_failure() {
    let machine = Machine::native();
    std::fs::write(machine.path("tool.cmd"), "@exit %1\r\n").unwrap();
    machine.exits(5, &["run", "x", "--", r".\tool", "5"]);
    machine.exits(255, &["run", "x", "-c", "exit 256"]);
}

#[test]
fn lost_lock_stops_the_job() {
    let machine = Machine::native();
    let runner = machine.start_family(&SHORT_LEASE);
    assert!(is_alive(&machine.path(""), "parent") && is_alive(&machine.path(""), "child"));
    let token = machine.show()["holder"]["token"].to_string();
    machine.exits(0, &["break", "x", "--expect-token", &token, "--reason", "test", "--delay", "0s"]);
    runner.exits(123);
    assert!(family_is_dead(&machine));
}

#[test]
fn job_of_a_killed_runner_is_dead_before_the_next_starts() {
    let machine = Machine::native();
    let mut runner = machine.start_family(&SHORT_LEASE);
    let successor = machine.start_successor();
    runner.0.kill().unwrap();
    successor.exits(0);
}

/// Under wine too, a runner is a process that a signal can freeze.
#[cfg(unix)]
pub(crate) fn freeze_runner(machine: &Machine, meanwhile: impl FnOnce()) {
    use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
    let runner = machine.start_family(&SHORT_LEASE);
    let successor = machine.start_successor();
    // A process that is frozen in mid-request would block the embedded store.
    let gate = std::fs::File::open(machine.path("locks.db-gate")).inspect(|gate| gate.lock().unwrap());
    kill_process(Pid::from_child(&runner.0), Signal::STOP).unwrap();
    waitpid(Some(Pid::from_child(&runner.0)), WaitOptions::UNTRACED).unwrap();
    drop(gate);
    meanwhile();
    successor.exits(0);
    kill_process(Pid::from_child(&runner.0), Signal::CONT).unwrap();
    runner.exits(123);
}

#[cfg(unix)]
#[test]
fn job_of_a_frozen_runner_is_dead_before_the_next_starts() {
    freeze_runner(&Machine::native(), || ());
}

#[cfg(windows)]
#[test]
fn runner_kills_the_job_of_a_dead_guardian() {
    let machine = Machine::native();
    // Otherwise Windows would do it.
    let runner = machine.start_family(&["--on-lost", "ignore"]);
    let successor = machine.start_successor();
    std::fs::write(machine.path(crate::actor::KILL_GUARDIAN), "").unwrap();
    runner.exits(137);
    successor.exits(0);
}

#[cfg(unix)]
#[test]
fn grandchild_that_a_forwarded_signal_orphans_is_stopped() {
    use rustix::process::{Pid, Signal, kill_process};
    // Under `nohup` the job would inherit an ignored signal. A handler is not inherited.
    signal_hook::flag::register(signal_hook::consts::SIGHUP, std::sync::Arc::default()).unwrap();
    let machine = Machine::native();
    let runner = machine.start_family(&SHORT_LEASE);
    let successor = machine.start_successor();
    kill_process(Pid::from_child(&runner.0), Signal::HUP).unwrap();
    runner.exits(129);
    successor.exits(0);
}

#[test]
fn orphaned_grandchild_is_stopped_before_the_release() {
    let machine = Machine::native();
    machine.start(&SHORT_LEASE, "deserter").exits(if cfg!(windows) { 0 } else { 121 });
    assert!(!is_alive(&machine.path(""), "child"));
}

#[test]
fn leave_running_spares_a_grandchild() {
    let machine = Machine::native();
    machine.start(&["--leave-running"], "deserter").exits(0);
    assert_eq!(machine.show()["held"], false);
    assert!(is_alive(&machine.path(""), "child"));
    std::fs::remove_file(machine.path("child.ready")).unwrap();
    eventually("the grandchild ends", || !is_alive(&machine.path(""), "child"));
}

#[test]
fn job_outlasts_its_ttl_and_stops_at_its_max_time() {
    let machine = Machine::native();
    machine.start_family(&["--ttl", "6s", "--kill-after", "300ms", "--max-time", "8s"]).exits(122);
    assert!(family_is_dead(&machine));
}

#[test]
fn request_to_release_runs_the_hook() {
    let machine = Machine::native();
    let _runner = machine.start_family(&["--kill-after", "300ms", "--on-ask", "exec:echo > asked"]);
    let _asking = Running::start(&mut machine.command(&["ask", "x", "--why", "test"]));
    eventually("the hook runs", || machine.path("asked").exists());
}

#[test]
fn inner_run_recognises_the_outer_one() {
    let machine = Machine::native();
    let leasehold = std::path::absolute(LEASEHOLD).unwrap();
    let outer = ["run", "x", "--", leasehold.to_str().unwrap(), "--store", "sqlite:locks.db", "run", "x"];
    machine.exits(125, &[&outer[..], &["-c", "exit 7"]].concat());
    machine.exits(7, &[&outer[..], &["--reentrant", "-c", "exit 7"]].concat());
}

#[test]
fn hold_lasts_until_its_parent_exits() {
    let machine = Machine::native();
    let parent = Running::start(machine.command(&["hold", "other"]).stdout(Stdio::null()));
    let mut hold = machine.command(&["hold", "x", "--parent", &parent.0.id().to_string()]);
    let holder = Running::start(hold.stdout(Stdio::null()));
    eventually("the lock is held", || machine.show()["held"] == true);
    machine.exits(124, &["run", "-n", "x", "-c", "exit 0"]);
    drop(parent);
    holder.exits(0);
    machine.exits(0, &["run", "-n", "x", "-c", "exit 0"]);
}

#[test]
fn closing_the_input_cancels_a_wait_and_ends_a_hold() {
    let machine = Machine::native();
    let mut hold = machine.command(&["hold", "x", "--stdin", "--record"]);
    let mut holding = Running::start(hold.stdin(Stdio::piped()).stdout(Stdio::piped()));
    holding.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    let mut waiting = Running::start(&mut hold);
    eventually("the second waits", || machine.show()["waiters"] == 1);
    drop(waiting.0.stdin.take());
    waiting.exits(125);
    holding.0.stdin.take().unwrap().write_all(b"7\n").unwrap();
    holding.exits(7);
    assert_eq!(machine.show()["held"], false);
}
