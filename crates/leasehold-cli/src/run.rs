//! The runner: starts the command under a guardian, sends the guardian each new deadline, and releases the
//! locks once all processes are reaped.

use std::ffi::OsString;
use std::pin::{Pin, pin};
use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::{Error, ErrorKind, Guard, GuardSet, Locks, Loss, Name, Released, Status};
use serde_json::json;

use crate::acquire::{LOST_RELEASE, ask, ending, register, unless_ended};
use crate::asking::{Asks, Heard};
use crate::breaking::{self, Noted};
use crate::child::{self, Errand, Guarded, Message, Orders, Outside, Report, Signals, Surroundings};
use crate::environment::{self, Variables};
use crate::exit::{self, Ended};
use crate::once::{self, Past, Turn, Written};
use crate::plan::{OnAsk, OnLost, RunPlan, human, title};
use crate::status::{Reporter, say};
use crate::telemetry::Telemetry;
use crate::traces::Traces;

/// How long recording a run may take before the delay is reported.
const PATIENCE: Duration = Duration::from_secs(1);

pub(crate) async fn run(store: &str, plan: &RunPlan, around: Surroundings) -> Ended {
    let mut reporter = Reporter::new(&plan.wanted, plan.json);
    if let Some(number) = plan.status_fd {
        let file = child::open_descriptor(number).map_err(|error| (error, exit::USAGE));
        let copied =
            file.and_then(|file| reporter.copy_events_to(file).map_err(|error| (error, exit::FAILURE)));
        if let Err((error, code)) = copied {
            say(&format!("--status-fd {number}: {error}"));
            return code.into();
        }
    }
    if !environment::lists_fit(&plan.wanted.names) {
        reporter.progress("too many names for the environment: LEASEHOLD_NAMES, _TOKENS and _OWNERS are not set; --status-fd reports the tokens");
    }
    let telemetry = Telemetry::start(&plan.metrics, "run", &plan.wanted.names, &reporter);
    let traces = Traces::start("run", &plan.wanted.names, &reporter);
    let ended = Box::pin(traces.within(take_and_run(store, plan, around, &reporter))).await;
    telemetry.end(ended.code(), &reporter);
    traces.end(ended.code(), &reporter);
    ended
}

async fn take_and_run(store: &str, plan: &RunPlan, around: Surroundings, reporter: &Reporter) -> Ended {
    let mut signals = match Signals::listen(around.front) {
        Ok(signals) => signals,
        Err(error) => return reporter.failed(&format!("cannot listen for signals: {error}"), exit::FAILURE),
    };
    let asked = match unless_ended(&mut signals, ask(store, &plan.wanted, reporter)).await {
        Ok(asked) => asked,
        Err(code) => return code,
    };
    match asked {
        Ok((locks, Some(guard))) => {
            let orders = Orders {
                leash: plan.leash,
                deadline: guard.valid_until(),
                group: around.group,
                leaves_running: plan.leaves_running,
                command: plan.command.clone(),
            };
            let (slot, ended, inquiry) = (None, None, None);
            let run = Run {
                plan,
                reporter,
                signals,
                locks,
                slot,
                ended,
                inquiry,
                leftovers: Vec::new(),
                is_left: false,
            };
            run.under(guard, orders, around.stdin).await
        }
        Ok((_, None)) => plan.wanted.busy_code.into(),
        Err(error) => reporter.failed(&error.to_string(), exit::of(&error)),
    }
}

/// How the command finished.
struct Outcome {
    ended: Ended,
    /// Whether it is known to have been executed.
    has_begun: bool,
    /// Whether the lock cannot be shown to have been held until everything was reaped.
    lost: bool,
    /// Whether it was stopped at its maximum run time.
    timed_out: bool,
}

