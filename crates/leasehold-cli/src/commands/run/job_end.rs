//! How the command of a run has finished, and what its history says about that.

use leasehold::once::State;

use super::unstartable;
use crate::child;
use crate::exit::{self, ExitStatus};
use crate::once::history::BACKGROUND_STOPPED;

pub(super) struct JobEnd {
    pub(super) status: ExitStatus,
    /// Whether it is known to have been executed.
    pub(super) executed: bool,
    /// Whether the lock cannot be shown to have been held until everything was reaped.
    pub(super) lost: bool,
    /// Whether it was stopped at its maximum run time.
    pub(super) timed_out: bool,
    pub(super) doubt: Option<Doubt>,
}

/// Why a command that exited 0 has failed. It may have finished its work, so it is not retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// Its background work was stopped.
    Leftovers,
    /// It is a scheduled job, and got this termination signal. A shell's `trap` easily exits 0 halfway.
    Signal(u8),
}

impl JobEnd {
    /// For a command that the runner had to kill, because the guardian failed.
    pub(super) fn killed(status: ExitStatus, lost: bool) -> Self {
        Self { status, executed: false, lost, timed_out: false, doubt: None }
    }

    /// The status that the job's record and history get.
    pub(super) fn own_status(&self) -> ExitStatus {
        match self.doubt {
            _ if self.timed_out => exit::TIMED_OUT.into(),
            Some(Doubt::Leftovers) => exit::WORK_STOPPED.into(),
            Some(Doubt::Signal(number)) => ExitStatus::Signal(number),
            None => self.status,
        }
    }

    pub(super) fn state(&self, was_told_to_stop: bool, front_is_gone: bool) -> State {
        match self.status {
            _ if self.lost && front_is_gone => State::Interrupted,
            _ if self.lost => State::Lost,
            _ if self.timed_out || self.doubt == Some(Doubt::Leftovers) => State::Failed,
            _ if self.doubt.is_some() => State::Interrupted,
            ExitStatus::Code(0) => State::Succeeded,
            ExitStatus::Code(_) if !was_told_to_stop => State::Failed,
            ExitStatus::Signal(number) if !was_told_to_stop && !child::is_termination(number.into()) => {
                State::Failed
            }
            ExitStatus::Code(_) | ExitStatus::Signal(_) => State::Interrupted,
        }
    }

    /// What its exit code does not say.
    pub(super) fn cause(&self) -> Option<String> {
        match (self.doubt, self.status) {
            _ if self.lost => None,
            _ if self.timed_out => Some("time limit".into()),
            (Some(Doubt::Leftovers), _) => Some(BACKGROUND_STOPPED.into()),
            (Some(Doubt::Signal(number)), _) => {
                Some(format!("exit 0 after signal {}", child::signal_name(number.into())))
            }
            (None, ExitStatus::Signal(number)) => {
                Some(format!("signal {}", child::signal_name(number.into())))
            }
            (None, ExitStatus::Code(_)) => (!self.executed).then(|| unstartable::CAUSE.into()),
        }
    }
}
