//! Keeps a rush on one lock from delaying renewals and other locks.
//!
//! All calls share one connection, and etcd answers a read only once it has applied the writes before it. So the claims
//! and departures of one lock beyond a limit wait in the client.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::EtcdStore;
use crate::clock::task::spawn_boxed;
use crate::store::flight::runtime_shut_down;
use crate::stores::limiter::LimitedCall;
use crate::types::{Acquired, Claim, Error, Held, Mode, Released, Result, Withdrawal};

impl EtcdStore {
    pub(super) async fn acquire_in_turn(&self, claim: &Claim) -> Result<Acquired> {
        let limit = if claim.mode == Mode::Shared { &self.readers } else { &self.arrivals };
        let call = limit.enter(&claim.name);
        if !call.is_over_limit {
            return self.acquire_now(claim).await;
        }
        // If it is cancelled while it waits, the release of an unknown claim would search the queue.
        self.claims.get_or_insert(claim);
        let claim = claim.clone();
        self.defer(&call, |store| async move { store.acquire_now(&claim).await }).await
    }

    async fn acquire_now(&self, claim: &Claim) -> Result<Acquired> {
        self.ledger.acquire(claim).await?.answered(self.acquire_claim(claim).await)
    }

    pub(super) async fn withdraw_in_turn(&self, held: &Held) -> Result<Withdrawal> {
        let call = self.departures.enter(&held.name);
        if !call.is_over_limit {
            return self.withdraw_claim(held).await;
        }
        let held = held.clone();
        self.defer(&call, |store| async move { store.withdraw_claim(&held).await }).await
    }

    /// A holder's release never waits.
    pub(super) async fn release_in_turn(&self, held: &Held) -> Result<Released> {
        let call = held.token.is_none().then(|| self.departures.enter(&held.name));
        let Some(call) = call.as_ref().filter(|call| call.is_over_limit) else {
            return self.release_claim(held).await;
        };
        let held = held.clone();
        self.defer(call, |store| async move { store.release_claim(&held).await }).await
    }

    /// Runs a call in its turn. It is spawned because a caller that is no longer polled would keep that turn.
    ///
    /// Once begun, it is not cancelled. Under overload each turn comes just before its caller gives up, so the turns would
    /// pass on at once, while the server still has all their requests.
    async fn defer<T, F>(&self, call: &LimitedCall<'_>, work: impl FnOnce(Arc<Self>) -> F) -> Result<T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let store = self.this.upgrade().ok_or_else(runtime_shut_down)?;
        let (work, caller) = (work(store), Arc::new(()));
        let waiting = Arc::downgrade(&caller);
        let turn = call.in_turn(self.client.timeout, async move {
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
