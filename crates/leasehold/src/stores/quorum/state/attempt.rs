//! The state of one attempt to acquire a lock, for each node.
//!
//! Requests and releases of a failed attempt may still be in flight when the claim is retried. An attempt is
//! never submitted again once it has ended, so those requests cannot affect the retry. The next attempt has a
//! random number, from which its id is derived.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::host::{self, Branch};
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::lease::valid_until;
use crate::store::ledger::{ClaimState, Standing};
use crate::stores::quorum::client::leftovers::{Leftovers, Listing};
use crate::stores::quorum::client::node::Node;
use crate::types::{
    Acquired, Claim, ClaimId, Error, ErrorKind, FencingToken, Grant, Held, Released, Result, Withdrawal,
};

/// How much later than calculated a lease may expire on a node, because requests take time to arrive.
pub(crate) const EXPIRY_MARGIN: Duration = Duration::from_secs(1);

/// The id that the nodes see for attempt `number` of a claim. Attempt 0 uses the claim's id.
pub(crate) fn attempt_id(id: ClaimId, number: u64) -> ClaimId {
    let mut bytes = *id.as_bytes();
    for (byte, change) in bytes[8..].iter_mut().zip(number.to_be_bytes()) {
        *byte ^= change;
    }
    ClaimId::from_bytes(bytes)
}

/// What is known about an attempt on one node.
#[derive(Clone, Copy, Debug, Default)]
struct Leg {
    state: ClaimState,
    /// The latest expiry requested by a renewal. After an extension, this can be more than one TTL away.
    kept_until: Option<Instant>,
    /// The end of the lease that the node has confirmed.
    valid_until: Option<Instant>,
    /// The number of the latest request. Earlier ones that still wait for their turn are not sent.
    latest: u32,
    /// The number of the latest request that the node answered.
    answered: u32,
    /// Whether the node last reported another holder.
    by_other: bool,
    /// Whether the release on this node has failed, and was left to the node's backlog. `state` is then
    /// clear.
    is_deferred: bool,
}

impl Leg {
    fn token(&self) -> Option<FencingToken> {
        if let Standing::Granted(token, _) = self.state.standing() { Some(token) } else { None }
    }

    /// Whether no request can still change the grant. An unanswered request may change the token, or make a
    /// node that is a changing ring give the lock up.
    fn is_final(&self) -> bool {
        self.answered == self.latest
    }
}

#[derive(Debug)]
struct Legs {
    by_node: Vec<Leg>,
    /// Whether the attempt is being released, after which it must not be submitted to any node.
    has_ended: bool,
    /// The token of the handle, once the lock has been handed over. From then on, only the nodes with this
    /// token count.
    handed_over: Option<FencingToken>,
}

/// How an attempt is submitted to a node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request {
    /// Propose this token, without queueing.
    Propose(FencingToken),
    /// Propose this token, and queue if the lock is busy.
    Insist(FencingToken),
    /// Queue if the lock is busy, subject to this queue limit.
    Enqueue(Option<u32>),
}

/// One attempt to acquire a lock, and the resulting hold.
#[derive(Debug)]
pub(crate) struct Attempt {
    /// The claim as the nodes see it.
    pub(crate) claim: Claim,
    pub(crate) number: u64,
    legs: Mutex<Legs>,
    settled: Notify,
    listing: Listing,
}

impl Attempt {
    pub(crate) fn first(claim: &Claim, nodes: usize) -> Arc<Self> {
        Self::new(claim, 0, nodes)
    }

    pub(crate) fn another(claim: &Claim, nodes: usize) -> Arc<Self> {
        host::reached(Branch::NewAttempt);
        let random = *clock::claim_id().as_bytes().last_chunk().expect("16 bytes");
        Self::new(claim, u64::from_be_bytes(random).max(1), nodes)
    }

    fn new(claim: &Claim, number: u64, nodes: usize) -> Arc<Self> {
        let mut claim = claim.clone().with_queue(false);
        claim.id = attempt_id(claim.id, number);
        (claim.ballot, claim.on_node) = (None, true);
        // The limit is for joining the queue. A leader that asks to be next on another node is no extra waiter.
        claim.queue_limit = None;
        let legs =
            Mutex::new(Legs { by_node: vec![Leg::default(); nodes], has_ended: false, handed_over: None });
        Arc::new(Self { claim, number, legs, settled: Notify::new(), listing: Listing::default() })
    }

