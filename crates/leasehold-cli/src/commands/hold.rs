//! `leasehold hold`: holds a lock until a signal arrives or another process exits.

use std::io::Write as _;

use clap::{Args, ValueEnum};
use leasehold::clock::{self, Instant};
use leasehold::{Guard, GuardSet, Locks, Loss, Name, Released, Status};
use serde_json::json;

use crate::child::{self, Process, SignalEvent, Signals};
use crate::config::settings::Settings;
use crate::exit::{self, ExitStatus};
use crate::inspect::notes::find_breaker;
use crate::lock::acquire::{LOST_RELEASE_TIMEOUT, acquire_locks, register, unless_terminated};
use crate::lock::ask_listener::AskListener;
use crate::lock::process_info::ProcessInfo;
use crate::lock::reporter::Reporter;
use crate::lock::request::{LockArgs, LockRequest};
use crate::output::{log, text};
use crate::telemetry::args::MetricsArgs;
use crate::telemetry::prometheus::Metrics;
use crate::telemetry::traces::Traces;

#[derive(Args, Debug)]
#[command(after_help = HOLD_HELP)]
pub(crate) struct HoldArgs {
    #[command(flatten)]
    pub(crate) lock: LockArgs,

    /// Also release when this process exits; a shell's own pid is $$
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) parent: Option<i32>,

    /// Return once the lock is held, and keep it in the background until the --parent exits
    #[arg(long, requires = "parent")]
    pub(crate) detach: bool,

    /// How to respond to `leasehold ask`
    #[arg(long, value_name = "ACTION", default_value = "tell")]
    pub(crate) on_ask: HoldOnAsk,

    #[command(flatten)]
    pub(crate) metrics: MetricsArgs,

    /// Write messages to standard error as JSON objects, one per line
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum HoldOnAsk {
    /// Print the request and keep the lock
    Tell,
    /// Print the request and release the lock
    Release,
}

const HOLD_HELP: &str = "\
Prints the name and the fencing token of each lock, separated by a tab. Releases on INT, TERM, HUP or QUIT, or when the \
parent exits. Unlike `leasehold run`, it stops nothing if the lock is lost.

Exit codes:
  0     the lock was held and released; with --detach: it is held now
  64    invalid arguments
  123   the lock was lost
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed, or could not release: the lock then expires after its TTL

Examples:
  leasehold hold deploy --label 'freeze for the release'
  leasehold hold deploy --parent $$ --detach || exit";

/// With `--detach`, `starter` is the foreground process that waits for the grant.
pub(crate) async fn run(
    store: &str,
    settings: &Settings,
    args: HoldArgs,
    starter: Option<i32>,
) -> ExitStatus {
    let lock = match LockRequest::check(args.lock, ProcessInfo::this_process("leasehold hold", true)) {
        Ok(lock) => lock,
        Err(problem) => {
            log(&settings.explain(&problem));
            return exit::USAGE.into();
        }
    };
    if args.detach && lock.busy_code == 0 {
        log("with --detach, exit code 0 means that the lock is held: remove --quiet-if-busy and -E 0");
        return exit::USAGE.into();
    }
    // Attach before acquiring, so that a parent that has already exited is detected.
    let parent = match args.parent.map(Process::watch).transpose() {
        Ok(parent) => parent,
        Err(error) => {
            log(&format!("--parent {}: {error}", args.parent.unwrap_or_default()));
            return if error.kind() == std::io::ErrorKind::WouldBlock { exit::FAILURE } else { exit::USAGE }
                .into();
        }
    };
    let reporter = Reporter::new(&lock, args.json);
    let starter = match starter.map(Process::watch).transpose() {
        Ok(starter) => starter,
        Err(error) => return reporter.failed(&format!("--detach: {error}"), exit::FAILURE),
    };
    let telemetry = Metrics::start(&args.metrics, "hold", &lock.names, &reporter);
    let traces = Traces::start("hold", &lock.names, &reporter);
    let holding = acquire_and_hold(store, &lock, parent.as_ref(), starter.as_ref(), args.on_ask, &reporter);
    let ended = Box::pin(traces.within(holding)).await;
    telemetry.end(ended.code(), &reporter);
    traces.end(ended.code(), &reporter);
    ended
}

