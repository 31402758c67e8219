//! The runner: starts the command under a guardian, sends the guardian each new deadline, and releases the
//! locks once all processes are reaped.

use std::cell::Cell;
use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering::Relaxed;

use leasehold::clock::{self, Instant};
use leasehold::once::State;
use leasehold::store::Name;
use leasehold::{Guard, GuardSet, Locks, Loss, Released};
use serde_json::json;

use super::advice::Occasion;
use super::args::OnAsk;
use super::exit_status::{self, Record};
use super::hook::hook;
use super::job_end::{Doubt, JobEnd};
use super::late::LateRecord;
use super::plan::{Call, RunPlan};
use super::{advice, loss, unstartable};
use crate::child::{
    self, Descriptor, GuardianConfig, GuardianHandle, Message, OnLost, Report, RunnerContext, SignalEvent,
    Signals, Survivors,
};
use crate::exit::{self, ExitStatus, Failure};
use crate::lock::acquire::{acquire_again, acquire_locks, register, termination_status, unless_terminated};
use crate::lock::ask_listener::{AskListener, ReleaseRequest};
use crate::lock::enclosing;
use crate::lock::environment::{self, Variables};
use crate::lock::held::{BreakLookup, Removal, break_lookup, evidence, find_removal, renewal_change};
use crate::lock::numbers;
use crate::lock::release::{Answer, Effort, describe_release, release_locks};
use crate::lock::reporter::Reporter;
use crate::once::history::BACKGROUND_STOPPED;
use crate::once::recording::{Recording, retry_check};
use crate::output::json::{millis, with_mode};
use crate::output::text;
use crate::runtime::complete;
use crate::telemetry::instrumented;

pub(crate) async fn run(store: &str, plan: &RunPlan, context: RunnerContext) -> Result<ExitStatus, Failure> {
    let mut reporter = Reporter::new(&plan.lock, plan.args.json);
    if let Some(number) = plan.args.status_fd {
        let failure = |code, error| Failure::Exit(code, format!("--status-fd {number}: {error}"));
        let file = child::open_descriptor(number).map_err(|error| failure(exit::USAGE, error))?;
        reporter.copy_events_to(file).map_err(|error| failure(exit::FAILURE, error))?;
    }
    Ok(run_reporting(store, plan, context, &reporter).await)
}

pub(super) async fn run_reporting(
    store: &str,
    plan: &RunPlan,
    context: RunnerContext,
    reporter: &Reporter,
) -> ExitStatus {
    reporter.warn_about(&plan.lock);
    if !environment::lists_fit(&plan.lock.names) {
        reporter.progress(
            "too many names for the environment: LEASEHOLD_NAMES, _TOKENS and _OWNERS are not set; \
             --status-fd reports the tokens",
        );
    }
    let work = Box::pin(acquire_and_run(store, plan, context, reporter));
    instrumented("run", &plan.args.metrics, &plan.lock.names, reporter, work).await
}

async fn acquire_and_run(
    store: &str,
    plan: &RunPlan,
    context: RunnerContext,
    reporter: &Reporter,
) -> ExitStatus {
    let called = clock::now();
    let (mut signals, locks, mut guard) =
        match acquire_locks(store, &plan.lock, reporter, context.front).await {
            Ok(acquired) => acquired,
            Err(status) => return status,
        };
    let mut has_run = false;
    loop {
        let mut run = Run::new(plan, reporter, &mut signals, &locks);
        let status = match run.begin(guard, called).await {
            Ok(guard) if !plan.args.campaign => {
                return run.execute(guard, context.group, context.stdin).await;
            }
            Ok(guard) => match context.stdin.try_clone() {
                Ok(stdin) => run.execute(guard, context.group, stdin).await,
                Err(error) => run.give_up(guard, &child::cannot_start(&error)).await,
            },
            Err(status) => status,
        };
        // What keeps a command from starting again is a passing fault.
        let is_interrupted = run.ending == Ending::Lost || run.ending == Ending::NotStarted && has_run;
        let waits_since = (run.ending == Ending::Unchecked).then_some(called);
        if !is_interrupted && waits_since.is_none() || run.terminated.is_some() || run.was_told_to_stop {
            return status;
        }
        if is_interrupted {
            has_run = true;
            reporter.has_lost_lock.set(false);
            let message = format!("campaigning for {} again", text::names(&plan.lock.names));
            reporter.event("campaigning", json!({}), Some(message));
        }
        signals.set_standby(plan.lock.is_candidate);
        guard = match acquire_again(&locks, &plan.lock, reporter, &mut signals, waits_since).await {
            Ok(guard) => guard,
            Err(status) => return status,
        };
    }
}

