//! How the guardian handles a stall or a key press before the command has started. The tests start it
//! directly, because they could not stop a runner at the right microsecond.
#![allow(clippy::disallowed_methods, reason = "these tests use real time")]

use std::fs::File;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
    recv, send, sendmsg, socketpair,
};
use rustix::process::Signal;

use crate::common;
use crate::common::{LEASEHOLD, TestEnv};

const DEADLINE: u64 = 1;
const SIGNAL: u64 = 3;
const STARTED: u64 = 4;
const FAILED: u64 = 5;
const DONE: u64 = 6;
const NEVER_STARTED: u64 = 2;

/// A guardian that is waiting to receive its command's stdin.
struct Guardian {
    guardian: Child,
    control: OwnedFd,
}

impl Guardian {
    fn new(env: &TestEnv, on_lost: &str, deadline: u64, command: &[&str]) -> Self {
        let (control, remote) = pair();
        let mut guardian = Command::new(LEASEHOLD);
        guardian.arg0("leasehold-guardian").arg(on_lost).args(["200000000", "20000000", "200000000"]);
        guardian.arg(deadline.to_string()).args(["0", "0"]).args(command).current_dir(env.dir.path());
        let guardian = guardian.stdin(Stdio::from(remote)).spawn().unwrap();
        Self { guardian, control }
    }

    fn stop(&self) -> i32 {
        let pid = self.guardian.id().cast_signed();
        common::send(pid, Signal::STOP);
        common::eventually("the process is stopped", || common::state(pid) == Some('T'));
        pid
    }

    fn send(&self, words: [u64; 5]) {
        send(&self.control, &words.map(u64::to_le_bytes).concat(), SendFlags::NOSIGNAL).unwrap();
    }

    /// Must precede all other messages.
    fn send_stdin(&self) {
        send_stdin(&self.control);
    }

    fn receive(&self) -> [u64; 5] {
        receive(&self.control).expect("the guardian exited")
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
fn receive(control: &OwnedFd) -> Option<[u64; 5]> {
    let mut bytes = [0_u8; 40];
    let length = recv(control, &mut bytes, RecvFlags::empty()).unwrap().0;
    assert!(length == 0 || length == 40, "{length}");
    let mut words = bytes.chunks_exact(8).map(|word| u64::from_le_bytes(word.try_into().unwrap()));
    (length > 0).then(|| std::array::from_fn(|_| words.next().unwrap()))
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
fn send_batch(guardian: &Guardian, messages: &[[u64; 5]]) {
    let pid = guardian.stop();
    guardian.send_stdin();
    for message in messages {
        guardian.send(*message);
    }
    common::send(pid, Signal::CONT);
}

#[test]
fn command_is_not_started_after_the_lease_expired() {
    let _serial = serialize();
    for on_lost in ["15", "kill", "ignore"] {
        let env = TestEnv::new();
        let mut late = Guardian::new(&env, on_lost, 1, &["touch", "ran"]);
        late.send_stdin();
        assert_eq!(late.receive()[0], FAILED, "{on_lost}");
        assert!(late.guardian.wait().unwrap().success());
        assert!(!env.path("ran").exists(), "{on_lost}");
    }
}

#[test]
fn command_is_not_started_if_the_runner_is_gone() {
    let _serial = serialize();
    let env = TestEnv::new();
    // With `ignore`, nothing would ever stop the command.
    let mut orphan = Guardian::new(&env, "ignore", u64::MAX, &["touch", "ran"]);
    let pid = orphan.stop();
    orphan.send_stdin();
    orphan.control = File::open("/dev/null").unwrap().into();
    common::send(pid, Signal::CONT);
    orphan.guardian.wait().unwrap();
    assert!(!env.path("ran").exists());
}

#[test]
fn pending_renewal_is_read_before_the_deadline_is_checked() {
    let _serial = serialize();
    let env = TestEnv::new();
    let mut renewed = Guardian::new(&env, "15", 1, &["touch", "ran"]);
    send_batch(&renewed, &[[DEADLINE, u64::MAX, 0, 0, 0]]);
    assert_eq!(renewed.receive()[0], STARTED);
    assert_eq!(renewed.receive()[..3], [DONE, 0, 0]);
    assert!(renewed.guardian.wait().unwrap().success());
    assert!(env.path("ran").exists());
}

#[test]
fn interrupt_before_the_start_reaches_the_command() {
    let _serial = serialize();
    let env = TestEnv::new();
    let interrupted = Guardian::new(&env, "15", u64::MAX, &["sleep", "100"]);
    send_batch(&interrupted, &[[SIGNAL, 2, 1, 0, 0]]);
    assert_eq!(interrupted.receive()[0], STARTED);
    assert_eq!(interrupted.receive()[..3], [DONE, 256 + 2, NEVER_STARTED]);
}

/// Runs the helper that execs the command, with this deadline. Returns its exit code, its message to the
/// guardian, and its stderr.
fn become_command(env: &TestEnv, deadline: u64) -> (Option<i32>, Option<[u64; 5]>, String) {
    let (control, remote) = pair();
    send_stdin(&control);
    let mut starting = Command::new(LEASEHOLD);
    starting.arg0("leasehold-start").arg(std::process::id().to_string());
    starting.args(["stay", &deadline.to_string(), "0", "touch", "ran"]).current_dir(env.dir.path());
    let output = starting.stdin(Stdio::from(remote)).output().unwrap();
    drop(starting);
    (output.status.code(), receive(&control), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn exec_helper_checks_the_deadline_itself() {
    let _serial = serialize();
    let env = TestEnv::new();
    let (code, message, errors) = become_command(&env, 1);
    assert_eq!((code, message.map(|words| words[0])), (Some(125), Some(FAILED)), "{errors}");
    assert!(errors.contains("the lease ran out before the command could start"), "{errors}");
    assert!(!env.path("ran").exists());
    let (code, message, errors) = become_command(&env, u64::MAX);
    assert_eq!((code, message.map(|words| words[0]), errors.as_str()), (Some(0), Some(STARTED), ""));
    assert!(env.path("ran").exists());
}
