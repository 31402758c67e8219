//! Migrating names: while nodes are added or removed, a lock is taken on both its old and its new node.
//!
//! A process that uses both nodes thus excludes processes with the previous configuration on the old node,
//! and those with the next configuration on the new one. The old node is always taken first. If the new node
//! is busy, the claim queues there and keeps renewing the old one.
//!
//! Tokens are proposed until both nodes store the same one. It therefore exceeds all earlier tokens of either
//! node, and the next holder gets a larger one even if it uses only one of them.

mod ballots;
pub(super) mod holder;
pub(super) mod notes;
pub(super) mod revoke;

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use futures_util::future::join;

use crate::clock::collections::HashMap;
use crate::clock::host::{self, Branch};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::ledger::{ClaimState, Ledger, Standing};
use crate::store::swept::Swept;
use crate::store::{Store, Woken, refresh_interval};
use crate::types::{
    Acquired, BALLOT_AHEAD, Binding, Claim, ClaimId, Error, ErrorKind, FencingToken, Grant, Held, LockView,
    Name, Page, Query, Released, Renewal, Result, Ticket, Withdrawal,
};

use super::merge;
use ballots::{Proposers, too_many_claims};
use holder::true_holder;

/// The maximum number of rounds for agreeing on a token. One suffices if the old node's token exceeds the new
/// node's last, and two otherwise. The third covers a lease that expired and was granted again in between.
const MAX_ROUNDS: u32 = 3;
/// The same for a reader or permit holder, whose ballots other members can outbid.
const MAX_GROUP_ROUNDS: u32 = 32;
/// The delay before retrying a failed renewal on the old node.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a lock that was neither released nor lost is tracked after its lease expires.
const RETENTION: Duration = Duration::from_secs(60);

/// The two nodes of a migrating name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pair<'a> {
    pub(super) old: &'a dyn Store,
    pub(super) new: &'a dyn Store,
}

impl<'a> Pair<'a> {
    fn at(self, side: Side) -> &'a dyn Store {
        match side {
            Side::Old => self.old,
            Side::New => self.new,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Old,
    New,
}

/// A claim's tokens on the old and the new node.
type Tokens = (FencingToken, FencingToken);

#[expect(clippy::large_enum_variant, reason = "only returned, never stored")]
enum Round {
    Decided(Acquired),
    /// Both nodes granted the claim, with different tokens.
    Split(Tokens),
}

/// This process's claims on migrating names.
#[derive(Debug, Default)]
pub(super) struct Migrations {
    ledger: Ledger,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    claims: Swept<HashMap<ClaimId, Entry>>,
    proposers: Proposers,
}

#[derive(Debug)]
struct Entry {
    claim: Claim,
    old: Leg,
    new: Leg,
    waits: Waits,
    /// When its latest acquire began.
    started: Instant,
    /// The token that both nodes agreed on.
    token: Option<FencingToken>,
    /// When this entry expires. It does not while the claim waits.
    until: Instant,
}

/// Where a claim waits.
#[derive(Clone, Copy, Debug)]
enum Waits {
    AtOld,
    /// It holds the old node, and must renew that at this time.
    AtNew(Instant),
}

impl Waits {
    /// The node, and until when the claim may wait there undisturbed.
    fn place(self) -> (Side, Instant) {
        match self {
            Self::AtOld => (Side::Old, Instant::FAR),
            Self::AtNew(renew_at) => (Side::New, renew_at),
        }
    }
}

/// A claim's state on one of the two nodes.
#[derive(Clone, Debug, Default)]
struct Leg {
    state: ClaimState,
    /// The node's reply to the caller's release, which a retry reports again.
    released: Option<Released>,
}

impl Entry {
    fn leg(&mut self, side: Side) -> &mut Leg {
        match side {
            Side::Old => &mut self.old,
            Side::New => &mut self.new,
        }
    }
}

/// A held lock as each of its nodes knows it.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "the large one is the usual one")]
pub(super) enum Legs {
    /// The token does not match the claim's current grant.
    Gone,
    Both(Held, Held),
}

/// Combines the renewals of a lock's nodes: it is held only if all renewed it, and for the shortest lease.
pub(super) fn merge_renewals(replies: Vec<Result<Renewal>>) -> Result<Renewal> {
    let mut held = None;
    let mut failed = None;
    for reply in replies {
        match reply {
            Ok(Renewal::Lost) => return Ok(Renewal::Lost),
            Ok(Renewal::Renewed(left)) => {
                held = Some(held.map_or(left, |shortest: Duration| shortest.min(left)));
            }
            Err(error) => failed = Some(error),
        }
    }
    match (failed, held) {
        (Some(error), _) => Err(error),
        (None, Some(left)) => Ok(Renewal::Renewed(left)),
        (None, None) => Err(Error::unknown("no reply for this lock")),
    }
}

/// Combines two releases. The lock counts as released only if the claim held both nodes.
fn merge_releases(one: Released, other: Released) -> Released {
    match (one, other) {
        (Released::HeldByOther, _) | (_, Released::HeldByOther) => Released::HeldByOther,
        (Released::NotHeld, _) | (_, Released::NotHeld) => Released::NotHeld,
        _ => Released::Released,
    }
}

/// Merges both nodes' views of a migrating lock.
pub(super) async fn view(pair: Pair<'_>, query: &Query) -> Result<Page<LockView>> {
    let mut page = pair.old.inspect(query).await?;
    for other in pair.new.inspect(query).await?.items {
        match page.items.iter_mut().find(|view| view.name == other.name) {
            Some(view) => {
                let at_new = other.queue.len();
                merge::add(view, other);
                // Waiters at the old node have yet to queue at the new one.
                view.queue.rotate_right(at_new);
            }
            None => page.items.push(other),
        }
    }
    Ok(page)
}

impl Migrations {
    fn table(&self) -> MutexGuard<'_, Table> {
        locked(&self.table)
    }