async fn acquire_and_hold(
    store: &str,
    lock: &LockRequest,
    parent: Option<&Process>,
    starter: Option<&Process>,
    on_ask: HoldOnAsk,
    reporter: &Reporter,
) -> ExitStatus {
    let mut signals = match Signals::listen(None) {
        Ok(signals) => signals,
        Err(error) => return reporter.failed(&format!("cannot listen for signals: {error}"), exit::FAILURE),
    };
    let asking = unless_terminated(&mut signals, acquire_locks(store, lock, reporter));
    let asked = tokio::select! {
        asked = asking => asked,
        () = ended(starter) => return exit::FAILURE.into(),
        () = ended(parent) => {
            return reporter.failed("the parent exited before the lock was free", exit::FAILURE);
        }
    };
    match asked {
        Ok(Ok((locks, Some(guard)))) => {
            let holding = Holding { lock, reporter, locks: &locks, on_ask };
            register(&locks, &guard, lock.ttl).await;
            // A failed write is no reason to release, except that with --detach it means the starter was
            // interrupted.
            let printed = print_tokens(&guard);
            if starter.is_some() && printed.and_then(|()| child::close_output()).is_err() {
                holding.release(guard, false).await;
                return exit::FAILURE.into();
            }
            holding.hold(signals, parent, guard).await.into()
        }
        Ok(Ok((_, None))) => lock.busy_code.into(),
        Ok(Err(error)) => reporter.failed(&error.to_string(), exit::for_error(&error)),
        Err(code) => code,
    }
}

fn print_tokens(guard: &GuardSet) -> std::io::Result<()> {
    let lines = guard.guards().iter().map(|guard| format!("{}\t{}\n", guard.name(), guard.fencing_token()));
    let mut out = std::io::stdout();
    out.write_all(lines.collect::<String>().as_bytes())?;
    out.flush()
}

/// Resolves when the process exits, or never for `None`.
async fn ended(process: Option<&Process>) {
    match process {
        Some(process) => process.ended().await,
        None => std::future::pending().await,
    }
}

struct Holding<'a> {
    lock: &'a LockRequest,
    reporter: &'a Reporter,
    locks: &'a Locks,
    on_ask: HoldOnAsk,
}

impl Holding<'_> {
    async fn hold(&self, mut signals: Signals, parent: Option<&Process>, guard: GuardSet) -> u8 {
        let mut asks = AskListener::new(&guard, self.lock.ttl, true);
        let mut is_unsure = false;
        let lost = loop {
            tokio::select! {
                (name, why) = guard.lost() => {
                    let message = format!("the lock {name} is lost: {why}");
                    self.reporter.event("lost", json!({ "reason": why.to_string() }), Some(message));
                    self.report_break(&guard, &name, why).await;
                    break true;
                }
                event = signals.next() => match event {
                    SignalEvent::Signal(number, _) if child::is_termination(number) => break false,
                    SignalEvent::Signal(..) | SignalEvent::FrontGone => {}
                },
                () = ended(parent) => break false,
                () = guard.changed() => self.report_renewal_status(&guard, &mut is_unsure),
                request = asks.next(&guard) => {
                    self.reporter.event("asked", request.details(), Some(request.message()));
                    if self.on_ask == HoldOnAsk::Release {
                        break false;
                    }
                }
            }
        };
        let code = self.release(guard, lost).await;
        if lost { exit::LOST } else { code }
    }

    /// Releases the locks. Returns 0 if all were still held and are now released.
    async fn release(&self, guard: GuardSet, lost: bool) -> u8 {
        let (mut code, left) = (0, text::duration(guard.remaining()));
        let until = if lost { clock::now().plus(LOST_RELEASE_TIMEOUT) } else { Instant::FAR };
        for (name, reply) in clock::timeout_at(until, guard.unlock()).await.unwrap_or_default() {
            match reply {
                Ok(Released::Released) => {}
                Ok(Released::NotHeld | Released::HeldByOther) => {
                    if !lost {
                        self.reporter.note(&format!("the lock {name} was no longer held at release"));
                    }
                    code = exit::LOST;
                }
                Err(error) => {
                    code = if code == 0 { exit::FAILURE } else { code };
                    self.reporter.note(&exit::release_failed(&name, &left, &error));
                }
            }
        }
        code
    }

    /// Reports who broke the lock, if it was broken.
    async fn report_break(&self, guard: &GuardSet, name: &Name, why: Loss) {
        let lost = guard.guards().iter().find(|guard| guard.name() == name && why == Loss::Removed);
        let Some(token) = lost.map(Guard::fencing_token) else { return };
        if let Some((name, note)) = find_breaker(self.locks.clone(), name.clone(), token).await {
            let message = format!("the lock {name} was broken {}", note.summary());
            self.reporter.event("broken", note.json(), Some(message));
        }
    }

    /// Says once when renewals begin to fail, and once when they are answered again.
    fn report_renewal_status(&self, guard: &GuardSet, is_unsure: &mut bool) {
        let now = guard.status() == Status::Unsure;
        if std::mem::replace(is_unsure, now) == now {
            return;
        }
        let (name, left) = (text::names(&self.lock.names), text::duration(guard.remaining()));
        self.reporter.note(&if now {
            format!(
                "the lock {name} could not be renewed, retrying; it expires in {left} unless that succeeds"
            )
        } else {
            format!("the lock {name} is being renewed again")
        });
    }
}
