//! The state of one attempt to acquire a lock, for each node.
//!
//! Requests and releases of a failed attempt may still be in flight when the claim is retried. So that they
//! cannot affect the retry, each attempt uses a distinct id, derived from the claim's id and the attempt's
//! number.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;

use super::leftovers::{Leftover, Leftovers};
use super::node::Node;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::types::{Acquired, Claim, ClaimId, Error, ErrorKind, FencingToken, Grant, Held, Released, Result};

/// How much later than calculated a lease may expire on a node, because requests take time to arrive.
pub(super) const EXPIRY_MARGIN: Duration = Duration::from_secs(1);

/// The id that the nodes see for attempt `number` of a claim. Attempt 0 uses the claim's id.
pub(super) fn attempt_id(id: ClaimId, number: u64) -> ClaimId {
    let mut bytes = *id.as_bytes();
    for (byte, change) in bytes[8..].iter_mut().zip(number.to_be_bytes()) {
        *byte ^= change;
    }
    ClaimId::from_bytes(bytes)
}

/// What is known about an attempt on one node.
#[derive(Clone, Copy, Debug, Default)]
struct NodeState {
    /// The token and session of the grant.
    hold: Option<(FencingToken, u64)>,
    /// The latest expiry requested by a renewal. After an extension, this can be more than one TTL away.
    kept_until: Option<Instant>,
    /// The number of acquire requests in flight.
    in_flight: u32,
    /// The number of pending releases.
    releasing: u32,
    /// The number of acquire requests started. Only the reply to the latest can show that a grant is gone.
    sent: u32,
    /// Whether an acquire request went unanswered.
    suspect: bool,
    /// The session in which the attempt was queued.
    queue_session: Option<u64>,
    /// Whether the node last reported another holder.
    by_other: bool,
}

impl NodeState {
    fn is_clear(&self) -> bool {
        self.hold.is_none() && self.in_flight == 0 && !self.suspect && self.queue_session.is_none()
    }
}

/// How an attempt is submitted to a node.
#[derive(Clone, Copy, Debug)]
pub(super) enum Request {
    /// Propose this token, without queueing.
    Propose(FencingToken),
    /// Queue if the lock is busy, subject to this queue limit.
    Enqueue(Option<u32>),
}

/// One attempt to acquire a lock, and the resulting hold.
#[derive(Debug)]
pub(super) struct Attempt {
    /// The claim as the nodes see it.
    pub(super) claim: Claim,
    pub(super) number: u64,
    states: Mutex<Vec<NodeState>>,
    settled: Notify,
    /// Whether any node may have a tombstone for this attempt, which prevents resubmitting it.
    tombstone: AtomicBool,
    /// Whether the caller has released the claim, after which no node may be sent this attempt.
    withdrawn: AtomicBool,
    leftover: OnceLock<Leftover>,
}

impl Attempt {
    pub(super) fn new(claim: &Claim, number: u64, nodes: usize) -> Arc<Self> {
        let mut claim = claim.clone().with_queue(false);
        claim.id = attempt_id(claim.id, number);
        claim.ballot = None;
        let states = Mutex::new(vec![NodeState::default(); nodes]);
        Arc::new(Self {
            claim,
            number,
            states,
            settled: Notify::new(),
            tombstone: AtomicBool::new(false),
            withdrawn: AtomicBool::new(false),
            leftover: OnceLock::new(),
        })
    }

