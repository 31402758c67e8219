//! What a run leaves in the store: its record for `--once-per`, and its entry in the history.

use std::pin::pin;
use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::once::{PendingRun, Recorded, RunLog, Schedule, State, Turn};
use leasehold::{Error, ErrorKind, Guard, Locks};
use serde_json::json;

use super::args::OnceArgs;
use super::{message, needs_attention};
use crate::child::Signals;
use crate::exit::{self, ExitStatus};
use crate::lock::acquire::{termination_status, unless_terminated};
use crate::lock::reporter::Reporter;
use crate::lock::request::LockRequest;
use crate::output::text;

/// How long recording a run may take before the delay is reported.
const SLOW_RECORDING: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Recording {
    schedule: Option<Schedule>,
    is_recorded: bool,
    fails_if_paused: bool,
    overdue_after: Option<Duration>,
    pending: Option<PendingRun>,
    log: Option<RunLog>,
}

impl Recording {
    pub(crate) fn new(args: &OnceArgs, schedule: Option<Schedule>) -> Self {
        Self {
            is_recorded: args.record || schedule.is_some(),
            fails_if_paused: args.fails_if_paused,
            overdue_after: args.overdue_after,
            schedule,
            pending: None,
            log: None,
        }
    }

    /// Whether the run leaves anything in the store.
    pub(crate) fn is_recorded(&self) -> bool {
        self.is_recorded
    }

    /// The tick that the run counts for, in RFC 3339.
    pub(crate) fn tick(&self) -> Option<String> {
        self.pending.as_ref()?.tick_text()
    }

    /// Whether the run has a record, whose writing shows that the lock was still held.
    pub(crate) fn confirms_lock(&self) -> bool {
        self.schedule.is_some()
    }

    /// If the job must not run, for example after an earlier run, reports why and returns the exit code.
    pub(crate) async fn begin(
        &mut self,
        locks: &Locks,
        guard: &Guard,
        called: Instant,
        reporter: &Reporter,
    ) -> leasehold::Result<Option<u8>> {
        if let Some(schedule) = &self.schedule {
            let mut warning = None;
            let turn = Box::pin(Turn::check_and_compare(schedule, guard, called, &mut warning)).await;
            if let Some(warning) = warning {
                reporter.note(&format!("warning: {warning}"));
            }
            let turn = match turn {
                Err(error) if matches!(error.kind(), ErrorKind::Paused | ErrorKind::Invalid) => {
                    return Ok(Some(reporter.failed(&error.to_string(), exit::for_error(&error)).code()));
                }
                // The cron runner goes on to the current tick.
                Err(error) if error.kind() == ErrorKind::Busy => {
                    reporter.busy(None, false, error.to_string());
                    return Ok(Some(exit::BUSY));
                }
                turn => turn?,
            };
            match turn {
                Turn::Done(past) => {
                    if let Some(pause) = past.pause() {
                        let why = format!("{} did not run: it was {pause}", guard.name());
                        if self.fails_if_paused {
                            return Ok(Some(reporter.failed(&why, exit::FAILURE).code()));
                        }
                        reporter.paused(why);
                        return Ok(Some(0));
                    }
                    reporter.already_ran(&past.run, message(&past, schedule), needs_attention(&past));
                    return Ok(Some(past.run.code()));
                }
                Turn::Pending(run) => self.log = self.pending.insert(run).take_log(),
            }
            if let Some(warning) = schedule.eviction_warning(&locks.guarantees()) {
                reporter.note(&format!("warning: {warning}, and then pass --allow-eviction"));
            }
        } else if self.is_recorded {
            match RunLog::start_since(guard, called, self.overdue_after).await {
                Err(error) if error.kind() == ErrorKind::Paused => {
                    // As with a slot, the caller would take a skip for work that is done.
                    return Ok(Some(reporter.failed(&error.to_string(), exit::FAILURE).code()));
                }
                log => self.log = Some(log?),
            }
        }
        if let Some(error) = self.log.as_ref().and_then(leasehold::internal::start_error) {
            reporter.note(&format!(
                "warning: could not write the start of this run to the job's history, so a crash may leave no trace: \
                 {error}"
            ));
        }
        self.warn_of_dropped_runs(reporter);
        // The change may be intended, so `--quiet` hides it.
        if let Some(warning) = self.log.as_ref().and_then(leasehold::internal::overdue_warning) {
            reporter.progress(&format!("warning: {warning}"));
        }
        reporter.last_success.set(self.log.as_ref().and_then(RunLog::last_success));
        Ok(None)
    }

    /// Keeps `--retry-failed` from repeating the run, because it may have finished.
    pub(crate) fn mark_unconfirmed(&mut self) {
        if let Some(run) = &mut self.pending {
            run.mark_unconfirmed();
        }
    }

