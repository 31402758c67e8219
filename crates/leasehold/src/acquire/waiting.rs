//! Acquires a lock from the store: submits the claim, waits for a hand-off (or for a timer if the store has
//! no queue), and submits it again.

use std::convert::Infallible;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crate::acquire::deadlock::DeadlockDetector;
use crate::acquire::reply_timeout::reply_by;
use crate::acquire::retry::{Retry, Waits};
use crate::clock::host::{self, Branch};
use crate::clock::task::spawn_on;
use crate::clock::{self, Clock, Instant, Now};
use crate::keeper::lanes::{Place, Rivals};
use crate::keeper::releases::EarlierReleases;
use crate::keeper::{Keeper, ReceivedGrant};
use crate::observe::Attempt;
use crate::store::Woken;
use crate::store::lease::{DEFAULT_TTL, valid_until};
use crate::store::ledger::{ClaimState, Standing};
use crate::types::{
    Acquired, Claim, ClaimId, Error, ErrorKind, Grant, Held, Holder, Name, Owner, Renewal, Result, Ticket,
};

/// How often a claim is submitted in a row when the replies are lost, or arrive after the lease has expired.
const MAX_SUBMISSIONS: u32 = 3;
/// The shortest delay, regardless of the policy.
const MIN_DELAY: Duration = Duration::from_millis(1);
/// How far ahead a queued waiter reads its policy to find out when it ends. The step doubles up to the
/// maximum.
pub(crate) const POLICY_STEP: Duration = Duration::from_millis(50);
const MAX_POLICY_STEP: Duration = Duration::from_secs(60);

/// The shortest outage that a waiter tolerates. A restart or failover takes this long, however short the TTL.
const MIN_TOLERATED_OUTAGE: Duration = Duration::from_secs(30);
/// The delay before a set or a local queue retries during an outage.
pub(crate) const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The delay between attempts if the policy has already been read further ahead.
const FALLBACK_DELAY: Duration = Duration::from_millis(250);
/// The longest pause between attempts during an outage.
const MAX_OUTAGE_PAUSE: Duration = Duration::from_secs(2);

/// How long a waiter that gives up waits for confirmation that it has left the queue.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(100);

/// How long a claim waits in its lane, at most. The caller ahead may not be polled, or the store may be silent.
const MAX_LANE_WAIT: Duration = Duration::from_secs(1);

/// The callback of `on_wait` or `on_outage`.
#[derive(Clone)]
pub(crate) struct Callback<T>(pub(crate) Arc<dyn Fn(&T) + Send + Sync>);

impl<T> fmt::Debug for Callback<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Callback")
    }
}

/// How one acquisition waits.
#[derive(Debug)]
pub(crate) struct WaitOptions<'a> {
    /// `None` means a single attempt.
    pub(crate) retry: Option<&'a Retry>,
    pub(crate) deadline: Instant,
    /// Whether to wait for an unreachable store as for a busy lock, even on the first attempt.
    pub(crate) wait_for_store: bool,
    pub(crate) on_wait: Option<&'a Callback<Ticket>>,
    pub(crate) on_outage: Option<&'a Callback<Error>>,
    /// The owner, and how long it is queued before it checks for a deadlock.
    pub(crate) owner: Option<(&'a Owner, Duration)>,
    /// Records metrics and spans.
    pub(crate) attempt: &'a Attempt<'a>,
}

impl WaitOptions<'_> {
    /// Logs an error that the waiter outlasts and passes it to the callback, unless it continues an outage.
    fn report(&self, name: &Name, error: &Error) {
        if self.attempt.failed(name, error)
            && let Some(Callback(callback)) = self.on_outage
        {
            callback(error);
        }
    }
}

/// How an acquisition ended without an error.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "returned once per acquisition and never stored")]
pub(crate) enum WaitEnd<T> {
    Granted(T),
    /// The deadline passed or the policy ran out.
    Busy(Option<Holder>),
}