/// Why a run ended, which its exit code does not show: the command may use the same codes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ending {
    Finished,
    Lost,
    NotStarted,
    /// The store did not tell whether the job is due, and the wait goes on.
    Unchecked,
}

struct Run<'a> {
    plan: &'a RunPlan,
    reporter: &'a Reporter,
    signals: &'a mut Signals,
    locks: Locks,
    recording: Recording,
    /// A termination signal received after the command finished.
    terminated: Option<ExitStatus>,
    /// The pids and names of some of the processes that the command left running.
    leftovers: Vec<(i32, String)>,
    has_named_survivors: Cell<bool>,
    /// The lookup, while in flight, of who broke the lost lock.
    break_lookup: Option<BreakLookup>,
    /// Whether the front died before the command finished.
    front_is_gone: bool,
    /// Whether a termination signal arrived while the command ran.
    was_told_to_stop: bool,
    /// Whether `--on-ask` has sent the command such a signal.
    was_asked_to_stop: bool,
    ending: Ending,
}

impl<'a> Run<'a> {
    fn new(plan: &'a RunPlan, reporter: &'a Reporter, signals: &'a mut Signals, locks: &Locks) -> Self {
        Self {
            plan,
            reporter,
            signals,
            locks: locks.clone(),
            recording: Recording::new(&plan.args.once, plan.once.clone()),
            terminated: None,
            break_lookup: None,
            leftovers: Vec::new(),
            has_named_survivors: Cell::new(false),
            front_is_gone: false,
            was_told_to_stop: false,
            was_asked_to_stop: false,
            ending: Ending::Finished,
        }
    }

    /// Returns the guard if the command is due. Otherwise it releases the locks, and returns the status.
    async fn begin(&mut self, guard: GuardSet, called: Instant) -> Result<GuardSet, ExitStatus> {
        self.report_acquired(&guard);
        // Any later, the store would show a run that has started.
        if self.plan.call.as_ref().is_some_and(|call| call.is_withdrawn.load(Relaxed)) {
            self.reporter.event("withdrawn", json!({}), None);
            return Err(self.skip(guard, exit::FAILURE).await);
        }
        let lookup = self.recording.begin(&self.locks, &guard.guards()[0], called, self.reporter);
        let error = match unless_terminated(self.signals, Box::pin(lookup)).await {
            Ok(Ok(None)) => return Ok(guard),
            Ok(Ok(Some(code))) => return Err(self.skip(guard, code).await),
            Ok(Err(error)) => error,
            Err(status) => {
                let _ = guard.unlock().await;
                return Err(status);
            }
        };
        if let Err(why) = retry_check(&error, &self.plan.lock, called, self.reporter) {
            return Err(self.give_up(guard, &why).await);
        }
        self.ending = Ending::Unchecked;
        self.release_all(guard, true).await;
        Err(exit::FAILURE.into())
    }

