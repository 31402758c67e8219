//! When to try again.

use std::time::{Duration, SystemTime};

use super::messages::Fault;
use crate::commands::cron::note::Note;

const FIRST_PAUSE: Duration = Duration::from_millis(250);

/// Why a try has come to nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Setback {
    Held,
    Store,
    Call,
    Refusal,
}

impl Setback {
    const fn longest_pause(self) -> Duration {
        match self {
            // The next try is one request. This is how long a takeover can lag behind the end of a lease.
            Self::Held | Self::Store => Duration::from_secs(2),
            // The next try is a process, and a line in the log.
            Self::Call => Duration::from_secs(15),
            // The next try fails too, unless somebody has removed the cause.
            Self::Refusal => Duration::from_secs(30),
        }
    }
}

/// A pause that doubles while the setback stays the same.
#[derive(Debug)]
pub(super) struct Backoff {
    pub(super) until: SystemTime,
    pause: Duration,
    setback: Option<Setback>,
    /// The holder or the error that was logged last.
    cause: String,
    /// Whether any try has found the lock held.
    pub(super) was_held: bool,
}

impl Backoff {
    pub(super) fn ready_at(until: SystemTime) -> Self {
        Self { until, pause: Duration::ZERO, setback: None, cause: String::new(), was_held: false }
    }

    pub(super) fn pause(&mut self, setback: Setback, now: SystemTime) {
        let is_repeated = self.setback.replace(setback) == Some(setback);
        self.pause = if is_repeated { (self.pause * 2).min(setback.longest_pause()) } else { FIRST_PAUSE };
        self.until = now + self.pause;
        self.was_held |= setback == Setback::Held;
    }

    pub(super) fn has_paused(&self) -> bool {
        self.setback.is_some()
    }

    /// Pauses after an error of the store. Returns what to log, if that is news.
    pub(super) fn fail(&mut self, fault: Fault, now: SystemTime) -> Option<Note> {
        match fault {
            Fault::Passing(error) => {
                self.pause(Setback::Store, now);
                self.is_news(&error).then_some(Note::Unreachable(error))
            }
            Fault::Lasting(error) => {
                self.pause(Setback::Refusal, now);
                self.is_news(&error).then_some(Note::Refused(error))
            }
        }
    }

    /// Whether the cause differs from the last, and so deserves a line in the log.
    pub(super) fn is_news(&mut self, cause: &str) -> bool {
        std::mem::replace(&mut self.cause, cause.into()) != cause
    }

    /// A clock that is set back does not lengthen the pause.
    pub(super) fn follow_clock(&mut self, now: SystemTime) {
        self.until = self.until.min(now + self.pause);
    }
}