/// The longest outage that a waiter with this TTL tolerates without `wait_for_store`.
pub(crate) fn tolerated_outage(ttl: Duration) -> Duration {
    ttl.max(MIN_TOLERATED_OUTAGE)
}

/// Whether `error` counts as an outage for a wait with these limits. A rejection with a passing cause does if the
/// wait is endless and the store has served a claim before, which shows that the configuration is right. A grace
/// period is no outage: every waiter outlasts it, within its own limits.
pub(crate) fn is_outage(keeper: &Keeper, error: &Error, retry: Option<&Retry>, deadline: Instant) -> bool {
    error.is_transient() && error.grace_left().is_none()
        || error.has_passing_cause() && is_endless(retry, deadline) && keeper.has_served()
}

fn is_endless(retry: Option<&Retry>, deadline: Instant) -> bool {
    deadline == Instant::FAR && retry.is_some_and(Retry::is_endless)
}

/// When the store stopped serving the claim, and its latest error.
struct Outage {
    since: Instant,
    error: Error,
    /// Whether a grace period was part of it. Nothing then shows that the lock is busy.
    has_met_grace: bool,
}

impl Outage {
    /// Continues or begins an outage. The time of a grace period counts separately.
    fn after(before: Option<Self>, error: Error, clock: &Clock) -> Self {
        let is_grace = error.grace_left().is_some();
        let has_met_grace = is_grace || before.as_ref().is_some_and(|before| before.has_met_grace);
        let alike = before.filter(|before| before.error.grace_left().is_some() == is_grace);
        Self { since: alike.map_or_else(|| clock.now(), |before| before.since), error, has_met_grace }
    }

    /// The minimum pause, which grows with the outage. Otherwise thousands of retrying waiters would
    /// overwhelm a server that has just restarted.
    fn pause(&self, clock: &Clock) -> Duration {
        let half = (clock.now().since(self.since) / 8).min(MAX_OUTAGE_PAUSE / 2);
        half + clock.random_fraction(half)
    }
}