    /// Runs `work` on the claim's entry, if there is one.
    fn with<T>(&self, id: ClaimId, work: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.table().claims.get_mut(&id).map(work)
    }

    /// Makes sure that the claim has an entry, unless a release has already looked for one.
    fn track(&self, claim: &Claim) -> Result<()> {
        let (now, mut table) = (clock::now(), self.table());
        self.ledger.check_live(claim.id)?;
        table.claims.sweep(|all| all.retain(|_, entry| entry.until > now));
        let entry = table.claims.entry(claim.id).or_insert_with(|| Entry {
            claim: claim.clone(),
            old: Leg::default(),
            new: Leg::default(),
            waits: Waits::AtOld,
            started: now,
            token: None,
            until: now,
        });
        (entry.started, entry.until) = (now, now.plus(claim.ttl).plus(RETENTION));
        // Acquires take turns, so a request that is still in flight belongs to one that was cancelled.
        entry.old.state.cancelled();
        entry.new.state.cancelled();
        Ok(())
    }

    fn forget_if_clear(&self, id: ClaimId) {
        let mut table = self.table();
        if table.claims.get(&id).is_some_and(|it| it.old.state.is_clear() && it.new.state.is_clear()) {
            table.claims.remove(&id);
        }
    }

    /// Acquires both nodes.
    pub(super) async fn acquire(&self, pair: Pair<'_>, claim: &Claim) -> Result<Acquired> {
        let call = self.ledger.acquire(claim).await?;
        let reply = match self.track(claim) {
            Ok(()) => self.agree(pair, claim).await,
            Err(error) => Err(error),
        };
        self.forget_if_clear(claim.id);
        call.answered(reply)
    }

    /// Submits a claim to both nodes, the old one first, until both grant it with the same token.
    async fn agree(&self, pair: Pair<'_>, claim: &Claim) -> Result<Acquired> {
        let mut ballot = None;
        let mut tokens = (FencingToken::new(0), FencingToken::new(0));
        for _ in 0..MAX_ROUNDS {
            tokens = match self.round(pair, claim, ballot).await? {
                Round::Decided(reply) => return Ok(reply),
                Round::Split(tokens) => tokens,
            };
            if !claim.mode.is_exclusive() {
                return self.agree_in_group(pair, claim, tokens).await;
            }
            ballot = Some(ballot_above(claim, tokens));
        }
        // Otherwise its leases kept expiring between the rounds, for example because it was not polled.
        let is_skewed = Duration::from_micros(tokens.0.get().abs_diff(tokens.1.get())) > BALLOT_AHEAD / 2;
        let reason = if is_skewed { clock_skew_error(pair, claim, tokens) } else { too_many_claims(claim) };
        Err(self.withdraw(pair, claim, reason).await?)
    }

