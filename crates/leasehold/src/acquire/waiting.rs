//! Acquiring: present the claim; wait in line to be handed the lock, or, where there is no line, for the timer; present
//! it again.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::acquire::deadlock::Lookout;
use crate::acquire::retry::{Retry, Waits};
use crate::clock::{Clock, Instant, Now};
use crate::keeper::Keeper;
use crate::observe::Attempt;
use crate::store::Woken;
use crate::store::lease::valid_until;
use crate::types::{Acquired, Claim, ClaimId, Error, ErrorKind, Grant, Held, Holder, Owner, Result, Ticket};

/// How often one look at a lock is presented when its answers are lost, or come too late to be believed.
const PRESENTATIONS: u32 = 3;
/// A wait is never shorter, whatever the policy says.
const LEAST_WAIT: Duration = Duration::from_millis(1);
/// How far ahead a retry policy is asked how long it goes on, by one who waits in line and needs no tries: at first, and
/// then twice as far each time, at most.
pub(crate) const POLICY_STEP: Duration = Duration::from_millis(50);
const POLICY_STEP_MOST: Duration = Duration::from_secs(60);

/// For how long a waiter rides out an outage at least: a server that restarts and loads its data, or a failover, takes so long,
/// however short the TTL is.
const LEAST_OUTAGE: Duration = Duration::from_secs(30);
/// How long a waiter that rides out an outage waits before it tries again.
pub(crate) const OUTAGE_STEP: Duration = Duration::from_millis(50);
/// How long one waits between two tries whose policy was asked further ahead already.
const STEP: Duration = Duration::from_millis(250);
/// The longest pause between two tries during an outage.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// How long one who gives up waits to hear that it has left the line.
const LEAVING: Duration = Duration::from_millis(100);

/// Who is told where a waiter stands in line.
#[derive(Clone)]
pub(crate) struct Watcher(pub(crate) Arc<dyn Fn(&Ticket) + Send + Sync>);

impl fmt::Debug for Watcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Watcher")
    }
}

/// How one acquisition waits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience<'a> {
    /// `None`: one look, no waiting.
    pub(crate) retry: Option<&'a Retry>,
    pub(crate) deadline: Instant,
    /// Whether a store that cannot be reached is waited for like a busy lock: from the first look on, until the deadline or the
    /// end of the policy.
    pub(crate) waits_for_store: bool,
    pub(crate) watcher: Option<&'a Watcher>,
    /// The unit of work that waits, and after how long in line it looks for a deadlock.
    pub(crate) owner: Option<(&'a Owner, Duration)>,
    /// Who tells of it.
    pub(crate) attempt: &'a Attempt<'a>,
}

/// A grant, with what its holder must know of how it came about.
#[derive(Debug)]
pub(crate) struct Won {
    pub(crate) grant: Grant,
    pub(crate) sent: Now,
    /// Whether another presentation of the claim may still be under way.
    pub(crate) suspect: bool,
    /// Whether it was handed over by who had it before, with a lease that may be shorter than asked.
    pub(crate) was_handed: bool,
}

/// How an acquisition ended without an error.
#[derive(Debug)]
pub(crate) enum Ended {
    Won(Won),
    /// The time or the policy ended first.
    Busy(Option<Holder>),
}

/// For how long a waiter with this TTL rides out an outage, unless it was told to wait for the store.
pub(crate) fn longest_outage(ttl: Duration) -> Duration {
    ttl.max(LEAST_OUTAGE)
}

/// A store that has not answered since, and what it failed with last.
struct Outage {
    since: Instant,
    error: Error,
}

impl Outage {
    /// How long to leave the store alone at least: the longer, the longer it has been away. Thousands of waiters that come back at once, and again
    /// as soon as that has failed, keep a server that has just started from answering any of them.
    fn pause(&self, clock: &Clock) -> Duration {
        let half = (clock.now().since(self.since) / 8).min(LONGEST_PAUSE / 2);
        half + clock.part_of(half)
    }

