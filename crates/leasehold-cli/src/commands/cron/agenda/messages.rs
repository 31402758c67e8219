//! What the agenda asks for, and what it is told.

use std::sync::Arc;
use std::time::SystemTime;

use crate::commands::cron::job::Job;
use crate::commands::cron::note::Note;

#[derive(Debug)]
pub(crate) struct Action {
    pub(crate) job: Arc<Job>,
    pub(crate) step: Step,
}

/// Each time is a tick.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Store the schedule, and reply with `Declared`.
    Declare(SystemTime),
    /// Find out whether a call is worth its process, and reply with `Looked`.
    Look(SystemTime),
    /// Try to run the job. Reply with `Started` if it does, and always with `Ended`.
    Call(SystemTime),
    Log(Note),
}

/// An error is the store's, in words.
#[derive(Debug)]
pub(crate) enum Reply {
    Declared(Result<Progress, String>),
    Looked(Result<Sight, String>),
    Started,
    Ended(Ending),
}

/// How far a tick has got, as [`leasehold::once::TickState`] has it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Progress {
    Settled,
    Unfinished,
    Owed,
    Undeclared,
}

#[derive(Debug)]
pub(crate) enum Sight {
    /// With the holder of the lock.
    Held(String),
    /// With the run or the pause, in words.
    Settled(String),
    Free,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Another host was quicker.
    Busy,
    /// The tick was settled after all.
    Skipped,
    /// The command has come to its own end, under the lock.
    Exited { code: u8, is_recorded: bool },
    /// The call has failed, was killed, or has lost its lock.
    Unfinished,
}
