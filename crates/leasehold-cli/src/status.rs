//! What `run` tells: messages for people on standard error, events for programs.

use std::cell::{Cell, OnceCell};
use std::fs::File;
use std::io::Write as _;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use leasehold::Holder;
use serde_json::{Value, json};

use crate::exit::Ended;
use crate::plan::{Quiet, Wanted};
use crate::{environment, view};

/// A thread that writes lines: whoever asked for them and does not read them must not stop the command, nor the renewals, nor
/// the release of the lock.
#[derive(Debug)]
struct Writer {
    lines: Sender<String>,
    /// Told of every line, and ends when all is written.
    written: Receiver<()>,
    /// Lines given and not known to be written.
    open: Cell<usize>,
}

impl Writer {
    /// How long the end of a run waits for a reader of its last lines.
    const PATIENCE: Duration = Duration::from_secs(1);
    /// How long a message waits to be written, so that it stands before what the command writes next.
    const ORDER: Duration = Duration::from_millis(100);

    fn to(mut file: impl std::io::Write + Send + 'static) -> std::io::Result<Self> {
        let (lines, to_write) = channel::<String>();
        let (tell, written) = channel();
        std::thread::Builder::new().spawn(move || {
            for line in to_write {
                let _ = file.write_all(line.as_bytes());
                let _ = tell.send(());
            }
        })?;
        Ok(Self { lines, written, open: Cell::new(0) })
    }

    fn send(&self, line: String) {
        if self.lines.send(line).is_ok() {
            self.open.set(self.open.get() + 1);
        }
    }

    /// As `send`, and waits a moment for it to be written; not for a reader that has not read what was there before.
    fn send_in_order(&self, line: String) {
        self.settle(Duration::ZERO);
        let is_read = self.open.get() == 0;
        self.send(line);
        if is_read {
            self.settle(Self::ORDER);
        }
    }

    /// Waits until all is written, for so long at most from one line to the next.
    fn settle(&self, patience: Duration) {
        while self.open.get() > 0 && self.written.recv_timeout(patience).is_ok() {
            self.open.set(self.open.get() - 1);
        }
    }
}

impl Drop for Reporter {
    fn drop(&mut self) {
        for writer in self.events.iter().chain(self.messages.get().into_iter().flatten()) {
            writer.settle(Writer::PATIENCE);
        }
    }
}

/// Where messages and events go.
#[derive(Debug)]
pub(crate) struct Reporter {
    names: Vec<String>,
    events: Option<Writer>,
    /// Standard error, once something is written there; `None` if the system refused the thread.
    messages: OnceCell<Option<Writer>>,
    json: bool,
    quiet: Quiet,
    /// Whether events about one lock list all names, too. With thousands that would be quadratic.
    repeats_names: bool,
}

impl Reporter {
    /// For these locks. With `json`, standard error gets events instead of messages.
    pub(crate) fn new(wanted: &Wanted, json: bool) -> Self {
        Self {
            names: wanted.names.iter().map(ToString::to_string).collect(),
            events: None,
            messages: OnceCell::new(),
            json,
            quiet: wanted.quiet,
            repeats_names: environment::lists_fit(&wanted.names),
        }
    }

    /// Writes all events to this file, too.
    pub(crate) fn copy_events_to(&mut self, file: File) -> std::io::Result<()> {
        self.events = Some(Writer::to(file)?);
        Ok(())
    }

    /// Tells an event, and what a person is told of it, if anything.
    pub(crate) fn tell(&self, event: &str, details: Value, message: Option<String>) {
        self.write(event, details, message, true);
    }

    fn write(&self, event: &str, details: Value, message: Option<String>, aloud: bool) {
        if self.json || self.events.is_some() {
            let line = self.event_line(event, details);
            if let Some(events) = &self.events {
                events.send(line.clone());
            }
            if self.json && aloud {
                self.print(line);
            }
        }
        if let Some(message) = message.filter(|_| aloud && !self.json) {
            self.print(format!("leasehold: {message}\n"));
        }
    }

    fn event_line(&self, event: &str, details: Value) -> String {
        let mut object = json!({
            "event": event,
            "unix_ms": u64::try_from(leasehold::clock::wall().as_millis()).unwrap_or(u64::MAX),
        });
        if let (Some(object), Value::Object(details)) = (object.as_object_mut(), details) {
            match &self.names[..] {
                [name] => object.insert("name".into(), json!(name)),
                _ if !self.repeats_names && details.contains_key("name") => None,
                names => object.insert("names".into(), json!(names)),
            };
            object.extend(details);
        }
        view::json_line(&object)
    }

    fn print(&self, line: String) {
        match self.messages.get_or_init(|| Writer::to(std::io::stderr()).ok()) {
            Some(writer) => writer.send_in_order(line),
            None => drop(std::io::stderr().write_all(line.as_bytes())),
        }
    }

    /// Reports a wait for this holder.
    pub(crate) fn waiting(&self, holder: Option<&Holder>, message: String) {
        let details = json!({ "holder": holder.map(view::holder_json) });
        self.write("waiting", details, Some(message), !self.quiet.busy && !self.quiet.progress);
    }

    /// Reports giving up because of this holder.
    pub(crate) fn busy(&self, holder: Option<&Holder>, message: String) {
        self.write(
            "busy",
            json!({ "holder": holder.map(view::holder_json) }),
            Some(message),
            !self.quiet.busy,
        );
    }

    /// Reports that the job already ran.
    pub(crate) fn already_ran(&self, details: Value, message: String, is_trouble: bool) {
        self.write("done", details, Some(message), is_trouble || !self.quiet.progress);
    }

    /// A note that `--quiet` leaves out.
    pub(crate) fn progress(&self, message: &str) {
        self.write("note", json!({ "message": message }), Some(message.to_owned()), !self.quiet.progress);
    }

    /// Tells something worth knowing that changes nothing.
    pub(crate) fn note(&self, message: &str) {
        self.tell("note", json!({ "message": message }), Some(message.to_owned()));
    }

    /// Tells that Leasehold failed; returns `code`.
    pub(crate) fn failed(&self, why: &str, code: u8) -> Ended {
        self.tell("failed", json!({ "error": why, "code": code }), Some(why.to_owned()));
        code.into()
    }
}

/// Writes one line of ours to standard error.
pub(crate) fn say(message: &str) {
    // In one piece, so that lines of several processes do not mix.
    let _ = std::io::stderr().write_all(format!("leasehold: {message}\n").as_bytes());
}