    fn states(&self) -> MutexGuard<'_, Vec<NodeState>> {
        locked(&self.states)
    }

    /// The nodes that may have a grant or queue entry for this attempt, now or once a request arrives.
    pub(super) fn involved(&self) -> Vec<usize> {
        self.nodes_where(|state| !state.is_clear())
    }

    /// The number of nodes that reported another holder. Excludes `involved`, whose release replies count
    /// instead.
    pub(super) fn busy_count(&self, involved: &[usize]) -> usize {
        self.nodes_where(|state| state.by_other).iter().filter(|index| !involved.contains(index)).count()
    }

    /// Lists the attempt as a leftover for as long as the claim table or a release refers to it.
    pub(super) fn list_in(&self, leftovers: &Leftovers) {
        self.leftover.get_or_init(|| leftovers.add(&self.claim));
    }

    pub(super) fn mark_tombstone(&self) {
        self.tombstone.store(true, Ordering::Release);
    }

    pub(super) fn has_tombstone(&self) -> bool {
        self.tombstone.load(Ordering::Acquire)
    }

    pub(super) fn withdraw(&self) {
        self.withdrawn.store(true, Ordering::Release);
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.withdrawn.load(Ordering::Acquire)
    }

    /// Whether the attempt can be submitted again: no release is pending, and none has left a tombstone.
    pub(super) fn is_resumable(&self) -> bool {
        // In this order, because a release marks its tombstone before it completes.
        self.nodes_where(|state| state.releasing > 0).is_empty() && !self.has_tombstone()
    }

    /// Whether nothing with this attempt's id is on a node or on its way there.
    pub(super) fn is_id_reusable(&self) -> bool {
        self.involved().is_empty() && self.is_resumable()
    }

    /// The complement of [`involved`](Self::involved).
    pub(super) fn lacking(&self) -> Vec<usize> {
        self.nodes_where(NodeState::is_clear)
    }

    /// The nodes with no known grant, queue entry or request in flight.
    pub(super) fn to_top_up(&self) -> Vec<usize> {
        self.nodes_where(|state| {
            state.hold.is_none() && state.in_flight == 0 && state.queue_session.is_none()
        })
    }

    fn nodes_where(&self, is: impl Fn(&NodeState) -> bool) -> Vec<usize> {
        self.states().iter().enumerate().filter(|(_, state)| is(state)).map(|(index, _)| index).collect()
    }

    /// Whether no acquire request is in flight, so that no release has to wait for one.
    pub(super) fn is_settled(&self) -> bool {
        self.nodes_where(|state| state.in_flight > 0).is_empty()
    }

    /// The renewal to send to a node, if it has a grant. Records the requested expiry.
    pub(super) fn renewable(&self, index: usize, held: &Held) -> Option<Held> {
        let mut states = self.states();
        let state = &mut states[index];
        let (token, session) = state.hold?;
        state.kept_until = state.kept_until.max(held.extend.map(|extend| clock::now().plus(extend)));
        Some(Held { id: self.claim.id, token: Some(token), session, ..held.clone() })
    }

    /// The release to send to a node, if it is involved.
    fn releasable(&self, index: usize) -> Option<Held> {
        let state = self.states()[index];
        if state.is_clear() {
            return None;
        }
        let mut held = Held::unanswered(&self.claim);
        held.token = state.hold.map(|(token, _)| token);
        held.session = state.hold.map(|(_, session)| session).or(state.queue_session).unwrap_or(0);
        held.suspect = state.suspect;
        held.waiting = state.queue_session.is_some();
        Some(held)
    }

    /// Records that a node lost the grant with `token` or, for `None`, that the attempt was released there.
    pub(super) fn clear(&self, index: usize, token: Option<FencingToken>) {
        let mut states = self.states();
        let state = &mut states[index];
        if token.is_none() || state.hold.map(|(token, _)| token) == token {
            state.hold = None;
        }
        if token.is_none() {
            (state.suspect, state.queue_session) = (false, None);
        }
    }

    pub(super) fn record_grant(&self, index: usize, grant: &Grant) {
        let mut states = self.states();
        states[index].hold = Some((grant.token, grant.session));
        states[index].queue_session = None;
    }

    /// Waits until no acquire request to the node is in flight.
    async fn wait_until_settled(&self, index: usize) {
        loop {
            let settled = self.settled.notified();
            tokio::pin!(settled);
            settled.as_mut().enable();
            if self.states()[index].in_flight == 0 {
                return;
            }
            settled.await;
        }
    }

    /// Submits the attempt to one node. The request counts as in flight even before the future is polled.
    pub(super) fn submit(
        self: &Arc<Self>,
        node: &Arc<Node>,
        request: Request,
    ) -> impl Future<Output = Result<Acquired>> + Send + 'static + use<> {
        let (in_flight, node) = (InFlight::begin(self, node.index), node.clone());
        let mut claim = self.claim.clone();
        match request {
            Request::Propose(ballot) => claim.ballot = Some(ballot),
            Request::Enqueue(limit) => (claim.queue, claim.queue_limit) = (true, limit),
        }
        async move {
            let reply = node.acquire(&claim).await;
            in_flight.answered(&reply);
            reply
        }
    }

    /// Releases the attempt on one node, once no acquire request to it is in flight. If that fails, or the
    /// node is set aside and `force` is false, the release is retried until `until` or the end of an
    /// extended lease. The release counts as pending even before the future is polled.
    pub(super) fn release(
        self: &Arc<Self>,
        node: &Arc<Node>,
        until: Instant,
        force: bool,
    ) -> impl Future<Output = Result<Released>> + Send + 'static + use<> {
        let (attempt, node) = (self.clone(), node.clone());
        self.states()[node.index].releasing += 1;
        async move {
            let reply = attempt.send_release(&node, until, force).await;
            attempt.states()[node.index].releasing -= 1;
            reply
        }
    }

    async fn send_release(&self, node: &Arc<Node>, until: Instant, force: bool) -> Result<Released> {
        self.wait_until_settled(node.index).await;
        let Some(mut held) = self.releasable(node.index) else {
            let by_other = self.states()[node.index].by_other;
            return Ok(if by_other { Released::HeldByOther } else { Released::NotHeld });
        };
        let reply = if force || node.is_in_service() {
            node.release(&held).await
        } else {
            Err(Error::new(ErrorKind::Unavailable, "set aside"))
        };
        if held.suspect || reply.is_err() {
            self.mark_tombstone();
        }
        if reply.is_err() {
            held.suspect = true;
            let kept_until = self.states()[node.index].kept_until;
            node.defer_release(held, kept_until.map_or(until, |end| until.max(end.plus(EXPIRY_MARGIN))));
        }
        self.clear(node.index, None);
        reply
    }
}