/// Submits `claim` until it is granted, the deadline passes, or the policy runs out. Its id is replaced
/// whenever a release of it may have been sent.
///
/// Cancel-safe: the keeper releases anything that may have been granted.
pub(crate) async fn acquire(
    keeper: &Keeper,
    claim: &mut Claim,
    options: &WaitOptions<'_>,
) -> Result<WaitEnd<ReceivedGrant>> {
    let WaitOptions { retry, mut deadline, .. } = *options;
    let clock = keeper.clock();
    let mut pending = PendingClaim::new(keeper, claim);
    let mut waits: Option<Waits> = None;
    let mut outage: Option<Outage> = None;
    loop {
        let asked = clock.now();
        let reply = reply_by(clock, &mut deadline, pin!(pending.submit_after_releases(options))).await;
        if matches!(reply, Some(Ok(_))) {
            keeper.record_served();
            outage = None;
        }
        let holder = match reply {
            None if waits.is_none() => return pending.no_reply(),
            None => return pending.time_out(outage, options, None),
            Some(Ok((Acquired::Granted(grant), sent))) => return Ok(pending.granted(grant, sent)),
            Some(Ok((Acquired::Busy(holder), _))) => Some(holder),
            Some(Ok((Acquired::Queued(ticket), _))) => {
                let Some(retry) = retry else { return Ok(WaitEnd::Busy(ticket.holder().cloned())) };
                let waits = waits.get_or_insert_with(|| retry.waits_with(clock));
                // Boxed: it is three times the size of a free lock's request.
                let waiting = Box::pin(pending.wait_in_queue(ticket, waits, options, &mut deadline));
                let Some(outcome) = waiting.await? else { continue };
                if matches!(outcome, WaitEnd::Busy(_)) {
                    pending.check_released()?;
                    pending.leave().await;
                }
                return Ok(outcome);
            }
            // Without `wait_for_store` the first attempt fails fast, and later ones tolerate a limited
            // outage.
            Some(Err(error)) => {
                let latest = Outage::after(outage.take(), error.clone(), clock);
                let gives_up =
                    waits.is_none() || clock.now().since(latest.since) > tolerated_outage(pending.claim.ttl);
                let may_pass = retry.is_some() && is_outage(keeper, &error, retry, deadline);
                if let Some(left) = error.grace_left().filter(|_| retry.is_some()) {
                    keeper.record_grace(asked, left);
                } else if !may_pass || gives_up && !options.wait_for_store {
                    return Err(error);
                }
                if !error.is_transient() {
                    // Stores consider a rejected claim finished.
                    pending.replace_id();
                }
                options.report(&pending.claim.name, &error);
                outage = Some(latest);
                None
            }
        };
        let Some(retry) = retry else { return Ok(WaitEnd::Busy(holder)) };
        let waits = waits.get_or_insert_with(|| retry.waits_with(clock));
        let pause = outage.as_ref().map_or(Duration::ZERO, |outage| outage.pause(clock));
        let rest = pending.rest_of_policy().map(|rest| rest.min(pause.max(FALLBACK_DELAY)));
        let Some(wait) = rest.or_else(|| policy_span(waits, pause)) else {
            return pending.time_out(outage, options, holder);
        };
        if holder.is_some() {
            // A store with several nodes may have released some of them.
            pending.replace_id();
            options.attempt.waits(holder.as_ref(), None);
        }
        // Retry no later than when the holder's lease or the grace ends.
        let remaining =
            holder.as_ref().map_or_else(|| outage.as_ref()?.error.grace_left(), |it| it.remaining);
        let until_end = remaining.unwrap_or(Duration::MAX).saturating_add(MIN_DELAY);
        let again = clock.now().plus(wait.min(until_end).max(MIN_DELAY));
        reply_by(clock, &mut deadline, pin!(clock.sleep_until(again))).await;
        options.attempt.log_if_slow(&pending.claim.name);
        if clock.now() >= deadline {
            return pending.time_out(outage, options, holder);
        }
    }
}

/// Logs a long wait in the store's queue. Such a waiter may hear nothing for hours, not even of an outage, so
/// the lock is read first.
async fn log_while_queued(keeper: &Keeper, ticket: &Ticket, options: &WaitOptions<'_>) -> Infallible {
    let (clock, attempt) = (keeper.clock(), options.attempt);
    loop {
        clock.sleep_until(attempt.slow_at()).await;
        if let Some(after) = attempt.needs_read_after() {
            match keeper.reads().view(&ticket.name, after).await {
                Ok(view) => attempt.sees(&view, ticket.id),
                Err(error) if error.is_transient() => options.report(&ticket.name, &error),
                // The user may be allowed to wait, but not to inspect.
                Err(_) => {}
            }
        }
        attempt.log_if_slow(&ticket.name);
    }
}

/// Renews a grant before the caller starts its work, while losing it costs only another submission. Returns
/// `None` if it is lost.
async fn renew_first(keeper: &Keeper, claim: &Claim, grant: Grant, granted: Now) -> Option<(Grant, Now)> {
    let (clock, held) = (keeper.clock(), Held::new(claim, &grant));
    let sent = clock.read();
    let (grant, sent) = match keeper.store().renew(&[held]).await.pop() {
        Some(Ok(Renewal::Renewed(ttl))) => (Grant { ttl, ..grant }, sent),
        Some(Ok(Renewal::Lost)) => return None,
        Some(Err(_)) | None => (grant, granted),
    };
    (valid_until(sent.boot, grant.ttl) > clock.now()).then_some((grant, sent))
}

/// Reads the policy about `step` ahead and returns the time reached, or `None` if it has run out.
pub(crate) fn policy_until(clock: &Clock, waits: &mut Waits, step: Duration) -> Option<Instant> {
    policy_span(waits, step).map(|span| clock.now().plus(span))
}

