//! Prometheus metrics, served during a run and written to a file at its start and end.

use std::fs;
use std::io::{self, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use leasehold::store::Name;
use leasehold::{clock, observe};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use super::args::MetricsArgs;
use super::shared_file;
use crate::child;
use crate::lock::reporter::{Reporter, Skip};
use crate::output::text::escaped;

pub(crate) const EXIT_CODE: &str = "leasehold_run_exit_code";
pub(crate) const LOST_LOCK: &str = "leasehold_run_lost_lock";
pub(crate) const STARTED: &str = "leasehold_run_started_timestamp_seconds";
pub(crate) const ENDED: &str = "leasehold_run_ended_timestamp_seconds";

#[derive(Debug, Default)]
pub(crate) struct Metrics {
    handle: Option<PrometheusHandle>,
    file: Option<PathBuf>,
    names: Vec<String>,
    command: &'static str,
}

impl Metrics {
    /// Installs the recorder if the flags request metrics. Call this before connecting to the store.
    pub(crate) fn start(
        args: &MetricsArgs,
        command: &'static str,
        names: &[Name],
        reporter: &Reporter,
    ) -> Self {
        if args.metrics_listen.is_none() && args.metrics_file.is_none() {
            return Self::default();
        }
        let bound = args.metrics_listen.and_then(|address| {
            let bound = TcpListener::bind(address);
            let why =
                |error: &io::Error| reporter.note(&format!("metrics are not served: {address}: {error}"));
            bound.inspect_err(why).ok()
        });
        // Without a destination, metrics would only use memory.
        if bound.is_none() && args.metrics_file.is_none() {
            return Self::default();
        }
        let Ok(builder) = PrometheusBuilder::new().set_buckets(observe::BUCKETS) else {
            return Self::default();
        };
        let recorder = builder.build_recorder();
        let handle = recorder.handle();
        if let Err(error) = super::server::spawn(bound, handle.clone()) {
            reporter.note(&format!("metrics are disabled: {error}"));
            return Self::default();
        }
        if metrics::set_global_recorder(recorder).is_err() {
            return Self::default();
        }
        let names: Vec<String> = names.iter().map(lock_label).collect();
        describe();
        let telemetry = Self { handle: Some(handle), file: args.metrics_file.clone(), names, command };
        telemetry.set_gauge(STARTED, seconds());
        // Write now, so that even a run that is killed leaves its start time.
        telemetry.write(reporter, None);
        telemetry
    }

    fn set_gauge(&self, name: &'static str, value: f64) {
        for lock in &self.names {
            metrics::gauge!(name, "command" => self.command, "lock" => lock.clone()).set(value);
        }
    }

    /// Records the exit code and writes the file.
    pub(crate) fn end(self, code: u8, reporter: &Reporter) {
        if self.handle.is_none() {
            return;
        }
        // A skip is not a finished run: the holder may hang.
        let ended = match reporter.skip.get() {
            None => Some(seconds()),
            Some(Skip::Done(ended)) => ended.map(unix),
            Some(Skip::Busy | Skip::Paused) => None,
        };
        if let Some(ended) = ended {
            self.set_gauge(ENDED, ended);
        }
        if ended.is_some() || code != 0 {
            self.set_gauge(EXIT_CODE, f64::from(code));
            self.set_gauge(LOST_LOCK, reporter.has_lost_lock.get().into());
        }
        let success = ended.filter(|_| code == 0 && self.command == "run");
        self.write(reporter, success.or(reporter.last_success.get().map(unix)));
    }

    /// The last success in the file that is about to be replaced, if that is about the same locks.
    fn earlier_success(earlier: &str, current: &str) -> Option<f64> {
        let (labels, _) = current.lines().find_map(|line| line.strip_prefix(STARTED))?.rsplit_once(' ')?;
        let series = format!("{}{labels} ", observe::LAST_SUCCESS);
        earlier.lines().find_map(|line| line.strip_prefix(&series)?.parse().ok())
    }

    fn write(&self, reporter: &Reporter, success: Option<f64>) {
        let Some(handle) = &self.handle else { return };
        let _lock = self.file.as_deref().and_then(shared_file::lock_directory);
        let file = self.file.as_ref().filter(|path| fs::symlink_metadata(path).is_ok_and(|it| it.is_file()));
        let earlier = file.and_then(|path| fs::read_to_string(path).ok()).unwrap_or_default();
        if let Some(success) = success.or_else(|| Self::earlier_success(&earlier, &handle.render())) {
            self.set_gauge(observe::LAST_SUCCESS, success);
        }
        if let Some(path) = &self.file
            && let Err(error) = replace(path, &shared_file::merged(&handle.render(), &earlier, STARTED))
        {
            let path = escaped(&path.to_string_lossy());
            reporter.note(&format!("metrics could not be written to {path}: {error}"));
        }
    }
}

fn seconds() -> f64 {
    clock::wall().as_secs_f64()
}

fn unix(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

fn describe() {
    metrics::describe_gauge!(observe::LAST_SUCCESS, "Unix time at which the job last succeeded");
    metrics::describe_gauge!(EXIT_CODE, "Exit code of leasehold for the most recent run");
    metrics::describe_gauge!(LOST_LOCK, "Whether the most recent run exited 123 because it lost a lock");
    metrics::describe_gauge!(STARTED, "Unix time at which the last run started");
    metrics::describe_gauge!(ENDED, "Unix time at which the last run ended");
}

/// Atomically creates or replaces a regular file. Collectors ignore the name of the temporary file.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    // Never replace a device such as /dev/null, or a symlink that another user may have planted.
    if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
        return Err(io::Error::other("not a regular file"));
    }
    let mut name = std::ffi::OsString::from(".leasehold-");
    // Random, because pids are not unique across containers.
    name.push(clock::claim_id().to_string());
    let temporary = path.with_file_name(name);
    let mut file = fs::OpenOptions::new().write(true).create_new(true).open(&temporary)?;
    let written = (|| {
        file.write_all(text.as_bytes())?;
        // The collector runs as another user, and the umask may be restrictive.
        child::make_world_readable(&file)?;
        fs::rename(&temporary, path)
    })();
    if written.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    written
}

/// The value of the `lock` label.
pub(crate) fn lock_label(name: &Name) -> String {
    observe::lock_label(&name.to_string())
}

/// The limit on distinct `lock` labels.
pub(crate) const MAX_LABELS: usize = 1000;
