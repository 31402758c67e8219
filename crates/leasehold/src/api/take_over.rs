//! Continuing a hold that another process has handed over.
//!
//! The hold is revoked in favour of a new claim, rather than renewed under the old one. The store does that
//! atomically, so a handle that a message queue delivers twice still makes only one holder.

use crate::acquire::local_queue::LockRef;
use crate::api::guard::Guard;
use crate::api::mutex::Mutex;
use crate::api::options::LockOptions;
use crate::clock;
use crate::clock::task::shielded;
use crate::keeper::{Keeper, ReceivedGrant};
use crate::store::ledger::ClaimState;
use crate::store::{Store, breaking, check_ttl};
use crate::types::{Binding, Claim, Error, ErrorKind, Grant, Handle, Held, Renewal, Result, Revoked};

impl Mutex {
    /// Continues a hold that was [handed over](Guard::hand_over), with this mutex's options. No waiter gets the
    /// lock in between, and the handle is void afterwards, for every process. The fencing token grows, except
    /// on etcd, where it stays.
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
    /// As after a store error.
    ///
    /// # Round trips
    /// Four; more on etcd, Consul and a quorum.
    pub fn take_over(&self, handle: &Handle) -> impl Future<Output = Result<Guard>> + Send + use<> {
        let (mutex, old) = (self.clone(), handle.held());
        async move {
            let LockOptions { ttl, tell_after, .. } = *mutex.options;
            let mut attempt = mutex.keeper.observer().attempt(mutex.name().ok(), ttl, false, tell_after);
            let taken = attempt.within(Box::pin(shielded(mutex.succeed(old))).as_mut()).await;
            let gone = "the handle has been used, or its lock has expired or been released";
            let lock = taken
                .and_then(|lock| lock.ok_or_else(|| Error::new(ErrorKind::Lost, gone)))
                .map_err(|error| mutex.with_context(error))
                .inspect_err(|error| attempt.end_failed(error))?;
            attempt.end_granted(lock.token());
            Ok(Guard::new(lock.tracked(&attempt)))
        }
    }

    async fn succeed(&self, old: Held) -> Result<Option<LockRef>> {
        let (store, LockOptions { ttl, renew, max_hold, replicas, .. }) =
            (self.keeper.store(), &*self.options);
        if (&old.name, old.mode) != (self.name()?, self.mode) {
            return Err(Error::invalid(format!(
                "the handle is for the lock {} in the mode {:?}",
                old.name, old.mode
            )));
        }
        if replicas.is_some() {
            return Err(Error::invalid("taking a lock over cannot wait for replicas"));
        }
        // This also connects a lazy store, whose range of TTLs is unknown until then.
        if !breaking::holders_of(&**store, &old.name).await?.iter().any(|holder| holder.id == Some(old.id)) {
            return Ok(None);
        }
        check_ttl(&store.guarantees(), *ttl)?;
        let ttl = max_hold.map_or(*ttl, |limit| limit.max(store.guarantees().least_ttl).min(*ttl));
        let mut claim = Claim::new(old.name.clone(), clock::claim_id(), ttl)
            .with_mode(old.mode)
            .with_renewals(true)
            .with_binding(Binding::Expiry)
            .with_record(self.record()?);
        self.keeper.add_tenure(&mut claim);
        let armed = Unconfirmed(&self.keeper, &claim);
        let Revoked::Revoked(_) = store.revoke(&old, &claim).await.map_err(Error::for_new_claim)? else {
            return Ok(None);
        };
        let sent = self.clock().read();
        let Some(grant) = confirm(&**store, &claim).await? else { return Ok(None) };
        let received = ReceivedGrant { grant, sent, state: ClaimState::default() };
        let lock = self.keeper.keep(&claim, &received, *renew, *max_hold);
        std::mem::forget(armed);
        Ok(Some(LockRef::new(self.keeper.clone(), lock, grant.token)))
    }
}

/// Reads the token of a revoker's claim, and proves by a renewal that the store holds the lock under it.
async fn confirm(store: &dyn Store, claim: &Claim) -> Result<Option<Grant>> {
    let holders = breaking::holders_of(store, &claim.name).await?;
    let own = holders.iter().find(|holder| holder.id == Some(claim.id));
    let Some(token) = own.and_then(|holder| holder.token) else { return Ok(None) };
    let grant = Grant { token, ttl: claim.ttl, session: 0 };
    let reply = store.renew(&[Held::new(claim, &grant)]).await.pop();
    Ok(match reply.ok_or_else(|| Error::unknown("the store did not reply"))?? {
        Renewal::Renewed(ttl) => Some(Grant { ttl, ..grant }),
        Renewal::Lost => None,
    })
}

/// A claim that may hold the lock, and has no guard yet. Dropping it releases the claim.
struct Unconfirmed<'a>(&'a Keeper, &'a Claim);

impl Drop for Unconfirmed<'_> {
    fn drop(&mut self) {
        let Self(keeper, claim) = self;
        keeper.post_release(Held::unanswered(claim), keeper.clock().now().plus(claim.ttl), None);
    }
}
