//! How the guardian handles a stall or a key press before the command has started. The tests start it
//! directly, because they could not stop a runner at the right microsecond.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests fail by panicking and measure real time"
)]

use std::fs::File;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rustix::net::{
    AddressFamily, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
    recv, send, sendmsg, socketpair,
};
use rustix::process::Signal;

use crate::common;
use crate::common::{LEASEHOLD, Place};

const DEADLINE: u64 = 1;
const SIGNAL: u64 = 3;
const STARTED: u64 = 4;
const FAILED: u64 = 5;
const DONE: u64 = 6;
const NEVER_BEGAN: u64 = 2;

/// A guardian that is waiting to receive its command's stdin.
struct ByHand {
    guardian: Child,
    control: OwnedFd,
}

impl ByHand {
    fn new(place: &Place, on_lost: &str, deadline: u64, command: &[&str]) -> Self {
        let (control, there) = pair();
        let mut guardian = Command::new(LEASEHOLD);
        guardian.arg0("leasehold-guardian").arg(on_lost).args(["200000000", "20000000", "200000000"]);
        guardian.arg(deadline.to_string()).args(["0", "0"]).args(command).current_dir(place.folder.path());
        let guardian = guardian.stdin(Stdio::from(there)).spawn().unwrap();
        Self { guardian, control }
    }

    fn stop(&self) -> i32 {
        let pid = i32::try_from(self.guardian.id()).unwrap();
        common::send(pid, Signal::STOP);
        common::eventually("the process is stopped", || common::state(pid) == Some('T'));
        pid
    }

    fn say(&self, words: [u64; 5]) {
        send(&self.control, &words.map(u64::to_le_bytes).concat(), SendFlags::NOSIGNAL).unwrap();
    }

    /// Must precede all other messages.
    fn hand_over_stdin(&self) {
        hand_over_stdin(&self.control);
    }

    fn hear(&self) -> [u64; 5] {
        hear(&self.control).expect("the guardian exited")
    }
}

fn pair() -> (OwnedFd, OwnedFd) {
    socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap()
}

fn hand_over_stdin(control: &OwnedFd) {
    let nothing = File::open("/dev/null").unwrap();
    let files = [nothing.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    assert!(ancillary.push(SendAncillaryMessage::ScmRights(&files)));
    sendmsg(control, &[IoSlice::new(b"f")], &mut ancillary, SendFlags::NOSIGNAL).unwrap();
}

/// The next message, or `None` if the socket is closed.
fn hear(control: &OwnedFd) -> Option<[u64; 5]> {
    let mut bytes = [0_u8; 40];
    let length = recv(control, &mut bytes, RecvFlags::empty()).unwrap().0;
    assert!(length == 0 || length == 40, "{length}");
    let mut words = bytes.chunks_exact(8).map(|word| u64::from_le_bytes(word.try_into().unwrap()));
    (length > 0).then(|| std::array::from_fn(|_| words.next().unwrap()))
}

impl Drop for ByHand {
    fn drop(&mut self) {
        let _ = self.guardian.kill();
        let _ = self.guardian.wait();
    }
}

/// Serializes the tests of this file. A process being spawned by another test briefly has a copy of every
/// descriptor, including those that a test needs closed.
fn alone() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

fn said_at_once(guardian: &ByHand, messages: &[[u64; 5]]) {
    let pid = guardian.stop();
    guardian.hand_over_stdin();
    for message in messages {
        guardian.say(*message);
    }
    common::send(pid, Signal::CONT);
}

#[test]
fn command_is_not_started_after_the_lease_expired() {
    let _alone = alone();
    for on_lost in ["15", "kill", "ignore"] {
        let place = Place::new();
        let mut late = ByHand::new(&place, on_lost, 1, &["touch", "ran"]);
        late.hand_over_stdin();
        assert_eq!(late.hear()[0], FAILED, "{on_lost}");
        assert!(late.guardian.wait().unwrap().success());
        assert!(!place.path("ran").exists(), "{on_lost}");
    }
}

#[test]
fn command_is_not_started_if_the_runner_is_gone() {
    let _alone = alone();
    let place = Place::new();
    // With `ignore`, nothing would ever stop the command.
    let mut orphan = ByHand::new(&place, "ignore", u64::MAX, &["touch", "ran"]);
    let pid = orphan.stop();
    orphan.hand_over_stdin();
    orphan.control = File::open("/dev/null").unwrap().into();
    common::send(pid, Signal::CONT);
    orphan.guardian.wait().unwrap();
    assert!(!place.path("ran").exists());
}

#[test]
fn pending_renewal_is_read_before_the_deadline_is_checked() {
    let _alone = alone();
    let place = Place::new();
    let mut renewed = ByHand::new(&place, "15", 1, &["touch", "ran"]);
    said_at_once(&renewed, &[[DEADLINE, u64::MAX, 0, 0, 0]]);
    assert_eq!(renewed.hear()[0], STARTED);
    assert_eq!(renewed.hear()[..3], [DONE, 0, 0]);
    assert!(renewed.guardian.wait().unwrap().success());
    assert!(place.path("ran").exists());
}

#[test]
fn interrupt_before_the_start_reaches_the_command() {
    let _alone = alone();
    let place = Place::new();
    let interrupted = ByHand::new(&place, "15", u64::MAX, &["sleep", "100"]);
    said_at_once(&interrupted, &[[SIGNAL, 2, 1, 0, 0]]);
    assert_eq!(interrupted.hear()[0], STARTED);
    assert_eq!(interrupted.hear()[..3], [DONE, 256 + 2, NEVER_BEGAN]);
}

/// Runs the helper that execs the command, with this deadline. Returns its exit code, its message to the
/// guardian, and its stderr.
fn become_command(place: &Place, latest: u64) -> (Option<i32>, Option<[u64; 5]>, String) {
    let (line, there) = pair();
    hand_over_stdin(&line);
    let mut starting = Command::new(LEASEHOLD);
    starting.arg0("leasehold-start").arg(std::process::id().to_string());
    starting.args(["stay", &latest.to_string(), "0", "touch", "ran"]).current_dir(place.folder.path());
    let output = starting.stdin(Stdio::from(there)).output().unwrap();
    drop(starting);
    (output.status.code(), hear(&line), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn exec_helper_checks_the_deadline_itself() {
    let _alone = alone();
    let place = Place::new();
    let (code, said, errors) = become_command(&place, 1);
    assert_eq!((code, said.map(|words| words[0])), (Some(125), Some(FAILED)), "{errors}");
    assert!(errors.contains("the lease ran out before the command could start"), "{errors}");
    assert!(!place.path("ran").exists());
    let (code, said, errors) = become_command(&place, u64::MAX);
    assert_eq!((code, said.map(|words| words[0]), errors.as_str()), (Some(0), Some(STARTED), ""));
    assert!(place.path("ran").exists());
}