    /// Raises the differing tokens of a reader or permit holder, in competition with the other members.
    async fn agree_in_group(&self, pair: Pair<'_>, claim: &Claim, mut tokens: Tokens) -> Result<Acquired> {
        let proposer = self.table().proposers.get(&claim.name);
        let turn = match proposer.wait_for_turn(claim).await {
            Ok(turn) => turn,
            Err(reason) => return Err(self.withdraw(pair, claim, reason).await?),
        };
        for defeats in 0..MAX_GROUP_ROUNDS {
            let ballot = proposer.ballot(claim, ballot_above(claim, tokens), turn.as_ref());
            tokens = match self.round(pair, claim, Some(ballot)).await? {
                Round::Decided(reply) => return Ok(reply),
                Round::Split(tokens) => tokens,
            };
            proposer.backoff(defeats).await;
            let reason = match proposer.refresh([pair.old, pair.new], &claim.name).await {
                Ok(true) => continue,
                Ok(false) => clock_skew_error(pair, claim, tokens),
                Err(error) => error,
            };
            return Err(self.withdraw(pair, claim, reason).await?);
        }
        Err(self.withdraw(pair, claim, too_many_claims(claim)).await?)
    }

    /// Submits a claim to the old node, and proposes its token to the new one. `raise_to` is the ballot for a
    /// claim that already holds both.
    async fn round(&self, pair: Pair<'_>, claim: &Claim, raise_to: Option<FencingToken>) -> Result<Round> {
        let mut proposal = Claim { ballot: raise_to.or(claim.ballot), ..claim.clone() };
        let sent = clock::now();
        let first = match self.submit(pair, Side::Old, &proposal).await {
            Ok(Acquired::Granted(grant)) => grant,
            Err(error) if raise_to.is_some() => return Err(self.withdraw(pair, claim, error).await?),
            other => return self.old_not_granted(pair, claim, other).await.map(Round::Decided),
        };
        let standing = self.with(claim.id, |entry| entry.new.state.standing());
        let was_queued = matches!(standing, Some(Standing::Queued(_)));
        proposal.ballot = Some(first.token);
        let second = match self.submit(pair, Side::New, &proposal).await {
            Ok(Acquired::Granted(grant)) => grant,
            Err(error) if raise_to.is_some() => return Err(self.withdraw(pair, claim, error).await?),
            other => return self.new_not_granted(pair, claim, other, was_queued).await.map(Round::Decided),
        };
        Ok(if first.token == second.token {
            Round::Decided(self.combine_grants(claim, first, second, sent))
        } else {
            Round::Split((first.token, second.token))
        })
    }

    /// Handles a claim that the old node granted but the new one did not.
    async fn new_not_granted(
        &self,
        pair: Pair<'_>,
        claim: &Claim,
        reply: Result<Acquired>,
        was_queued: bool,
    ) -> Result<Acquired> {
        match reply {
            Ok(Acquired::Queued(ticket)) => {
                let renew_at = clock::now().plus(refresh_interval(claim.ttl));
                self.with(claim.id, |entry| entry.waits = Waits::AtNew(renew_at.min(entry.waits.place().1)));
                Ok(Acquired::Queued(ticket))
            }
            // The caller will resubmit the claim or release it on both nodes.
            Err(error) if error.kind() == ErrorKind::Unknown || was_queued => Err(error),
            other => {
                self.back_out(pair, Side::Old, claim).await?;
                other.map_err(after_back_out)
            }
        }
    }

    /// Releases both nodes and returns `reason`. After an `Unknown` error, resubmitting or releasing is left
    /// to the caller.
    async fn withdraw(&self, pair: Pair<'_>, claim: &Claim, reason: Error) -> Result<Error> {
        if reason.kind() == ErrorKind::Unknown {
            return Ok(reason);
        }
        self.back_out(pair, Side::New, claim).await?;
        self.back_out(pair, Side::Old, claim).await?;
        Ok(after_back_out(reason))
    }

    async fn submit(&self, pair: Pair<'_>, side: Side, claim: &Claim) -> Result<Acquired> {
        // A release retires both legs, and then forgets the entry.
        let submitted = self.with(claim.id, |entry| entry.leg(side).state.sending(claim));
        submitted.unwrap_or_else(|| Err(Error::spent_claim()))?;
        let reply = pair.at(side).acquire(claim).await;
        self.with(claim.id, |entry| {
            let state = &mut entry.leg(side).state;
            // After a release has begun, the node reports that instead of what became of the request.
            if state.is_live() { state.answered(&reply) } else { state.cancelled() }
        });
        reply
    }

