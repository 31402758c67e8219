//! Takes a temporary lock through its whole life, to show that a store works and not only that it replies.

use std::slice;
use std::time::Duration;

use super::ledger::ClaimState;
use super::{Store, Woken, grace};
use crate::clock::{self, Instant};
use crate::types::{
    Acquired, Claim, Error, ErrorKind, FencingToken, Finding, Held, Mode, Name, Query, Released, Renewal,
    Result, Severity, Ticket,
};

const CHECK: &str = "probe lock";
/// Long enough not to shorten a store's timeouts, which are capped at a third of the TTL.
const TTL: Duration = Duration::from_secs(30);
/// The limit for one mode. It ends before any lease does, so that expiry cannot pass for a hand-off.
const TIME_LIMIT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A hand-off's message leaves the server with the release's reply. Without it, a waiter takes about 3 s to find out.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// The hand-offs in each mode.
const HAND_OFFS: usize = 2;
/// How often a claim is submitted in a row if it gets no usable reply.
const MAX_SUBMISSIONS: u32 = 3;

const MODES: [(Mode, &str); 3] =
    [(Mode::Exclusive, "exclusive"), (Mode::Shared, "shared"), (Mode::Permit { count: 1, of: 2 }, "permit")];

/// The finding that replaces the probe's, if the store's own `findings` show that a lock would set it up,
/// start a grace, or that its name would be refused.
pub(crate) fn skipped(findings: &[Finding]) -> Option<Finding> {
    let is_outdated = |finding: &Finding| finding.is("schema") && finding.severity != Severity::Good;
    let meaning = if findings.iter().any(|finding| finding.is(Finding::SCHEMA_ABSENT) || is_outdated(finding))
    {
        "a lock would create or upgrade the schema: run doctor again after the first one"
    } else if findings.iter().any(|finding| finding.check.contains(Finding::LIMITED_NAMES)) {
        "its name is not allowed: try one that is, with leasehold run -n NAME -- true"
    } else if findings.iter().any(grace::is_unfinished) {
        "leasehold run test -- true waits out the grace: run doctor again after that; \
         if this server replaces another, stop that one first"
    } else {
        return None;
    };
    Some(Finding::new(CHECK, Severity::Note, "not taken", meaning))
}

pub(crate) async fn probe(store: &dyn Store) -> Finding {
    let name = Name::new(format!("leasehold-probe-{}", clock::claim_id())).expect("a valid name");
    let modes = if store.guarantees().all_modes { &MODES[..] } else { &MODES[..1] };
    let mut lacks_messages = false;
    for (mode, label) in modes {
        let mut probe = Probe::new(store, &name, *mode, !lacks_messages);
        let deadline = clock::now().plus(TIME_LIMIT);
        let outcome = clock::timeout_at(deadline, probe.run()).await;
        // A step that hangs takes most of the time by itself.
        if outcome.is_none() && deadline.since(probe.step.began) < TIME_LIMIT / 2 {
            probe.clean_up().await;
            return too_slow(label);
        }
        if let Err(error) = outcome.unwrap_or_else(|| Err(broken("it did not finish in time"))) {
            probe.clean_up().await;
            if error.grace_left().is_some() {
                return Finding::new(CHECK, Severity::Note, "not taken", "run doctor again after the grace");
            }
            let meaning = if error.has_passing_cause() {
                "the server refuses a new lock until that cause is removed"
            } else if mode.is_exclusive() {
                "locks do not work on this server"
            } else {
                "only exclusive locks work on this server"
            };
            let found = format!("could not {} in {label} mode: {error}", probe.step.name);
            return Finding::new(CHECK, Severity::Failure, found, meaning);
        }
        // A single late hand-off may be due to a pause of this process.
        lacks_messages |= probe.missed_messages == HAND_OFFS;
    }
    if lacks_messages {
        let meaning = "waiters can time out on a free lock: add line=no to each Redis URL, so that they poll";
        return Finding::new(CHECK, Severity::Warning, "no message told a waiter of its hand-off", meaning);
    }
    let labels: Vec<_> = modes.iter().map(|(_, label)| *label).collect();
    let meaning = "a temporary lock was acquired, renewed, waited for, handed off and released in each mode";
    Finding::new(CHECK, Severity::Good, labels.join(", "), meaning)
}

fn too_slow(mode: &str) -> Finding {
    let found = format!("too slow to finish in {mode} mode within {TIME_LIMIT:?}, but no step failed");
    let meaning = "locks are slow, and one with a short TTL can be lost: check the server's load and the network, \
                   and on Kubernetes the admission webhooks";
    Finding::new(CHECK, Severity::Warning, found, meaning)
}

fn broken(what: &'static str) -> Error {
    Error::new(ErrorKind::Rejected, what)
}

/// A first holder, a second one if the mode allows it, and two waiters that hold the lock in turn. The first
/// waiter is exclusive, so each must wait for the holder before it.
struct Probe<'a> {
    store: &'a dyn Store,
    claimants: [Claimant<'a>; 4],
    step: Step,
    missed_messages: usize,
}

/// What is being tried.
struct Step {
    name: &'static str,
    began: Instant,
}

impl Step {
    fn begin(name: &'static str) -> Self {
        Self { name, began: clock::now() }
    }
}

