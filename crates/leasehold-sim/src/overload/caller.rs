//! One caller of a rush.

use std::time::Duration;

use leasehold::clock::sleep;
use leasehold::{ErrorKind, Fairness, Guard, Mode, Mutex, NoneIfBusy, Result, Retry};

use super::Style;
use super::progress::Progress;
use crate::checks::Belief;
use crate::machine::elapsed;
use crate::plan::plan;
use crate::process::Process;
use crate::random::ms;
use crate::report::{self, Violation, fail, short};
use crate::trace;

/// The manual lets a call return 100 ms after its limit. The rest is for preemptions.
const MAX_OVERTIME: Duration = ms(110);
/// What it adds on a quorum.
const VOTING_ROUND: Duration = ms(250);

#[derive(Clone, Copy, Debug)]
pub(super) struct Call {
    pub(super) mode: Mode,
    pub(super) style: Style,
    pub(super) limit: Duration,
    pub(super) work: Duration,
    /// Whether the store may take longer than the limit to answer.
    pub(super) may_get_no_reply: bool,
}

impl Call {
    pub(super) async fn make(self, name: &str, process: &Process, progress: &Progress) {
        report::update(|report| report.calls += 1);
        let began = elapsed();
        progress.arrives();
        let outcome = self.lock(process.locks.mutex(name).mode(self.mode).ttl(plan().ttl)).await;
        progress.stops_waiting();
        let took = elapsed().saturating_sub(began);
        let overtime = if process.layout.has_quorum() { MAX_OVERTIME + VOTING_ROUND } else { MAX_OVERTIME };
        // A policy limits the pauses, and not the requests between them.
        if self.style != Style::Retries && took > self.limit + overtime {
            fail(Violation::WrongTimeout, format!("{self:?} returns after {took:?}"));
        }
        match outcome {
            Ok(Some(guard)) => self.hold(guard, process, progress).await,
            Ok(None) if took < self.limit => {
                fail(Violation::WrongTimeout, format!("{self:?} gives up after {took:?}"));
            }
            Ok(None) if !progress.was_held_since(began) => {
                fail(Violation::FalseBusy, format!("nobody had the lock during {self:?}"));
            }
            Ok(None) => trace!("times out"),
            Err(error)
                if self.may_get_no_reply && error.kind() == ErrorKind::Unknown && took >= self.limit =>
            {
                trace!("gets no reply in time");
            }
            Err(error) => fail(Violation::NeedlessError, format!("{self:?}: {error:?}")),
        }
    }

    async fn lock(self, mutex: Mutex) -> Result<Option<Guard>> {
        let outcome = match self.style {
            Style::Timeout => mutex.lock_for(self.limit).await,
            Style::LocalFirst => mutex.fairness(Fairness::LocalFirst { max: 3 }).lock_for(self.limit).await,
            Style::Retries => mutex.retry(Retry::constant(self.limit / 5).at_most(5)).lock().await,
        };
        outcome.none_if_busy()
    }

    async fn hold(self, guard: Guard, process: &Process, progress: &Progress) {
        let believed = Belief::of(&guard, &process.layout).grant();
        progress.enters();
        sleep(self.work).await;
        progress.leaves();
        drop(believed);
        trace!("releases {}", short(guard.claim_id()));
        if fastrand::bool()
            && let Err(error) = guard.unlock().await
        {
            fail(Violation::NeedlessError, format!("unlock: {error:?}"));
        }
    }
}
