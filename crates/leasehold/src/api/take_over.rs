//! Continues a hold that another process has handed over.
//!
//! The hold is revoked in favour of a new claim, rather than renewed under the old one. The store does that
//! atomically, so a handle that a message queue delivers twice still makes only one holder.

use crate::acquire::lock_ref::LockRef;
use crate::api::guard::Guard;
use crate::api::mutex::Mutex;
use crate::api::options::{LockOptions, Terms};
use crate::clock;
use crate::clock::task::shielded;
use crate::keeper::{Keeper, ReceivedGrant};
use crate::store::grace::GraceWait;
use crate::store::lease::RENEWALS_PER_TTL;
use crate::store::ledger::ClaimState;
use crate::store::{Store, breaking};
use crate::types::{
    Binding, Claim, Error, ErrorKind, Grant, Handle, Held, Renewal, Result, Revoked, Setback,
};

impl Mutex {
    /// Continues a hold that was [handed over](Guard::hand_over), with this mutex's options. No waiter gets the
    /// lock in between, and the handle is void afterwards, for every process. The fencing token grows, except
    /// on etcd, where it stays. During a [grace period](crate::store::Guarantees::grace), it renews the handle and waits.
    ///
    /// A store that [loses data](crate#what-a-lock-cannot-promise) can forget the takeover, and the handle then
    /// works again.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// let handle = locks.mutex("export").lock().await?.hand_over().await?;
    /// let guard = locks.mutex("export").take_over(&handle).await?; // in another process
    /// assert!(locks.mutex("export").take_over(&handle).await.is_err());
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// `Lost` if the handle has been used or its lock has ended. `Invalid` if it is for another name or mode, or
    /// with [`replicas`](Self::replicas). After a store error, either the handle still works or the lock is
    /// released. On a quorum, two calls at once can each get some nodes, and both fail as `Unknown`.
    /// `Unsupported` while the name migrates between the nodes of a changing ring.
    ///
    /// # Cancel safety
    /// If the call is cancelled, either the handle still works or the lock is released.
    ///
    /// # Round trips
    /// A takeover needs four round trips, and more on etcd, Consul and a quorum.
    pub fn take_over(&self, handle: &Handle) -> impl Future<Output = Result<Guard>> + Send + use<> {
        let (mutex, old) = (self.clone(), handle.held());
        async move {
            let LockOptions { ttl, tell_after, .. } = *mutex.options;
            let mut attempt = mutex.keeper.observer().attempt(mutex.name().ok(), ttl, false, tell_after);
            let taken = attempt.within(Box::pin(shielded(mutex.succeed_after_grace(old))).as_mut()).await;
            let gone = "the handle has been used, or its lock has expired or been released";
            let lock = taken
                .and_then(|lock| lock.ok_or_else(|| Error::new(ErrorKind::Lost, gone)))
                .map_err(|error| mutex.with_context(error))
                .inspect_err(|error| attempt.end_failed(error))?;
            attempt.end_granted(lock.token());
            Ok(Guard::new(lock.tracked(&attempt)))
        }
    }

    async fn succeed_after_grace(&self, old: Held) -> Result<Option<LockRef>> {
        let (store, mut grace) = (self.keeper.store(), GraceWait::new(self.clock()));
        loop {
            let refusal = match self.succeed(&old).await {
                Err(error) if matches!(error.setback(), Setback::Grace(_)) => error,
                ended => return ended,
            };
            let (ttl, beyond_grace) =
                (self.options.terms(&old.name, &store.guarantees())?.ttl, self.options.beyond_grace);
            match store.renew(&[Held { extend: Some(ttl), beyond_grace, ..old.clone() }]).await.pop() {
                Some(Ok(Renewal::Lost)) => return Ok(None),
                Some(Err(error)) if error.setback() == Setback::Final => return Err(error),
                _ => {}
            }
            grace = grace.pausing_at_most(ttl / RENEWALS_PER_TTL);
            if !grace.outlasts(&refusal).await {
                return Err(refusal);
            }
        }
    }