/// Sums delays (at least one) until they reach `step`. Returns `None` if the policy has run out.
fn policy_span(waits: &mut Waits, step: Duration) -> Option<Duration> {
    let mut total = waits.next()?.max(MIN_DELAY);
    while total < step {
        let Some(wait) = waits.next() else { break };
        total = total.saturating_add(wait.max(MIN_DELAY));
    }
    Some(total)
}

/// The releases of the same lock that preceded a call.
enum Earlier<'a> {
    None,
    /// They are not known to have finished.
    Pending(EarlierReleases<'a>),
    /// The store refused the claim, which then waited for them.
    Awaited,
}

/// A claim that may exist in the store. Dropping it releases the claim there.
struct PendingClaim<'a> {
    keeper: &'a Keeper,
    claim: &'a mut Claim,
    state: ClaimState,
    /// Its place among this process's claims for the lock, until it is first sent.
    place: Option<Place>,
    /// Set if it had to wait there.
    rivals: Option<Rivals>,
    earlier: Earlier<'a>,
    /// The ids that it has left to the keeper to release.
    former_ids: Vec<ClaimId>,
    /// The position and holder last passed to the callback.
    reported: Option<(Option<u64>, Option<ClaimId>)>,
    /// Set once a claim with an owner is queued.
    detector: Option<DeadlockDetector>,
    /// How far the policy has been read, and the next step. Set once the claim is queued, and survives
    /// resubmissions.
    policy: Option<(Instant, Duration)>,
}

impl<'a> PendingClaim<'a> {
    fn new(keeper: &'a Keeper, claim: &'a mut Claim) -> Self {
        let (state, former_ids) = Default::default();
        let place = claim.queue.then(|| keeper.lanes().enter(&claim.name, claim.mode));
        let earlier = keeper.releases().of(&claim.name).map_or(Earlier::None, Earlier::Pending);
        Self {
            keeper,
            claim,
            state,
            place,
            rivals: None,
            earlier,
            former_ids,
            reported: None,
            detector: None,
            policy: None,
        }
    }

    /// Waits for a hand-off or the end of the wait. Returns `None` if the claim must be submitted again.
    async fn wait_in_queue(
        &mut self,
        mut ticket: Ticket,
        waits: &mut Waits,
        options: &WaitOptions<'_>,
        deadline: &mut Instant,
    ) -> Result<Option<WaitEnd<ReceivedGrant>>> {
        let clock = self.keeper.clock();
        let endless = options.retry.is_some_and(Retry::is_endless);
        let begin = || (if endless { Instant::FAR } else { clock.now() }, POLICY_STEP);
        let (mut until, mut step) = *self.policy.get_or_insert_with(begin);
        let state = |ticket: &Ticket| (ticket.ahead(), ticket.holder().and_then(|holder| holder.id));
        let mut should_notify = self.reported != Some(state(&ticket));
        let mut is_fresh = true;
        // Only queued waiters are visible to deadlock detection.
        if let Some((owner, after)) = options.owner.filter(|_| ticket.is_queued()) {
            self.detector
                .get_or_insert_with(|| DeadlockDetector::new(self.keeper, owner, &self.former_ids, after));
        }
        loop {
            if let Some(Callback(callback)) = options.on_wait
                && std::mem::take(&mut should_notify)
            {
                self.reported = Some(state(&ticket));
                callback(&ticket);
            }
            if clock.now() >= until {
                // A queued waiter does not poll, so only the policy's total length matters.
                match policy_until(clock, waits, step) {
                    Some(later) => {
                        (until, step) = (later, (step * 2).min(MAX_POLICY_STEP));
                        self.policy = Some((until, step));
                    }
                    None => return Ok(Some(WaitEnd::Busy(ticket.holder().cloned()))),
                }
            }
            if std::mem::take(&mut is_fresh) {
                options.attempt.waits(ticket.holder(), ticket.ahead());
            }
            let woken = self.keeper.store().wait_for_grant(&ticket);
            let logging = log_while_queued(self.keeper, &ticket, options);
            let woken = clock.timeout_at(until, async {
                let woken = pin!(woken);
                let woken = reply_by(clock, deadline, woken);
                tokio::select! { biased; woken = woken => woken, never = logging => match never {} }
            });
            let woken = DeadlockDetector::watch(self.detector.as_mut(), &ticket, woken).await;
            if woken.as_ref().is_err_and(Error::needs_new_claim) {
                self.replace_id();
                return Ok(None);
            }
            match woken?.flatten() {
                Some(Woken::Granted { grant, sent }) => return Ok(self.accept_hand_off(grant, sent)),
                Some(Woken::Waiting(now)) => {
                    (ticket, should_notify, is_fresh) = (now, true, true);
                }
                Some(Woken::Look) => return Ok(None),
                None if clock.now() >= *deadline => {
                    return Ok(Some(WaitEnd::Busy(ticket.holder().cloned())));
                }
                None => {}
            }
        }
    }

