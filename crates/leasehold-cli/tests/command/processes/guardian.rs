//! How the guardian handles a stall or a key press just before the command starts, or after it has exited. The
//! tests start it directly, because they could not stop a runner at the right microsecond.
#![allow(clippy::disallowed_methods, reason = "these tests use real time")]

use std::fs::File;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
    recv, send, sendmsg, socketpair,
};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use crate::common;
use crate::common::{LEASEHOLD, TestEnv, with_default_signals};

/// Deadlines, as times since boot.
const EXPIRED: Duration = Duration::from_nanos(1);
const NEVER: Duration = Duration::MAX;

/// A guardian that is waiting to receive its command's stdin.
struct Guardian {
    guardian: Child,
    control: OwnedFd,
}

impl Guardian {
    fn new(env: &TestEnv, on_lost: &Value, deadline: Duration, command: &[&str]) -> Self {
        let grace = Duration::from_millis(200);
        let policy =
            json!({ "on_lost": on_lost, "kill_after": grace, "margin": grace / 10, "linger": grace });
        Self::with_policy(env, &policy, deadline, command)
    }

    fn with_policy(env: &TestEnv, policy: &Value, deadline: Duration, command: &[&str]) -> Self {
        let (control, remote) = pair();
        let mut guardian = with_default_signals(LEASEHOLD);
        // The program's name selects its role.
        guardian.arg0("leasehold-guardian");
        let config = json!({ "policy": policy, "deadline": deadline, "leaves_running": false });
        guardian.arg(config.to_string()).args(command).current_dir(env.dir.path());
        let guardian = guardian.stdin(Stdio::from(remote)).spawn().unwrap();
        Self { guardian, control }
    }

    fn stop(&self) -> i32 {
        let pid = self.guardian.id().cast_signed();
        common::send(pid, Signal::STOP);
        common::eventually("the process is stopped", || common::state(pid) == Some('T'));
        pid
    }

    fn send(&self, message: &Value) {
        send(&self.control, message.to_string().as_bytes(), SendFlags::NOSIGNAL).unwrap();
    }

    /// Must precede all other messages.
    fn send_stdin(&self) {
        send_stdin(&self.control);
    }

    fn receive(&self) -> Value {
        // The portable back end also reports the command's process groups.
        let mut messages = std::iter::from_fn(|| receive(&self.control));
        messages.find(|message| message.get("Groups").is_none()).expect("the guardian exited")
    }

    #[track_caller]
    fn expect_done(&self, status: &Value, executed: bool) {
        let report = &self.receive()["Done"];
        assert_eq!((&report["status"], &report["executed"]), (status, &executed.into()));
        assert!(report["cut_short"] == false && report["timed_out"] == false, "{report}");
    }
}

fn pair() -> (OwnedFd, OwnedFd) {
    socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap()
}

