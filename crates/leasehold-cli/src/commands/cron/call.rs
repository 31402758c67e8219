//! A call: one attempt at a tick, as a `leasehold run -n --cron` in a process of its own. Both ends are here.

use std::fs::File;
use std::io;
use std::time::SystemTime;

use clap::{Args as _, FromArgMatches as _};
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;

use super::agenda::Ending;
use super::job::Job;
use super::output::Forwarding;
use crate::child::{self, CallContext, CallHandle, RunnerContext};
use crate::commands::run::args::RunArgs;
use crate::commands::run::run_tick;
use crate::exit::{self, ExitStatus, Failure};
use crate::output::log;

/// As in cron, the runner's own `SHELL` does not count. For the user of a service, that is often `nologin`.
const DEFAULT_SHELL: &str = "/bin/sh";

/// All that a call needs. It reads no configuration, which may have changed since the runner's start.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Order {
    store: String,
    name: String,
    tick: SystemTime,
    flags: Vec<String>,
    command: String,
    variables: Vec<(String, String)>,
}

impl Order {
    pub(super) fn new(store: &str, job: &Job, tick: SystemTime) -> Self {
        Self {
            store: store.into(),
            name: String::from_utf8_lossy(job.name.as_bytes()).into(),
            tick,
            flags: job.flags.clone(),
            command: job.command.clone(),
            variables: job.variables().to_vec(),
        }
    }

    fn carry_out(mut self, events: File, context: RunnerContext) -> Result<ExitStatus, Failure> {
        let assigned =
            self.variables.iter().rfind(|(name, _)| name == "SHELL").map(|(_, shell)| shell.as_str());
        let shell = assigned.filter(|shell| !shell.is_empty()).unwrap_or(DEFAULT_SHELL).to_owned();
        let mut words = vec!["run", "--nonblock", "--quiet-if-busy"];
        words.extend(self.flags.iter().map(String::as_str));
        words.extend(["NAME", "--", &shell, "-c", &self.command]);
        let matches = RunArgs::augment_args(clap::Command::new("run")).try_get_matches_from(words);
        let mut args =
            matches.and_then(|matches| RunArgs::from_arg_matches(&matches)).map_err(Failure::usage)?;
        // Among the words, it could pass for a flag.
        args.lock.names = vec![self.name.into()];
        self.variables.push(("SHELL".into(), shell));
        run_tick(&self.store, args, self.tick, self.variables, events, context)
    }
}

/// The `main` of a call.
pub(crate) fn make(context: CallContext) -> ExitStatus {
    let CallContext { order, events, output, runner } = context;
    // Only a runner that has died sends half an order.
    let Ok(order) = serde_json::from_str::<Order>(&order) else { return exit::FAILURE.into() };
    let Ok(_forwarding) = Forwarding::start(&order.name, output) else { return exit::FAILURE.into() };
    order.carry_out(events, runner).unwrap_or_else(|failure| {
        match failure {
            Failure::Flags(message) | Failure::Exit(_, message) => log(&message),
            Failure::Io(error) => log(&child::cannot_start(&error)),
        }
        exit::FAILURE.into()
    })
}

/// The events of a run that tell how it went. Its exit code cannot, because the command may use any.
#[derive(Debug, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
enum Event {
    Busy,
    Done,
    Paused,
    Started,
    Exited { code: Option<u8>, lost: bool },
    Recorded { code: u8 },
}

/// Starts a call and follows it to its end. It gets each of the `signals`.
pub(super) async fn attend(
    order: Order,
    mut signals: broadcast::Receiver<u8>,
    on_start: impl Fn(),
) -> io::Result<Ending> {
    let mut call = CallHandle::start(&serde_json::to_string(&order)?).await?;
    let mut ending = Ending::Unfinished;
    loop {
        let line = tokio::select! {
            line = call.next_line() => line,
            Ok(number) = signals.recv() => {
                call.signal(number).await;
                continue;
            }
        };
        let Some(line) = line else { return Ok(ending) };
        match serde_json::from_slice(&line) {
            Ok(Event::Busy) => ending = Ending::Busy,
            Ok(Event::Done | Event::Paused) => ending = Ending::Skipped,
            Ok(Event::Started) => on_start(),
            Ok(Event::Exited { code: Some(code), lost: false }) => {
                ending = Ending::Exited { code, is_recorded: false };
            }
            Ok(Event::Recorded { code }) => ending = Ending::Exited { code, is_recorded: true },
            Ok(Event::Exited { .. }) | Err(_) => {}
        }
    }
}
