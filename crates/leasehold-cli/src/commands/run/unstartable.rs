//! A program that is missing or cannot be executed: a failed run that does not use up its tick.

use std::time::Duration;

use leasehold::once::State;
use leasehold::{Connector, clock};

use super::plan::RunPlan;
use crate::exit::ExitStatus;
use crate::lock::acquire::{acquire_locks, unless_terminated};
use crate::lock::release::{Effort, release_locks};
use crate::lock::reporter::Reporter;
use crate::lock::request::WaitLimit;
use crate::once::recording::Recording;
use crate::telemetry::instrumented;

/// In the history.
pub(super) const CAUSE: &str = "could not start";
/// How long the other hosts go first.
const HEAD_START: Duration = Duration::from_secs(5);
/// The exit code must not wait for a long run of another host, or for a store that is down. A grace is added.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// Shows the failure in the metrics, and in the history if the job is due. Whatever happens, it returns `code`.
pub(super) async fn record(store: &str, plan: &RunPlan, code: u8) -> ExitStatus {
    let reporter = Reporter::new(&plan.lock, plan.args.json);
    reporter.warn_about(&plan.lock);
    let recording = Recording::new(&plan.args.once, plan.once.clone());
    let work = async {
        if recording.is_recorded() {
            add_to_history(store, plan, recording, code, &reporter).await;
        }
        reporter.skip.set(None);
        code.into()
    };
    instrumented("run", &plan.args.metrics, &plan.lock.names, &reporter, Box::pin(work)).await
}

async fn add_to_history(
    store: &str,
    plan: &RunPlan,
    mut recording: Recording,
    code: u8,
    reporter: &Reporter,
) {
    let called = clock::now();
    if plan.lock.wait_limit == WaitLimit::None {
        // The other hosts have `-n` too. One that has the program must not find the lock busy, and give up.
        clock::sleep(HEAD_START).await;
    }
    let limit = MAX_WAIT + Connector::new(store).shortest_grace().unwrap_or_default();
    let acquired =
        clock::timeout_at(clock::now().plus(limit), acquire_locks(store, &plan.lock, reporter, None));
    let Some(Ok((mut signals, locks, guard))) = Box::pin(acquired).await else { return };
    let begun = Box::pin(recording.begin(&locks, &guard.guards()[0], called, reporter));
    if let Ok(Err(error)) = unless_terminated(&mut signals, begun).await {
        reporter.note(&format!("warning: could not write the job's history: {error}"));
    }
    recording.set_cause(CAUSE);
    recording.end(State::Failed, Some(code), reporter, &mut signals, &mut None).await;
    release_locks(&locks, guard, Effort::Once, reporter).await;
}