    /// Does everything from the start of the command to the release.
    async fn execute(&mut self, guard: GuardSet, group: Option<i32>, stdin: Descriptor) -> ExitStatus {
        let granted_at = clock::now();
        if let Err(why) = register(&self.locks, &guard, self.plan.lock.ttl).await {
            return self.give_up(guard, &why).await;
        }
        let policy = self.plan.policy;
        if guard.remaining() <= policy.kill_after + policy.margin {
            // A hand-off starts with a short lease. A failure to extend it is reported below.
            let _ = guard.extend(self.plan.lock.ttl).await;
        }
        let changed = guard.changed();
        let leaves_running = self.plan.args.leave_running;
        let (deadline, signal_to) = (guard.valid_until(), self.plan.args.signal_to);
        let config = GuardianConfig { policy, deadline, group, leaves_running, signal_to };
        if guard.remaining() <= policy.kill_after + policy.margin {
            let left = text::duration(guard.remaining());
            let why = format!(
                "only {left} of the lease is left, too little to stop the command in time; raise --ttl"
            );
            return self.give_up(guard, &why).await;
        }
        let own = self.environment(&guard);
        let deferred = self.deferred_variables(&own);
        let mut environment: Vec<(&str, _)> = own;
        environment.extend(deferred.iter().map(|(name, value)| (name.as_str(), Some(value.clone()))));
        let liveness_file = self.locks.liveness_file();
        self.signals.set_standby(false);
        let is_suspended = self.signals.is_suspended();
        let guardian = match GuardianHandle::start(
            &config,
            &self.plan.command,
            &environment,
            stdin,
            liveness_file.as_deref(),
            is_suspended,
        ) {
            Ok(guardian) => guardian,
            Err(error) => return self.give_up(guard, &child::cannot_start(&error)).await,
        };
        // The next command of a campaign needs them. Otherwise, a failure only delays the end of a pipe.
        if !self.plan.args.campaign {
            let _ = child::release_stdio();
        }
        let outcome = match self.supervise(&guard, guardian, config.deadline, changed).await {
            Ok(outcome) => outcome,
            Err(why) => return self.give_up(guard, &why).await,
        };
        self.report_exited(&outcome);
        self.finish(guard, outcome, granted_at).await
    }

    /// Monitors the command, the locks and signals until the whole process tree has exited.
    async fn supervise(
        &mut self,
        guard: &GuardSet,
        mut guardian: GuardianHandle,
        mut deadline: Instant,
        changed: impl Future<Output = ()> + Send + 'static,
    ) -> Result<JobEnd, String> {
        let ignore = self.plan.policy.on_lost == OnLost::Ignore;
        let mut changed: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(changed);
        let mut loss = pin!(guard.lost());
        let mut asks = AskListener::new(guard, self.plan.lock.ttl, self.plan.args.on_ask.is_some());
        let (mut lost, mut started, mut unsure) = (false, false, false);
        let mut time_up = Instant::FAR;
        loop {
            // The guardian kills at the margin. If it cannot, for example because it is stopped, the runner
            // does so at this time.
            let is_needless = ignore || guardian.has_exited();
            let last = if is_needless { Instant::FAR } else { deadline.minus(self.plan.policy.margin / 2) };
            tokio::select! {
                // Messages first: after a pause, learn what the guardian did in the meantime.
                biased;
                message = guardian.next() => match message {
                    Some(Message::Done(report)) => {
                        guardian.join();
                        return Ok(self.evaluate(guard, report, lost));
                    }
                    Some(Message::Started(pid)) => {
                        started = true;
                        time_up = self.plan.args.max_time.map_or(time_up, |span| clock::now().plus(span));
                        self.reporter.event("started", json!({ "pid": pid }), None);
                    }
                    Some(Message::Failed(errno)) => {
                        guardian.join();
                        return Err(child::start_error(errno));
                    }
                    Some(Message::Leftover { pid, name }) => self.leftovers.push((pid, name)),
                    Some(Message::Survivors(survivors)) => self.report_survivors(&survivors),
                    Some(Message::Awaited { pid, name }) => self.report_awaited(pid, &name),
                    Some(_) => {}
                    None => return Ok(self.without_guardian(guard, guardian, lost)),
                },
                (name, why) = &mut loss, if !lost => {
                    guardian.send(&Message::Stop);
                    lost = true;
                    self.report_loss(guard, &name, why);
                }
                found = complete(&mut self.break_lookup) => self.report_break(found),
                request = asks.next(guard), if !lost => self.handle_ask(&guardian, &request),
                () = &mut changed, if !lost => {
                    changed = Box::pin(guard.changed());
                    deadline = deadline.max(guard.valid_until());
                    guardian.send(&Message::Deadline(deadline));
                    self.report_renewal_status(guard, &mut unsure);
                }
                event = self.signals.next() => self.forward(&guardian, event, started),
                () = clock::sleep_until(time_up) => {
                    time_up = Instant::FAR;
                    guardian.send(&Message::TimeUp);
                }
                () = clock::sleep_until(last) => if !guardian.has_exited() {
                    let status = guardian.destroy(|survivors| self.report_survivors(survivors));
                    let fate = self.fate("the command was killed");
                    self.reporter.note(&format!("the guardian did not stop the command in time; {fate}"));
                    return Ok(JobEnd { executed: true, ..JobEnd::killed(status, true) });
                },
            }
        }
    }

