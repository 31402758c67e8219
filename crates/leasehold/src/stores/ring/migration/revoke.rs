//! Revokes a migrating lock on both of its nodes, the old one first.
//!
//! A free node is taken by the revoker's claim too, to exclude processes that use only that node. The free
//! node is taken last, so that nothing is acquired if the lock changed hands in the meantime. Finding the
//! revoker's claim on either node therefore proves that a revocation took place.

use std::time::Duration;

use futures_util::future::join;

use super::Pair;
use crate::clock;
use crate::store::Store;
use crate::types::{Acquired, Claim, Error, FencingToken, Held, LockView, Page, Query, Result, Revoked};

/// The holder found on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    /// The claim to be revoked, with this token.
    Theirs(Option<FencingToken>),
    /// The revoker's claim with its remaining lease, from an earlier call whose reply was lost.
    Mine(Duration),
    Other,
    /// Other holders, who leave room for the revoker.
    Joinable,
    Free,
}

impl Seen {
    fn of(view: Option<&LockView>, held: &Held, by: &Claim) -> Self {
        let Some(view) = view.filter(|view| view.holder.is_some()) else { return Self::Free };
        let find = |id| view.holders().find(|holder| holder.id == Some(id));
        match (find(by.id), find(held.id)) {
            (Some(mine), _) => Self::Mine(mine.remaining.unwrap_or(by.ttl)),
            (None, Some(theirs)) => Self::Theirs(theirs.token),
            _ if by.mode.can_join(view.holders().map(|holder| holder.mode)) => Self::Joinable,
            _ => Self::Other,
        }
    }
}

/// Revokes a lock in three round trips: one to inspect both nodes, and one to take each.
pub(crate) async fn revoke(pair: Pair<'_>, held: &Held, by: &Claim) -> Result<Revoked> {
    let query = Query::One(held.name.clone());
    let (old, new) = join(pair.old.inspect(&query), pair.new.inspect(&query)).await;
    let (old, new): (Page<LockView>, Page<LockView>) = (old?, new?);
    let views = [old.items.first(), new.items.first()];
    let seen = views.map(|view| Seen::of(view, held, by));
    if let Some(reply) = early_result(seen, held.token) {
        return Ok(reply);
    }
    // Exceed the last token of both nodes, so that both accept the same ballot.
    let last = views.iter().filter_map(|view| Some(view.as_ref()?.last_token?.get())).max().unwrap_or(0);
    let wall = u64::try_from(clock::wall().as_micros()).unwrap_or(0);
    let by = by.clone().with_queue(false).with_ballot(FencingToken::new((last + 1).max(wall)));
    let mut nodes = [(pair.old, seen[0]), (pair.new, seen[1])];
    if matches!(seen[0], Seen::Free | Seen::Joinable) {
        nodes.swap(0, 1);
    }
    let mut left: Option<Duration> = None;
    for (node, seen) in nodes {
        match (revoke_at(node, seen, held, &by).await, left) {
            (Ok(Some(Revoked::Revoked(here))), _) => {
                left = Some(left.map_or(here, |shortest| shortest.min(here)));
            }
            // The lock changed hands after the inspection, so the claim no longer holds it.
            (Ok(Some(reply)), None) => return Ok(reply),
            // Another holder has this node and is left alone.
            (Ok(_), _) => {}
            (Err(error), None) => return Err(error),
            (Err(error), Some(_)) => {
                let message = "the lock was revoked on one of its two nodes, but possibly not on the other";
                return Err(Error::unknown(message).for_name(&held.name).caused_by(error));
            }
        }
    }
    Ok(left.map_or(Revoked::NotHeld, Revoked::Revoked))
}

/// The result if there is nothing to revoke.
fn early_result(seen: [Seen; 2], expected: Option<FencingToken>) -> Option<Revoked> {
    if seen.iter().any(|seen| matches!(seen, Seen::Mine(_))) {
        return None;
    }
    let token = |seen: &Seen| if let Seen::Theirs(token) = seen { Some(*token) } else { None };
    match seen.iter().filter_map(token).max() {
        // If the tokens differ, `inspect` reports the larger one.
        Some(token) if expected.is_some() && token != expected => Some(Revoked::HeldByOther),
        Some(_) => None,
        None if seen != [Seen::Free; 2] => Some(Revoked::HeldByOther),
        None => Some(Revoked::NotHeld),
    }
}