    /// Handles a claim that the old node did not grant. If that node is busy, gives up the new one too.
    async fn old_not_granted(
        &self,
        pair: Pair<'_>,
        claim: &Claim,
        reply: Result<Acquired>,
    ) -> Result<Acquired> {
        if matches!(reply, Ok(Acquired::Queued(_) | Acquired::Busy(_))) {
            let is_clear = self.with(claim.id, |entry| {
                entry.waits = Waits::AtOld;
                entry.new.state.is_clear()
            });
            // During that grace, the old node's holder is probably just another claim that is about to give it up.
            if let Some(left) = grace_left(pair.new, claim).await {
                return Err(self
                    .withdraw(pair, claim, Error::in_grace(left).on_store(&pair.new.location()))
                    .await?);
            }
            if is_clear == Some(false) {
                self.back_out(pair, Side::New, claim).await?;
                if matches!(reply, Ok(Acquired::Queued(_))) {
                    // Its turn would come with the id that the new node has just seen released.
                    return Err(Error::spent_claim().for_name(&claim.name));
                }
            }
        }
        match reply {
            Ok(Acquired::Busy(holder)) => {
                Ok(Acquired::Busy(true_holder(pair.new, &claim.name, holder).await))
            }
            // A quorum counts this reply as a vote. Other waiters are spared the read.
            Ok(Acquired::Queued(mut ticket)) if claim.ballot.is_some() => {
                if let Some(holder) = ticket.holder().cloned() {
                    ticket = ticket.with_holder(Some(true_holder(pair.new, &claim.name, holder).await));
                }
                Ok(Acquired::Queued(ticket))
            }
            other => other,
        }
    }

    /// Releases the claim's grant or queue entry on one node.
    async fn back_out(&self, pair: Pair<'_>, side: Side, claim: &Claim) -> Result<()> {
        let own = Held { suspect: false, ..Held::unanswered(claim) };
        let Some(reply) = self.release_at(pair, side, &own).await else { return Ok(()) };
        host::reached(Branch::BackOut);
        reply.map(drop).map_err(|error| {
            Error::unknown("could not release the migrating lock on one of its two nodes")
                .for_name(&claim.name)
                .caused_by(error)
                .with_new_claim()
        })
    }

    /// Releases whatever one node may have of a tracked claim, if anything.
    async fn release_at(&self, pair: Pair<'_>, side: Side, asked: &Held) -> Option<Result<Released>> {
        let id = asked.id;
        let held = self.with(id, |entry| {
            let (claim, state) = (entry.claim.clone(), &mut entry.leg(side).state);
            let mut held = state.to_release(&claim)?;
            // A handle tells that other processes may have sent requests too.
            (held.binding, held.suspect) = (asked.binding, held.suspect || asked.suspect);
            state.complete(&mut held);
            state.release(held.suspect);
            Some(held)
        })??;
        let reply = pair.at(side).release(&held).await;
        // If this call is cancelled, the release stays in flight for good.
        self.with(id, |entry| entry.leg(side).state.released(Some(&reply)));
        Some(reply)
    }

    /// Combines two grants with the same token, from a round that began at `sent`.
    fn combine_grants(&self, claim: &Claim, first: Grant, second: Grant, sent: Instant) -> Acquired {
        let until = clock::now().plus(claim.ttl).plus(RETENTION);
        let earlier_rounds = self.with(claim.id, |entry| {
            (entry.token, entry.until) = (Some(first.token), until);
            sent.since(entry.started)
        });
        // The caller counts from before its call, and the nodes have already deducted the earlier rounds.
        let ttl = (first.ttl.min(second.ttl) + earlier_rounds.unwrap_or_default()).min(claim.ttl);
        Acquired::Granted(Grant { token: first.token, ttl, session: 0 })
    }

    /// Waits at the node where the claim is queued.
    pub(super) async fn wait_for_grant(&self, pair: Pair<'_>, ticket: &Ticket) -> Woken {
        loop {
            let waits = self.with(ticket.id, |entry| {
                entry.until = Instant::FAR;
                entry.waits.place()
            });
            let Some((side, renew_at)) = waits else { return Woken::Look };
            match clock::timeout_at(renew_at, pair.at(side).wait_for_grant(ticket)).await {
                // The other node is needed too. Resubmitting the claim returns this grant again.
                Some(Woken::Granted { .. }) => return Woken::Look,
                Some(other) => return other,
                None if self.renew_old(pair, ticket.id).await => {}
                None => return Woken::Look,
            }
        }
    }

