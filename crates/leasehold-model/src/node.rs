//! The operations of a node. Each is atomic.

use crate::setting::{Mutation, Setting};
use crate::state::{Claim, Hold, Message, Node};

/// Grants the lock if it is free or already held by this claim, and replies with the token and remaining
/// lease. A busy node sends no reply, since a client may give up at any time.
///
/// The ballot becomes the token if it exceeds the fence and is not too far ahead of the node's clock.
/// Otherwise the node picks the token of a new grant, and an existing grant keeps its token.
pub fn acquire<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    node: &mut Node,
    (claim, ballot, age): (Claim, u8, u8),
    time: u8,
    current: bool,
) -> Option<Message> {
    if !setting.lacks(Mutation::NoTombstones)
        && !setting.lacks(Mutation::ClaimIdReused)
        && node.released.contains(&claim)
    {
        return None;
    }
    let larger =
        ballot > node.fence || (setting.lacks(Mutation::EqualBallotAccepted) && ballot == node.fence);
    let accepted = larger && ballot <= time.saturating_add(setting.ahead);
    match &mut node.holder {
        Some(hold) if hold.claim == claim => {
            if accepted && !setting.lacks(Mutation::NoRaise) {
                hold.token = ballot;
                node.fence = ballot;
            }
            let left = if setting.lacks(Mutation::WholeTtlEachTime) { setting.ttl } else { hold.left };
            Some(granted(setting, claim, hold.token, left, age))
        }
        Some(_) => None,
        None => {
            let token = if accepted { ballot } else { time.max(node.fence + 1) };
            node.holder = Some(Hold { claim, token, left: setting.ttl, late: !current });
            node.fence = token;
            Some(granted(setting, claim, token, setting.ttl, age))
        }
    }
}

/// Extends the lease if both claim and token match. Never creates a hold.
pub fn renew<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    node: &mut Node,
    (claim, token, age): (Claim, u8, u8),
) -> Option<Message> {
    if node.holder.is_none() && setting.lacks(Mutation::RenewalCreates) {
        node.holder = Some(Hold { claim, token, left: setting.ttl, late: false });
        node.fence = node.fence.max(token);
    }
    let any_token = setting.lacks(Mutation::RenewalWithoutToken);
    let hold =
        node.holder.as_mut().filter(|hold| hold.claim == claim && (any_token || hold.token == token))?;
    hold.left = setting.ttl;
    Some(granted(setting, claim, hold.token, setting.ttl, age))
}

/// Frees the lock if this claim holds it, and rejects the claim from now on.
///
/// Real stores write a tombstone only if a request may still be in flight. The model always writes one, and
/// drops it once no message for the claim is left.
pub fn release(node: &mut Node, claim: Claim) {
    if node.is_held_by(claim) {
        node.holder = None;
    }
    if let Err(index) = node.released.binary_search(&claim) {
        node.released.insert(index, claim);
    }
}

/// Expires the lease.
pub fn expire<const C: usize, const N: usize>(setting: &Setting<C, N>, node: &mut Node) {
    node.holder = None;
    if setting.lacks(Mutation::NoFence) {
        node.fence = 0;
    }
}

/// Restarts the node without its hold, fence and tombstones.
pub fn restart_empty<const C: usize, const N: usize>(setting: &Setting<C, N>, node: &mut Node) {
    *node = Node { down: setting.restart_delay, ..Node::default() };
}

fn granted<const C: usize, const N: usize>(
    setting: &Setting<C, N>,
    claim: Claim,
    token: u8,
    left: u8,
    age: u8,
) -> Message {
    // This mutation ignores the request's delay here, and the reply's delay in `tick`.
    let age = if setting.lacks(Mutation::CountedFromReply) { 0 } else { age };
    Message::Granted {
        claim,
        token,
        left: left.saturating_sub(setting.drift_allowance()).saturating_sub(age),
    }
}
