//! Reports progress as messages on standard error and as JSON events.

use std::cell::{Cell, OnceCell};
use std::fs::File;
use std::io::Write as _;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, SystemTime};

use leasehold::Error;
use leasehold::admin::Holder;
use leasehold::once::Run;
use serde_json::{Value, json};

use super::environment;
use super::request::{LockRequest, Quiet};
use crate::child;
use crate::exit::ExitStatus;
use crate::output::json::{self, millis};
use crate::output::password;
use crate::output::text;

/// Writes lines on a separate thread, so that a stalled reader cannot block the command, renewals or the
/// release.
#[derive(Debug)]
struct Writer {
    lines: Sender<String>,
    /// Receives one acknowledgement per line.
    written: Receiver<()>,
    /// The number of unacknowledged lines.
    pending: Cell<usize>,
}

impl Writer {
    /// How long to wait on exit for the last lines to be read.
    const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
    /// How long to wait for a message to be written, so that it precedes the command's next output.
    const ORDER_TIMEOUT: Duration = Duration::from_millis(100);

    fn spawn(mut file: impl std::io::Write + Send + 'static) -> std::io::Result<Self> {
        let (lines, to_write) = channel::<String>();
        let (acknowledge, written) = channel();
        child::start_thread(move || {
            for line in to_write {
                let _ = file.write_all(line.as_bytes());
                let _ = acknowledge.send(());
            }
        })?;
        Ok(Self { lines, written, pending: Cell::new(0) })
    }

    fn send(&self, line: String) {
        if self.lines.send(line).is_ok() {
            self.pending.set(self.pending.get() + 1);
        }
    }

    /// Like `send`, but waits briefly for the write unless the reader is already behind.
    fn send_in_order(&self, line: String) {
        self.flush(Duration::ZERO);
        let is_read = self.pending.get() == 0;
        self.send(line);
        if is_read {
            self.flush(Self::ORDER_TIMEOUT);
        }
    }

    /// Waits until all lines are written. The timeout applies to each line.
    fn flush(&self, timeout: Duration) {
        while self.pending.get() > 0 && self.written.recv_timeout(timeout).is_ok() {
            self.pending.set(self.pending.get() - 1);
        }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        let streams = [&self.output, &self.messages].into_iter().filter_map(|stream| stream.get()?.as_ref());
        for writer in self.events.iter().chain(streams) {
            writer.flush(Writer::EXIT_TIMEOUT);
        }
    }
}

/// Why the command did not run.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Skip {
    Busy,
    Paused,
    /// An earlier run ended at this time.
    Done(Option<SystemTime>),
}

#[derive(Debug)]
pub(crate) struct Reporter {
    names: Vec<String>,
    events: Option<Writer>,
    /// Standard error, started on first use; `None` if the thread could not be started.
    messages: OnceCell<Option<Writer>>,
    /// Standard output, likewise.
    output: OnceCell<Option<Writer>>,
    json: bool,
    quiet: Quiet,
    /// Whether events about one lock list all names, too. With thousands that would be quadratic.
    repeats_names: bool,
    pub(crate) skip: Cell<Option<Skip>>,
    /// When the job last succeeded on any host, if the store has told.
    pub(crate) last_success: Cell<Option<SystemTime>>,
    /// Whether the exit code stands for a lost lock. A command can exit with the same code.
    pub(crate) has_lost_lock: Cell<bool>,
    has_met_data: Cell<bool>,
}

impl Reporter {
    /// With `json`, standard error gets events instead of messages.
    pub(crate) fn new(lock: &LockRequest, json: bool) -> Self {
        Self {
            names: lock.names.iter().map(ToString::to_string).collect(),
            events: None,
            messages: OnceCell::new(),
            output: OnceCell::new(),
            json,
            quiet: lock.quiet,
            repeats_names: environment::lists_fit(&lock.names),
            skip: Cell::default(),
            last_success: Cell::default(),
            has_lost_lock: Cell::default(),
            has_met_data: Cell::default(),
        }
    }

    /// Writes all events to this file, too.
    pub(crate) fn copy_events_to(&mut self, file: File) -> std::io::Result<()> {
        self.events = Some(Writer::spawn(file)?);
        Ok(())
    }

    /// Reports an event, with an optional human-readable message.
    pub(crate) fn event(&self, event: &str, details: Value, message: Option<String>) {
        self.write(event, details, message, true);
    }