struct Run<'a> {
    plan: &'a RunPlan,
    reporter: &'a Reporter,
    signals: Signals,
    locks: Locks,
    /// The `--once-per` run to record.
    slot: Option<once::Run>,
    /// A termination signal received after the command finished.
    ended: Option<Ended>,
    /// Some of the processes that the command left running.
    leftovers: Vec<String>,
    /// The lookup, while in flight, of who broke the lost lock.
    inquiry: Option<Inquiry>,
    /// Whether the front died before the command finished.
    is_left: bool,
}

type Inquiry = Pin<Box<dyn Future<Output = Option<(Name, Noted)>> + Send>>;

async fn answered(inquiry: &mut Option<Inquiry>) -> Option<(Name, Noted)> {
    let Some(looking) = inquiry else { return std::future::pending().await };
    let found = looking.await;
    *inquiry = None;
    found
}

impl Run<'_> {
    /// Does everything from the grant to the release.
    async fn under(mut self, guard: GuardSet, mut orders: Orders, stdin: child::Input) -> Ended {
        let granted_at = clock::now();
        self.tell_acquired(&guard);
        if let Some(once) = &self.plan.once {
            let looking = once::look(once, &self.locks, &guard.guards()[0], granted_at);
            match unless_ended(&mut self.signals, looking).await {
                Ok(Ok(Turn::Ours(slot))) => self.slot = Some(slot),
                Ok(Ok(Turn::Done(past))) => return self.done_already(guard, &past).await,
                Ok(Err(error)) => {
                    return self
                        .give_up(guard, &format!("cannot check whether the job already ran: {error}"))
                        .await;
                }
                Err(code) => {
                    let _ = guard.unlock().await;
                    return code;
                }
            }
        }
        register(&self.locks, &guard, self.plan.wanted.ttl).await;
        let leash = self.plan.leash;
        if guard.remaining() <= leash.kill_after + leash.margin {
            // A hand-off starts with a short lease. A failure to extend it is reported below.
            let _ = guard.extend(self.plan.wanted.ttl).await;
        }
        let changed = guard.changed();
        orders.deadline = guard.valid_until();
        if guard.remaining() <= leash.kill_after + leash.margin {
            let left = human(guard.remaining());
            let why = format!(
                "only {left} of the lease is left, too little to stop the command in time; raise --ttl"
            );
            return self.give_up(guard, &why).await;
        }
        let environment = self.environment(&guard);
        let lifeline = self.locks.liveness_file();
        let is_stopped = self.signals.is_stopped();
        let guarded = match Guarded::start(&orders, &environment, stdin, lifeline.as_deref(), is_stopped) {
            Ok(guarded) => guarded,
            Err(error) => return self.give_up(guard, &child::cannot_start(&error)).await,
        };
        let outcome = match self.supervise(&guard, guarded, orders.deadline, changed).await {
            Ok(outcome) => outcome,
            Err(why) => return self.give_up(guard, &why).await,
        };
        self.tell_exited(&outcome);
        self.finish(guard, outcome, granted_at).await
    }

    /// Monitors the command, the locks and signals until the whole process tree has exited.
    async fn supervise(
        &mut self,
        guard: &GuardSet,
        mut guarded: Guarded,
        mut deadline: Instant,
        changed: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Outcome, String> {
        let ignore = self.plan.leash.on_lost == OnLost::Ignore;
        let mut changed: std::pin::Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(changed);
        let mut loss = pin!(guard.lost());
        let mut asks = Asks::of(guard, self.plan.wanted.ttl, self.plan.on_ask.is_some());
        let (mut lost, mut started, mut unsure) = (false, false, false);
        let mut time_up = Instant::FAR;
        loop {
            // The guardian kills at the margin. If it cannot, for example because it is stopped, the runner
            // does so at this time.
            let last = if ignore { Instant::FAR } else { deadline.minus(self.plan.leash.margin / 2) };
            tokio::select! {
                // Messages first: after a pause, learn what the guardian did in the meantime.
                biased;
                said = guarded.next() => match said {
                    Some(Message::Done(report)) => {
                        guarded.part();
                        return Ok(self.judge(guard, report, lost));
                    }
                    Some(Message::Started(pid)) => {
                        started = true;
                        time_up = self.plan.max_time.map_or(time_up, |span| clock::now().plus(span));
                        self.reporter.tell("started", json!({ "pid": pid }), None);
                    }
                    Some(Message::Failed(errno)) => {
                        guarded.part();
                        return Err(child::not_started(errno));
                    }
                    Some(Message::Leftover(pid, name)) => self.leftovers.push(leftover(pid, &name)),
                    Some(_) => {}
                    None => return Ok(self.without_guardian(guard, guarded, lost)),
                },
                (name, why) = &mut loss, if !lost => {
                    guarded.tell(Message::Stop);
                    lost = true;
                    self.report_loss(guard, &name, why);
                }
                found = answered(&mut self.inquiry) => self.tell_broken(found),
                heard = asks.next(guard), if !lost => self.heed(&guarded, &heard),
                () = &mut changed, if !lost => {
                    changed = Box::pin(guard.changed());
                    deadline = deadline.max(guard.valid_until());
                    guarded.tell(Message::Deadline(deadline));
                    self.tell_doubt(guard, &mut unsure);
                }
                outside = self.signals.next() => self.forward(&guarded, outside, started),
                () = clock::sleep_until(time_up) => {
                    time_up = Instant::FAR;
                    guarded.tell(Message::TimeUp);
                }
                () = clock::sleep_until(last) => {
                    let ended = guarded.destroy();
                    self.reporter.note("the guardian did not stop the command in time; the command was killed");
                    return Ok(Outcome { ended, has_begun: true, lost: true, timed_out: false });
                }
            }
        }
    }

    fn report_loss(&mut self, guard: &GuardSet, name: &Name, why: Loss) {
        let ignore = self.plan.leash.on_lost == OnLost::Ignore;
        let then = if ignore { "the command keeps running" } else { "stopping the command" };
        let message = format!("the lock {name} is lost: {why}; {then}");
        let details = self.details(name, json!({ "reason": why.to_string() }));
        self.reporter.tell("lost", details, Some(message));
        self.inquiry = inquiry(&self.locks, guard, name, why);
    }

    /// Only the guardian knew whether the command began. Its death counts as a crash, so `--once-per` runs
    /// the job again.
    fn without_guardian(&self, guard: &GuardSet, guarded: Guarded, lost: bool) -> Outcome {
        let ended = guarded.destroy();
        self.reporter.note("the guardian of the command died; the command was killed");
        Outcome {
            ended,
            has_begun: false,
            lost: lost || clock::now() > guard.valid_until(),
            timed_out: false,
        }
    }

    fn forward(&mut self, guarded: &Guarded, outside: Outside, started: bool) {
        match outside {
            // Terminal signals sent before the command started did not reach it.
            Outside::Signal(number, from_terminal) => {
                guarded.tell(Message::Signal(number, from_terminal && started));
            }
            // The command's result could no longer be reported.
            Outside::FrontGone => {
                self.is_left = true;
                guarded.tell(Message::Stop);
            }
        }
    }

    /// Says once when renewals begin to fail, and once when they are answered again.
    fn tell_doubt(&mut self, guard: &GuardSet, unsure: &mut bool) {
        let now = guard.status() == Status::Unsure;
        if std::mem::replace(unsure, now) == now {
            return;
        }
        let (name, left) = (title(&self.plan.wanted.names), human(guard.remaining()));
        let message = if now {
            format!(
                "the lock {name} could not be renewed, retrying; it expires in {left} unless that succeeds"
            )
        } else {
            format!("the lock {name} is being renewed again")
        };
        let event = if now { "unsure" } else { "held" };
        self.reporter.tell(
            event,
            json!({ "remaining_ms": u64::try_from(guard.remaining().as_millis()).unwrap_or(u64::MAX) }),
            Some(message),
        );
    }

    /// Reports what the guardian did, and decides whether the lock was provably held until the last process
    /// was reaped.
    fn judge(&self, guard: &GuardSet, report: Report, lost: bool) -> Outcome {
        if report.cut_short && self.is_left {
            self.reporter.note("the process that the shell started is gone; the command was stopped");
        } else if report.cut_short && !lost {
            self.reporter.note(&format!(
                "the lock {} was not renewed in time; the command was stopped before the lease expired",
                title(&self.plan.wanted.names)
            ));
        }
        if let Some(span) = self.plan.max_time.filter(|_| report.timed_out) {
            let message = format!("stopped the command after {} (--max-time)", human(span));
            self.reporter.tell(
                "timed-out",
                json!({ "max_time_ms": crate::view::millis(span) }),
                Some(message),
            );
        }
        if report.leftovers > 0 {
            let more = match (report.leftovers as usize).saturating_sub(self.leftovers.len()) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            let advice =
                if self.plan.leaves_running { "" } else { "; --leave-running lets services survive" };
            self.reporter.note(&format!(
                "stopped {}{more}, left running by the command{advice}",
                self.leftovers.join(", ")
            ));
        }
        let outlived = report.reaped_at > guard.valid_until();
        let lost = lost || report.cut_short || outlived;
        Outcome { ended: report.ended, has_begun: report.has_begun, lost, timed_out: report.timed_out }
    }

    /// Records the run, waits for `--hold-at-least`, and releases the locks.
    async fn finish(mut self, guard: GuardSet, mut outcome: Outcome, granted_at: Instant) -> Ended {
        let mut code = if outcome.timed_out { exit::TIMED_OUT.into() } else { outcome.ended };
        if let Some(slot) = self.slot.take().filter(|_| outcome.has_begun && !outcome.lost) {
            code = self.write_down(&slot, &guard.guards()[0], code, &mut outcome).await;
        }
        let until = granted_at.plus(self.plan.hold_at_least);
        if let Some(ended) = self.ended.filter(|_| !outcome.lost && clock::now() < until) {
            code = ended;
        } else if !outcome.lost && clock::now() < until {
            let lost = guard.lost();
            let hold = unless_ended(&mut self.signals, clock::timeout_at(until, lost));
            match hold.await {
                Ok(None) => {}
                Ok(Some((name, why))) => {
                    self.reporter.note(&format!("the lock {name} is lost: {why}"));
                    outcome.lost = true;
                }
                Err(ended) => code = ended,
            }
        }
        self.release(guard, &mut outcome).await;
        if outcome.lost { exit::LOST.into() } else { code }
    }

    /// Releases the locks, and reports who broke one that was lost.
    async fn release(&mut self, guard: GuardSet, outcome: &mut Outcome) {
        let known = outcome.lost;
        let (tokens, left) = (guard.fencing_tokens(), human(guard.remaining()));
        let until = if known { clock::now().plus(LOST_RELEASE) } else { Instant::FAR };
        let answers = clock::timeout_at(until, guard.unlock()).await.unwrap_or_default();
        for ((name, answer), token) in answers.into_iter().zip(tokens) {
            match answer {
                Ok(answer) => {
                    self.tell_released(&name, answer, known);
                    if answer != Released::Released && !std::mem::replace(&mut outcome.lost, true) {
                        self.inquiry = Some(Box::pin(breaking::inquire(self.locks.clone(), name, token)));
                    }
                }
                Err(error) => self.reporter.note(&exit::unreleased(&name, &left, &error)),
            }
        }
        if self.inquiry.is_some() {
            let found = answered(&mut self.inquiry).await;
            self.tell_broken(found);
        }
    }

    /// Reports the earlier run, releases the lock, and returns that run's exit code.
    async fn done_already(self, guard: GuardSet, past: &Past) -> Ended {
        if let (Some(once), [name, ..]) = (&self.plan.once, &self.plan.wanted.names[..]) {
            self.reporter.already_ran(past.record.json(), past.message(once, name), past.is_trouble());
        }
        let left = human(guard.remaining());
        for (name, answer) in guard.unlock().await {
            match answer {
                // A loss is harmless here, because nothing ran.
                Ok(answer) => self.tell_released(&name, answer, true),
                Err(error) => self.reporter.note(&exit::unreleased(&name, &left, &error)),
            }
        }
        past.record.code().into()
    }

    /// Records the command's result for `--once-per`. Returns the status to exit with.
    async fn write_down(
        &mut self,
        slot: &once::Run,
        guard: &Guard,
        ended: Ended,
        outcome: &mut Outcome,
    ) -> Ended {
        let code = ended.code();
        let (name, details) = (guard.name(), json!({ "slot": slot.slot(), "code": code }));
        let (ttl, locks) = (self.plan.wanted.ttl, self.locks.clone());
        match self.unless_given_up(guard, slot.write(&locks, guard, ttl, code)).await {
            Ok(Written::Recorded) => self.reporter.tell("recorded", details, None),
            Ok(Written::ButLatest(error)) => {
                self.reporter.tell("recorded", details, None);
                self.reporter.note(&format!(
                    "if the store's clock is set back, the command may run for an earlier period: {error}"
                ));
            }
            Ok(Written::NotKept) => {
                let message = format!(
                    "the run of {name} for slot \"{}\" was not recorded: it took longer than --once-per",
                    slot.slot()
                );
                self.reporter.tell("not-kept", details, Some(message));
            }
            Err(error) if error.kind() == ErrorKind::Lost => {
                self.reporter.note(&format!("the command ran, and may run again: {error}"));
                outcome.lost = true;
                let inquiry = breaking::inquire(self.locks.clone(), name.clone(), guard.fencing_token());
                self.inquiry = Some(Box::pin(inquiry));
            }
            Err(error) => {
                let why = format!(
                    "the command exited with {code}, but that could not be recorded, so it may run again: {error}"
                );
                if code == 0 {
                    return self.reporter.failed(&why, exit::FAILURE);
                }
                self.reporter.failed(&why, code);
            }
        }
        ended
    }

    /// Waits for the run to be recorded. A long delay is reported, after which any termination signal, even
    /// an earlier one, cancels the attempts.
    async fn unless_given_up(
        &mut self,
        guard: &Guard,
        attempts: impl Future<Output = leasehold::Result<Written>>,
    ) -> leasehold::Result<Written> {
        let mut attempts = pin!(attempts);
        let mut to_be_said = pin!(clock::sleep(PATIENCE));
        let mut is_said = false;
        loop {
            tokio::select! {
                biased;
                written = &mut attempts => return written,
                outside = self.signals.next() => self.ended = self.ended.or(ending(outside)),
                () = &mut to_be_said, if !is_said => {
                    is_said = true;
                    self.reporter.note(&format!(
                        "the run of {} cannot be recorded yet; retrying for up to {}",
                        guard.name(),
                        human(guard.remaining())
                    ));
                }
            }
            if is_said && self.ended.is_some() {
                let error = Error::new(ErrorKind::Unknown, "interrupted by a signal");
                return Err(error.on_store(&self.locks.location()).for_name(guard.name()));
            }
        }
    }

    fn heed(&self, guarded: &Guarded, heard: &Heard) {
        self.reporter.tell("asked", heard.details(), Some(heard.message()));
        match &self.plan.on_ask {
            Some(OnAsk::Signal(number)) => guarded.tell(Message::Signal(*number, false)),
            Some(OnAsk::Exec(text)) => guarded.run_beside(&errand(text, heard)),
            Some(OnAsk::Tell) | None => {}
        }
    }

    fn tell_broken(&self, found: Option<(Name, Noted)>) {
        if let Some((name, noted)) = found {
            let message = format!("the lock {name} was broken {}", noted.by_and_why());
            self.reporter.tell("broken", self.details(&name, noted.json()), Some(message));
        }
    }

    /// Releases the locks and reports why the command did not start.
    async fn give_up(self, guard: GuardSet, why: &str) -> Ended {
        let _ = guard.unlock().await;
        self.reporter.failed(why, exit::FAILURE)
    }

    fn environment(&self, guard: &GuardSet) -> Variables {
        let grants = guard.guards().iter().map(|guard| (guard.fencing_token(), guard.claim_id()));
        let mut variables = environment::of(&self.plan.wanted.names, grants);
        variables.push(("LEASEHOLD_TTL_MS", Some(self.plan.wanted.ttl.as_millis().to_string().into())));
        variables
    }

    /// Adds the lock's name to an event if the run has several locks.
    fn details(&self, name: &Name, mut details: serde_json::Value) -> serde_json::Value {
        if self.plan.wanted.names.len() > 1 {
            details["name"] = json!(name.to_string());
        }
        details
    }

    fn tell_acquired(&self, guard: &GuardSet) {
        let ttl = u64::try_from(self.plan.wanted.ttl.as_millis()).unwrap_or(u64::MAX);
        for guard in guard.guards() {
            let (token, owner) = (guard.fencing_token().get(), guard.claim_id().to_string());
            let details =
                self.details(guard.name(), json!({ "token": token, "owner": owner, "ttl_ms": ttl }));
            self.reporter.tell("acquired", details, None);
        }
    }

    fn tell_exited(&self, outcome: &Outcome) {
        let (code, signal) = match outcome.ended {
            Ended::Code(code) => (Some(code), None),
            Ended::Signal(number) => (None, Some(number)),
        };
        self.reporter.tell("exited", json!({ "code": code, "signal": signal, "lost": outcome.lost }), None);
    }

    fn tell_released(&self, name: &Name, answer: Released, known: bool) {
        let (word, message) = match answer {
            Released::Released => ("released", None),
            Released::NotHeld => ("not-held", Some("was no longer held")),
            Released::HeldByOther => ("held-by-other", Some("had passed to another holder")),
        };
        let message = message.filter(|_| !known);
        let message = message.map(|what| format!("the lock {name} {what} at release"));
        self.reporter.tell("released", self.details(name, json!({ "answer": word })), message);
    }
}

