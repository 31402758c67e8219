//! What the processes of one run send each other, as JSON. They all run the same executable, so the format
//! can change freely between releases.

use std::ffi::OsString;
use std::time::Duration;

use leasehold::clock::Instant;
use serde::{Deserialize, Serialize};

use super::policy::StopPolicy;
use super::survivors::Survivors;
use crate::exit::ExitStatus;

/// Passed on the guardian's command line, so it must contain no secrets. An enclosing guardian reads it if it can.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct GuardianConfig {
    pub(crate) policy: StopPolicy,
    /// When the lease expires, unless a later deadline is sent.
    #[serde(with = "BootTime")]
    pub(crate) deadline: Instant,
    /// The process group for the command to join; `None` creates a new one.
    pub(crate) group: Option<i32>,
    /// Whether processes may outlive a command that exits normally.
    pub(crate) leaves_running: bool,
    #[serde(default)]
    pub(crate) signal_to: SignalTarget,
}

/// Who gets a forwarded signal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum SignalTarget {
    /// The command and the other processes of its group
    #[default]
    Group,
    /// The command alone, so that it can let its children finish
    Command,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Message {
    /// To the guardian: the lease is valid until this time.
    Deadline(#[serde(with = "BootTime")] Instant),
    /// To the guardian: the lock is lost, so stop the command.
    Stop,
    /// To the guardian: `--max-time` has passed.
    TimeUp,
    /// To the guardian: processes that outlive the command get only `--kill-after`, even after a forwarded SIGTERM.
    LimitShutdown,
    /// To the guardian: run this alongside the command, after any earlier hooks.
    Hook(Hook),
    /// Towards the command: forward this signal. If the terminal sent it, the command already has it.
    Signal { number: i32, from_terminal: bool },
    /// To the runner: the command's pid. From the launcher: the exec is imminent.
    Started(u32),
    /// On macOS, to the runner: the job's process groups, which it must kill if the guardian fails.
    Groups(Vec<i32>),
    /// On Windows, to the runner and back: the command starts once the earlier messages are handled.
    Ready,
    /// To the runner: the errno of a failed start. From the launcher: it failed, and has printed why.
    Failed(i32),
    /// To the runner: the command left this process running, and it is being stopped.
    Leftover { pid: i32, name: String },
    /// To the runner: the command exited a while ago, and this descendant is still awaited.
    Awaited { pid: i32, name: String },
    /// To the runner: these processes were killed a while ago, and still exist.
    Survivors(Survivors),
    /// To the runner: the guardian's final message.
    Done(Report),
}

impl Message {
    /// How many of the processes that a command left running are reported by name.
    pub(super) const MAX_LEFTOVERS: usize = 5;
}

/// A shell script and the variables to set for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hook {
    pub(crate) script: String,
    pub(crate) variables: Vec<(String, OsString)>,
}

impl Hook {
    /// Together with `MAX_VALUE_BYTES`, this keeps a hook within one message.
    pub(crate) const MAX_SCRIPT_BYTES: usize = 4096;
    pub(crate) const MAX_VALUE_BYTES: usize = 3000;
}

/// How the command and its descendants finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(crate) struct Report {
    /// The command's status, or the launcher's if the command was never executed. `None` if the system withheld it.
    pub(crate) status: Option<ExitStatus>,
    pub(crate) executed: bool,
    /// Whether the command was stopped because the lock or the runner was lost.
    pub(crate) cut_short: bool,
    /// Whether the command was stopped at its `--max-time`.
    pub(crate) timed_out: bool,
    /// How many processes outlived the command and had to be stopped.
    pub(crate) leftovers: u32,
    /// Whether any of them was unfinished work: it was no daemon, and nobody had told the job to stop.
    pub(crate) has_stopped_work: bool,
    /// The termination signal that reached the running command, if that then exited 0.
    pub(crate) signal_before_success: Option<u8>,
    /// When the last process was reaped.
    #[serde(with = "BootTime")]
    pub(crate) reaped_at: Instant,
}

/// Serialises an [`Instant`] as the time since boot, which all local processes share.
#[derive(Serialize, Deserialize)]
#[serde(remote = "Instant")]
pub(super) struct BootTime(#[serde(getter = "since_boot")] Duration);

fn since_boot(at: &Instant) -> Duration {
    at.after_boot()
}

impl From<BootTime> for Instant {
    fn from(time: BootTime) -> Self {
        Self::since_boot(time.0)
    }
}

/// An event from outside this process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SignalEvent {
    /// A signal number, and whether the terminal sent it.
    Signal(i32, bool),
    /// The front has died.
    #[cfg_attr(windows, expect(dead_code, reason = "there is no front"))]
    FrontGone,
}
