//! What the store reports, as the classes of `pyleasehold._reports`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use leasehold::{FencingToken, Mode, admin, once};
use pyo3::prelude::*;
use pyo3::types::IntoPyDict as _;

use crate::convert::module;

/// A report that is being filled in.
struct Fields<'py>(Bound<'py, PyAny>);

impl<'py> Fields<'py> {
    fn set_item(&self, name: &str, value: impl IntoPyObject<'py>) -> PyResult<()> {
        self.0.getattr("__dict__")?.set_item(name, value)
    }

    fn unbind(self) -> Py<PyAny> {
        self.0.unbind()
    }
}

fn empty<'py>(py: Python<'py>, class: &str) -> PyResult<Fields<'py>> {
    module(py, "pyleasehold._reports")?.call_method0(class).map(Fields)
}

pub(crate) fn unix(time: SystemTime) -> f64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

pub(crate) fn history(py: Python<'_>, history: &once::History) -> PyResult<Py<PyAny>> {
    let fields = empty(py, "History")?;
    fields.set_item("runs", history.runs().iter().map(|it| run(py, it)).collect::<PyResult<Vec<_>>>()?)?;
    fields.set_item("last_success", history.last_success().map(|it| run(py, it)).transpose()?)?;
    fields.set_item("read_at", unix(history.read_at()))?;
    Ok(fields.unbind())
}

pub(crate) fn jobs(py: Python<'_>, list: &once::JobList) -> PyResult<Py<PyAny>> {
    let fields = empty(py, "JobList")?;
    let damaged =
        list.damaged.iter().map(|job| (String::from_utf8_lossy(job.name.as_bytes()), job.problem.as_str()));
    fields.set_item("jobs", list.jobs.iter().map(|it| job(py, it)).collect::<PyResult<Vec<_>>>()?)?;
    fields.set_item("damaged", damaged.into_py_dict(py)?)?;
    fields.set_item("incomplete", list.incomplete.as_deref())?;
    Ok(fields.unbind())
}

fn job(py: Python<'_>, job: &once::JobStatus) -> PyResult<Py<PyAny>> {
    let fields = empty(py, "JobStatus")?;
    fields.set_item("name", String::from_utf8_lossy(job.name.as_bytes()))?;
    fields.set_item("state", job.state.as_str())?;
    fields.set_item("schedule", job.schedule.as_deref())?;
    fields.set_item("history", history(py, &job.history)?)?;
    fields.set_item("failures", job.failures)?;
    fields.set_item("next_tick", job.next_tick.map(unix))?;
    fields.set_item("overdue_at", job.overdue_at.map(unix))?;
    fields.set_item("paused_until", job.pause.as_ref().map(|pause| unix(pause.until)))?;
    fields.set_item("pause_reason", job.pause.as_ref().map(|pause| pause.reason.as_str()))?;
    fields.set_item("is_trouble", job.is_trouble())?;
    fields.set_item("off_schedule", job.off_schedule.map(unix))?;
    Ok(fields.unbind())
}

fn run(py: Python<'_>, run: &once::Entry) -> PyResult<Py<PyAny>> {
    let fields = empty(py, "Run")?;
    fields.set_item("state", run.state.as_str())?;
    fields.set_item("started", unix(run.started))?;
    fields.set_item("duration", run.duration.map(|span| span.as_secs_f64()))?;
    fields.set_item("code", run.code)?;
    fields.set_item("host", run.host.as_str())?;
    fields.set_item("pid", run.pid)?;
    fields.set_item("fencing_token", run.token.get())?;
    fields.set_item("cause", run.cause.as_deref())?;
    fields.set_item("label", run.label.as_deref())?;
    fields.set_item("slot", run.slot.as_deref())?;
    Ok(fields.unbind())
}

pub(crate) fn holder(py: Python<'_>, holder: &admin::Holder) -> PyResult<Py<PyAny>> {
    let (fields, record) = (empty(py, "Holder")?, holder.record.as_ref());
    let mode = match holder.mode {
        Mode::Exclusive => "exclusive",
        Mode::Shared => "shared",
        _ => "permit",
    };
    fields.set_item("host", record.map(|it| &*it.host))?;
    fields.set_item("pid", record.map(|it| it.pid))?;
    fields.set_item("label", record.and_then(|it| it.label.as_deref()))?;
    fields.set_item("owner", record.and_then(|it| it.owner.as_deref()))?;
    fields.set_item("fencing_token", holder.token.map(FencingToken::get))?;
    fields.set_item("mode", mode)?;
    fields.set_item("remaining", holder.remaining.map(|left| left.as_secs_f64()))?;
    fields.set_item("since", holder.since_unix_micros.map(|it| Duration::from_micros(it).as_secs_f64()))?;
    fields.set_item("description", format!("{holder:#}"))?;
    Ok(fields.unbind())
}
