//! Sends a claim's request in the order of this process's calls. See `docs/adr/0025-program-order.md`.

use std::time::Duration;

use crate::clock::task::spawn_on;
use crate::clock::{Instant, Now};
use crate::keeper::Keeper;
use crate::keeper::lanes::{Place, Rivals};
use crate::keeper::releases::EarlierReleases;
use crate::types::{Acquired, Claim, Error, Result};

/// How long a claim waits for its turn, at most. The caller ahead may not be polled, or the store may be silent.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The releases of the same lock that preceded a call.
pub(super) enum Earlier<'a> {
    None,
    /// They are not known to have finished.
    Pending(EarlierReleases<'a>),
    /// The claim has waited for them.
    Awaited,
}

/// What this process had under way for the lock when a call began.
pub(super) struct ProgramOrder<'a> {
    /// The claim's place among the others, until it is first sent.
    place: Option<Place>,
    /// Set if it had to wait there.
    rivals: Option<Rivals>,
    pub(super) earlier: Earlier<'a>,
}

impl<'a> ProgramOrder<'a> {
    pub(super) fn enter(keeper: &'a Keeper, claim: &Claim) -> Self {
        let place = claim.queue.then(|| keeper.lanes().enter(&claim.name, claim.mode));
        let earlier = keeper.releases().of(&claim.name).map_or(Earlier::None, Earlier::Pending);
        Self { place, rivals: None, earlier }
    }

    /// Sends the claim once, in its turn. Also returns when that was.
    pub(super) async fn send(
        &mut self,
        keeper: &Keeper,
        claim: &Claim,
        deadline: Instant,
    ) -> (Result<Acquired>, Now) {
        let (store, clock) = (keeper.store(), keeper.clock());
        let mut place = self.place.take();
        let called = clock.read();
        // A store without a queue keeps no order anyway. A lazy one does not know yet.
        let may_be_fifo = || !store.is_connected() || store.guarantees().fifo;
        let rivals = place.as_mut().and_then(|place| place.rivals.take_if(|_| may_be_fifo()));
        let must_wait = rivals.is_some();
        if must_wait {
            self.rivals = rivals;
        } else if !store.needs_prompt_polls(&claim.name) {
            let reply = store.acquire(claim).await;
            if let Some(place) = place {
                place.leave(reply.is_ok());
            }
            return (reply, called);
        }
        let limit = called.boot.plus(MAX_WAIT.min(deadline.since(called.boot) / 2));
        let (store, clock, claim) = (store.clone(), clock.clone(), claim.clone());
        // The keeper sends it. Otherwise:
        // 1. the caller polls this claim once, and then works on something else;
        // 2. the claim's turn comes, but nobody sends it;
        // 3. the claims behind it wait, although the lock may be free.
        let sending = spawn_on(keeper.runtime(), async move {
            if let Some(place) = place.as_mut().filter(|_| must_wait) {
                place.turn(&clock, limit).await;
            }
            let sent = clock.read();
            let reply = store.acquire(&claim).await;
            if let Some(place) = place {
                place.leave(reply.is_ok());
            }
            (reply, sent)
        });
        sending.await.unwrap_or_else(|_| (Err(Error::unknown("the store did not reply")), called))
    }

    /// Whether the store has answered what the claim had to wait for. It then works, and the lock was in use.
    pub(super) fn was_held_up(&self) -> bool {
        matches!(self.earlier, Earlier::Awaited) || self.rivals.as_ref().is_some_and(Rivals::were_answered)
    }
}