/// Takes one node. Returns `None` if another claim holds it.
async fn revoke_at(node: &dyn Store, seen: Seen, held: &Held, by: &Claim) -> Result<Option<Revoked>> {
    match seen {
        Seen::Theirs(token) => {
            // Revoke exactly the grant that was seen, not a later one.
            let target = Held { token, session: 0, ..held.clone() };
            node.revoke(&target, by).await.map(Some)
        }
        Seen::Mine(left) => Ok(Some(Revoked::Revoked(left))),
        Seen::Free | Seen::Joinable => match node.acquire(by).await? {
            Acquired::Granted(grant) => Ok(Some(Revoked::Revoked(grant.ttl))),
            Acquired::Busy(_) | Acquired::Queued(_) => Ok(None),
        },
        Seen::Other => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::sync::{Arc, Mutex};

    use async_trait::async_trait;
    use pollster::block_on;

    use super::*;
    use crate::store::Woken;
    use crate::stores::memory::MemoryStore;
    use crate::types::{Finding, Grant, Guarantees, Name, Released, Renewal, Ticket};

    const TTL: Duration = Duration::from_secs(60);

    /// A store in which the lock changes hands right after it is inspected.
    #[derive(Debug)]
    struct ChangesHands {
        memory: MemoryStore,
        hands: Mutex<Option<(Held, Claim)>>,
    }

    #[async_trait]
    #[allow(clippy::missing_trait_methods, reason = "only `revoke` uses it")]
    impl Store for ChangesHands {
        async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
            let page = self.memory.inspect(query).await;
            let hands = self.hands.lock().unwrap().take();
            if let Some((held, next)) = hands {
                assert_eq!(self.memory.release(&held).await.unwrap(), Released::Released);
                let _ = hold(&self.memory, &next);
            }
            page
        }
        async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
            self.memory.acquire(claim).await
        }
        async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
            self.memory.wait_for_grant(ticket).await
        }
        async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
            self.memory.renew(held).await
        }
        async fn release(&self, held: &Held) -> Result<Released> {
            self.memory.release(held).await
        }
        async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
            self.memory.revoke(held, by).await
        }
        fn guarantees(&self) -> Guarantees {
            self.memory.guarantees()
        }
        fn location(&self) -> Arc<str> {
            self.memory.location()
        }
        async fn diagnose(&self) -> Vec<Finding> {
            Vec::new()
        }
        fn liveness_file(&self) -> Option<Arc<File>> {
            None
        }
    }

    fn claim() -> Claim {
        Claim::new(Name::new("a").unwrap(), clock::claim_id(), TTL)
    }

    fn hold(store: &dyn Store, claim: &Claim) -> Grant {
        match block_on(store.acquire(claim)).unwrap() {
            Acquired::Granted(grant) => grant,
            other => panic!("{other:?}"),
        }
    }

    fn holder(store: &dyn Store) -> Option<crate::types::ClaimId> {
        let page = block_on(store.inspect(&Query::One(Name::new("a").unwrap()))).unwrap();
        page.items.into_iter().find_map(|view| view.holder?.id)
    }

    #[test]
    fn free_node_is_not_taken_if_the_lock_changed_hands() {
        for is_old in [false, true] {
            let (memory, empty) = (MemoryStore::new(), MemoryStore::new());
            let (theirs, next, by) = (claim(), claim(), claim());
            let held = Held::new(&theirs, &hold(&memory, &theirs));
            let changing = ChangesHands { memory, hands: Mutex::new(Some((held.clone(), next.clone()))) };
            let pair = if is_old {
                Pair { old: &changing, new: &empty }
            } else {
                Pair { old: &empty, new: &changing }
            };
            assert_eq!(block_on(revoke(pair, &held, &by)).unwrap(), Revoked::HeldByOther);
            assert_eq!((holder(&changing), holder(&empty)), (Some(next.id), None), "nothing was touched");
        }
    }

    #[test]
    fn free_node_is_taken_along_with_the_held_one() {
        for is_old in [false, true] {
            let (target, empty) = (MemoryStore::new(), MemoryStore::new());
            let (theirs, by) = (claim(), claim());
            let held = Held::new(&theirs, &hold(&target, &theirs));
            let pair =
                if is_old { Pair { old: &target, new: &empty } } else { Pair { old: &empty, new: &target } };
            assert!(matches!(block_on(revoke(pair, &held, &by)).unwrap(), Revoked::Revoked(_)));
            assert_eq!((holder(&target), holder(&empty)), (Some(by.id), Some(by.id)));
        }
    }

    #[test]
    fn only_the_specified_grant_is_revoked() {
        let token = |number| Some(FencingToken::new(number));
        let theirs = |number| Seen::Theirs(token(number));
        let (mine, other, free) = (Seen::Mine(Duration::ZERO), Seen::Other, Seen::Free);
        for (seen, expected, reply) in [
            ([theirs(7), theirs(7)], token(7), None),
            ([theirs(7), theirs(7)], None, None),
            ([theirs(7), theirs(7)], token(6), Some(Revoked::HeldByOther)),
            // If the tokens differ, the larger one counts.
            ([theirs(7), theirs(8)], token(8), None),
            ([theirs(7), theirs(8)], token(7), Some(Revoked::HeldByOther)),
            ([theirs(7), free], token(7), None),
            ([theirs(7), other], token(7), None),
            // The revoker retries after a lost reply.
            ([mine, theirs(7)], token(7), None),
            ([mine, free], token(7), None),
            ([free, free], token(7), Some(Revoked::NotHeld)),
            ([free, other], token(7), Some(Revoked::HeldByOther)),
            ([other, other], token(7), Some(Revoked::HeldByOther)),
        ] {
            assert_eq!(early_result(seen, expected), reply, "{seen:?}, {expected:?}");
        }
    }
}