    /// Returns `None` if half of the lease has passed, which might leave no time to renew it. The lease counts from
    /// the waiter's last request, however long ago that was. A new submission tells how much is really left.
    fn accept_hand_off(&mut self, grant: Grant, sent: Now) -> Option<WaitEnd<ReceivedGrant>> {
        if valid_until(sent.boot, grant.ttl / 2) <= self.keeper.clock().now() {
            host::reached(Branch::AgedHandOff);
            return None;
        }
        Some(self.granted(grant, sent))
    }

    /// The part of the policy that was read ahead while the claim was queued, and has not elapsed yet.
    fn rest_of_policy(&self) -> Option<Duration> {
        let (until, _) = self.policy?;
        let rest = until.since(self.keeper.clock().now());
        (until != Instant::FAR && !rest.is_zero()).then_some(rest)
    }

    /// Leaves the queue before a timeout is reported, so that an unlock right afterwards does not hand the
    /// lock to this claim. If this is slow or cancelled, the keeper takes over.
    async fn leave(&mut self) {
        let Some(held) = self.state.to_release(self.claim).filter(|held| !held.suspect) else { return };
        let left = self.keeper.release(&held);
        let clock = self.keeper.clock();
        if let Some(Ok(_)) = clock.timeout_at(clock.now().plus(LEAVE_TIMEOUT), left).await {
            self.state = ClaimState::default();
        }
    }

    /// Submits the claim. If it is refused while a release that preceded the call may have been on its way, waits
    /// for that and submits it again. Waiting first would delay the claims that the release does not affect.
    async fn submit_after_releases(&mut self, options: &WaitOptions<'_>) -> Result<(Acquired, Now)> {
        loop {
            let reply = self.submit(options.deadline).await;
            let Earlier::Pending(earlier) = &self.earlier else { return reply };
            let is_queued = matches!(reply, Ok((Acquired::Queued(_), _)));
            let is_refused = match &reply {
                Ok((Acquired::Granted(_), _)) => false,
                Ok((Acquired::Busy(_), _)) => true,
                // The release will hand the lock over, unless the waiter gives up or sees a deadlock before.
                Ok((Acquired::Queued(_), _)) => {
                    options.owner.is_some() || !is_endless(options.retry, options.deadline)
                }
                Err(error) => error.kind() == ErrorKind::QueueFull,
            };
            if !is_refused {
                return reply;
            }
            match earlier.finished().await {
                Ok(()) if is_queued => {}
                Ok(()) => self.replace_id(),
                // A waiter outlasts the retries of the release, and hears of it only if it gives up before.
                Err(_) if options.retry.is_some() && reply.is_ok() => return reply,
                Err(error) => return Err(self.qualify(error).on_store(&self.keeper.store().location())),
            }
            self.earlier = Earlier::Awaited;
        }
    }