    fn write(&self, event: &str, details: Value, message: Option<String>, to_stderr: bool) {
        if self.json || self.events.is_some() {
            let line = self.event_line(event, details);
            if let Some(events) = &self.events {
                events.send(line.clone());
            }
            if self.json && to_stderr {
                self.print(line);
            }
        }
        if let Some(message) = message.filter(|_| to_stderr && !self.json) {
            let message = password::hidden(&message);
            self.print(format!("leasehold: {message}\n"));
        }
    }

    fn event_line(&self, event: &str, details: Value) -> String {
        let mut object = json!({
            "event": event,
            "unix_ms": millis(leasehold::clock::wall()),
        });
        if let (Some(object), Value::Object(details)) = (object.as_object_mut(), details) {
            match &self.names[..] {
                [name] => object.insert("name".into(), json!(name)),
                _ if !self.repeats_names && details.contains_key("name") => None,
                names => object.insert("names".into(), json!(names)),
            };
            object.extend(details);
        }
        json::line(&object)
    }

    fn print(&self, line: String) {
        match self.messages.get_or_init(|| Writer::spawn(std::io::stderr()).ok()) {
            Some(writer) => writer.send_in_order(line),
            None => drop(std::io::stderr().write_all(line.as_bytes())),
        }
    }

    /// Writes whole lines to standard output, without waiting for a stalled reader. Errors are ignored.
    pub(crate) fn output(&self, lines: String) {
        match self.output.get_or_init(|| Writer::spawn(anstream::stdout()).ok()) {
            Some(writer) => writer.send_in_order(lines),
            None => drop(crate::output::print(&lines)),
        }
    }

    /// Reports a wait for this holder.
    pub(crate) fn waiting(&self, holder: Option<&Holder>, message: String) {
        let details = json!({ "holder": holder.map(json::holder) });
        self.write("waiting", details, Some(message), !self.quiet.busy && !self.quiet.progress);
    }

    /// Shows that a wait goes on, unless its beginning was not shown either.
    pub(crate) fn still_waiting(&self, message: &str) {
        if !self.quiet.busy && !self.quiet.progress {
            self.note(message);
        }
    }

    /// Reports a wait for the end of an outage or a grace period.
    pub(crate) fn waiting_for_store(&self, error: &Error) {
        self.progress(&match error.grace_left() {
            Some(_) => super::grace::waiting_message(error),
            None => format!("waiting for the store: {}", text::cause(error)),
        });
    }

    /// Reports giving up because of this holder.
    pub(crate) fn busy(&self, holder: Option<&Holder>, is_queue_full: bool, message: String) {
        self.skip.set(Some(Skip::Busy));
        let details = json!({ "holder": holder.map(json::holder), "queue_full": is_queue_full });
        self.write("busy", details, Some(message), !self.quiet.busy);
    }

    /// Reports that the job already ran.
    pub(crate) fn already_ran(&self, run: &Run, message: String, needs_attention: bool) {
        self.skip.set(Some(Skip::Done(run.ended())));
        self.write("done", json!(run), Some(message), needs_attention || !self.quiet.progress);
    }

    /// Reports that the job is skipped for a pause.
    pub(crate) fn paused(&self, message: String) {
        self.skip.set(Some(Skip::Paused));
        self.write("paused", json!({ "message": message }), Some(message), !self.quiet.progress);
    }

    /// A note that `--quiet` suppresses.
    pub(crate) fn progress(&self, message: &str) {
        self.write("note", json!({ "message": message }), Some(message.to_owned()), !self.quiet.progress);
    }

    /// Reports an informational message.
    pub(crate) fn note(&self, message: &str) {
        self.event("note", json!({ "message": message }), Some(message.to_owned()));
    }

    /// Warns, once and however quiet the run is, of a lock that will never be free.
    pub(crate) fn met_data(&self, name: &leasehold::store::Name, warning: &str) {
        if !self.has_met_data.replace(true) {
            self.note(&format!("warning: {name}: {warning}"));
        }
    }

    /// Reports probable mistakes in the arguments.
    pub(crate) fn warn_about(&self, lock: &LockRequest) {
        for warning in &lock.warnings {
            self.note(warning);
        }
    }

    /// Reports a failure and returns `code`.
    pub(crate) fn failed(&self, why: &str, code: u8) -> ExitStatus {
        self.event("failed", json!({ "error": why, "code": code }), Some(why.to_owned()));
        code.into()
    }
}