    fn legs(&self) -> MutexGuard<'_, Legs> {
        locked(&self.legs)
    }

    fn nodes_where(&self, is: impl Fn(&Leg) -> bool) -> Vec<usize> {
        self.legs().by_node.iter().enumerate().filter(|(_, leg)| is(leg)).map(|(index, _)| index).collect()
    }

    /// The nodes that may have a grant or queue entry for this attempt, now or once a request arrives.
    pub(crate) fn involved(&self) -> Vec<usize> {
        self.nodes_where(|leg| !leg.state.is_clear())
    }

    /// Whether a majority is known not to have this attempt, and the releases for the other nodes are in
    /// their backlogs.
    pub(crate) fn is_released(&self) -> bool {
        let legs = &self.legs().by_node;
        let deferred = legs.iter().filter(|leg| leg.is_deferred).count();
        legs.iter().all(|leg| leg.state.is_clear()) && deferred * 2 < legs.len()
    }

    /// The nodes that are known to have no grant that could be renewed.
    pub(crate) fn lacking(&self) -> Vec<usize> {
        self.nodes_where(|leg| leg.token().is_none() && !leg.state.is_suspect())
    }

    /// The nodes with nothing to renew, and no request in flight.
    pub(crate) fn to_top_up(&self) -> Vec<usize> {
        let handed_over = self.handed_over();
        self.nodes_where(|leg| {
            let has_missed_a_raise = leg.token().is_some() && leg.token() < handed_over;
            (leg.token().is_none() || !leg.is_final() || has_missed_a_raise)
                && !leg.state.is_in_flight()
                && leg.state.is_live()
        })
    }

    /// The nodes whose reply to the latest request named another holder.
    pub(crate) fn refused(&self) -> Vec<usize> {
        self.nodes_where(|leg| leg.by_other && leg.is_final() && leg.token().is_none())
    }

    /// The number of nodes that reported another holder. Excludes `involved`, whose release replies count
    /// instead.
    pub(crate) fn busy_count(&self, involved: &[usize]) -> usize {
        self.nodes_where(|leg| leg.by_other).iter().filter(|index| !involved.contains(index)).count()
    }

    /// Lists the attempt as a leftover for as long as the claim table or a release refers to it.
    pub(crate) fn list_in(&self, leftovers: &Leftovers) {
        self.listing.get_or_init(|| leftovers.add(&self.claim));
    }

    /// Ends the attempt, so that only releases are sent from now on. Returns the nodes that need a release.
    pub(crate) fn end(&self) -> Vec<usize> {
        self.legs().has_ended = true;
        // A repeated release must not count a node that may still have the lock as free.
        self.nodes_where(|leg| !leg.state.is_clear() || leg.is_deferred)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.legs().has_ended
    }

    /// Records that a node is sent a release that this attempt does not track.
    pub(crate) fn retire_at(&self, index: usize) {
        self.legs().by_node[index].state.retire();
    }

    /// Returns a release that may overtake the request in flight to a node, or `None` if that node is known
    /// to have nothing.
    pub(crate) fn overtaking_release(&self, index: usize) -> Option<Held> {
        let state = &mut self.legs().by_node[index].state;
        let held = state.to_release(&self.claim)?;
        state.retire();
        Some(held)
    }

    /// Whether every node may be sent the attempt again.
    pub(crate) fn is_resumable(&self) -> bool {
        let legs = self.legs();
        !legs.has_ended && legs.by_node.iter().all(|leg| leg.state.is_live())
    }

    /// Whether nothing with this attempt's id is on a node or on its way there.
    pub(crate) fn is_blank(&self) -> bool {
        self.legs().by_node.iter().all(|leg| leg.state.is_blank())
    }

    /// Whether no acquire request is in flight, so that no release has to wait for one.
    pub(crate) fn is_settled(&self) -> bool {
        !self.legs().by_node.iter().any(|leg| leg.state.is_in_flight())
    }

    /// Whether an acquire request to the node is in flight.
    pub(crate) fn is_in_flight(&self, index: usize) -> bool {
        self.legs().by_node[index].state.is_in_flight()
    }

    /// The renewal to send to a node, if it has a final grant that is not being released. Records the requested expiry.
    pub(crate) fn renewable(&self, index: usize, held: &Held) -> Option<Held> {
        let mut legs = self.legs();
        let (has_ended, handed_over, leg) = (legs.has_ended, legs.handed_over, &mut legs.by_node[index]);
        let counts = handed_over.is_none() || handed_over == leg.token();
        let renewal = leg.state.to_renew(held).filter(|_| leg.is_final() && counts && !has_ended)?;
        leg.kept_until = leg.kept_until.max(held.extend.map(|extend| clock::now().plus(extend)));
        Some(Held { id: self.claim.id, ..renewal })
    }

    /// Whether a node has granted the attempt with a different token.
    pub(crate) fn has_token_other_than(&self, token: FencingToken) -> bool {
        self.legs().by_node.iter().any(|leg| leg.token().is_some_and(|other| other != token))
    }

    /// Whether a later request may have replaced this token on a node.
    pub(crate) fn may_have_raised(&self, index: usize, token: Option<FencingToken>) -> bool {
        let leg = self.legs().by_node[index];
        leg.token().is_some() && (leg.token() != token || !leg.is_final())
    }

    pub(crate) fn record_hand_over(&self, token: FencingToken) {
        self.legs().handed_over = Some(token);
    }

    /// The number of nodes whose token exceeds the handle's, and so will never match it.
    pub(crate) fn hidden_from_handle(&self) -> usize {
        let Some(token) = self.handed_over() else { return 0 };
        self.nodes_where(|leg| leg.is_final() && leg.token() > Some(token)).len()
    }

    pub(crate) fn handed_over(&self) -> Option<FencingToken> {
        self.legs().handed_over
    }

    pub(crate) fn record_loss(&self, index: usize, token: Option<FencingToken>) {
        self.legs().by_node[index].state.lost(token);
    }

    /// Whether the lease that a node has confirmed is over. Another claim may then have been granted that node.
    pub(crate) fn has_lapsed(&self, index: usize) -> bool {
        self.legs().by_node[index].valid_until.is_none_or(|end| end <= clock::now())
    }

    pub(crate) fn record_lease(&self, index: usize, sent: Instant, ttl: Duration) {
        self.legs().by_node[index].valid_until = Some(valid_until(sent, ttl));
    }

    pub(crate) fn record_hand_off(&self, index: usize, grant: &Grant) {
        self.legs().by_node[index].state.handed_off(grant);
    }

    /// Waits until no acquire request to the node is in flight.
    pub(crate) async fn wait_until_settled(&self, index: usize) {
        loop {
            let settled = self.settled.notified();
            tokio::pin!(settled);
            settled.as_mut().enable();
            if !self.is_in_flight(index) {
                return;
            }
            settled.await;
        }
    }

    /// Submits the attempt to one node, after the reply to any earlier request. If no earlier request is in
    /// flight, the new one counts as in flight even before the future is polled.
    pub(crate) fn submit(
        self: &Arc<Self>,
        node: &Arc<Node>,
        request: Request,
    ) -> impl Future<Output = Result<Acquired>> + Send + 'static + use<> {
        let mut claim = self.claim.clone();
        match request {
            Request::Propose(ballot) => claim.ballot = Some(ballot),
            Request::Insist(ballot) => (claim.queue, claim.ballot) = (true, Some(ballot)),
            Request::Enqueue(limit) => (claim.queue, claim.queue_limit) = (true, limit),
        }
        let (mut turn, node) = (self.take_turn(node.index, &claim, None), node.clone());
        async move {
            loop {
                match turn? {
                    Turn::Now(in_flight) => {
                        let reply = node.acquire_unless(&claim, || in_flight.has_ended()).await;
                        in_flight.answered(&reply);
                        // If the node demands a new claim id, the next attempt provides one, so the caller
                        // does not have to.
                        return reply.map_err(Error::for_new_claim);
                    }
                    Turn::Later(attempt, number) => {
                        attempt.wait_until_settled(node.index).await;
                        turn = attempt.take_turn(node.index, &claim, Some(number));
                    }
                }
            }
        }
    }

    /// Begins a new request, or the one with `number` that has waited.
    fn take_turn(self: &Arc<Self>, index: usize, claim: &Claim, number: Option<u32>) -> Result<Turn> {
        let mut legs = self.legs();
        let (has_ended, leg) = (legs.has_ended, &mut legs.by_node[index]);
        if has_ended || number.is_some_and(|number| number != leg.latest) {
            return Err(Error::new(ErrorKind::Unavailable, "the request was superseded"));
        }
        leg.latest += 1;
        if leg.state.is_in_flight() {
            return Ok(Turn::Later(self.clone(), leg.latest));
        }
        leg.state.sending(claim).map_err(Error::for_new_claim)?;
        Ok(Turn::Now(InFlight { attempt: Some(self.clone()), index, number: leg.latest, sent: clock::now() }))
    }

    /// Leaves a node's queue, unless the attempt has been handed that node. Returns `None` if the attempt
    /// must be released instead.
    pub(crate) async fn withdraw(self: Arc<Self>, node: Arc<Node>) -> Option<Withdrawal> {
        let held = {
            let state = &mut self.legs().by_node[node.index].state;
            let held =
                state.to_release(&self.claim).filter(|_| state.can_withdraw() && node.is_in_service())?;
            state.release(false);
            held
        };
        let reply = node.withdraw(&held).await;
        let state = &mut self.legs().by_node[node.index].state;
        let Ok(reply) = reply else {
            state.released(None);
            return None;
        };
        state.withdrawn(reply).ok()
    }

    /// Releases an ended attempt on one node, once no acquire request to that node is in flight. If the
    /// release fails, or the node is set aside and `force` is false, the release is retried until `until` or
    /// the end of an extended lease.
    pub(crate) async fn release(&self, node: &Arc<Node>, until: Instant, force: bool) -> Result<Released> {
        self.wait_until_settled(node.index).await;
        let (held, Leg { kept_until, is_deferred, .. }) = {
            let mut legs = self.legs();
            debug_assert!(legs.has_ended, "a release must not overlap with later requests");
            let leg = &mut legs.by_node[node.index];
            let again = || leg.is_deferred.then(|| Held { waiting: true, ..Held::unanswered(&self.claim) });
            let Some(held) = leg.state.to_release(&self.claim).or_else(again) else {
                return Ok(if leg.by_other { Released::HeldByOther } else { Released::NotHeld });
            };
            leg.state.release(held.suspect);
            (held, *leg)
        };
        // On a changing ring, any reader may send a note's claim again, so its release always leaves a tombstone.
        let suspect = held.suspect || held.name.is_note();
        let reply = if force || node.is_in_service() {
            node.release(&Held { suspect, ..held.clone() }).await
        } else {
            Err(Error::new(ErrorKind::Unavailable, "set aside"))
        };
        if reply.is_err() && !is_deferred {
            let until = kept_until.map_or(until, |end| until.max(end.plus(EXPIRY_MARGIN)));
            // A frozen node starts the lease of an unanswered claim when it thaws, however late that is.
            let waiting = held.waiting || held.suspect;
            node.defer_release(Held { suspect: true, waiting, ..held }, until, self.listing.clone());
            self.retire_at(node.index);
        }
        let leg = &mut self.legs().by_node[node.index];
        leg.is_deferred = reply.is_err();
        leg.state.released(Some(&reply));
        leg.state.forget();
        reply
    }
}

