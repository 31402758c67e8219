//! A call: one attempt at a tick, as a `leasehold run -n --cron` in a process of its own. Both ends are here.

use std::fs::File;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::SystemTime;

use clap::{Args as _, FromArgMatches as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::broadcast;

use super::agenda::Ending;
use super::job::Job;
use super::output::{Forwarding, Log};
use crate::child::{self, CallContext, CallHandle, RunnerContext};
use crate::commands::run::args::RunArgs;
use crate::commands::run::{Call, run_tick};
use crate::exit::{self, ExitStatus, Failure};
use crate::output::log;
use crate::output::text::escaped;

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
    /// Whether the job writes directly to the output of the runner.
    passthrough_logs: bool,
}

impl Order {
    /// The job gets the `inherited` variables, unless the file sets them.
    pub(super) fn new(
        store: &str,
        inherited: &[(String, String)],
        job: &Job,
        tick: SystemTime,
        passthrough_logs: bool,
    ) -> Self {
        Self {
            store: store.into(),
            name: String::from_utf8_lossy(job.name.as_bytes()).into(),
            tick,
            flags: job.flags.clone(),
            command: job.command.clone(),
            variables: [inherited, job.variables()].concat(),
            passthrough_logs,
        }
    }

    fn carry_out(
        mut self,
        events: &File,
        is_withdrawn: Arc<AtomicBool>,
        context: RunnerContext,
    ) -> Result<ExitStatus, Failure> {
        self.flags.push("--quiet-if-busy".into());
        let args = run_arguments(&self.name, &self.flags, &self.command, &mut self.variables)?;
        let call = Call { is_withdrawn };
        run_tick(&self.store, args, self.variables, self.tick, call, events.try_clone()?, context)
    }
}

/// The arguments of a job's `run`, which does not wait for its lock. The shell is taken from `variables`, or added to them.
pub(super) fn run_arguments(
    name: &str,
    flags: &[String],
    command: &str,
    variables: &mut Vec<(String, String)>,
) -> Result<RunArgs, Failure> {
    let assigned = variables.iter().rfind(|(name, _)| name == "SHELL").map(|(_, shell)| shell.as_str());
    let shell = assigned.filter(|shell| !shell.is_empty()).unwrap_or(DEFAULT_SHELL).to_owned();
    let mut words = vec!["run", "--nonblock"];
    words.extend(flags.iter().map(String::as_str));
    words.extend(["NAME", "--", &shell, "-c", command]);
    let matches = RunArgs::augment_args(clap::Command::new("run")).try_get_matches_from(words);
    let mut args = matches.and_then(|matches| RunArgs::from_arg_matches(&matches)).map_err(Failure::usage)?;
    // Among the words, it could pass for a flag.
    args.lock.names = vec![name.into()];
    variables.push(("SHELL".into(), shell));
    Ok(args)
}

/// The `main` of a call.
pub(crate) fn make(context: CallContext) -> ExitStatus {
    let CallContext { order, mut events, is_withdrawn, runner } = context;
    // Only a runner that has died sends half an order.
    let Ok(order) = serde_json::from_str::<Order>(&order) else { return exit::FAILURE.into() };
    let forwarding = (!order.passthrough_logs).then(|| Forwarding::start(&order.name));
    let forwarding = match forwarding.transpose() {
        Ok(forwarding) => forwarding,
        Err(error) => {
            // Standard error may already be a pipe that no thread reads.
            let event = json!({ "event": "no-forwarding", "error": error.to_string() });
            let _ = events.write_all(format!("{event}\n").as_bytes());
            return exit::FAILURE.into();
        }
    };
    let leaves_running = order.flags.iter().any(|flag| flag == "--leave-running");
    let status = order.carry_out(&events, is_withdrawn, runner).unwrap_or_else(|failure| {
        match failure {
            Failure::Flags(message) | Failure::Exit(_, message) => log(&message),
            Failure::Io(error) => log(&error.to_string()),
        }
        exit::FAILURE.into()
    });
    let _ = events.write_all(b"{\"event\":\"over\"}\n");
    let Some(forwarding) = forwarding else { return status };
    let _ = child::close_output();
    if leaves_running {
        forwarding.outlast_writers(|| drop(events.write_all(b"{\"event\":\"left-running\"}\n")));
    }
    if !forwarding.finish() {
        let _ = events.write_all(b"{\"event\":\"output-dropped\"}\n");
    }
    status
}

/// The events of a run that tell how it went. Its exit code cannot, because the command may use any.
#[derive(Debug, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
enum Event {
    Busy,
    Done,
    Paused,
    Started,
    Exited {
        code: Option<u8>,
        lost: bool,
    },
    Recorded {
        code: u8,
    },
    Withdrawn,
    /// Only the rest of the output is still to be passed on.
    Over,
    /// The call stays only to pass on the output of background processes.
    LeftRunning,
    OutputDropped,
    /// The call has given up, because it could not pass on any output.
    NoForwarding {
        error: String,
    },
}

/// Starts a call and follows it to its end. It gets each of the `signals`.
pub(super) async fn attend(
    order: Order,
    mut signals: broadcast::Receiver<u8>,
    log: &Log,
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
            Ok(Event::Busy | Event::Withdrawn) => ending = Ending::Busy,
            Ok(Event::Done | Event::Paused) => ending = Ending::Skipped,
            Ok(Event::Started) => on_start(),
            Ok(Event::Exited { code: Some(code), lost: false }) => {
                ending = Ending::Exited { code, is_recorded: false };
            }
            Ok(Event::Recorded { code }) => ending = Ending::Exited { code, is_recorded: true },
            // Otherwise a stalled reader would keep other jobs from their attempts.
            Ok(Event::Over) if matches!(ending, Ending::Busy | Ending::Skipped) => return Ok(ending),
            Ok(Event::LeftRunning) => return Ok(ending),
            Ok(Event::OutputDropped) => {
                let name = escaped(&order.name);
                log.line(&format!("warning: the last output of {name} was dropped, because nobody read it"));
            }
            Ok(Event::NoForwarding { error }) => log.line(&format!("{}: {error}", escaped(&order.name))),
            Ok(Event::Exited { .. } | Event::Over) | Err(_) => {}
        }
    }
}