    /// Only on a terminal: under cron, any output becomes a mail.
    fn report_awaited(&self, pid: i32, name: &str) {
        if io::stderr().is_terminal() {
            self.reporter.still_waiting(&advice::for_awaited(pid, name, self.was_told_to_stop));
        }
    }

    /// Warns only once, even if the runner takes over from a guardian that has already reported them.
    fn report_survivors(&self, survivors: &Survivors) {
        if !self.has_named_survivors.replace(true) {
            self.reporter.note(&survivors.warning());
        }
    }

    /// Returns `claim`, unless processes have survived SIGKILL: those may have exited by themselves.
    fn fate(&self, claim: &'static str) -> &'static str {
        if self.has_named_survivors.get() { "the job may have run to its end" } else { claim }
    }

    fn report_loss(&mut self, guard: &GuardSet, name: &Name, why: Loss) {
        let ignore = self.plan.policy.on_lost == OnLost::Ignore;
        let then = if ignore { "the command keeps running" } else { "stopping the command" };
        let message =
            format!("the lock {name} is lost: {why}; {then}{}", evidence(&self.locks, guard, Some(name)));
        let details = self.details(name, json!({ "reason": why.to_string() }));
        self.reporter.event("lost", details, Some(message));
        self.break_lookup = break_lookup(&self.locks, guard, name, why);
    }

    /// Only the guardian knew whether the command began. Its death counts as a crash, so `--once-per` runs
    /// the job again.
    fn without_guardian(&self, guard: &GuardSet, guardian: GuardianHandle, lost: bool) -> JobEnd {
        let status = guardian.destroy(|survivors| self.report_survivors(survivors));
        self.reporter
            .note(&format!("the guardian of the command died; {}", self.fate("the command was killed")));
        JobEnd::killed(status, lost || clock::now() > guard.valid_until())
    }

    fn forward(&mut self, guardian: &GuardianHandle, event: SignalEvent, started: bool) {
        // A command that survives SIGHUP has taken it as a request to reload.
        let is_hang_up =
            matches!(event, SignalEvent::Signal(number, _) if child::signal_number("HUP") == Some(number));
        self.was_told_to_stop |= termination_status(event).is_some() && !is_hang_up;
        match event {
            // Terminal signals sent before the command started did not reach it.
            SignalEvent::Signal(number, from_terminal) => {
                guardian.send(&Message::Signal { number, from_terminal: from_terminal && started });
            }
            // The command's result could no longer be reported.
            SignalEvent::FrontGone => {
                self.front_is_gone = true;
                guardian.send(&Message::Stop);
            }
        }
    }

    fn report_renewal_status(&self, guard: &GuardSet, unsure: &mut bool) {
        if let Some(message) = renewal_change(guard, &self.plan.lock.names, unsure) {
            let details = json!({ "remaining_ms": millis(guard.remaining()) });
            self.reporter.event(if *unsure { "unsure" } else { "held" }, details, Some(message));
        }
    }

    /// Reports what the guardian did, and decides whether the lock was provably held until the last process
    /// was reaped.
    fn evaluate(&self, guard: &GuardSet, report: Report, lost: bool) -> JobEnd {
        if report.cut_short && self.front_is_gone {
            let front = if self.plan.call.is_some() {
                "leasehold cron"
            } else {
                "the process that the shell started"
            };
            self.reporter.note(&format!("{front} is gone; {}", self.fate("the command was stopped")));
        } else if report.cut_short && !lost {
            self.reporter.note(&format!(
                "the lock {} was not renewed in time; {}{}",
                text::names(&self.plan.lock.names),
                self.fate("the command was stopped before the lease expired"),
                evidence(&self.locks, guard, None)
            ));
        }
        let stopped = if self.has_named_survivors.get() { "tried to stop" } else { "stopped" };
        if let Some(span) = self.plan.args.max_time.filter(|_| report.timed_out) {
            let message = format!("{stopped} the command after {} (--max-time)", text::duration(span));
            self.reporter.event("timed-out", json!({ "max_time_ms": millis(span) }), Some(message));
        }
        let has_succeeded = report.status == Some(ExitStatus::Code(0));
        let is_incomplete = has_succeeded && report.has_stopped_work && !self.plan.args.kill_leftovers;
        if report.leftovers > 0 || is_incomplete {
            let processes = advice::name_leftovers(&self.leftovers, report.leftovers);
            let occasion = match (is_incomplete, self.was_asked_to_stop, self.was_told_to_stop) {
                (true, ..) => Occasion::Failure,
                (_, true, _) => Occasion::Ask,
                (.., true) => Occasion::Signal,
                _ => Occasion::Exit,
            };
            let advice = advice::for_leftovers(self.plan, &self.leftovers, occasion);
            self.reporter.note(&format!("{stopped} {processes}, left running by the command{advice}"));
        }
        let outlived = report.reaped_at > guard.valid_until();
        let lost = lost || report.cut_short || outlived;
        let status = report.status.unwrap_or_else(|| {
            self.reporter.note("the system did not report the exit status of the command");
            exit::FAILURE.into()
        });
        let doubt = match report.signal_before_success {
            Some(number) if self.plan.once.is_some() && !report.timed_out => Some(Doubt::Signal(number)),
            _ => is_incomplete.then_some(Doubt::Leftovers),
        };
        JobEnd { status, executed: report.executed, lost, timed_out: report.timed_out, doubt }
    }

    /// Records the run, waits for `--hold-at-least`, and releases the locks.
    async fn finish(&mut self, guard: GuardSet, mut outcome: JobEnd, granted_at: Instant) -> ExitStatus {
        let is_only_orphaned =
            outcome.lost && !loss::count(&guard, self.plan.policy, self.plan.lock.ttl, self.front_is_gone);
        let own_code = outcome.own_status().code();
        if let Some(doubt) = outcome.doubt
            && !outcome.lost
            && self.plan.once.is_some()
        {
            self.recording.mark_unconfirmed();
            self.reporter.note(&advice::for_doubt(self.plan, doubt));
        }
        let first = &guard.guards()[0];
        let record = self.record(first, &mut outcome).await;
        if let Some(call) = &self.plan.call
            && record == Record::Failed
            && self.terminated.is_none()
            // A lock that was removed or cut off may have had another holder while the command ran.
            && !matches!(clock::timeout_at(clock::now(), first.lost()).await, Some(Loss::Removed | Loss::CutOff))
        {
            self.record_late(guard, &mut outcome, own_code, call).await;
            return exit_status::decide(&outcome, Record::Late, None);
        }
        self.report_end(&outcome, own_code).await;
        let until = granted_at.plus(self.plan.args.hold_at_least.unwrap_or_default());
        let keeps_holding = !outcome.lost && clock::now() < until;
        if keeps_holding && self.terminated.is_none() {
            match unless_terminated(self.signals, clock::timeout_at(until, guard.lost())).await {
                Ok(None) => {}
                Ok(Some((name, why))) => {
                    let evidence = evidence(&self.locks, &guard, Some(&name));
                    self.reporter.note(&format!("the lock {name} is lost: {why}{evidence}"));
                    outcome.lost = true;
                }
                Err(status) => self.terminated = Some(status),
            }
        }
        let interruption = if keeps_holding { self.terminated } else { None };
        let was_lost = outcome.lost;
        let was_gone = self.release(guard, &mut outcome).await;
        if outcome.lost && !was_lost && !keeps_holding && !self.recording.confirms_lock() {
            self.end_history(State::Lost, own_code).await;
        }
        // A loss after the command has finished is no reason to repeat it.
        if outcome.lost && !outcome.timed_out && !keeps_holding {
            self.ending = Ending::Lost;
        }
        self.reporter.has_lost_lock.set(was_gone || outcome.lost && !is_only_orphaned);
        exit_status::decide(&outcome, record, interruption)
    }

    /// Writes the record of a job that has run, which may reveal that its lock is lost.
    async fn record(&mut self, guard: &Guard, outcome: &mut JobEnd) -> Record {
        if !outcome.executed || outcome.lost {
            return Record::Settled;
        }
        let Self { recording, locks, reporter, signals, terminated, .. } = self;
        if recording.record(locks, guard, outcome.own_status(), reporter, signals, terminated).await.is_none()
        {
            outcome.lost = true;
            let lookup =
                find_removal(locks.clone(), guard.name().clone(), guard.fencing_token(), guard.lease_ttl());
            self.break_lookup = Some(Box::pin(lookup));
        }
        if recording.unrecorded().is_some() { Record::Failed } else { Record::Settled }
    }

    async fn record_late(&mut self, guard: GuardSet, outcome: &mut JobEnd, code: u8, call: &Call) {
        let name = guard.guards()[0].name().clone();
        drop(guard);
        let Some((schedule, run)) = self.recording.unrecorded() else { return };
        self.reporter.note("waiting for the store, to record the run");
        let late = LateRecord { locks: &self.locks, name: &name, schedule, run, code };
        match unless_terminated(self.signals, Box::pin(late.write(call))).await {
            Ok(Ok(true)) => {
                outcome.lost = false;
                self.reporter.event("recorded", json!({ "code": code }), None);
            }
            Ok(Ok(false)) => {}
            Ok(Err(error)) => self.reporter.note(&format!("the run cannot be recorded: {error}")),
            Err(status) => self.terminated = Some(status),
        }
        self.report_end(outcome, code).await;
    }

    /// Writes into the history how the command has ended.
    async fn report_end(&mut self, outcome: &JobEnd, code: u8) {
        // The code of the command does not cover the work that was cut off.
        let has_leftovers = code == 0 && !self.leftovers.is_empty();
        let cause = outcome.cause().or(has_leftovers.then(|| BACKGROUND_STOPPED.into()));
        if let Some(cause) = cause {
            self.recording.set_cause(&cause);
        }
        self.end_history(outcome.state(self.was_told_to_stop, self.front_is_gone), code).await;
    }

    async fn end_history(&mut self, state: State, code: u8) {
        self.recording.end(state, Some(code), self.reporter, self.signals, &mut self.terminated).await;
    }

    /// Releases the locks, and reports who broke one that was lost. Returns whether any was already gone.
    async fn release(&mut self, guard: GuardSet, outcome: &mut JobEnd) -> bool {
        let (loss_is_known, mut was_gone) = (outcome.lost, false);
        let tokens = guard.fencing_tokens();
        let replies = self.release_all(guard, loss_is_known).await;
        for ((name, reply), token) in replies.into_iter().zip(tokens) {
            match reply {
                Ok(reply) => {
                    self.report_released(&name, reply, loss_is_known);
                    let was_lost = reply.is_some_and(|reply| reply != Released::Released);
                    was_gone |= was_lost;
                    if was_lost && !std::mem::replace(&mut outcome.lost, true) {
                        self.break_lookup =
                            Some(Box::pin(find_removal(self.locks.clone(), name, token, self.plan.lock.ttl)));
                    }
                }
                Err(message) => self.reporter.note(&message),
            }
        }
        if self.break_lookup.is_some() {
            let found = complete(&mut self.break_lookup).await;
            self.report_break(found);
        }
        was_gone
    }

    async fn release_all(&mut self, guard: GuardSet, is_lost: bool) -> Vec<(Name, Result<Answer, String>)> {
        let effort = match self.terminated {
            _ if is_lost => Effort::Brief,
            Some(_) => Effort::Once,
            None => Effort::Retry(self.signals),
        };
        let (replies, interruption) = release_locks(&self.locks, guard, effort, self.reporter).await;
        self.terminated = self.terminated.or(interruption);
        replies
    }

    /// Releases the lock, and returns the earlier run's exit code.
    async fn skip(&mut self, guard: GuardSet, code: u8) -> ExitStatus {
        for (name, reply) in self.release_all(guard, false).await {
            match reply {
                // A loss is harmless here, because nothing ran.
                Ok(reply) => self.report_released(&name, reply, true),
                Err(message) => self.reporter.note(&message),
            }
        }
        code.into()
    }

    fn handle_ask(&mut self, guardian: &GuardianHandle, request: &ReleaseRequest) {
        self.reporter.event("asked", request.details(), Some(request.message()));
        match &self.plan.args.on_ask {
            Some(OnAsk::Signal(number)) => {
                // No supervisor follows an ask with SIGKILL, so a child that ignores the signal would keep the lock.
                if child::is_termination(*number) {
                    self.was_asked_to_stop = true;
                    guardian.send(&Message::LimitShutdown);
                }
                guardian.send(&Message::Signal { number: *number, from_terminal: false });
            }
            Some(OnAsk::Exec(text)) => guardian.send(&Message::Hook(hook(text, request))),
            Some(OnAsk::Tell) | None => {}
        }
    }

    fn report_break(&self, found: Option<Removal>) {
        match found {
            Some(Removal::Broken(name, note)) => {
                let message = format!("the lock {name} was broken {}", note.summary());
                self.reporter.event("broken", self.details(&name, note.json()), Some(message));
            }
            Some(Removal::Store(message)) => self.reporter.note(&message),
            None => {}
        }
    }

    /// Releases the locks and reports why the command did not start.
    async fn give_up(&mut self, guard: GuardSet, why: &str) -> ExitStatus {
        self.ending = Ending::NotStarted;
        self.recording.set_cause(unstartable::CAUSE);
        self.end_history(State::Failed, exit::FAILURE).await;
        self.release_all(guard, false).await;
        self.reporter.failed(why, exit::FAILURE)
    }

    /// The guards of the locks that the user named, and the numbers of their permits.
    fn split<'g>(&self, guard: &'g GuardSet) -> (&'g [Guard], Vec<u32>) {
        let (named, rest) = guard.guards().split_at(self.plan.lock.names.len());
        (named, numbers::of(rest))
    }

