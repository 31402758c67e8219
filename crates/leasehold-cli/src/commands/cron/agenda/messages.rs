//! What the agenda asks for, and what it is told.

use std::sync::Arc;
use std::time::SystemTime;

use leasehold::{Error, ErrorKind};

use super::starts::Starts;
use crate::commands::cron::job::Job;
use crate::commands::cron::note::Note;
use crate::output::text;

#[derive(Debug)]
pub(crate) struct Action {
    pub(crate) job: Arc<Job>,
    pub(crate) step: Step,
}

/// Each time is a tick.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Store the schedule, reply with `Stored`, and go on as for `Survey`. An error is a `Declared` too.
    Declare(SystemTime),
    /// Find out how far the tick has got, and reply with `Declared`.
    Survey(SystemTime),
    /// Find out whether a call is worth its process, and reply with `Looked`.
    Look(SystemTime),
    /// Try to run the job. Reply with `Started` if it does, and always with `Ended`.
    Call(SystemTime),
    Log(Note),
}

#[derive(Debug)]
pub(crate) enum Reply {
    Stored,
    Declared(Result<Progress, Fault>),
    Looked(Result<Sight, Fault>),
    Started,
    Ended(Ending),
}

impl Reply {
    pub(super) fn shows_outage(&self) -> bool {
        matches!(
            self,
            Self::Declared(Err(Fault::Passing(_)))
                | Self::Looked(Err(Fault::Passing(_)) | Ok(Sight::InGrace))
        )
    }
}

/// An error of the store, in words.
#[derive(Debug)]
pub(crate) enum Fault {
    Passing(String),
    /// It stays until somebody removes its cause.
    Lasting(String),
}

impl Fault {
    pub(crate) fn of(error: &Error) -> Self {
        // A declaration is busy if those of other hosts keep coming between.
        let is_passing = error.is_transient() || error.kind() == ErrorKind::Busy;
        if is_passing { Self::Passing(text::cause(error)) } else { Self::Lasting(text::cause(error)) }
    }
}

/// How far a tick has got, as [`leasehold::once::TickState`] has it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Progress {
    Settled,
    Unfinished,
    Owed { since: SystemTime },
    Undeclared,
}

#[derive(Debug)]
pub(crate) enum Sight {
    /// With the holder of the lock.
    Held(String),
    /// The store has restarted, and grants nothing yet.
    InGrace,
    /// With the run or the pause, in words.
    Settled(String),
    /// The lock is free, and the tick's run has left no result.
    Abandoned(Starts),
    Free,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Another host was quicker, or the runner is stopping.
    Busy,
    /// The tick was settled after all.
    Skipped,
    /// The command has come to its own end, under the lock.
    Exited { code: u8, is_recorded: bool },
    /// The call has failed, was killed, or has lost its lock.
    Unfinished,
}
