//! Metrics of one `run` or `hold`, for Prometheus: served while it goes on, written to a file at its start and its end. Whatever
//! fails here is said and changes nothing else.

mod listener;

use std::fs;
use std::io::{self, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use leasehold::{Name, clock, observe};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use crate::args::MetricsArgs;
use crate::status::Reporter;

/// How a command ended: its exit code, as `leasehold` gives it.
pub(crate) const EXIT_CODE: &str = "leasehold_run_exit_code";
/// When it began, in seconds of the Unix epoch.
pub(crate) const STARTED: &str = "leasehold_run_started_timestamp_seconds";
/// When it ended.
pub(crate) const ENDED: &str = "leasehold_run_ended_timestamp_seconds";

/// What goes to whoever collects metrics.
#[derive(Debug, Default)]
pub(crate) struct Telemetry {
    handle: Option<PrometheusHandle>,
    file: Option<PathBuf>,
    names: Vec<String>,
    command: &'static str,
}

impl Telemetry {
    /// Begins to count, if that is wanted, for `command` about `names`. Before the store is connected.
    pub(crate) fn start(
        wanted: &MetricsArgs,
        command: &'static str,
        names: &[Name],
        reporter: &Reporter,
    ) -> Self {
        if wanted.metrics_listen.is_none() && wanted.metrics_file.is_none() {
            return Self::default();
        }
        let bound = wanted.metrics_listen.and_then(|address| {
            let bound = TcpListener::bind(address);
            let why =
                |error: &io::Error| reporter.note(&format!("metrics are not served: {address}: {error}"));
            bound.inspect_err(why).ok()
        });
        // Without anywhere to go they would only take memory.
        if bound.is_none() && wanted.metrics_file.is_none() {
            return Self::default();
        }
        let Ok(builder) = PrometheusBuilder::new().set_buckets(observe::BUCKETS) else {
            return Self::default();
        };
        let recorder = builder.build_recorder();
        let handle = recorder.handle();
        if let Err(error) = listener::attend(bound, handle.clone()) {
            reporter.note(&format!("metrics are disabled: {error}"));
            return Self::default();
        }
        if metrics::set_global_recorder(recorder).is_err() {
            return Self::default();
        }
        let names: Vec<String> = names.iter().map(label).collect();
        describe();
        let telemetry = Self { handle: Some(handle), file: wanted.metrics_file.clone(), names, command };
        telemetry.tell(STARTED, seconds());
        // Also of a run that is killed it is known that it began.
        telemetry.write(reporter);
        telemetry
    }

    fn tell(&self, name: &'static str, value: f64) {
        for lock in &self.names {
            metrics::gauge!(name, "command" => self.command, "lock" => lock.clone()).set(value);
        }
    }

    /// Writes the file, if one is wanted: `code` is how it all ended.
    pub(crate) fn end(self, code: u8, reporter: &Reporter) {
        if self.handle.is_none() {
            return;
        }
        self.tell(EXIT_CODE, f64::from(code));
        self.tell(ENDED, seconds());
        self.write(reporter);
    }

    fn write(&self, reporter: &Reporter) {
        let Some(handle) = &self.handle else { return };
        if let Some(path) = &self.file
            && let Err(error) = replace(path, &handle.render())
        {
            let path = crate::view::escaped(&path.to_string_lossy());
            reporter.note(&format!("metrics could not be written to {path}: {error}"));
        }
    }
}

fn seconds() -> f64 {
    clock::wall().as_secs_f64()
}

fn describe() {
    metrics::describe_gauge!(EXIT_CODE, "How the last run ended: the exit code of leasehold");
    metrics::describe_gauge!(STARTED, "When the last run began, in seconds of the Unix epoch");
    metrics::describe_gauge!(ENDED, "When the last run ended, in seconds of the Unix epoch");
}

/// Puts a file with that text in the place of `path`, where a regular file or nothing is, in one step: whoever collects it sees the old one or the new one. What is beside it
/// meanwhile has no name that a collector reads.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    // A device such as /dev/null is everybody's; and a link may have been put there by somebody else.
    if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
        return Err(io::Error::other("not a regular file"));
    }
    let mut name = std::ffi::OsString::from(".leasehold-");
    // Nobody else's, also where others have the same process id: in other containers.
    name.push(clock::claim_id().to_string());
    let beside = path.with_file_name(name);
    let mut file = fs::OpenOptions::new().write(true).create_new(true).open(&beside)?;
    let written = (|| {
        file.write_all(text.as_bytes())?;
        // Whoever collects it is another user, and the umask may be one for secrets.
        file.set_permissions(fs::Permissions::from_mode(0o644))?;
        fs::rename(&beside, path)
    })();
    if written.is_err() {
        let _ = fs::remove_file(&beside);
    }
    written
}

/// What a lock is called in all metrics.
pub(crate) fn label(name: &Name) -> String {
    observe::lock_label(&name.to_string())
}

/// The most labels of locks: what one command line can name.
pub(crate) const MOST_LABELS: usize = 1000;