enum Turn {
    Now(InFlight),
    /// An earlier request is in flight. The new request has this number, and must wait.
    Later(Arc<Attempt>, u32),
}

/// An acquire request in flight. If it is dropped without a reply, it may still arrive.
struct InFlight {
    /// The attempt, or `None` once the request has ended.
    attempt: Option<Arc<Attempt>>,
    index: usize,
    number: u32,
    sent: Instant,
}

impl InFlight {
    fn has_ended(&self) -> bool {
        self.attempt.as_ref().is_none_or(|attempt| attempt.has_ended())
    }

    fn answered(mut self, reply: &Result<Acquired>) {
        let Self { number, sent, .. } = self;
        self.end(|leg| {
            if let Ok(Acquired::Granted(grant)) = reply {
                leg.valid_until = Some(valid_until(sent, grant.ttl));
            }
            leg.state.answered(reply);
            if let Ok(reply) = reply {
                leg.answered = number;
                leg.by_other = !matches!(reply, Acquired::Granted(_));
            }
        });
    }

    fn end(&mut self, record: impl FnOnce(&mut Leg)) {
        if let Some(attempt) = self.attempt.take() {
            record(&mut attempt.legs().by_node[self.index]);
            attempt.settled.notify_waiters();
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.end(|leg| leg.state.cancelled());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Holder, Name};

    fn attempt() -> Arc<Attempt> {
        Attempt::first(&Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(1)), 3)
    }

    #[test]
    fn only_the_latest_request_follows_the_one_in_flight() {
        let attempt = attempt();
        let turn = |number| attempt.take_turn(1, &attempt.claim, number);
        let (first, second, third) = (turn(None), turn(None), turn(None));
        let (Ok(Turn::Later(_, second)), Ok(Turn::Later(_, third))) = (second, third) else { panic!("sent") };
        drop(first);
        assert!(turn(Some(second)).is_err());
        assert!(matches!(turn(Some(third)), Ok(Turn::Now(_))));
    }

    #[test]
    fn node_is_not_counted_twice_in_a_release() {
        let attempt = attempt();
        let Ok(Turn::Now(in_flight)) = attempt.take_turn(1, &attempt.claim, None) else { panic!("not sent") };
        let involved = attempt.end();
        assert_eq!(involved, [1]);
        // The reply arrives after the release has started.
        in_flight.answered(&Ok(Acquired::Busy(Holder::default())));
        assert_eq!((attempt.busy_count(&involved), attempt.busy_count(&[])), (0, 1));
    }
}
