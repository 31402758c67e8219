//! Declares jobs again after the store has lost their schedules. Otherwise they could not become overdue.
//!
//! A quick restart, a failover or a flush need not fail any of our requests, so a few jobs are checked in every round.

use std::sync::Arc;

use super::job::Job;
use super::note::Note;
use super::output::Log;
use super::store::Store;

/// How many jobs a round checks while nothing points to a loss.
const SAMPLE: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Audit {
    /// The position of the job that was checked last.
    position: usize,
    /// Whether an outage or a missing schedule calls for checking every job.
    suspects_loss: bool,
}

impl Audit {
    pub(super) async fn round(&mut self, store: &Store, jobs: &[Arc<Job>], log: &Log) {
        for checked in 0..jobs.len() {
            if checked >= SAMPLE && !self.suspects_loss {
                break;
            }
            self.position = (self.position + 1) % jobs.len();
            let job = &jobs[self.position];
            match Box::pin(store.declare_if_missing(job)).await {
                Ok(true) => {
                    self.suspects_loss = true;
                    log.line(&Note::DeclaredAgain.text(job));
                }
                Err(error) if error.is_transient() => {
                    self.suspects_loss = true;
                    return;
                }
                // The job's next tick reports a lasting error.
                Ok(false) | Err(_) => {}
            }
        }
        self.suspects_loss = false;
    }
}
