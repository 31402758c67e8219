//! Stores the copy of a note that a changing ring moves to or from this quorum.

use std::sync::Arc;

use crate::clock;
use crate::stores::quorum::client::race::Call;
use crate::stores::quorum::state::Quorum;
use crate::stores::quorum::state::tally::{Tally, Vote, most_common, nth_largest};
use crate::types::{Acquired, Claim, Error, Grant, Result};

impl Quorum {
    /// Sends the copy to all nodes under the note's own id, however often it is repeated. With a new attempt:
    /// 1. a note is erased on this quorum, and its tombstones refuse a reader's copy;
    /// 2. the reader tries again, with an id that no tombstone covers;
    /// 3. the ring's other node erases the note too, and the next reader copies it back there.
    ///
    /// A copy that fails is not released. Its id is also that of other readers' copies, and of the one that completes it.
    pub(crate) async fn copy_note(self: &Arc<Self>, claim: &Claim) -> Result<Acquired> {
        let call = |index: usize| {
            let claim = claim.clone();
            Call::with(&self.nodes[index], |node| async move { node.acquire(&claim).await })
        };
        let unanswered = self.nodes.iter().map(|node| {
            if node.is_in_service() { Vote::TimedOut } else { Vote::SetAside(node.reason().brief()) }
        });
        let mut tally = Tally::new(unanswered.collect());
        let sent = clock::now();
        let mut is_erased = false;
        for (index, reply) in self.gather(self.targets().into_iter().map(call).collect(), sent).await {
            is_erased |= reply.as_ref().is_err_and(Error::needs_new_claim);
            tally.record(index, reply, sent);
        }
        // As after a replacement, the nodes need not agree on a note's token.
        let grants = tally.votes.iter().filter_map(|vote| match vote {
            Vote::Granted(token, until) => Some((*token, until.since(sent))),
            _ => None,
        });
        let (tokens, leases): (Vec<_>, Vec<_>) = grants.unzip();
        match (most_common(tokens.into_iter()), nth_largest(&leases, self.majority - 1)) {
            (Some(token), Some(ttl)) => Ok(Acquired::Granted(Grant { token, ttl, session: 0 })),
            _ if is_erased => Err(Error::withdrawn_claim()),
            _ => tally.verdict(&self.locations(), false),
        }
    }
}
