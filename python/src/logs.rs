//! Passes the library's events to Python's `logging`. They go through a queue and an errand, because
//! the thread that renews locks must never wait for the GIL.

use std::collections::VecDeque;
use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{IntoPyDict as _, PyDict, PyString, PyTuple};
use tracing::field::{Field, Visit};
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber, span};

use crate::errands::{self, Errand};
use crate::process::{PerProcess, locked};

/// Later events are dropped while this many wait for the GIL.
const MAX_QUEUED: usize = 10_000;
/// How long a flush waits for the handlers.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static WITH_DEBUG: AtomicBool = AtomicBool::new(false);

tokio::task_local! {
    /// Set while a candidate waits, which a standby does for as long as all is well.
    pub(crate) static STANDBY: ();
}

#[derive(Default)]
struct State {
    /// Each with Python's level.
    events: VecDeque<(u8, Record)>,
    has_errand: bool,
    is_stopped: bool,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    drained: Condvar,
}

static QUEUE: PerProcess<Queue> = PerProcess::new();

impl Queue {
    /// Returns false if the record is dropped.
    fn push(&self, level: u8, record: Record) -> bool {
        let mut state = locked(&self.state);
        if state.is_stopped || state.events.len() >= MAX_QUEUED {
            return false;
        }
        state.events.push_back((level, record));
        if !state.has_errand {
            // After a failure, the next event tries again.
            state.has_errand = Errand("deliver_logs", Box::new(|py| Ok(PyTuple::empty(py)))).post();
        }
        true
    }
}

#[derive(IntoPyObject)]
enum Value {
    Text(String),
    Number(u64),
    Flag(bool),
}

#[derive(Default)]
struct Record {
    message: String,
    /// The other fields, as they follow the message.
    shown: String,
    fields: Vec<(&'static str, Value)>,
    /// The name of the event, unless that is the message.
    event: Option<String>,
}

/// Those of `pyleasehold._errands._handle`.
type Arguments<'py> = (u8, String, Bound<'py, PyDict>);

impl Record {
    fn add(&mut self, field: &Field, shown: &dyn fmt::Debug, value: Value) {
        let _ = write!(self.shown, " {field}={shown:?}");
        self.fields.push((field.name(), value));
    }

    fn arguments(self, py: Python<'_>, level: u8) -> PyResult<Arguments<'_>> {
        let fields = self.fields.into_py_dict(py)?;
        fields.set_item("event", self.event.as_ref().unwrap_or(&self.message))?;
        Ok((level, self.message + &self.shown, fields))
    }
}

impl Visit for Record {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        match (field.name(), text.parse()) {
            ("message", _) => self.message = text,
            ("token", Ok(token)) => self.record_u64(field, token),
            _ => self.add(field, value, Value::Text(text)),
        }
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, &value, Value::Text(value.into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, &value, Value::Number(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, &value, Value::Flag(value));
    }
}

struct Forwarder;

impl Subscriber for Forwarder {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_ours(metadata) { Interest::sometimes() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        (*metadata.level() <= Level::INFO || WITH_DEBUG.load(Ordering::Relaxed)) && is_ours(metadata)
    }

    fn event(&self, event: &Event<'_>) {
        let mut record = Record::default();
        event.record(&mut record);
        let level = match *event.metadata().level() {
            Level::ERROR => 40,
            Level::WARN => 30,
            // Python hides lower levels by default, and a hang must not be silent.
            Level::INFO if record.message == "still waiting" && STANDBY.try_with(|()| ()).is_err() => 30,
            Level::INFO => 20,
            _ => 10,
        };
        QUEUE.current().push(level, record);
    }

    // No span is enabled.
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }
    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

fn is_ours(metadata: &Metadata<'_>) -> bool {
    !metadata.is_span() && metadata.target().starts_with("leasehold")
}

/// Starts forwarding events, with or without those of the debug level.
#[pyfunction]
pub(crate) fn forward_logs(py: Python<'_>, with_debug: bool) -> PyResult<()> {
    static INSTALLED: OnceLock<bool> = OnceLock::new();
    WITH_DEBUG.store(with_debug, Ordering::Relaxed);
    // Now, with the GIL, so that no fork comes in between.
    QUEUE.current();
    INSTALLED.get_or_init(|| tracing::subscriber::set_global_default(Forwarder).is_ok());
    errands::prepare(py)
}

/// Logs a warning of the package without waiting for a handler. Returns false if the queue is full or has stopped.
#[pyfunction]
pub(crate) fn queue_warning(
    message: &Bound<'_, PyString>,
    event: String,
    lock: Option<String>,
    error: Option<&Bound<'_, PyString>>,
) -> bool {
    // An exception's text may have surrogates, as from a file name.
    let text = |it: &Bound<'_, PyString>| it.to_string_lossy().into_owned();
    let fields = [("lock", lock), ("error", error.map(text))];
    let fields = fields.into_iter().filter_map(|(name, value)| Some((name, Value::Text(value?)))).collect();
    let record = Record { message: text(message), shown: String::new(), fields, event: Some(event) };
    QUEUE.current().push(30, record)
}

/// Takes the queued events. An empty result ends the errand.
#[pyfunction]
pub(crate) fn take_logs(py: Python<'_>) -> PyResult<Vec<Arguments<'_>>> {
    let queue = QUEUE.current();
    let mut state = locked(&queue.state);
    let events = std::mem::take(&mut state.events);
    if events.is_empty() {
        state.has_errand = false;
        queue.drained.notify_all();
    }
    drop(state);
    events.into_iter().map(|(level, record)| record.arguments(py, level)).collect()
}

/// Drops later events, so that no thread enters an interpreter that shuts down.
#[pyfunction]
pub(crate) fn stop_logs() {
    locked(&QUEUE.current().state).is_stopped = true;
}

/// Waits briefly until the queued events are delivered.
#[pyfunction]
pub(crate) fn flush_logs(py: Python<'_>) {
    let queue = QUEUE.current();
    py.detach(|| {
        let state = locked(&queue.state);
        let waited = queue.drained.wait_timeout_while(state, FLUSH_TIMEOUT, |state| state.has_errand);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    });
}
