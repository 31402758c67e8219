//! `leasehold hold`: holds a lock until a signal arrives, another process exits or its input closes.

mod input;

use clap::{Args, ValueEnum};
use leasehold::clock::{self, Instant};
use leasehold::once::State;
use leasehold::store::Name;
use leasehold::{GuardSet, Locks, Loss, Released};
use serde_json::json;

use self::input::Input;
use crate::child::{self, Process, SignalEvent, Signals};
use crate::exit::{self, ExitStatus, Failure};
use crate::lock::acquire::{acquire_again, acquire_locks, register};
use crate::lock::ask_listener::AskListener;
use crate::lock::held::{Removal, break_lookup, evidence, renewal_change};
use crate::lock::process_info::{Parent, ProcessInfo};
use crate::lock::release::{Effort, release_locks};
use crate::lock::reporter::Reporter;
use crate::lock::request::{LockArgs, LockRequest};
use crate::once::args::OnceArgs;
use crate::once::recording::{Recording, retry_check};
use crate::output::print;
use crate::telemetry::args::MetricsArgs;
use crate::telemetry::instrumented;

#[derive(Args, Debug)]
#[command(after_help = HOLD_HELP)]
pub(crate) struct HoldArgs {
    #[command(flatten)]
    pub(crate) lock: LockArgs,

    /// Also release when this process exits; a shell's own pid is $$, and a subshell's is $BASHPID
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
    pub(crate) parent: Option<i32>,

    /// Return once the lock is held, and keep it in the background until the --parent exits. If the lock is lost,
    /// send SIGTERM to that process, provided that it is an ancestor of this one
    #[arg(long, requires = "parent")]
    pub(crate) detach: bool,

    /// Keep one lock until standard input closes, and ignore signals. Closing it also cancels a wait
    #[arg(long, conflicts_with_all = ["detach", "parent"])]
    stdin: bool,

