//! Warnings for a job that meets a limit which was set for all locks, and probably meant for requests.

use futures_util::FutureExt as _;

use super::job::LOG_TARGET;
use crate::api::default_limits::Limit;
use crate::api::guard::Guard;
use crate::api::mutex::Mutex;
use crate::store::lease::Loss;
use crate::types::{Error, ErrorKind};

const WAY_OUT: &str = "set that limit on the other locks alone, or give the job options(LockOptions::new())";

impl Mutex {
    pub(crate) fn warn_if_default_ended_wait(&self, error: &Error) {
        let suspects: &[Limit] = match error.kind() {
            ErrorKind::Busy => &[Limit::MaxWait, Limit::Retry],
            ErrorKind::QueueFull => &[Limit::MaxQueue],
            _ if error.is_transient() && self.options.wait_for_store => &[Limit::MaxWait, Limit::Retry],
            _ => &[],
        };
        if let Some(limit) = self.options.default_limits.report(suspects) {
            tracing::warn!(target: LOG_TARGET, lock = error.name().map(tracing::field::display),
                "the job has {limit} from default_options and gave up its wait, so it cannot take over from a run \
                 that crashes; {WAY_OUT}");
        }
    }

    pub(crate) fn warn_if_default_ended_run(&self, guard: &Guard) {
        let suspects: &[Limit] = match guard.lost().now_or_never() {
            Some(Loss::MaxHold) => &[Limit::MaxHold],
            Some(Loss::Expired) => &[Limit::Renew],
            Some(Loss::Removed | Loss::CutOff) | None => &[],
        };
        if let Some(limit) = self.options.default_limits.report(suspects) {
            tracing::warn!(target: LOG_TARGET, lock = %guard.name(),
                "the job has {limit} from default_options, which ended its run; {WAY_OUT}");
        }
    }
}
