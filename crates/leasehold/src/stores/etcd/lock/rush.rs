//! Keeps a rush on one lock from delaying renewals and other locks.
//!
//! All calls share one connection, and etcd answers a read only once it has applied the writes before it. So the claims
//! and departures of one lock beyond a limit wait in the client.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::clock;
use crate::clock::task::spawn_boxed;
use crate::store::connect::flight::runtime_shut_down;
use crate::stores::common::limiter::LimitedCall;
use crate::stores::etcd::EtcdStore;
use crate::types::{Acquired, Claim, Error, Held, Mode, Name, Released, Result, Withdrawal};

impl EtcdStore {
    pub(crate) async fn acquire_in_turn(&self, claim: &Claim) -> Result<Acquired> {
        let limit = if claim.mode == Mode::Shared { &self.readers } else { &self.arrivals };
        let call = limit.enter(&claim.name);
        if !call.is_over_limit && !self.is_paced(&claim.name, claim.mode) {
            return self.acquire_now(claim).await;
        }
        // If it is cancelled while it waits, the release of an unknown claim would search the queue.
        self.claims.get_or_insert(claim);
        let claim = claim.clone();
        self.defer(
            &call,
            claim.name.clone(),
            claim.mode,
            |store| async move { store.acquire_now(&claim).await },
        )
        .await
    }

    async fn acquire_now(&self, claim: &Claim) -> Result<Acquired> {
        let began = clock::now();
        self.pace.record(began, self.ledger.acquire(claim).await?.answered(self.acquire_claim(claim).await))
    }

    pub(crate) async fn withdraw_in_turn(&self, held: &Held) -> Result<Withdrawal> {
        let call = self.departures.enter(&held.name);
        if !call.is_over_limit && !self.is_paced(&held.name, held.mode) {
            return self.withdraw_claim(held).await;
        }
        let held = held.clone();
        self.defer(
            &call,
            held.name.clone(),
            held.mode,
            |store| async move { store.withdraw_claim(&held).await },
        )
        .await
    }

    /// A holder's release never waits.
    pub(crate) async fn release_in_turn(&self, held: &Held) -> Result<Released> {
        let call = held.token.is_none().then(|| self.departures.enter(&held.name));
        let Some(call) =
            call.as_ref().filter(|call| call.is_over_limit || self.is_paced(&held.name, held.mode))
        else {
            return self.release_claim(held).await;
        };
        let held = held.clone();
        self.defer(call, held.name.clone(), held.mode, |store| async move {
            store.pace.record(clock::now(), store.release_claim(&held).await)
        })
        .await
    }

    /// Whether the server is slow, and this is a semaphore with a long queue, whose requests cost it the most.
    fn is_paced(&self, name: &Name, mode: Mode) -> bool {
        matches!(mode, Mode::Permit { .. })
            && self.pace.is_slowed()
            && self.queues.get(name).and_then(|cache| cache.last()).is_some_and(|queue| queue.is_long())
    }

    /// Runs a call in its turn. It is spawned because a caller that is no longer polled would keep that turn.
    ///
    /// Once begun, it is not cancelled. Under overload each turn comes just before its caller gives up, so the turns would
    /// pass on at once, while the server still has all their requests.
    async fn defer<T, F>(
        &self,
        call: &LimitedCall<'_>,
        name: Name,
        mode: Mode,
        work: impl FnOnce(Arc<Self>) -> F,
    ) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let store = self.this.upgrade().ok_or_else(runtime_shut_down)?;
        let (work, caller) = (work(store.clone()), Arc::new(()));
        let waiting = Arc::downgrade(&caller);
        let turn = call.in_turn(self.client.timeout, async move {
            let is_paced = waiting.strong_count() > 0 && store.is_paced(&name, mode);
            let _turn = if is_paced { store.pace.turn(store.client.deadline(None)).await } else { None };
            if waiting.strong_count() == 0 {
                return Err(Error::unavailable("the call was cancelled"));
            }
            work.await
        });
        let (sender, reply) = oneshot::channel();
        spawn_boxed(&self.client.runtime, async move { drop(sender.send(turn.await)) });
        reply.await.map_err(|_| Error::unknown("the store's runtime has shut down"))?
    }
}
