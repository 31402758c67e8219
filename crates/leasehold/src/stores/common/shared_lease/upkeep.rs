//! Renews leases, and releases the claims that the server cannot expire.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::lease::{Lease, LeaseKind};
use crate::clock::collections::HashMap;
use crate::clock::task::spawn_boxed;
use crate::clock::{self, Instant};
use crate::store::ledger::Ledger;
use crate::types::{Binding, ClaimId, FencingToken, Held, Mode, Name, Released, Result};

/// For each renewed lease, whether it still existed.
pub(crate) type Renewals<K> = HashMap<<K as LeaseKind>::Id, Result<bool>>;

/// Renews the leases concurrently, and each once however often it is listed.
pub(crate) async fn renew_each<K: LeaseKind, F: Future<Output = Result<bool>>>(
    leases: Vec<Arc<Lease<K>>>,
    renew: impl Fn(Arc<Lease<K>>) -> F,
) -> Renewals<K> {
    let leases: HashMap<_, _> = leases.into_iter().map(|lease| (lease.id.clone(), lease)).collect();
    let (ids, renewals): (Vec<_>, Vec<_>) = leases.into_iter().map(|(id, lease)| (id, renew(lease))).unzip();
    let replies = join_all(renewals).await;
    ids.into_iter().zip(replies).collect()
}

/// Builds the `held` argument for [`reap`]. The ledger adds whether a request may still arrive.
pub(crate) fn overdue_claim(name: &Name, id: ClaimId, mode: Mode, token: Option<FencingToken>) -> Held {
    let (name, binding) = (name.clone(), Binding::Process);
    Held {
        tenure: None,
        beyond_grace: false,
        is_unattended: false,
        is_relied_on: false,
        is_in_cohort: false,
        is_handle: false,
        is_renewed: false,
        mode,
        name,
        id,
        token,
        extend: None,
        binding,
        session: 0,
        suspect: false,
        waiting: false,
    }
}

/// Releases a claim whose life is over. The claim's owner may still use its ID, so the ID is retired and the
/// owner must take a new one. After a failure the claim is still overdue, and the next round tries again.
pub(crate) async fn reap<F: Future<Output = Result<Released>>>(
    ledger: &Ledger,
    held: &Held,
    release: impl FnOnce(Held) -> F,
) {
    ledger.retire(held.id);
    let call = ledger.release(held);
    let reply = release(call.held.clone()).await;
    if let Err(error) = call.answered(reply) {
        tracing::debug!(lock = %held.name, claim = %held.id, %error, "could not reap a claim");
    }
}

/// Runs `round` in the background until the store is dropped. Each round returns the time at which there is
/// work again. The next round starts `pause` after that time, or `pause` after `wake` is notified.
pub(crate) fn repeat<S: Send + Sync + 'static, F: Future<Output = Instant> + Send + 'static>(
    store: &Arc<S>,
    runtime: &Handle,
    wake: Arc<Notify>,
    pause: Duration,
    round: fn(Arc<S>) -> F,
) {
    let weak = Arc::downgrade(store);
    spawn_boxed(runtime, async move {
        while let Some(store) = weak.upgrade() {
            let next = round(store).await;
            let _ = clock::timeout_at(next, wake.notified()).await;
            clock::sleep(pause).await;
        }
    });
}
