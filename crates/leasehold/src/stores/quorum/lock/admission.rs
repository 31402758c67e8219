//! Limits a client's concurrent calls for one name. Without that, in a burst:
//! 1. thousands of rounds are under way at once, so their replies wait in the client;
//! 2. they time out, and set healthy nodes aside;
//! 3. their retries and releases keep the client as busy as before.
//!
//! A claim that waits in a queue does not count, and one that holds or was handed a node is never held up.

use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use crate::clock::{self, task::locked};
use crate::stores::quorum::state::Quorum;
use crate::types::{Acquired, Claim, Error, ErrorKind, Holder, Result};

/// The calls in line fail if none ahead of them is answered for this long.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);

impl Quorum {
    pub(crate) async fn acquire_in_turn(self: &Arc<Self>, claim: &Claim) -> Result<Acquired> {
        let is_queued = self.claims.queued(claim.id).is_some();
        if self.claims.handed_off(claim.id).is_some() || self.claims.held(claim.id).is_some() {
            return self.acquire(claim).await;
        }
        // A waiter may be next, so it does not line up behind the newcomers.
        let call = if is_queued { &self.checks } else { &self.arrivals }.enter(&claim.name);
        let (limiter, entered) = (call.limiter(), clock::now());
        let is_new = call.is_over_limit && !self.claims.contains(claim.id);
        if is_new {
            locked(&self.unsent).insert(claim.id);
        }
        // Otherwise, under overload, each turn would go to a caller that has no time left to use it.
        let turned_away = async {
            clock::sleep(claim.time_left / 2).await;
            while !limiter.has_reply_since(entered) {
                clock::sleep((claim.time_left / 16).max(Duration::from_millis(1))).await;
            }
        };
        let turn = tokio::select! {
            biased;
            permit = limiter.permit(SILENCE_TIMEOUT) => match permit {
                Some(permit) => Continue(Some(permit)),
                None => Break(Err(unanswered())),
            },
            true = self.await_hand_off(claim.id), if is_queued => Continue(None),
            // The call that was answered has got the lock, or found it in use.
            () = turned_away, if is_new => Break(Ok(Acquired::Busy(Holder::default()))),
        };
        locked(&self.unsent).remove(&claim.id);
        let _permit = match turn {
            Continue(permit) => permit,
            Break(reply) => return reply,
        };
        let time_left = claim.time_left.saturating_sub(clock::now().since(entered));
        let reply = self.acquire(&Claim { time_left, ..claim.clone() }).await;
        if reply.as_ref().err().is_none_or(|error| error.kind() == ErrorKind::QueueFull) {
            limiter.record_reply();
        }
        reply
    }
}

fn unanswered() -> Error {
    Error::unavailable("the earlier calls for this lock are getting no answer from a majority of the nodes")
}