/// An acquire request in flight. Dropping it without a reply marks the node's state as suspect.
struct InFlight {
    attempt: Arc<Attempt>,
    index: usize,
    /// The sequence number among requests to this node.
    number: u32,
    is_answered: bool,
}

impl InFlight {
    fn begin(attempt: &Arc<Attempt>, index: usize) -> Self {
        let mut states = attempt.states();
        let state = &mut states[index];
        state.in_flight += 1;
        state.sent += 1;
        Self { attempt: attempt.clone(), index, number: state.sent, is_answered: false }
    }

    fn answered(mut self, reply: &Result<Acquired>) {
        self.is_answered = true;
        let mut states = self.attempt.states();
        let state = &mut states[self.index];
        let is_last = state.sent == self.number;
        match reply {
            Ok(Acquired::Granted(grant)) => {
                // The reply to a later request may already have raised the token.
                if state.hold.is_none_or(|(token, _)| token <= grant.token) {
                    state.hold = Some((grant.token, grant.session));
                }
                (state.queue_session, state.by_other) = (None, false);
            }
            Ok(Acquired::Busy(_)) if is_last => (state.hold, state.by_other) = (None, true),
            Ok(Acquired::Queued(ticket)) => {
                if is_last {
                    (state.hold, state.by_other) = (None, true);
                }
                state.queue_session = Some(ticket.session);
                state.suspect |= ticket.ahead().is_none();
            }
            Err(error) if error.kind() == ErrorKind::Unknown => state.suspect = true,
            Ok(Acquired::Busy(_)) | Err(_) => {}
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut states = self.attempt.states();
        let state = &mut states[self.index];
        state.in_flight -= 1;
        state.suspect |= !self.is_answered;
        drop(states);
        self.attempt.settled.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Holder, Name};

    #[test]
    fn late_reply_does_not_lower_the_token() {
        let name = Name::new("a").unwrap();
        let attempt = Attempt::new(&Claim::new(name, clock::claim_id(), Duration::from_secs(1)), 0, 3);
        let (first, second) = (InFlight::begin(&attempt, 1), InFlight::begin(&attempt, 1));
        let granted = |token| {
            let (token, ttl) = (FencingToken::new(token), Duration::from_secs(1));
            Ok(Acquired::Granted(Grant { token, ttl, session: 7 }))
        };
        second.answered(&granted(9));
        first.answered(&granted(5));
        let held = attempt.renewable(1, &Held::unanswered(&attempt.claim)).unwrap();
        assert_eq!(held.token, Some(FencingToken::new(9)));
    }

    #[test]
    fn node_is_not_counted_twice_in_a_release() {
        let name = Name::new("a").unwrap();
        let attempt = Attempt::new(&Claim::new(name, clock::claim_id(), Duration::from_secs(1)), 0, 3);
        let in_flight = InFlight::begin(&attempt, 1);
        let involved = attempt.involved();
        assert_eq!(involved, [1]);
        // The reply arrives after the release has started.
        in_flight.answered(&Ok(Acquired::Busy(Holder::default())));
        assert_eq!((attempt.busy_count(&involved), attempt.busy_count(&[])), (0, 1));
    }
}