fn send_stdin(control: &OwnedFd) {
    let nothing = File::open("/dev/null").unwrap();
    let files = [nothing.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    assert!(ancillary.push(SendAncillaryMessage::ScmRights(&files)));
    sendmsg(control, &[IoSlice::new(b"f")], &mut ancillary, SendFlags::NOSIGNAL).unwrap();
}

/// The next message, or `None` if the socket is closed.
fn receive(control: &OwnedFd) -> Option<Value> {
    let mut bytes = [0_u8; 1024];
    let length = recv(control, &mut bytes, RecvFlags::empty()).unwrap().0;
    (length > 0).then(|| common::parse_json(&bytes[..length]))
}

impl Drop for Guardian {
    fn drop(&mut self) {
        let _ = self.guardian.kill();
        let _ = self.guardian.wait();
    }
}

/// Serializes the tests of this file. A process being spawned by another test briefly has a copy of every
/// descriptor, including those that a test needs closed.
fn serialize() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Stops the guardian while sending, so that it finds all messages queued.
fn send_batch(guardian: &Guardian, messages: &[Value]) {
    let pid = guardian.stop();
    guardian.send_stdin();
    for message in messages {
        guardian.send(message);
    }
    common::send(pid, Signal::CONT);
}

#[test]
fn command_is_not_started_after_the_lease_expired() {
    let _serial = serialize();
    for on_lost in [json!({ "Signal": 15 }), json!("Kill"), json!("Ignore")] {
        let env = TestEnv::new();
        let mut late = Guardian::new(&env, &on_lost, EXPIRED, &["touch", "ran"]);
        late.send_stdin();
        assert!(late.receive()["Failed"].is_number(), "{on_lost}");
        assert!(late.guardian.wait().unwrap().success());
        assert!(!env.path("ran").exists(), "{on_lost}");
    }
}

#[test]
fn command_is_not_started_if_the_runner_is_gone() {
    let _serial = serialize();
    let env = TestEnv::new();
    // With `ignore`, nothing would ever stop the command.
    let mut orphan = Guardian::new(&env, &json!("Ignore"), NEVER, &["touch", "ran"]);
    let pid = orphan.stop();
    orphan.send_stdin();
    orphan.control = File::open("/dev/null").unwrap().into();
    common::send(pid, Signal::CONT);
    assert!(orphan.guardian.wait().unwrap().success());
    assert!(!env.path("ran").exists());
}

#[test]
fn pending_renewal_is_read_before_the_deadline_is_checked() {
    let _serial = serialize();
    let env = TestEnv::new();
    let mut renewed = Guardian::new(&env, &json!({ "Signal": 15 }), EXPIRED, &["touch", "ran"]);
    send_batch(&renewed, &[json!({ "Deadline": NEVER })]);
    assert!(renewed.receive()["Started"].is_number());
    renewed.expect_done(&json!({ "Code": 0 }), true);
    assert!(renewed.guardian.wait().unwrap().success());
    assert!(env.path("ran").exists());
}

#[test]
fn interrupt_before_the_start_reaches_the_command() {
    let _serial = serialize();
    let env = TestEnv::new();
    let interrupted = Guardian::new(&env, &json!({ "Signal": 15 }), NEVER, &["sleep", "100"]);
    send_batch(&interrupted, &[json!({ "Signal": { "number": 2, "from_terminal": true } })]);
    assert!(interrupted.receive()["Started"].is_number());
    interrupted.expect_done(&json!({ "Signal": 2 }), false);
}

/// A guardian whose command has exited 0, and left work that finishes at SIGUSR1. Also returns the work's process group.
/// A scheduled job's work is awaited from the start, and other work once the usual wait is over.
fn awaiting_work(env: &TestEnv, is_scheduled: bool) -> (Guardian, Pid) {
    awaiting_work_beside(env, is_scheduled, "")
}

/// The command also runs `script`.
fn awaiting_work_beside(env: &TestEnv, is_scheduled: bool, script: &str) -> (Guardian, Pid) {
    let (none, long) = (Duration::ZERO, Duration::from_secs(120));
    let linger = if is_scheduled { long } else { none };
    let policy = json!({
        "on_lost": "Kill",
        "kill_after": none,
        "margin": none,
        "linger": linger,
        "linger_for_work": long,
        "is_scheduled": is_scheduled,
    });
    let work = "(trap ': >finished; exit' USR1; trap 'echo >resized' WINCH; echo >ready
        while sleep 0.05; do :; done) 2>/dev/null &";
    let guardian = Guardian::with_policy(env, &policy, NEVER, &["sh", "-c", &format!("{work} {script}")]);
    guardian.send_stdin();
    let command = common::parse_pid(&guardian.receive()["Started"].to_string());
    env.await_file("ready");
    common::eventually("the command is reaped", || common::state(command).is_none());
    // It has looked for the work by the time it reads another message.
    guardian.send(&json!({ "Signal": { "number": Signal::WINCH.as_raw(), "from_terminal": false } }));
    env.await_file("resized");
    (guardian, Pid::from_raw(command).unwrap())
}

fn has_stopped_work(guardian: &Guardian) -> bool {
    let mut messages = std::iter::repeat_with(|| guardian.receive());
    messages.find_map(|message| message["Done"]["has_stopped_work"].as_bool()).unwrap()
}