    /// Records the result for `--once-per`. Returns the status to exit with, or `None` if the lock is lost.
    pub(crate) async fn record(
        &mut self,
        locks: &Locks,
        guard: &Guard,
        status: ExitStatus,
        reporter: &Reporter,
        signals: &mut Signals,
        terminated: &mut Option<ExitStatus>,
    ) -> Option<ExitStatus> {
        let Some(slot) = &self.pending else { return Some(status) };
        self.log.iter().for_each(RunLog::stop_timer);
        let code = status.code();
        let details = json!({ "slot": slot.slot(), "code": code });
        let attempts = slot.record(guard, code);
        let written = await_record(guard, attempts, reporter, signals, terminated).await;
        let is_written = written.is_ok();
        match written.map_err(|error| error.on_store(&locks.location())) {
            Ok(Recorded::Kept) => reporter.event("recorded", details, None),
            Ok(Recorded::NotAsLatest(error)) => {
                reporter.event("recorded", details, None);
                reporter.note(&format!(
                    "if the store's clock is set back, the command may run for an earlier period: {error}"
                ));
            }
            Err(error) if error.kind() == ErrorKind::Lost => {
                reporter.note(&format!("the command ran, and may run again: {error}"));
                return None;
            }
            Err(error) => {
                let why = format!(
                    "the command exited with {code}, but that could not be recorded, so it may run again: \
                     {error}"
                );
                if code == 0 {
                    return Some(reporter.failed(&why, exit::FAILURE));
                }
                reporter.failed(&why, code);
            }
        }
        self.pending.take_if(|_| is_written);
        Some(status)
    }

    /// The run, until [`record`](Self::record) has succeeded.
    pub(crate) fn unrecorded(&self) -> Option<(&Schedule, &PendingRun)> {
        self.schedule.as_ref().zip(self.pending.as_ref())
    }

    /// Says in the history what the exit code does not.
    pub(crate) fn set_cause(&self, cause: &str) {
        if let Some(log) = &self.log {
            log.set_cause(cause);
        }
    }

    /// Says in the history that the work has given no code, and may go on.
    pub(crate) fn assume_code(&self) {
        if let Some(log) = &self.log {
            log.assume_code();
        }
    }

    /// Writes the end into the history. A failure is only reported, and a termination signal shortens the attempts.
    pub(crate) async fn end(
        &self,
        state: State,
        code: Option<u8>,
        reporter: &Reporter,
        signals: &mut Signals,
        terminated: &mut Option<ExitStatus>,
    ) {
        let Some(log) = &self.log else { return };
        let mut attempts = pin!(log.end(state, code));
        let written = match *terminated {
            Some(status) => Err(status),
            None => unless_terminated(signals, &mut attempts).await,
        };
        let written = match written {
            Ok(written) => Some(written),
            Err(status) => {
                *terminated = Some(status);
                clock::timeout_at(clock::now().plus(SLOW_RECORDING), attempts).await
            }
        };
        if let Some(Err(error)) = written {
            reporter.note(&format!("warning: could not write the job's history: {error}"));
        }
        self.warn_of_dropped_runs(reporter);
    }

    fn warn_of_dropped_runs(&self, reporter: &Reporter) {
        if let Some(warning) = self.log.as_ref().and_then(leasehold::internal::take_token_warning) {
            reporter.note(&format!("warning: {warning}"));
        }
    }
}

/// Reports that the wait goes on after this error of [`Recording::begin`], or returns why it ends.
pub(crate) fn retry_check(
    error: &Error,
    lock: &LockRequest,
    called: Instant,
    reporter: &Reporter,
) -> Result<(), String> {
    let why = format!("cannot check whether the job already ran: {error}");
    let may_pass = error.is_transient() || error.kind() == ErrorKind::Lost;
    if !may_pass || lock.store_deadline(called).is_none_or(|deadline| clock::now() >= deadline) {
        return Err(why);
    }
    reporter.progress(&format!("{why}; retrying"));
    Ok(())
}

/// Waits for the run to be recorded. A long delay is reported, after which any termination signal, even
/// an earlier one, cancels the attempts.
async fn await_record(
    guard: &Guard,
    attempts: impl Future<Output = leasehold::Result<Recorded>>,
    reporter: &Reporter,
    signals: &mut Signals,
    terminated: &mut Option<ExitStatus>,
) -> leasehold::Result<Recorded> {
    let mut attempts = pin!(attempts);
    let mut slow = pin!(clock::sleep(SLOW_RECORDING));
    let mut is_reported = false;
    loop {
        tokio::select! {
            biased;
            written = &mut attempts => return written,
            event = signals.next() => {
                *terminated = terminated.or(termination_status(event));
            }
            () = &mut slow, if !is_reported => {
                is_reported = true;
                reporter.note(&format!(
                    "the run of {} cannot be recorded yet; retrying for up to {}",
                    guard.name(),
                    text::duration(guard.remaining())
                ));
            }
        }
        if is_reported && terminated.is_some() {
            let error = Error::new(ErrorKind::Unknown, "interrupted by a signal");
            return Err(error.for_name(guard.name()));
        }
    }
}
