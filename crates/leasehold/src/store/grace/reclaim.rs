//! Restores the holds that a server has forgotten.

use std::time::Duration;

use async_trait::async_trait;

use crate::clock::host::{self, Branch};
use crate::clock::task::join_all;
use crate::store::ledger::Ledger;
use crate::types::{
    Acquired, Claim, Error, FencingToken, Grant, Held, Holder, LockView, Page, Query, Released, Renewal,
    Result, Stage, Tenure,
};

/// A request to restore a hold for the claim's TTL. With a TTL of zero it only asks whether the grace covers the
/// hold, whatever tombstone it has.
#[derive(Debug)]
pub(crate) struct Reclaim {
    pub(crate) claim: Claim,
    pub(crate) token: FencingToken,
}

impl Reclaim {
    fn of(held: &Held, tenure: &Tenure, ttl: Duration) -> Option<Self> {
        let claim = Claim::new(held.name.clone(), held.id, ttl)
            .with_mode(held.mode)
            .with_tokens(tenure.tokens)
            .with_record(tenure.record.clone());
        Some(Self { claim, token: held.token? })
    }
}

/// A store with a grace period.
#[async_trait]
pub(crate) trait Reclaimer: Sync {
    fn ledger(&self) -> &Ledger;

    /// Returns the rest of the grace period, or zero if none is running. The call does no I/O if the `grace`
    /// option is off. It starts a grace period that is due, unless the client only inspects the store.
    async fn grace_left(&self) -> Result<Duration>;

    /// Sends the reclaim. Returns the rest of the grace period, or `None` if none is running or the server
    /// refuses this hold.
    async fn send(&self, reclaim: &Reclaim) -> Result<Option<Duration>>;
}

/// Reclaims each guard's lock that its renewal did not find, and corrects that result.
pub(crate) async fn after_renewals(store: &dyn Reclaimer, held: &[Held], results: &mut [Result<Renewal>]) {
    let mut reclaims = Vec::new();
    for (held, result) in held.iter().zip(results) {
        if let (Ok(Renewal::Lost), Some(tenure)) = (&*result, held.tenure_in(Stage::Held)) {
            reclaims.push(async move { *result = reclaim(store, held, tenure).await });
        }
    }
    join_all(reclaims).await;
}

async fn reclaim(store: &dyn Reclaimer, held: &Held, tenure: &Tenure) -> Result<Renewal> {
    let Some(reclaim) = Reclaim::of(held, tenure, held.extend.unwrap_or_default()) else {
        return Ok(Renewal::Lost);
    };
    let Some(ttl) = held.extend else {
        // Nothing can confirm this lease, but it ends before the grace does.
        return store.send(&reclaim).await?.map_or(Ok(Renewal::Lost), |left| Err(Error::in_grace(left)));
    };
    // A reclaim can create a hold, so the ledger treats it as an acquire. A release that begins from here on
    // leaves a tombstone, and an earlier release has ended the tenure.
    let Ok(call) = store.ledger().acquire(&reclaim.claim).await else { return Ok(Renewal::Lost) };
    tenure.record_request();
    let reply = if tenure.is(Stage::Held) { store.send(&reclaim).await } else { Ok(None) };
    let reply = reply.map(|grace| match grace {
        Some(_) => Acquired::Granted(Grant { token: reclaim.token, ttl, session: held.session }),
        None => Acquired::Busy(Holder::default()),
    });
    match call.answered(reply) {
        Ok(Acquired::Granted(_)) => {
            host::reached(Branch::Reclaim);
            tenure.record_reclaim();
            Ok(Renewal::Renewed(ttl))
        }
        // Only a temporary error is passed on. A server that rejects the reclaim permanently may not enforce
        // this grace period either, so the lock then counts as lost.
        Err(error) if !error.needs_new_claim() && (error.is_transient() || error.has_passing_cause()) => {
            Err(error)
        }
        _ => Ok(Renewal::Lost),
    }
}

/// Corrects the reply to a release, if the guard finished before it could reclaim its lock. The grace period
/// has protected such a hold, so the reply becomes `Released`.
pub(crate) async fn after_release(store: &dyn Reclaimer, held: &Held, reply: Released) -> Result<Released> {
    let tenure = held.tenure_in(Stage::Finished).filter(|_| reply != Released::Released);
    let Some(question) = tenure.and_then(|tenure| Reclaim::of(held, tenure, Duration::ZERO)) else {
        return Ok(reply);
    };
    match store.send(&question).await {
        Ok(Some(_)) => {
            host::reached(Branch::ReleaseBeforeReclaim);
            Ok(Released::Released)
        }
        Err(error) if error.is_transient() => Err(error),
        _ => Ok(reply),
    }
}

/// Adds the rest of the grace period to the view of a lock that seems free, because a holder may yet reclaim
/// the lock.
pub(crate) async fn after_inspect(
    store: &dyn Reclaimer,
    query: &Query,
    mut page: Page<LockView>,
) -> Result<Page<LockView>> {
    if let (Query::One(name), [view]) = (query, &mut page.items[..])
        && view.holder.is_none()
        && !name.is_note()
    {
        view.grace_left = match store.grace_left().await {
            Err(error) if error.is_transient() => return Err(error),
            // The user may be allowed to read, but not to start a grace.
            left => left.ok().filter(|left| !left.is_zero()),
        };
    }
    Ok(page)
}