    fn environment(&self, guard: &GuardSet) -> Variables {
        let (lock, (named, numbers)) = (&self.plan.lock, self.split(guard));
        let grants = named.iter().map(|guard| (guard.fencing_token(), guard.claim_id()));
        let mut variables = environment::for_locks(&self.plan.lock.names, grants);
        variables.push(("LEASEHOLD_TTL_MS", Some(self.plan.lock.ttl.as_millis().to_string().into())));
        // A run that is no job passes on the tick of the job around it.
        if self.recording.is_recorded() {
            variables.push(("LEASEHOLD_TICK", self.recording.tick().map(Into::into)));
        }
        if lock.is_numbered {
            let numbers: Vec<_> = numbers.iter().map(u32::to_string).collect();
            variables.push(("LEASEHOLD_PERMIT_NUMBER", Some(numbers.join(",").into())));
        }
        // With --leave-running, the locks do not wait for inner runs.
        let awaiting = if self.plan.args.leave_running { &[] } else { named };
        let inherited =
            lock.enclosing.for_command(lock.owner.as_ref(), awaiting, self.plan.args.max_time.is_some());
        variables.push((enclosing::VARIABLE, inherited.map(Into::into)));
        variables
    }

    /// Those of a crontab, except where the run has its `own`.
    fn deferred_variables(&self, own: &Variables) -> Vec<(String, OsString)> {
        let given = self.plan.crontab.iter().flatten();
        given
            .filter(|(name, _)| own.iter().all(|(other, _)| name != other))
            .map(|(name, value)| (format!("{}{name}", child::DEFERRED), value.into()))
            .collect()
    }

