//! A lock whose place changes is taken from its holder at both places, in the order in which they are handed out.
//!
//! Where the revoked claim has nothing and nobody else has, the revoker's claim is presented: so it keeps out those who know that place
//! only, as a holder would. That comes last: if the lock changed hands where the claim had it, nothing was revoked and nothing is
//! taken, and what the revoker's claim has was revoked somewhere.

use std::time::Duration;

use futures_util::future::join;

use super::moving::Pair;
use crate::clock;
use crate::store::Store;
use crate::types::{
    Acquired, Claim, Error, ErrorKind, FencingToken, Held, LockView, Page, Query, Result, Revoked,
};

/// How one place looks to the revoker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seen {
    /// The claim to be revoked has it, with this token.
    Theirs(Option<FencingToken>),
    /// The revoker's claim has it already, for so long: its answer was lost.
    Mine(Duration),
    Other,
    Free,
}

impl Seen {
    fn of(view: Option<&LockView>, held: &Held, by: &Claim) -> Self {
        match view.and_then(|view| view.holder.as_ref()) {
            None => Self::Free,
            Some(holder) if holder.id == Some(by.id) => Self::Mine(holder.remaining.unwrap_or(by.ttl)),
            Some(holder) if holder.id == Some(held.id) => Self::Theirs(holder.token),
            Some(_) => Self::Other,
        }
    }
}

/// Revokes at both places what `held` has there. Three round trips, each to both places or to one after the other.
pub(super) async fn revoke(pair: Pair<'_>, held: &Held, by: &Claim) -> Result<Revoked> {
    let query = Query::One(held.name.clone());
    let (old, new) = join(pair.old.inspect(&query), pair.new.inspect(&query)).await;
    let (old, new): (Page<LockView>, Page<LockView>) = (old?, new?);
    let views = [old.items.first(), new.items.first()];
    let seen = views.map(|view| Seen::of(view, held, by));
    if let Some(answer) = refusal(seen, held.token) {
        return Ok(answer);
    }
    // Beyond the last token of each place, so that both take it and the revoker's claim has one token as any other.
    let last = views.iter().filter_map(|view| Some(view.as_ref()?.last_token?.get())).max().unwrap_or(0);
    let wall = u64::try_from(clock::wall().as_micros()).unwrap_or(0);
    let by = by.clone().with_queue(false).with_ballot(FencingToken::new((last + 1).max(wall)));
    let mut places = [(pair.old, seen[0]), (pair.new, seen[1])];
    places.sort_by_key(|(_, seen)| *seen == Seen::Free);
    let mut left: Option<Duration> = None;
    for (place, seen) in places {
        match (at(place, seen, held, &by).await, left) {
            (Ok(Some(Revoked::Revoked(here))), _) => left = Some(left.map_or(here, |least| least.min(here))),
            // It changed hands there since it was looked at: that is no lock any more which the claim could have.
            (Ok(Some(answer)), None) => return Ok(answer),
            // Nothing of it there; whoever has it there was not touched.
            (Ok(_), _) => {}
            (Err(error), None) => return Err(error),
            (Err(error), Some(_)) => {
                let what = "it was taken at one of its two places, and perhaps not at the other";
                return Err(Error::new(ErrorKind::Unknown, what).for_name(&held.name).caused_by(error));
            }
        }
    }
    Ok(left.map_or(Revoked::NotHeld, Revoked::Revoked))
}

/// What is answered without touching anything.
fn refusal(seen: [Seen; 2], expected: Option<FencingToken>) -> Option<Revoked> {
    if seen.iter().any(|seen| matches!(seen, Seen::Mine(_))) {
        return None;
    }
    let token = |seen: &Seen| if let Seen::Theirs(token) = seen { Some(*token) } else { None };
    match seen.iter().filter_map(token).max() {
        // People are told the larger one, where the two do not agree.
        Some(token) if expected.is_some() && token != expected => Some(Revoked::HeldByOther),
        Some(_) => None,
        None if seen.contains(&Seen::Other) => Some(Revoked::HeldByOther),
        None => Some(Revoked::NotHeld),
    }
}

/// Takes one place; `None` if somebody else has it there.
async fn at(place: &dyn Store, seen: Seen, held: &Held, by: &Claim) -> Result<Option<Revoked>> {
    match seen {
        Seen::Theirs(token) => {
            // Exactly what was seen: a hold that the claim was granted since is another.
            let there = Held { token, session: 0, ..held.clone() };
            place.revoke(&there, by).await.map(Some)
        }
        Seen::Mine(left) => Ok(Some(Revoked::Revoked(left))),
        Seen::Free => match place.acquire(by).await? {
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

    /// A place where the lock changes hands right after it was looked at.
    #[derive(Debug)]
    struct Moves {
        memory: MemoryStore,
        hands: Mutex<Option<(Held, Claim)>>,
    }

    #[async_trait]
    impl Store for Moves {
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
    fn what_changed_hands_where_it_stood_is_not_revoked_by_a_claim_on_the_free_place() {
        for is_old in [false, true] {
            let (memory, empty) = (MemoryStore::new(), MemoryStore::new());
            let (theirs, next, by) = (claim(), claim(), claim());
            let held = Held::new(&theirs, &hold(&memory, &theirs));
            let moves = Moves { memory, hands: Mutex::new(Some((held.clone(), next.clone()))) };
            let pair =
                if is_old { Pair { old: &moves, new: &empty } } else { Pair { old: &empty, new: &moves } };
            assert_eq!(block_on(revoke(pair, &held, &by)).unwrap(), Revoked::HeldByOther);
            assert_eq!((holder(&moves), holder(&empty)), (Some(next.id), None), "nothing was touched");
        }
    }

    #[test]
    fn a_free_place_is_taken_with_the_other() {
        for is_old in [false, true] {
            let (there, empty) = (MemoryStore::new(), MemoryStore::new());
            let (theirs, by) = (claim(), claim());
            let held = Held::new(&theirs, &hold(&there, &theirs));
            let pair =
                if is_old { Pair { old: &there, new: &empty } } else { Pair { old: &empty, new: &there } };
            assert!(matches!(block_on(revoke(pair, &held, &by)).unwrap(), Revoked::Revoked(_)));
            assert_eq!((holder(&there), holder(&empty)), (Some(by.id), Some(by.id)));
        }
    }

    #[test]
    fn only_the_grant_that_was_meant_is_touched() {
        let token = |number| Some(FencingToken::new(number));
        let theirs = |number| Seen::Theirs(token(number));
        let (mine, other, free) = (Seen::Mine(Duration::ZERO), Seen::Other, Seen::Free);
        for (seen, expected, answer) in [
            ([theirs(7), theirs(7)], token(7), None),
            ([theirs(7), theirs(7)], None, None),
            ([theirs(7), theirs(7)], token(6), Some(Revoked::HeldByOther)),
            // Not agreed yet: people see the larger one.
            ([theirs(7), theirs(8)], token(8), None),
            ([theirs(7), theirs(8)], token(7), Some(Revoked::HeldByOther)),
            ([theirs(7), free], token(7), None),
            ([theirs(7), other], token(7), None),
            // An answer that was lost half way.
            ([mine, theirs(7)], token(7), None),
            ([mine, free], token(7), None),
            ([free, free], token(7), Some(Revoked::NotHeld)),
            ([free, other], token(7), Some(Revoked::HeldByOther)),
            ([other, other], token(7), Some(Revoked::HeldByOther)),
        ] {
            assert_eq!(refusal(seen, expected), answer, "{seen:?}, {expected:?}");
        }
    }
}
