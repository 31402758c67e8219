//! Handing over: makes sure that a majority has the one token that a handle can carry.
//!
//! A node that got the lock late may have issued a token of its own. The acquiring process knows each node's token,
//! but to a handle such a node looks like one that a late request has taken after a rival's hold.

use std::sync::Arc;

use super::renew::confirm_at;
use crate::clock;
use crate::stores::quorum::client::race::Call;
use crate::stores::quorum::state::Quorum;
use crate::stores::quorum::state::attempt::{Attempt, Request};
use crate::stores::quorum::state::tally::{most_common, nth_largest};
use crate::types::{Acquired, Error, FencingToken, Held, Result};

/// A node, and the token that it has confirmed.
type Reply = (usize, Result<FencingToken>);

fn confirmed(replies: &[Reply]) -> impl Iterator<Item = (usize, FencingToken)> {
    replies.iter().filter_map(|(index, reply)| Some((*index, *reply.as_ref().ok()?)))
}

impl Quorum {
    pub(crate) async fn token_for_handle(self: &Arc<Self>, held: &Held) -> Result<Option<FencingToken>> {
        let Some((attempt, token)) = self.claims.held(held.id) else { return Ok(held.token) };
        if !attempt.has_token_other_than(token) {
            attempt.record_hand_over(token);
            return Ok(Some(token));
        }
        // Renew on a majority before raising the token, as before a top-up. A raise would also take a free
        // node, and so hide a loss.
        let confirm = |index: usize| {
            Call::with(&self.nodes[index], |node| confirm_at(node, attempt.clone(), held.clone())).untimed()
        };
        let mut replies = self.until_agreed(self.targets().into_iter().map(confirm).collect()).await;
        replies.retain(|(index, _)| !attempt.has_lapsed(*index));
        if self.agreed(&replies).is_none() && confirmed(&replies).count() >= self.majority {
            replies = self.raise(&attempt, &replies).await;
        }
        if let Some(token) = self.agreed(&replies) {
            attempt.record_hand_over(token);
            return Ok(Some(token));
        }
        if attempt.lacking().len() > self.nodes.len() - self.majority {
            // The renewal that follows reports the loss.
            return Ok(held.token);
        }
        let refusal =
            replies.into_iter().filter_map(|(_, reply)| reply.err()).find(|it| it.grace_left().is_some());
        Err(refusal.unwrap_or_else(|| Error::unknown("too few nodes confirmed one token for the handle")))
    }

    async fn until_agreed(self: &Arc<Self>, calls: Vec<Call<Result<FencingToken>>>) -> Vec<Reply> {
        self.gather_until(calls, clock::now(), |replies| self.agreed(replies).is_some()).await
    }

    fn agreed(&self, replies: &[Reply]) -> Option<FencingToken> {
        let tokens = || confirmed(replies).map(|(_, token)| token);
        most_common(tokens()).filter(|token| tokens().filter(|other| other == token).count() >= self.majority)
    }

    /// Proposes a ballot to the majority that has the lock, above the tokens of those nodes.
    async fn raise(self: &Arc<Self>, attempt: &Arc<Attempt>, holders: &[Reply]) -> Vec<Reply> {
        let tokens: Vec<_> = confirmed(holders).map(|(_, token)| token).collect();
        for token in &tokens {
            self.ballots.observe(*token);
        }
        // `observe` ignores tokens from the far future. The ballot has to exceed such tokens only as far as a
        // majority needs their nodes.
        let needed = nth_largest(&tokens, tokens.len() - self.majority).map_or(0, FencingToken::get);
        let beyond = needed.max(self.ballots.next().get()) + u64::from(attempt.claim.tokens.max(1));
        let ballot = FencingToken::new(beyond.min(FencingToken::MAX));
        self.ballots.observe(ballot);
        let propose = |(index, _): (usize, _)| {
            let reply = attempt.submit(&self.nodes[index], Request::Propose(ballot));
            Call::new(&self.nodes[index], async move {
                match reply.await? {
                    Acquired::Granted(grant) => Ok(grant.token),
                    Acquired::Busy(_) | Acquired::Queued(_) => {
                        Err(Error::unknown("another claim has the node"))
                    }
                }
            })
        };
        let calls = confirmed(holders).map(propose).collect();
        self.until_agreed(calls).await
    }
}