    /// Withdraws a waiter. One that has been handed its node keeps the lock if it gets the other node at once.
    pub(super) async fn leave_queue(&self, pair: Pair<'_>, held: &Held) -> Result<Withdrawal> {
        if let Some(claim) = self.leave_node(pair, held).await?
            && let Acquired::Granted(grant) = self.acquire(pair, &claim).await?
        {
            return Ok(Withdrawal::Granted(grant));
        }
        self.release(pair, held).await.map(|_| Withdrawal::Left)
    }

    /// Withdraws a claim at the node where it waits. Returns the claim if it holds that node.
    async fn leave_node(&self, pair: Pair<'_>, asked: &Held) -> Result<Option<Claim>> {
        let waiter = self.with(asked.id, |entry| {
            let claim = entry.claim.clone();
            let (side, _) = entry.waits.place();
            let state = &mut entry.leg(side).state;
            if asked.suspect || !state.can_withdraw() {
                return None;
            }
            let held = state.to_release(&claim)?;
            state.release(false);
            Some((side, held, claim))
        });
        let Some((side, held, claim)) = waiter.flatten() else { return Ok(None) };
        // Without a reply, the request stays in flight for good, so the claim is never submitted again.
        let reply = pair.at(side).withdraw(&held).await?;
        let recorded = self.with(asked.id, |entry| entry.leg(side).state.withdrawn(reply));
        Ok(matches!(recorded, Some(Ok(Withdrawal::Granted(_)))).then_some(claim))
    }

    /// Renews the old node for a claim that waits at the new one. Returns `false` if the grant is lost.
    async fn renew_old(&self, pair: Pair<'_>, id: ClaimId) -> bool {
        let held = self.with(id, |entry| {
            let base = Held { suspect: false, waiting: false, ..Held::unanswered(&entry.claim) };
            Some((entry.old.state.to_renew(&base)?, refresh_interval(entry.claim.ttl)))
        });
        let Some((held, interval)) = held.flatten() else { return false };
        let reply = merge_renewals(pair.old.renew(std::slice::from_ref(&held)).await);
        let next = match reply {
            Ok(Renewal::Renewed(_)) => interval,
            Ok(Renewal::Lost) => return false,
            Err(_) => RETRY_DELAY.min(interval),
        };
        self.with(id, |entry| {
            if let Waits::AtNew(renew_at) = &mut entry.waits {
                *renew_at = clock::now().plus(next);
            }
        });
        true
    }