    /// Adds the lock's name to an event if the run has several locks.
    fn details(&self, name: &Name, mut details: serde_json::Value) -> serde_json::Value {
        if self.plan.lock.names.len() > 1 {
            details["name"] = json!(name.to_string());
        }
        details
    }

    fn report_acquired(&self, guard: &GuardSet) {
        let ttl = millis(self.plan.lock.ttl);
        let (named, numbers) = self.split(guard);
        for guard in named {
            let (token, owner) = (guard.fencing_token().get(), guard.claim_id().to_string());
            let mut details =
                self.details(guard.name(), json!({ "token": token, "owner": owner, "ttl_ms": ttl }));
            if self.plan.lock.is_numbered {
                details["numbers"] = json!(numbers);
            }
            self.reporter.event("acquired", with_mode(details, self.plan.lock.mode), None);
        }
    }

    fn report_exited(&self, outcome: &JobEnd) {
        let (code, signal) = match outcome.status {
            ExitStatus::Code(code) => (Some(code), None),
            ExitStatus::Signal(number) => (None, Some(number)),
        };
        self.reporter.event("exited", json!({ "code": code, "signal": signal, "lost": outcome.lost }), None);
    }

    fn report_released(&self, name: &Name, reply: Answer, loss_is_known: bool) {
        let (word, message) = describe_release(reply);
        let message = message.filter(|_| !loss_is_known);
        let message = message.map(|what| format!("the lock {name} {what} at release"));
        if !self.plan.lock.is_numbered || self.plan.lock.names.contains(name) {
            self.reporter.event("released", self.details(name, json!({ "answer": word })), message);
        } else if let Some(message) = message {
            self.reporter.note(&message);
        }
    }
}
