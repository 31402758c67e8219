//! Sends a claim's request in the order of this process's calls. See `docs/adr/0025-program-order.md`.

use std::sync::Weak;
use std::time::Duration;

use crate::acquire::unsent::Unsent;
use crate::clock::task::spawn_on;
use crate::clock::{Clock, Instant, Now};
use crate::keeper::Keeper;
use crate::keeper::lanes::{Place, Rivals};
use crate::keeper::releases::EarlierReleases;
use crate::store::Store;
use crate::types::{Acquired, Claim, Error, Result};

/// How long a claim waits for its turn, at most. The caller ahead may not be polled, or the store may be silent.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The releases of the same lock that preceded a call.
pub(super) enum Earlier {
    /// There were none, or they had finished when the claim was sent.
    None,
    /// They are not known to have finished.
    Pending(EarlierReleases),
    /// The store has refused the claim, which then waited for them.
    Awaited,
}

/// What this process had under way for the lock when a call began.
pub(super) struct ProgramOrder {
    /// The place of a waiting claim among the others, until it is first answered.
    place: Option<Place>,
    /// Set if it had to wait there.
    rivals: Option<Rivals>,
    pub(super) earlier: Earlier,
    /// Set if the latest request could not leave at once.
    unsent: Option<Unsent>,
}

impl ProgramOrder {
    pub(super) fn enter(keeper: &Keeper, claim: &Claim) -> Self {
        let place = claim.queue.then(|| keeper.lanes().enter(&claim.name, claim.mode, claim.queue_limit));
        let earlier = keeper.releases().of(&claim.name).map_or(Earlier::None, Earlier::Pending);
        Self { place, rivals: None, earlier, unsent: None }
    }

    /// Sends the claim once, in its turn. Also returns when that was.
    /// A request that `is_repeated` at once leaves the connecting to the store, since it needs a release anyway.
    pub(super) async fn send(
        &mut self,
        keeper: &Keeper,
        claim: &mut Claim,
        deadline: Instant,
        is_repeated: bool,
    ) -> (Result<Acquired>, Now) {
        let store = keeper.store();
        let called = keeper.clock().read();
        claim.time_left = deadline.since(called.boot);
        let mut place = self.place.take();
        let turn = place.as_ref().and_then(|place| self.turn_to_await(place, &**store, claim, deadline));
        self.unsent = None;
        if turn.is_none() && !store.needs_prompt_polls(&claim.name) {
            if !is_repeated && !store.reachability(&claim.name).is_connected() {
                let unsent = self.unsent.insert(Unsent::default()).clone();
                if let Err(error) = Box::pin(unsent.prepare(&**store, claim)).await {
                    return (Err(error), called);
                }
            }
            let reply = acquire_and_leave(&**store, claim, &mut place).await;
            self.place = place;
            return (reply, called);
        }
        let unsent = (!is_repeated).then(|| self.unsent.insert(Unsent::default()).clone());
        let limit = called.boot.plus(MAX_WAIT.min(deadline.since(called.boot) / 2));
        let (store, clock, claim) = (store.clone(), keeper.clock().clone(), claim.clone());
        // The claim must wait, or the store needs several steps for it. So the keeper sends it. Otherwise:
        // 1. the caller polls this claim once, and then works on something else;
        // 2. the claim's turn comes, but nobody sends it;
        // 3. the claims behind it wait, although the lock may be free.
        let sending = spawn_on(keeper.runtime(), async move {
            let are_released = match turn.zip(place.as_mut()) {
                Some((turn, place)) => turn.wait(place, &clock, limit).await,
                None => false,
            };
            if let Some(unsent) = unsent
                && let Err(error) = unsent.prepare(&*store, &claim).await
            {
                return (Err(error), called, are_released, None);
            }
            let sent = clock.read();
            (acquire_and_leave(&*store, &claim, &mut place).await, sent, are_released, place)
        });
        let Ok((reply, sent, are_released, place)) = sending.await else {
            return (Err(Error::unknown("the store did not reply")), called);
        };
        self.place = place;
        if are_released {
            self.earlier = Earlier::None;
        }
        (reply, sent)
    }

    /// Returns `None` unless the claim's first request must wait for earlier claims. See [`Place::watch`].
    pub(super) fn held_up_request(&mut self) -> Option<Weak<()>> {
        self.place.as_mut()?.watch()
    }

    /// Keeps the latest request from being sent. Returns false if it is too late for that.
    pub(super) fn recall(&mut self) -> bool {
        self.unsent.take().is_some_and(Unsent::recall)
    }

    /// Returns `None` if the first request of a waiting claim can be sent at once.
    fn turn_to_await(
        &mut self,
        place: &Place,
        store: &dyn Store,
        claim: &Claim,
        deadline: Instant,
    ) -> Option<Turn> {
        // Overtaking these releases would be safe, but slow:
        // 1. a task drops its guard, and at once asks for the same lock;
        // 2. that claim arrives before the release, and joins the queue;
        // 3. the release hands the lock over, which costs the store more than twice as much as a free lock.
        let releases = match &self.earlier {
            // A caller with a limit may have time for only one round trip.
            _ if deadline != Instant::FAR => None,
            Earlier::Pending(releases) if releases.can_block(claim.mode) => Some(releases),
            _ => None,
        };
        let stays_behind = |releases: &EarlierReleases| {
            releases.are_sent() && store.keeps_order(&claim.name, claim.record.len())
        };
        // Some stores keep no order among waiters. A lazy store does not know yet whether it does.
        let rivals = place.rivals.as_ref().filter(|_| !store.is_connected() || store.guarantees().fifo);
        if rivals.is_none() && releases.is_none_or(stays_behind) {
            return None;
        }
        self.rivals = rivals.cloned();
        Some(Turn { has_rivals: rivals.is_some(), releases: releases.cloned() })
    }

    /// Whether the store has answered what the claim had to wait for. It then works, and the lock was in use.
    pub(super) fn was_held_up(&self) -> bool {
        matches!(self.earlier, Earlier::Awaited) || self.rivals.as_ref().is_some_and(Rivals::were_answered)
    }
}

/// A claim's wait for the claims ahead of it, and for earlier releases.
struct Turn {
    has_rivals: bool,
    releases: Option<EarlierReleases>,
}

impl Turn {
    /// Waits until `limit` at the latest. Returns whether it has seen the releases finish.
    async fn wait(self, place: &mut Place, clock: &Clock, limit: Instant) -> bool {
        if self.has_rivals {
            place.turn(clock, limit).await;
        }
        let Some(releases) = self.releases else { return false };
        matches!(clock.timeout_at(limit, releases.finished()).await, Some(Ok(())))
    }
}

/// Sends the claim, and lets the next one of its lane go when it has its answer. A [pause](Error::pause) is no answer:
/// all claims would sit it out, and then be sent at once.
async fn acquire_and_leave(store: &dyn Store, claim: &Claim, place: &mut Option<Place>) -> Result<Acquired> {
    let reply = store.acquire(claim).await;
    if let Some(place) = place.take_if(|_| !reply.as_ref().is_err_and(Error::is_pause)) {
        place.leave(&reply);
    }
    reply
}