    /// How an acquisition ends whose time is up: busy, unless it was waiting for the store.
    fn end(outage: Option<Self>, patience: &Patience<'_>, holder: Option<Holder>) -> Result<Ended> {
        match outage.filter(|_| patience.waits_for_store) {
            Some(outage) => Err(outage.error.after_waiting()),
            None => Ok(Ended::Busy(holder)),
        }
    }
}

/// Presents `claim` until it is granted, the deadline has come, or the policy ends.
///
/// Dropped at any await it leaves nothing behind: the keeper releases what may have been granted.
pub(crate) async fn acquire(keeper: &Keeper, claim: &Claim, patience: Patience<'_>) -> Result<Ended> {
    let Patience { retry, deadline, .. } = patience;
    let clock = keeper.clock();
    let mut armed = Armed::new(keeper, claim);
    let mut waits: Option<Waits> = None;
    let mut outage: Option<Outage> = None;
    loop {
        let holder = match clock.timeout_at(deadline, armed.look()).await {
            None if waits.is_none() => return Err(armed.unheard()),
            None => return Outage::end(outage, &patience, None),
            Some(Ok(Looked::Won(won))) => {
                armed.disarm();
                return Ok(Ended::Won(won));
            }
            Some(Ok(Looked::Busy(holder))) => {
                outage = None;
                Some(holder)
            }
            Some(Ok(Looked::Queued(ticket))) => {
                outage = None;
                let Some(retry) = retry else { return Ok(Ended::Busy(ticket.holder().cloned())) };
                let waits = waits.get_or_insert_with(|| retry.waits_by(clock));
                // Boxed, for what is rare must not make the common case carry its room.
                match Box::pin(armed.in_line(ticket, waits, patience)).await {
                    Line::Won(won) => {
                        armed.disarm();
                        return Ok(Ended::Won(won));
                    }
                    Line::Over(holder) => {
                        Box::pin(armed.leave()).await;
                        return Ok(Ended::Busy(holder));
                    }
                    Line::Look => continue,
                    Line::Failed(error) => return Err(error),
                }
            }
            // Unless told to wait for the store, it fails fast at the first look, and a waiter rides out an outage for a while.
            Some(Err(error)) => {
                let since = outage.take().map_or_else(|| clock.now(), |outage| outage.since);
                let is_over = waits.is_none() || clock.now().since(since) > longest_outage(claim.ttl);
                if retry.is_none() || !error.is_transient() || is_over && !patience.waits_for_store {
                    return Err(error);
                }
                outage = Some(Outage { since, error });
                patience.attempt.unanswered();
                None
            }
        };
        let Some(retry) = retry else { return Ok(Ended::Busy(holder)) };
        let waits = waits.get_or_insert_with(|| retry.waits_by(clock));
        let pause = outage.as_ref().map_or(Duration::ZERO, |outage| outage.pause(clock));
        let rest = armed.rest_of_policy().map(|rest| rest.min(pause.max(STEP)));
        let Some(wait) = rest.or_else(|| policy_span(waits, pause)) else {
            return Outage::end(outage, &patience, holder);
        };
        if holder.is_some() {
            patience.attempt.waits(holder.as_ref(), None);
        }
        // The holder's lease ends then at the latest, renewed or not worth waiting for longer.
        let remaining = holder.as_ref().and_then(|holder| holder.remaining);
        let until_end = remaining.map_or(Duration::MAX, |left| left.saturating_add(LEAST_WAIT));
        let again = clock.now().plus(wait.min(until_end).max(LEAST_WAIT));
        clock.sleep_until(again.min(deadline)).await;
        patience.attempt.tell_if_slow(&claim.name);
        if clock.now() >= deadline {
            return Outage::end(outage, &patience, holder);
        }
    }
}

/// How long a policy goes on from now, as far as `step` asks; `None` if it has ended.
pub(crate) fn policy_until(clock: &Clock, waits: &mut Waits, step: Duration) -> Option<Instant> {
    policy_span(waits, step).map(|span| clock.now().plus(span))
}

/// As many waits of a policy as make up `step`, one at least; `None` if it has ended.
fn policy_span(waits: &mut Waits, step: Duration) -> Option<Duration> {
    let mut total = waits.next()?.max(LEAST_WAIT);
    while total < step {
        let Some(wait) = waits.next() else { break };
        total = total.saturating_add(wait.max(LEAST_WAIT));
    }
    Some(total)
}

