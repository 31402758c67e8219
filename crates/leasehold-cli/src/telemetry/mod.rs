//! Metrics and traces of `run` and `hold`. A failure here is reported but never affects the run.

pub(crate) mod args;
pub(crate) mod prometheus;
mod server;
mod shared_file;
mod traces;

use leasehold::store::Name;

use self::args::MetricsArgs;
use self::prometheus::Metrics;
use self::traces::Traces;
use crate::exit::ExitStatus;
use crate::lock::reporter::Reporter;

/// Runs `work` with metrics and traces, if they are enabled.
pub(crate) async fn instrumented(
    command: &'static str,
    args: &MetricsArgs,
    names: &[Name],
    reporter: &Reporter,
    work: impl Future<Output = ExitStatus>,
) -> ExitStatus {
    let metrics = Metrics::start(args, command, names, reporter);
    let traces = Traces::start(command, names, reporter);
    let status = traces.within(work).await;
    metrics.end(status.code(), reporter);
    traces.end(status.code(), reporter);
    status
}