    /// The node where the claim is queued.
    pub(super) fn waits_at<'a>(&self, pair: Pair<'a>, id: ClaimId) -> &'a dyn Store {
        pair.at(self.with(id, |entry| entry.waits.place().0).unwrap_or(Side::Old))
    }

    pub(super) async fn legs(&self, pair: Pair<'_>, held: &Held) -> Result<Legs> {
        let known = self.with(held.id, |entry| {
            let legs = entry.old.state.to_renew(held).zip(entry.new.state.to_renew(held));
            let is_current = held.token.is_none() || held.token == entry.token;
            legs.filter(|_| is_current).map_or(Legs::Gone, |(old, new)| Legs::Both(old, new))
        });
        if let Some(legs) = known {
            return Ok(legs);
        }
        // The claim is from another process or no longer tracked. A revoker or a note can have two tokens, but both nodes
        // had a handle's. One that has granted its claim anew may have served a rival in between.
        let held = Held { token: held.token.filter(|_| held.is_handle), ..held.clone() };
        let (old, new) = join(as_known_at(pair.old, &held), as_known_at(pair.new, &held)).await;
        Ok(Legs::Both(old?, new?))
    }

    /// Records a renewal. Returns `true` if the lock is lost but may still be held on one node.
    pub(super) fn renewed(&self, held: &Held, reply: &Result<Renewal>) -> bool {
        let is_lost = self.with(held.id, |entry| {
            if let Ok(Renewal::Renewed(left)) = reply {
                entry.until = clock::now().plus(*left).plus(RETENTION);
            }
            let is_current = entry.token.is_some() && entry.token == held.token && entry.old.state.is_live();
            let is_lost = is_current && matches!(reply, Ok(Renewal::Lost));
            if is_lost {
                self.ledger.retire(held.id);
            }
            is_lost
        });
        is_lost == Some(true)
    }

    /// Releases both nodes, the new one first, so that the waiter that is handed the old one finds it free.
    pub(super) async fn release(&self, pair: Pair<'_>, held: &Held) -> Result<Released> {
        let call = self.ledger.release(held);
        self.with(held.id, |entry| {
            entry.old.state.retire();
            entry.new.state.retire();
            entry.until = clock::now().plus(entry.claim.ttl).plus(RETENTION);
        });
        let (mut result, mut failed) = (None, None);
        for side in [Side::New, Side::Old] {
            // A concurrent release may have removed the entry by now.
            let tracked = self.with(held.id, |entry| entry.leg(side).released);
            // Any reader may copy a note to the other node, so each node needs the release and a tombstone.
            let reply = if let Some(earlier) = tracked.filter(|_| !held.name.is_note()) {
                let reply = self.release_at(pair, side, held).await;
                earlier.map(Ok).or(reply)
            } else {
                Some(release_untracked(pair.at(side), &call.held).await)
            };
            match reply {
                Some(Ok(reply)) => {
                    self.with(held.id, |entry| entry.leg(side).released = Some(reply));
                    result = Some(result.map_or(reply, |other| merge_releases(reply, other)));
                }
                Some(Err(error)) => failed = Some(error),
                None => {}
            }
        }
        if failed.is_none() {
            self.table().claims.remove(&held.id);
        }
        call.answered(failed.map_or(Ok(result.unwrap_or(Released::NotHeld)), Err))
    }
}

/// An error after which the claim has been released on a node. One that is final ends the claim anyway.
fn after_back_out(error: Error) -> Error {
    if error.is_transient() { error.with_new_claim() } else { error }
}

/// The rest of a grace in which the node would refuse the claim, as far as it can be read.
async fn grace_left(node: &dyn Store, claim: &Claim) -> Option<Duration> {
    if claim.name.is_note() || !node.guarantees().has_any_grace() {
        return None;
    }
    // A grace concerns all names, and a free one is the cheapest to read.
    let page = node.inspect(&Query::One(Name::new("grace probe").ok()?)).await.ok()?;
    page.items.first()?.grace_left
}

/// `held` with the id under which a node has it. A handle has only one id, but a node that is a quorum may have
/// granted the lock to a later attempt.
async fn as_known_at(node: &dyn Store, held: &Held) -> Result<Held> {
    let mut held = Held { session: 0, ..held.clone() };
    if held.binding != Binding::Expiry {
        return Ok(held);
    }
    let page = node.inspect(&Query::One(held.name.clone())).await?;
    let Some(view) = page.items.into_iter().next() else { return Ok(held) };
    // Only a quorum has these. On any other node, another attempt is from a quorum above this ring, which
    // releases it independently.
    let mut attempts = view.possible_holders;
    attempts.retain(|id| id.is_attempt_of(held.id));
    if attempts.len() > 1 {
        let message = "too few nodes replied to tell which attempt of the claim holds the lock";
        return Err(Error::unavailable(message).for_name(&held.name).on_store(&node.location()));
    }
    held.id = attempts.pop().unwrap_or(held.id);
    Ok(held)
}

async fn release_untracked(node: &dyn Store, held: &Held) -> Result<Released> {
    // It may have unanswered requests on either node.
    node.release(&Held { suspect: true, ..as_known_at(node, held).await? }).await
}

/// The smallest ballot that exceeds every token that either node has reserved for the claim.
fn ballot_above(claim: &Claim, tokens: Tokens) -> FencingToken {
    FencingToken::new(tokens.0.max(tokens.1).get().saturating_add(u64::from(claim.tokens.max(1))))
}

fn clock_skew_error(pair: Pair<'_>, claim: &Claim, tokens: Tokens) -> Error {
    let (old, new) = (pair.old.location(), pair.new.location());
    let message = format!(
        "{old} and {new} cannot agree on a token ({} and {}) for a lock that is migrating between them",
        tokens.0, tokens.1
    );
    Error::rejected(message)
        .for_name(&claim.name)
        .advise("synchronize the clocks of the two servers: a store rejects tokens more than an hour ahead")
}