/// How a stay in line ended.
enum Line {
    Won(Won),
    Over(Option<Holder>),
    Look,
    Failed(Error),
}

enum Looked {
    Won(Won),
    Busy(Holder),
    Queued(Ticket),
}

/// A claim that may be at the store: dropped, it is released there.
struct Armed<'a> {
    keeper: &'a Keeper,
    claim: &'a Claim,
    /// Whether a presentation went unanswered.
    suspect: bool,
    /// Whether an answer is due.
    in_flight: bool,
    /// The session on which the claim was put in line.
    queued: Option<u64>,
    /// The position and the holder that its watcher was last notified of.
    reported: Option<(Option<u64>, Option<ClaimId>)>,
    /// For a claim in line that has an owner.
    lookout: Option<Lookout>,
    /// Until when the policy was seen to go on, and how far to look next: kept however often the claim is presented again.
    policy: Option<(Instant, Duration)>,
}

impl<'a> Armed<'a> {
    fn new(keeper: &'a Keeper, claim: &'a Claim) -> Self {
        Self {
            keeper,
            claim,
            suspect: false,
            in_flight: false,
            queued: None,
            reported: None,
            lookout: None,
            policy: None,
        }
    }
}

impl Armed<'_> {
    /// Waits in line until the lock is handed over, there is reason to look again, or the patience is at its end.
    async fn in_line(&mut self, mut ticket: Ticket, waits: &mut Waits, patience: Patience<'_>) -> Line {
        let clock = self.keeper.clock();
        // A policy without end need not be asked when that is, some hundred waits ahead.
        let endless = patience.retry.is_some_and(Retry::is_endless);
        let begin = || (if endless { Instant::FAR } else { clock.now() }, POLICY_STEP);
        let (mut until, mut step) = *self.policy.get_or_insert_with(begin);
        let state = |ticket: &Ticket| (ticket.ahead(), ticket.holder().and_then(|holder| holder.id));
        let mut news = self.reported != Some(state(&ticket));
        let mut is_fresh = true;
        // Where nobody stands in line nobody is seen to wait.
        if let Some((owner, after)) = patience.owner.filter(|_| ticket.is_queued()) {
            self.lookout.get_or_insert_with(|| Lookout::new(self.keeper.store(), clock, owner, after));
        }
        loop {
            if let Some(Watcher(tell)) = patience.watcher
                && std::mem::take(&mut news)
            {
                self.reported = Some(state(&ticket));
                tell(&ticket);
            }
            if clock.now() >= until {
                // The policy spaces no tries here; what counts is how long it goes on.
                match policy_until(clock, waits, step) {
                    Some(later) => {
                        (until, step) = (later, (step * 2).min(POLICY_STEP_MOST));
                        self.policy = Some((until, step));
                    }
                    None => return Line::Over(ticket.holder().cloned()),
                }
            }
            if std::mem::take(&mut is_fresh) {
                patience.attempt.waits(ticket.holder(), ticket.ahead());
            }
            let woken = self.keeper.store().wait_for_grant(&ticket);
            let woken = clock.timeout_at(until.min(patience.deadline).min(patience.attempt.slow_at()), woken);
            let woken = match Lookout::beside(self.lookout.as_mut(), &ticket, woken).await {
                Ok(woken) => woken,
                Err(deadlock) => return Line::Failed(deadlock),
            };
            match woken {
                Some(Woken::Granted { grant, sent }) => {
                    if valid_until(sent.boot, grant.ttl) > clock.now() {
                        return Line::Won(Won { grant, sent, suspect: self.suspect, was_handed: true });
                    }
                    return Line::Look;
                }
                Some(Woken::Waiting(now)) => {
                    (ticket, news, is_fresh) = (now, true, true);
                }
                Some(Woken::Look) => return Line::Look,
                None if clock.now() >= patience.deadline => return Line::Over(ticket.holder().cloned()),
                None => patience.attempt.tell_if_slow(&ticket.name),
            }
        }
    }

    /// The rest of the time for which the policy's waits were already taken while the claim was queued.
    fn rest_of_policy(&self) -> Option<Duration> {
        let (until, _) = self.policy?;
        let rest = until.since(self.keeper.clock().now());
        (until != Instant::FAR && !rest.is_zero()).then_some(rest)
    }

    /// Leaves the line before it is told that the time is up: an unlock just after must not hand the lock to it. Should that
    /// take long, or this be dropped, the keeper does it.
    async fn leave(&mut self) {
        let Some(session) = self.queued.filter(|_| !self.suspect) else { return };
        let held = Held::queued(self.claim, session);
        let left = self.keeper.store().release(&held);
        let clock = self.keeper.clock();
        if let Some(Ok(_)) = clock.timeout_at(clock.now().plus(LEAVING), left).await {
            self.disarm();
        }
    }

    /// Presents the claim until it has one known answer.
    async fn look(&mut self) -> Result<Looked> {
        let mut tries = 0;
        loop {
            tries += 1;
            let sent = self.keeper.clock().look();
            self.in_flight = true;
            let answer = self.keeper.store().acquire(self.claim).await;
            match answer {
                Ok(Acquired::Granted(grant)) => {
                    if valid_until(sent.boot, grant.ttl) > self.keeper.clock().now() {
                        return Ok(Looked::Won(Won {
                            grant,
                            sent,
                            suspect: self.suspect,
                            was_handed: self.queued.is_some(),
                        }));
                    }
                    // Granted, but the answer took the whole lease: ask how it stands now.
                    self.suspect = true;
                    if tries >= PRESENTATIONS {
                        return Err(self.too_slow());
                    }
                }
                Ok(Acquired::Busy(holder)) => {
                    self.in_flight = false;
                    self.queued = None;
                    return Ok(Looked::Busy(holder));
                }
                Ok(Acquired::Queued(ticket)) => {
                    self.in_flight = false;
                    // Without a place it is not known to be in line: the presentation that was to join it went unanswered.
                    self.suspect |= ticket.is_queued() && ticket.ahead().is_none();
                    self.queued = Some(ticket.session);
                    return Ok(Looked::Queued(ticket));
                }
                Err(error) if error.kind() == ErrorKind::Unknown => {
                    self.suspect = true;
                    if tries >= PRESENTATIONS {
                        return Err(error.for_name(&self.claim.name));
                    }
                }
                Err(error) => {
                    self.in_flight = false;
                    return Err(self.told(error));
                }
            }
        }
    }

    /// An error that nothing was done is not true any more if an earlier presentation went unanswered.
    fn told(&self, error: Error) -> Error {
        if self.suspect && error.kind() == ErrorKind::Unavailable {
            return Error::new(ErrorKind::Unknown, "the store went away before it answered the claim")
                .for_name(&self.claim.name)
                .caused_by(error)
                .advise("the lock, if it was granted, is being released in the background");
        }
        error.for_name(&self.claim.name)
    }

    /// The time was up before anybody said that the lock is busy.
    fn unheard(&self) -> Error {
        Error::new(ErrorKind::Unknown, "the store did not answer before the time was up")
            .for_name(&self.claim.name)
            .on_store(&self.keeper.store().location())
            .advise("the lock, if it was granted, is being released in the background")
    }

    fn too_slow(&self) -> Error {
        let ttl = self.claim.ttl;
        Error::new(
            ErrorKind::Unavailable,
            format!("the store's answers take longer than the TTL of {ttl:?} allows"),
        )
        .for_name(&self.claim.name)
        .advise("use a longer TTL")
    }

    fn disarm(&mut self) {
        self.suspect = false;
        self.in_flight = false;
        self.queued = None;
    }
}

impl Drop for Armed<'_> {
    fn drop(&mut self) {
        let held = match self.queued {
            _ if self.suspect || self.in_flight => Held::unanswered(self.claim),
            Some(session) => Held::queued(self.claim, session),
            None => return,
        };
        let until = self.keeper.clock().now().plus(self.claim.ttl).plus(Duration::from_secs(1));
        self.keeper.post_release(held, until, None);
    }
}
