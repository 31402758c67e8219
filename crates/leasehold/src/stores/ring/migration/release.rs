//! Releases a migrating lock on both of its nodes.

use super::{Migrations, Pair, RETENTION, Side, as_known_at};
use crate::clock;
use crate::store::Store;
use crate::types::{Held, Released, Result};

impl Migrations {
    /// Releases both nodes, the new one first, so that the waiter that is handed the old node finds the new
    /// one free.
    pub(crate) async fn release(&self, pair: Pair<'_>, held: &Held) -> Result<Released> {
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

    /// Releases whatever one node may have of a tracked claim, if anything.
    pub(super) async fn release_at(
        &self,
        pair: Pair<'_>,
        side: Side,
        asked: &Held,
    ) -> Option<Result<Released>> {
        let id = asked.id;
        let held = self.with(id, |entry| {
            let (claim, state) = (entry.claim.clone(), &mut entry.leg(side).state);
            let mut held = state.to_release(&claim)?;
            // If the lock is released by handle, other processes may have sent requests too.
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
}

/// Combines two releases. The lock counts as released only if the claim held both nodes.
fn merge_releases(one: Released, other: Released) -> Released {
    match (one, other) {
        (Released::HeldByOther, _) | (_, Released::HeldByOther) => Released::HeldByOther,
        (Released::NotHeld, _) | (_, Released::NotHeld) => Released::NotHeld,
        _ => Released::Released,
    }
}

async fn release_untracked(node: &dyn Store, held: &Held) -> Result<Released> {
    // An untracked claim may have unanswered requests on either node.
    node.release(&Held { suspect: true, ..as_known_at(node, held).await? }).await
}