    #[command(flatten)]
    pub(crate) once: OnceArgs,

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
Prints the name and the fencing token of each lock, separated by a tab. Releases on INT, TERM, HUP or QUIT, \
or when the parent exits. If the lock is lost, only --detach stops anything: it sends SIGTERM to the calling script, \
but not to the program that the script is running. To unlock before the script ends, lock only a subshell, as in the last \
example, which needs bash. Inside $(..) or a pipeline, $BASHPID is another process, so save it in a variable first.

With --stdin, start the work after the line with the token, and close the input once the work has ended. Any \
further output, or its end, means that the lock is lost. --cron, --once-per and --record need --stdin: write the work's \
exit code before closing, or the run counts as a crash. A job that already ran or is paused prints no token.

Exit codes:
  for a job: the code that was written, or that of the earlier run; 125 after a crash
  0     the lock was held and released; with --detach: it is held now
  64    invalid arguments
  123   the lock was lost
  124   the lock was not acquired in time (see -E)
  125   Leasehold failed, or could not release: the lock then expires after its TTL; or --record or --slot met a pause

Examples:
  leasehold hold deploy --label 'freeze for the release'
  leasehold hold catalog --shared
  leasehold hold invoices --stdin --once-per 1day
  leasehold hold deploy --parent $$ --detach || exit
  ( leasehold hold deploy --parent $BASHPID --detach || exit; ./deploy )";

/// With `--detach`, `starter` is the foreground process that waits for the grant.
pub(crate) async fn run(store: &str, args: &HoldArgs, starter: Option<i32>) -> Result<ExitStatus, Failure> {
    let program = args.stdin.then(child::parent_program).flatten();
    let mut info = ProcessInfo::this_process(program.as_deref().unwrap_or("leasehold hold"), true);
    info.parent =
        args.parent.and_then(child::identity).map(|process| Parent { process, is_detached: args.detach });
    info.slot.clone_from(&args.once.slot);
    let mut lock = LockRequest::check(&args.lock, info).map_err(Failure::Flags)?;
    lock.ignores_signals = args.stdin;
    let recording = Recording::new(&args.once, args.once.apply(&mut lock).map_err(Failure::Flags)?);
    if recording.is_recorded() && !args.stdin {
        return Err(Failure::usage("a job's exit code is read from standard input: add --stdin"));
    }
    if args.stdin && lock.names.len() > 1 {
        return Err(Failure::usage("--stdin takes exactly one name: start one `hold` for each lock"));
    }
    if args.stdin && args.on_ask == HoldOnAsk::Release {
        return Err(Failure::usage("with --stdin, only the caller releases: remove --on-ask release"));
    }
    if args.detach && lock.busy_code == 0 {
        return Err(Failure::usage(
            "with --detach, exit code 0 means that the lock is held: remove --quiet-if-busy and -E 0",
        ));
    }
    // Attach before acquiring, so that a parent that has already exited is detected.
    let parent = args.parent.map(child::watch_process).transpose().map_err(|error| {
        let code = if error.kind() == std::io::ErrorKind::WouldBlock { exit::FAILURE } else { exit::USAGE };
        Failure::Exit(code, format!("--parent {}: {error}", args.parent.unwrap_or_default()))
    })?;
    let reporter = Reporter::new(&lock, args.json);
    reporter.warn_about(&lock);
    let starter = match starter.map(child::watch_process).transpose() {
        Ok(starter) => starter,
        Err(error) => return Ok(reporter.failed(&format!("--detach: {error}"), exit::FAILURE)),
    };
    // Only now: once the starter has exited, this process has other ancestors.
    let script = args.parent.filter(|&pid| args.detach && child::is_ancestor(pid));
    let caller = Caller { parent, script, starter, input: args.stdin.then(Input::watch).transpose()? };
    let work = acquire_and_hold(store, &lock, &caller, recording, args.on_ask, &reporter);
    Ok(instrumented("hold", &args.metrics, &lock.names, &reporter, Box::pin(work)).await)
}

async fn acquire_and_hold(
    store: &str,
    lock: &LockRequest,
    caller: &Caller,
    recording: Recording,
    on_ask: HoldOnAsk,
    reporter: &Reporter,
) -> ExitStatus {
    let begun = async {
        let called = clock::now();
        let (signals, locks, guard) = acquire_locks(store, lock, reporter, None).await?;
        let mut holding = Holding { lock, reporter, caller, locks, signals, recording, on_ask };
        holding.begin(guard, called).await.map(|guard| (holding, guard))
    };
    let (mut holding, guard) = tokio::select! {
        biased;
        () = exited(caller.starter.as_ref()) => return exit::FAILURE.into(),
        why = caller.gone() => {
            return reporter.failed(&format!("{why} before the lock was free"), exit::FAILURE);
        }
        begun = begun => match begun {
            Ok(begun) => begun,
            Err(status) => return status,
        },
    };
    let tokens = token_lines(&guard);
    if caller.starter.is_none() {
        reporter.output(tokens);
    } else if print(&tokens).and_then(|()| child::close_output()).is_err() {
        // The starter reads all of the output, so a write fails only if it was interrupted.
        holding.release(guard, false).await;
        return exit::FAILURE.into();
    }
    let lost = holding.hold(&guard).await;
    if let Some(input) = &caller.input {
        // After a loss, the store may still have the lock, which then protects the work while that stops.
        input.closed().await;
    }
    holding.finish(guard, lost).await
}

fn token_lines(guard: &GuardSet) -> String {
    let lines = guard.guards().iter().map(|guard| format!("{}\t{}\n", guard.name(), guard.fencing_token()));
    lines.collect()
}

/// Resolves when the process exits, or never for `None`.
async fn exited(process: Option<&Process>) {
    match process {
        Some(process) => process.exited().await,
        None => std::future::pending().await,
    }
}

/// Whom the lock is held for.
struct Caller {
    parent: Option<Process>,
    /// The parent's pid, if it has started this detached hold, and so has no other way to learn of a loss.
    script: Option<i32>,
    starter: Option<Process>,
    input: Option<Input>,
}

impl Caller {
    /// Sends SIGTERM to the script, if there is one. Returns what to add to the message about the loss.
    fn stop_script(&self) -> String {
        // After its exit, the pid may be another process's.
        let is_running = self.parent.as_ref().is_some_and(|parent| !parent.has_exited());
        let Some(pid) = self.script.filter(|_| is_running) else { return String::new() };
        match child::terminate(pid) {
            Ok(()) => format!("; sent SIGTERM to the script (pid {pid})"),
            Err(error) => {
                format!("; the script (pid {pid}) goes on, because it cannot be signalled ({error})")
            }
        }
    }

    /// Resolves to the reason once the lock is no longer needed. Cancel safe.
    async fn gone(&self) -> &'static str {
        if let Some(input) = &self.input {
            input.closed().await;
            "standard input closed"
        } else {
            exited(self.parent.as_ref()).await;
            "the parent exited"
        }
    }
}

struct Holding<'a> {
    lock: &'a LockRequest,
    reporter: &'a Reporter,
    caller: &'a Caller,
    locks: Locks,
    signals: Signals,
    recording: Recording,
    on_ask: HoldOnAsk,
}