impl<'a> Probe<'a> {
    fn new(store: &'a dyn Store, name: &Name, mode: Mode, queue: bool) -> Self {
        let guarantees = store.guarantees();
        let ttl = TTL.max(guarantees.least_ttl).min(guarantees.most_ttl);
        let claimant = |(mode, queue)| {
            let claim = Claim::new(name.clone(), clock::claim_id(), ttl);
            let claim = claim.with_mode(mode).with_queue(queue).with_renewals(true);
            Claimant { store, claim, state: ClaimState::default(), woken_at: Instant::FAR }
        };
        let claimants = [(mode, false), (mode, false), (Mode::Exclusive, queue), (mode, queue)].map(claimant);
        Self { store, claimants, step: Step::begin("acquire"), missed_messages: 0 }
    }

    async fn run(&mut self) -> Result<()> {
        let [first, second, waiters @ ..] = &mut self.claimants;
        let (mut held, mut holder) = (first.take().await?, first);
        self.step = Step::begin("renew");
        renew(self.store, &held).await?;
        if !held.mode.is_exclusive() {
            self.step = Step::begin("add a holder");
            renew(self.store, &second.take().await?).await?;
            second.unlock().await?;
        }
        self.step = Step::begin("show");
        let shown = self.store.inspect(&Query::One(held.name.clone())).await?;
        if shown.items.iter().all(|view| view.holder.is_none()) {
            return Err(broken("a held lock is shown as free"));
        }
        for waiter in waiters {
            self.step = Step::begin("queue");
            let ticket = match waiter.submit().await? {
                Acquired::Granted(_) => return Err(broken("a held lock was granted again")),
                Acquired::Queued(ticket) => Some(ticket),
                Acquired::Busy(_) => None,
            };
            self.step = Step::begin("hand off");
            holder.unlock().await?;
            let awaits_message = ticket.as_ref().is_some_and(|ticket| ticket.awaits_message);
            let due = clock::now().plus(MESSAGE_TIMEOUT);
            held = waiter.wait(ticket, held.token).await?;
            if awaits_message && waiter.woken_at > due {
                self.missed_messages += 1;
            }
            holder = waiter;
            self.step = Step::begin("renew");
            renew(self.store, &held).await?;
        }
        self.step = Step::begin("release");
        holder.unlock().await
    }

    /// Releases what a failed probe has left, waiters first. What cannot be released expires.
    async fn clean_up(&mut self) {
        let deadline = clock::now().plus(TIME_LIMIT);
        for claimant in self.claimants.iter_mut().rev() {
            claimant.state.cancelled();
            clock::timeout_at(deadline, claimant.release()).await;
        }
    }
}

async fn renew(store: &dyn Store, held: &Held) -> Result<()> {
    match store.renew(slice::from_ref(held)).await.pop().transpose()? {
        Some(Renewal::Renewed(_)) => Ok(()),
        Some(Renewal::Lost) | None => Err(broken("the store reports a held lock as lost")),
    }
}

/// One claim, and what the store may have of it.
struct Claimant<'a> {
    store: &'a dyn Store,
    claim: Claim,
    state: ClaimState,
    /// When its wait was last interrupted.
    woken_at: Instant,
}

impl Claimant<'_> {
    /// Submits the claim, and like any waiter repeats that after a lost reply or with a new id.
    async fn submit(&mut self) -> Result<Acquired> {
        let mut tries = 0;
        loop {
            tries += 1;
            self.state.sending(&self.claim)?;
            let reply = self.store.acquire(&self.claim).await;
            self.state.answered(&reply);
            match reply {
                Err(error) if tries < MAX_SUBMISSIONS && error.needs_new_claim() => {
                    self.release().await?;
                }
                Err(error) if tries < MAX_SUBMISSIONS && error.kind() == ErrorKind::Unknown => {}
                reply => return reply,
            }
        }
    }

    /// Acquires a lock that has room for the claim.
    async fn take(&mut self) -> Result<Held> {
        match self.submit().await? {
            Acquired::Granted(grant) => Ok(Held::new(&self.claim, &grant)),
            Acquired::Queued(_) | Acquired::Busy(_) => Err(broken("the lock is busy without a reason")),
        }
    }

    /// Waits for the lock, whose last holder had the token `earlier`. Without a ticket, it polls.
    async fn wait(&mut self, mut ticket: Option<Ticket>, earlier: Option<FencingToken>) -> Result<Held> {
        let grant = loop {
            let woken = if let Some(ticket) = &ticket {
                self.store.wait_for_grant(ticket).await
            } else {
                self.release().await?;
                clock::sleep(POLL_INTERVAL).await;
                Woken::Look
            };
            self.woken_at = clock::now();
            ticket = match woken {
                Woken::Granted { grant, .. } => {
                    self.state.handed_off(&grant);
                    break grant;
                }
                Woken::Waiting(ticket) => Some(ticket),
                Woken::Look => match self.submit().await? {
                    Acquired::Granted(grant) => break grant,
                    Acquired::Queued(ticket) => Some(ticket),
                    Acquired::Busy(_) => None,
                },
            };
        };
        if Some(grant.token) <= earlier {
            return Err(broken("the fencing token did not grow"));
        }
        Ok(Held::new(&self.claim, &grant))
    }

    /// Releases a lock that must still be held.
    async fn unlock(&mut self) -> Result<()> {
        match self.release().await? {
            Released::Released => Ok(()),
            Released::NotHeld | Released::HeldByOther => Err(broken("the lock was lost before its release")),
        }
    }

    /// Removes whatever the store may have of the claim, and takes a new id.
    async fn release(&mut self) -> Result<Released> {
        let released = match self.state.to_release(&self.claim) {
            Some(held) => self.store.release(&held).await?,
            None => Released::NotHeld,
        };
        (self.claim.id, self.state) = (clock::claim_id(), ClaimState::default());
        Ok(released)
    }
}