    /// Sends the claim once, in its turn. Also returns when that was.
    async fn send(&mut self, deadline: Instant) -> (Result<Acquired>, Now) {
        let (store, clock, mut place) = (self.keeper.store(), self.keeper.clock(), self.place.take());
        let called = clock.read();
        let may_be_fifo = || !store.is_connected() || store.guarantees().fifo;
        let rivals = place.as_mut().and_then(|place| place.rivals.take_if(|_| may_be_fifo()));
        let must_wait = rivals.is_some();
        if must_wait {
            self.rivals = rivals;
        } else if !store.needs_prompt_polls(&self.claim.name) {
            let reply = store.acquire(self.claim).await;
            if let Some(place) = place {
                place.leave(reply.is_ok());
            }
            return (reply, called);
        }
        let limit = called.boot.plus(MAX_LANE_WAIT.min(deadline.since(called.boot) / 2));
        let (store, clock, claim) = (store.clone(), clock.clone(), self.claim.clone());
        // The keeper sends it, so that it leaves even if its caller is not polled again.
        let sending = spawn_on(self.keeper.runtime(), async move {
            if let Some(place) = place.as_mut().filter(|_| must_wait) {
                place.turn(&clock, limit).await;
            }
            let sent = clock.read();
            let reply = store.acquire(&claim).await;
            if let Some(place) = place {
                place.leave(reply.is_ok());
            }
            (reply, sent)
        });
        sending.await.unwrap_or_else(|_| (Err(Error::unknown("the store did not reply")), called))
    }

    /// Submits the claim until the store gives a usable reply. Also returns when that request was sent.
    async fn submit(&mut self, deadline: Instant) -> Result<(Acquired, Now)> {
        let mut tries = 0;
        loop {
            tries += 1;
            self.state.submit(self.claim)?;
            let (reply, sent) = self.send(deadline).await;
            self.state.answered(&reply);
            let error = match reply {
                // The lease expired before the reply arrived. Ask for the current state.
                Ok(Acquired::Granted(grant))
                    if valid_until(sent.boot, grant.ttl) <= self.keeper.clock().now() =>
                {
                    self.too_slow()
                }
                Ok(Acquired::Granted(grant)) if self.is_nearly_over(&grant, sent) => {
                    match Box::pin(renew_first(self.keeper, self.claim, grant, sent)).await {
                        Some((grant, sent)) => return Ok((Acquired::Granted(grant), sent)),
                        None => self.start_over(self.too_slow()).await?,
                    }
                }
                Ok(reply) => return Ok((reply, sent)),
                // A changing ring has given up one node because the other is down. A new id would queue for
                // the first again, and the waiters would pass it around without ever seeing the outage.
                Err(error) if error.needs_new_claim() && self.is_outage_after_queueing(&error) => {
                    return Err(self.start_over(error).await?);
                }
                Err(error) if error.needs_new_claim() => self.start_over(error).await?,
                Err(error) if error.kind() == ErrorKind::Unknown => error.for_name(&self.claim.name),
                // A read, or the request for a session, has met a dead connection. The next is a new one.
                Err(error) if tries == 1 && error.is_transient() && error.is_unanswered() => error,
                Err(error) => return Err(self.qualify(error)),
            };
            if tries >= MAX_SUBMISSIONS || error.grace_left().is_some() {
                return Err(error);
            }
        }
    }

    /// Whether less than a third of the lease is left. Resubmitting a claim does not extend a grant, and a store
    /// with several nodes may have held one of them for long. A hand-off may grant only the default TTL.
    fn is_nearly_over(&self, grant: &Grant, sent: Now) -> bool {
        let left = valid_until(sent.boot, grant.ttl).since(self.keeper.clock().now());
        left < self.claim.ttl.min(DEFAULT_TTL) / 3
    }

    fn is_outage_after_queueing(&self, error: &Error) -> bool {
        error.kind() == ErrorKind::Unavailable && self.policy.is_some()
    }