/// Starts looking up who broke a lost lock. Only a removed lock qualifies: an unreachable store would not
/// reply.
fn inquiry(locks: &Locks, guard: &GuardSet, name: &Name, why: Loss) -> Option<Inquiry> {
    let lost = guard.guards().iter().find(|guard| guard.name() == name && why == Loss::Removed)?;
    Some(Box::pin(breaking::inquire(locks.clone(), name.clone(), lost.fencing_token())))
}

/// A process that the command left running, for a message.
fn leftover(pid: i32, padded_name: &[u8]) -> String {
    let name = padded_name.split(|&byte| byte == 0).next().unwrap_or_default();
    format!("\"{}\" (pid {pid})", leasehold::Escaped(name))
}

/// The hook for `--on-ask exec:`.
fn errand(text: &str, heard: &Heard) -> Errand {
    /// Keeps the hook within one message.
    const MOST_BYTES: usize = 3000;
    let cut = |text: &str| {
        let end = (0..=text.len().min(MOST_BYTES)).rev().find(|&end| text.is_char_boundary(end));
        OsString::from(&text[..end.unwrap_or(0)])
    };
    let variables = [
        ("LEASEHOLD_NAME", child::os_string(heard.name.as_bytes())),
        ("LEASEHOLD_TOKEN", heard.token.to_string().into()),
        ("LEASEHOLD_ASK_BY", cut(&heard.by)),
        ("LEASEHOLD_ASK_WHY", cut(&heard.why)),
    ];
    let variables = variables.map(|(name, value)| (OsString::from(name), value));
    Errand { text: text.into(), variables: variables.into() }
}