    async fn succeed(&self, old: &Held) -> Result<Option<LockRef>> {
        let (store, LockOptions { replicas, beyond_grace, .. }) = (self.keeper.store(), &*self.options);
        if (&old.name, old.mode) != (self.name()?, self.mode) {
            return Err(Error::invalid(format!(
                "the handle is for the lock {} in the mode {:?}",
                old.name, old.mode
            )));
        }
        if replicas.is_some() {
            return Err(Error::invalid("taking a lock over cannot wait for replicas"));
        }
        // Reading the hold also connects a lazy store, whose range of TTLs is unknown until it is connected.
        if breaking::hold_of(&**store, &old.name, old.id).await?.is_none() && is_lost(&**store, old).await? {
            return Ok(None);
        }
        let guarantees = store.guarantees();
        let Terms { ttl, renew, max_hold, uncut_ttl } = self.options.terms(&old.name, &guarantees)?;
        let mut claim = Claim::new(old.name.clone(), clock::claim_id(), ttl)
            .with_mode(old.mode)
            .with_renewals(true)
            .with_binding(Binding::Expiry)
            .with_record(self.record()?);
        claim.beyond_grace = *beyond_grace;
        if guarantees.has_reclaims() {
            claim.add_tenure();
        }
        let armed = Unconfirmed(&self.keeper, &claim);
        let Revoked::Revoked(_) = store.revoke(old, &claim).await.map_err(Error::for_new_claim)? else {
            return Ok(None);
        };
        let sent = self.clock().read();
        let Some(grant) = confirm(&**store, &claim).await.map_err(after_revocation)? else { return Ok(None) };
        let received = ReceivedGrant { grant, sent, state: ClaimState::default() };
        claim.begin_tenure();
        let lock = self.keeper.keep(&claim, &received, renew, max_hold);
        lock.state().lease.uncut_ttl = uncut_ttl;
        std::mem::forget(armed);
        Ok(Some(LockRef::new(self.keeper.clone(), lock, grant.token)))
    }
}

/// Returns whether the hold `old` is lost, by sending a renewal that extends nothing. A lagging replica could
/// answer a read with stale data, but it refuses a renewal.
async fn is_lost(store: &dyn Store, old: &Held) -> Result<bool> {
    let reply = store.renew(std::slice::from_ref(old)).await.pop();
    Ok(reply.ok_or_else(|| Error::unknown("the store did not reply"))?? == Renewal::Lost)
}

/// Reads the token of a revoker's claim, and proves by a renewal that the store holds the lock under it.
async fn confirm(store: &dyn Store, claim: &Claim) -> Result<Option<Grant>> {
    let own = breaking::hold_of(store, &claim.name, claim.id).await?;
    let Some(token) = own.and_then(|holder| holder.token) else { return Ok(None) };
    let grant = Grant { token, ttl: claim.ttl, session: 0 };
    let reply = store.renew(&[Held::new(claim, &grant)]).await.pop();
    Ok(match reply.ok_or_else(|| Error::unknown("the store did not reply"))?? {
        Renewal::Renewed(ttl) => Some(Grant { ttl, ..grant }),
        Renewal::Lost => None,
    })
}

/// Turns a grace period error into `Unknown`, so that the takeover is not retried. The revocation has made
/// the handle void, so a retry after the grace period would only find it lost.
fn after_revocation(error: Error) -> Error {
    if error.grace_left().is_none() {
        return error;
    }
    Error::unknown("the lock was taken over, but the store could not confirm that, so it is released")
}

/// A claim that may hold the lock, and has no guard yet. Dropping it releases the claim.
struct Unconfirmed<'a>(&'a Keeper, &'a Claim);

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        let Self(keeper, claim) = self;
        keeper.post_release(Held::unanswered(claim), keeper.clock().now().plus(claim.ttl), None);
    }
}