    /// Takes a new id because of `error`, and returns what to report if that does not help.
    async fn start_over(&mut self, error: Error) -> Result<Error> {
        host::reached(Branch::NewId);
        // A claim that does not wait would find the lock busy with its predecessor.
        if let Some(held) = self.state.to_release(self.claim).filter(|_| !self.claim.queue) {
            self.keeper.release(&held).await.map_err(|error| self.qualify(error))?;
            self.state.forget();
        }
        let error = self.qualify(error.for_new_claim());
        self.replace_id();
        Ok(error)
    }

    fn replace_id(&mut self) {
        if !self.state.is_clear() {
            self.former_ids.push(self.claim.id);
        }
        self.release();
        (self.claim.id, self.detector) = (clock::claim_id(), None);
    }

    /// `Unavailable` promises that nothing happened, which is not certain after an unanswered request.
    fn qualify(&self, error: Error) -> Error {
        let may_hold = self.state.is_suspect() || matches!(self.state.standing(), Standing::Granted(..));
        if may_hold && error.grace_left().is_some() {
            return error.into_unknown().for_name(&self.claim.name);
        }
        if may_hold && error.kind() == ErrorKind::Unavailable {
            return Error::new(ErrorKind::Unknown, "the store became unreachable before it replied")
                .for_name(&self.claim.name)
                .caused_by(error)
                .advise("the lock, if it was granted, is being released in the background");
        }
        error.for_name(&self.claim.name)
    }

    /// The result of a timeout: busy, or the store's error if the caller was waiting for the store or its grace.
    fn time_out(
        &self,
        outage: Option<Outage>,
        options: &WaitOptions<'_>,
        holder: Option<Holder>,
    ) -> Result<WaitEnd<ReceivedGrant>> {
        match outage.filter(|outage| options.wait_for_store || outage.has_met_grace) {
            Some(outage) => Err(outage.error.after_waiting()),
            None => self.check_released().map(|()| WaitEnd::Busy(holder)),
        }
    }

    /// The result if the deadline passes before the store's first usable reply.
    fn no_reply(&self) -> Result<WaitEnd<ReceivedGrant>> {
        self.check_released()?;
        if matches!(self.earlier, Earlier::Awaited) || self.rivals.as_ref().is_some_and(Rivals::were_answered)
        {
            return Ok(WaitEnd::Busy(None));
        }
        Err(Error::new(ErrorKind::Unknown, "the store did not reply before the deadline")
            .for_name(&self.claim.name)
            .on_store(&self.keeper.store().location())
            .advise("the lock, if it was granted, is being released in the background"))
    }

    /// Fails if the lock may be busy only because a release that preceded the call is still unfinished.
    fn check_released(&self) -> Result<()> {
        let Earlier::Pending(earlier) = &self.earlier else { return Ok(()) };
        earlier
            .check_finished()
            .map_err(|error| self.qualify(error).on_store(&self.keeper.store().location()))
    }

    fn too_slow(&self) -> Error {
        let ttl = self.claim.ttl;
        Error::new(
            ErrorKind::Unavailable,
            format!("the store's replies take longer than the TTL of {ttl:?} allows"),
        )
        .for_name(&self.claim.name)
        .advise("use a longer TTL")
    }

    /// From here on the caller is responsible for the release.
    fn granted(&mut self, grant: Grant, sent: Now) -> WaitEnd<ReceivedGrant> {
        self.state.granted(&grant);
        WaitEnd::Granted(ReceivedGrant { grant, sent, state: std::mem::take(&mut self.state) })
    }

    /// Leaves whatever the store may have of the claim to the keeper.
    fn release(&mut self) {
        if let Some(held) = std::mem::take(&mut self.state).to_release(self.claim) {
            let until = self.keeper.clock().now().plus(self.claim.ttl).plus(Duration::from_secs(1));
            self.keeper.post_release(held, until, None);
        }
    }
}

impl Drop for PendingClaim<'_> {
    fn drop(&mut self) {
        self.release();
    }
}