impl Holding<'_> {
    /// Returns the guard if the work is due. Otherwise it releases the locks, and returns the status.
    async fn begin(&mut self, mut guard: GuardSet, called: Instant) -> Result<GuardSet, ExitStatus> {
        let (lock, reporter) = (self.lock, self.reporter);
        let failed = |why: String| reporter.failed(&why, exit::FAILURE);
        loop {
            if let Err(why) = register(&self.locks, &guard, lock.ttl).await {
                self.release(guard, false).await;
                return Err(failed(why));
            }
            let checked = self.recording.begin(&self.locks, &guard.guards()[0], called, reporter).await;
            let Some(obstacle) = checked.transpose() else { return Ok(guard) };
            self.release(guard, obstacle.is_err()).await;
            match obstacle {
                Ok(earlier_code) => return Err(earlier_code.into()),
                Err(error) => retry_check(&error, lock, called, reporter).map_err(failed)?,
            }
            guard = acquire_again(&self.locks, lock, reporter, &mut self.signals, Some(called)).await?;
        }
    }

    /// Returns whether it ended with a loss.
    async fn hold(&mut self, guard: &GuardSet) -> bool {
        let mut asks = AskListener::new(guard, self.lock.ttl, true);
        let mut is_unsure = false;
        loop {
            tokio::select! {
                (name, why) = guard.lost() => {
                    if self.caller.input.is_some() {
                        // First, because the report can wait for the store.
                        self.reporter.output("lost\n".into());
                    }
                    let stopped = self.caller.stop_script();
                    let evidence = evidence(&self.locks, guard, Some(&name));
                    let message = format!("the lock {name} is lost: {why}{stopped}{evidence}");
                    self.reporter.event("lost", json!({ "reason": why.to_string() }), Some(message));
                    self.report_break(guard, &name, why).await;
                    break true;
                }
                event = self.signals.next() => match event {
                    SignalEvent::Signal(number, _) if child::is_termination(number) => break false,
                    SignalEvent::Signal(..) | SignalEvent::FrontGone => {}
                },
                _ = self.caller.gone() => break false,
                () = guard.changed() => {
                    if let Some(message) = renewal_change(guard, &self.lock.names, &mut is_unsure) {
                        self.reporter.note(&message);
                    }
                }
                request = asks.next(guard) => {
                    self.reporter.event("asked", request.details(), Some(request.message()));
                    if self.on_ask == HoldOnAsk::Release {
                        break false;
                    }
                }
            }
        }
    }

    /// Records a job's run, and releases the locks.
    async fn finish(&mut self, guard: GuardSet, mut lost: bool) -> ExitStatus {
        let Some(input) = self.caller.input.as_ref().filter(|_| self.recording.is_recorded()) else {
            let code = self.release(guard, lost).await;
            return if lost || code == exit::LOST { self.lost_status() } else { code.into() };
        };
        let (written, reporter, mut terminated) = (input.exit_code(), self.reporter, None);
        let (state, status) = match written {
            _ if lost => (State::Lost, None),
            Ok(code) => {
                let (first, signals) = (&guard.guards()[0], &mut self.signals);
                let record = self.recording.record(
                    &self.locks,
                    first,
                    code.into(),
                    reporter,
                    signals,
                    &mut terminated,
                );
                match record.await {
                    None => (State::Lost, None),
                    status if code == 0 => (State::Succeeded, status),
                    status => (State::Failed, status),
                }
            }
            Err(why) => {
                let why = format!("{why}, so the run counts as a crash");
                (State::Interrupted, Some(reporter.failed(&why, exit::FAILURE)))
            }
        };
        // Only a written code shows that the work has ended. The input also closes if the caller cancels it, or dies.
        if written.is_err() {
            self.recording.assume_code();
        }
        let code = written.ok().or(lost.then_some(exit::LOST));
        self.recording.end(state, code, reporter, &mut self.signals, &mut terminated).await;
        if state == State::Succeeded {
            reporter.last_success.set(Some(std::time::UNIX_EPOCH + clock::wall()));
        }
        lost = status.is_none();
        if self.release(guard, lost).await == exit::LOST && !lost {
            lost = true;
            if !self.recording.confirms_lock() {
                self.recording
                    .end(State::Lost, written.ok(), reporter, &mut self.signals, &mut terminated)
                    .await;
            }
        }
        status.filter(|_| !lost).unwrap_or_else(|| self.lost_status())
    }

    /// The status for a lost lock, which the metrics tell apart from the same code of a job.
    fn lost_status(&self) -> ExitStatus {
        self.reporter.has_lost_lock.set(true);
        exit::LOST.into()
    }

    /// Releases the locks. Returns 0 if all were still held and are now released.
    async fn release(&mut self, guard: GuardSet, lost: bool) -> u8 {
        let mut code = 0;
        let effort = if lost { Effort::Brief } else { Effort::Retry(&mut self.signals) };
        for (name, reply) in release_locks(&self.locks, guard, effort, self.reporter).await.0 {
            match reply {
                Ok(Some(Released::Released) | None) => {}
                Ok(Some(Released::NotHeld | Released::HeldByOther)) => {
                    if !lost {
                        self.reporter.note(&format!("the lock {name} was no longer held at release"));
                    }
                    code = exit::LOST;
                }
                Err(message) => {
                    code = if code == 0 { exit::FAILURE } else { code };
                    self.reporter.note(&message);
                }
            }
        }
        code
    }

    /// Reports who broke the lock, if it was broken.
    async fn report_break(&self, guard: &GuardSet, name: &Name, why: Loss) {
        let Some(lookup) = break_lookup(&self.locks, guard, name, why) else { return };
        match lookup.await {
            Some(Removal::Broken(name, note)) => {
                let message = format!("the lock {name} was broken {}", note.summary());
                self.reporter.event("broken", note.json(), Some(message));
            }
            Some(Removal::Store(message)) => self.reporter.note(&message),
            None => {}
        }
    }
}
