//! What one claim learns about its rivals by comparing its rounds. No I/O.

use super::tally::Tally;
use crate::clock::Instant;
use crate::types::{ClaimId, FencingToken};

#[derive(Clone, Debug)]
pub(crate) struct Rivals {
    /// The rival that each node has last reported.
    by_node: Vec<(Option<ClaimId>, Option<FencingToken>)>,
    /// When a node last changed hands, or the claim began to collect the nodes.
    pub(crate) changed_at: Instant,
}

/// What has happened since the round before.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// The nodes that have passed from one rival to another.
    pub(crate) changed_hands: Vec<usize>,
    /// Whether a rival has raised its token, as a leader does in every round.
    pub(crate) rival_insists: bool,
}

impl Rivals {
    pub(crate) fn new(nodes: usize, now: Instant) -> Self {
        Self { by_node: vec![(None, None); nodes], changed_at: now }
    }

    /// Records a round.
    pub(crate) fn observe(&mut self, tally: &Tally, now: Instant) -> Changes {
        let mut changes = Changes::default();
        for (node, holder) in tally.rivals() {
            match std::mem::replace(&mut self.by_node[node], (holder.id, holder.token)) {
                (None, _) => {}
                (id, token) if id == holder.id => changes.rival_insists |= token < holder.token,
                _ => {
                    changes.changed_hands.push(node);
                    self.changed_at = now;
                }
            }
        }
        changes
    }
}