#[test]
fn termination_signal_is_not_forwarded_to_awaited_work() {
    let _serial = serialize();
    for is_scheduled in [false, true] {
        let env = TestEnv::new();
        let (guardian, _) = awaiting_work(&env, is_scheduled);
        for signal in [Signal::TERM, Signal::USR1] {
            guardian.send(&json!({ "Signal": { "number": signal.as_raw(), "from_terminal": false } }));
        }
        assert!(!has_stopped_work(&guardian) && env.path("finished").exists());
    }
}

#[test]
fn loss_stops_awaited_work() {
    let _serial = serialize();
    for is_scheduled in [false, true] {
        let env = TestEnv::new();
        let (guardian, _) = awaiting_work(&env, is_scheduled);
        guardian.send(&json!("Stop"));
        assert!(has_stopped_work(&guardian));
    }
}

/// As under systemd's default `KillMode`.
#[test]
fn awaited_work_that_is_signalled_directly_does_not_pass_for_finished() {
    let _serial = serialize();
    for is_scheduled in [false, true] {
        let env = TestEnv::new();
        let (guardian, work) = awaiting_work(&env, is_scheduled);
        let pid = guardian.stop();
        common::send(pid, Signal::TERM);
        kill_process_group(work, Signal::TERM).unwrap();
        common::send(pid, Signal::CONT);
        assert!(has_stopped_work(&guardian));
    }
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn signal_after_the_work_has_finished_changes_nothing() {
    let _serial = serialize();
    let env = TestEnv::new();
    let daemon = "setsid sh -c 'echo $$ >daemon; exec sleep 120' &";
    let (guardian, work) = awaiting_work_beside(&env, true, daemon);
    let daemon = common::parse_pid(&env.await_file("daemon"));
    let pid = guardian.guardian.id().cast_signed();
    kill_process_group(work, Signal::USR1).unwrap();
    common::eventually("the guardian has reaped the work, and waits again", || {
        common::children(pid) == [daemon] && common::state(pid) == Some('S')
    });
    common::send(pid, Signal::TERM);
    common::send(daemon, Signal::TERM);
    assert!(!has_stopped_work(&guardian));
}

/// Runs the helper that execs the command, with this guardian and deadline. Returns its exit code, its message to
/// the guardian, and its stderr.
fn run_launcher(env: &TestEnv, guardian: u32, deadline: Duration) -> (Option<i32>, Option<Value>, String) {
    let (control, remote) = pair();
    send_stdin(&control);
    let mut launcher = Command::new(LEASEHOLD);
    let config = json!({
        "guardian_pid": guardian,
        "dies_with_guardian": false,
        "latest_start": deadline,
        "blocked_signals": 0,
    });
    launcher.arg0("leasehold-start").args([&config.to_string(), "touch", "ran"]).current_dir(env.dir.path());
    let output = launcher.stdin(Stdio::from(remote)).output().unwrap();
    drop(launcher);
    (output.status.code(), receive(&control), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn exec_helper_checks_the_deadline_itself() {
    let _serial = serialize();
    let env = TestEnv::new();
    let (code, message, errors) = run_launcher(&env, std::process::id(), EXPIRED);
    assert_eq!((code, message), (Some(125), Some(json!({ "Failed": 0 }))), "{errors}");
    assert!(errors.contains("the lease expired before the command could start"), "{errors}");
    assert!(!env.path("ran").exists());
    let (code, message, errors) = run_launcher(&env, std::process::id(), NEVER);
    assert_eq!((code, errors.as_str()), (Some(0), ""));
    assert!(message.unwrap()["Started"].is_number());
    assert!(env.path("ran").exists());
}

#[test]
fn exec_helper_starts_nothing_if_its_guardian_has_died() {
    let _serial = serialize();
    let env = TestEnv::new();
    // An orphan's parent is no longer the guardian that started it.
    let (code, message, errors) = run_launcher(&env, u32::MAX, NEVER);
    assert_eq!((code, message), (Some(125), Some(json!({ "Failed": 0 }))), "{errors}");
    assert!(!env.path("ran").exists());
}
