//! The proof of holding a lock.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use crate::acquire::local_queue::Holding;
use crate::clock::task::shielded;
use crate::clock::{Clock, Instant};
use crate::keeper::Keeper;
use crate::keeper::held_lock::{Cell, lock};
use crate::store::breaking::{self, Ask};
use crate::store::check_ttl;
use crate::store::lease::{Loss, Status};
use crate::types::{Binding, ClaimId, FencingToken, Handle, Held, Name, Query, Released, Result};

/// How often a guard looks whether it is asked for its lock, at most.
const LEAST_BETWEEN_LOOKS: Duration = Duration::from_millis(250);

/// A lock held, renewed in the background until it is unlocked or dropped.
///
/// Dropping it releases the lock soon after, without telling how that went; [`unlock`](Self::unlock) waits and tells. A
/// guard may be dropped anywhere, also outside any runtime. Forgetting it (`std::mem::forget`) keeps the lock renewed for
/// as long as the process lives.
///
/// # At the end of the process
/// A guard that is never dropped releases nothing, and neither does a process that ends before its releases were sent: the others then wait
/// until the TTL is over. So it is with a guard in a `static`, with `std::process::exit` and `abort`, with a panic where `panic = "abort"` is set,
/// and with [`Locks`](crate::Locks) in a `static`, whose last handle is never dropped and so waits for nothing. Before the process ends, drop or
/// [unlock](Self::unlock) all guards, and then await [`Locks::close`](crate::Locks::close) on a clone.
///
/// # What it knows
/// A guard is a belief, and this one knows its limits: [`status`](Self::status) and [`remaining`](Self::remaining) go by
/// the clock, counted from before the request was sent, and [`lost`](Self::lost) resolves before the store can give the
/// lock to somebody else. (In a virtual machine that its host pauses, the clocks may stand still too: then the next renewal tells.) While the process itself does not run, nothing in it can notice anything: only a resource that
/// checks [`fencing_token`](Self::fencing_token) is safe from a holder that was paused and wakes too late.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let guard = locks.mutex("bill").lock().await?;
/// assert_eq!(guard.status(), leasehold::Status::Held);
/// guard.unlock().await?;
/// # Ok(()) }
/// ```
#[must_use = "the lock is released when the guard is dropped"]
pub struct Guard {
    holding: Holding,
}

impl Guard {
    pub(crate) fn new(holding: Holding) -> Self {
        Self { holding }
    }

    fn cell(&self) -> &Arc<Cell> {
        self.holding.cell()
    }

    fn keeper(&self) -> &Keeper {
        self.holding.keeper()
    }

    /// The clock that it goes by.
    pub(crate) fn clock(&self) -> &Clock {
        self.keeper().clock()
    }

    /// The name of the lock.
    pub fn name(&self) -> &Name {
        &self.cell().held().name
    }

    /// The identity of this claim, as it stands in the store. Guards to which the lock is passed on within a process
    /// ([`Fairness::LocalFirst`](crate::Fairness)) share one claim.
    pub fn claim_id(&self) -> ClaimId {
        self.cell().held().id
    }

    /// The number to give to the resource with every write; see [`FencingToken`] and [`fence`](crate::fence).
    pub fn fencing_token(&self) -> FencingToken {
        self.holding.token()
    }

    /// How many replicas of the store had acknowledged the lock when it was granted, as far as was heard in time; `None` if
    /// that was not asked for ([`Mutex::replicas`](crate::Mutex::replicas)). No I/O.
    pub fn replicas(&self) -> Option<u32> {
        lock(&self.cell().state).replicas
    }

    /// How sure the holder can be now. Reads the clock; no I/O.
    pub fn status(&self) -> Status {
        self.cell().status()
    }

    /// Time left in which nobody else can be granted the lock, as far as is confirmed. Zero once lost. No I/O.
    pub fn remaining(&self) -> Duration {
        self.cell().remaining()
    }

    /// The moment at which the lock can no longer be trusted, unless it is renewed before. No I/O.
    pub fn valid_until(&self) -> Instant {
        self.cell().valid_until()
    }

    /// Resolves when the lock is lost, before the store can grant it anew; with the reason. It does not borrow the guard,
    /// and it tells nothing any more once the guard was unlocked or dropped: then it resolves when the lease would have
    /// ended.
    ///
    /// # Cancel safety
    /// Safe: it only watches.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> leasehold::Result<()> {
    /// # let locks = leasehold::connect("memory:").await?;
    /// # let guard = locks.mutex("bill").lock().await?;
    /// # async fn work() {}
    /// tokio::select! {
    ///     loss = guard.lost() => eprintln!("stopped: {loss}"),
    ///     () = work() => drop(guard.unlock().await?),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn lost(&self) -> impl Future<Output = Loss> + Send + 'static + use<> {
        shielded(self.cell().clone().lost(self.fencing_token()))
    }

    /// Resolves when somebody asks for the lock ([`Locks::ask`](crate::Locks::ask)): who, and why. Giving it up is up to you. It does
    /// not borrow the guard. Never, once the lock is lost, unlocked or left.
    ///
    /// # Cancel safety
    /// Safe: it only reads; the next call tells it again.
    ///
    /// # Round trips
    /// One at each look: at once, and then each tenth of the TTL (250 ms at least). What a look fails by is looked for again.
    pub fn asked(&self) -> impl Future<Output = Ask> + Send + 'static + use<> {
        let (cell, store, token) = (self.cell().clone(), self.keeper().store().clone(), self.fencing_token());
        shielded(async move {
            while let Some(interval) = cell.interval(token) {
                if let Ok(Some(ask)) = breaking::asked(&*store, cell.held()).await {
                    return ask;
                }
                cell.clock.sleep(interval.max(LEAST_BETWEEN_LOOKS)).await;
            }
            drop((cell, store));
            std::future::pending().await
        })
    }

    /// Resolves at the next change of [`valid_until`](Self::valid_until) or [`status`](Self::status) after this call.
    ///
    /// # Cancel safety
    /// Safe: it only watches.
    pub fn changed(&self) -> impl Future<Output = ()> + Send + 'static + use<> {
        shielded(self.cell().clone().next_change())
    }

    /// Makes the lease last at least `ttl` from now and returns the trustworthy time left. It never shortens a lease and
    /// never passes the maximum hold. Background renewals go on with the TTL of the mutex.
    ///
    /// # Errors
    /// [`ErrorKind::Lost`](crate::ErrorKind::Lost) if the lock is lost, `Invalid` for a TTL the store does not take, else the store's; after
    /// `Unknown` nothing is assumed to be extended.
    ///
    /// # Cancel safety
    /// Safe: dropped, the lease was extended or not, and the guard counts on it only if the store had answered by then. It is done in the
    /// background, so that one who awaits it and is not polled meanwhile holds up no renewal.
    ///
    /// # Round trips
    /// One.
    pub async fn extend(&self, ttl: Duration) -> Result<Duration> {
        self.extending(ttl).await
    }

    /// As [`extend`](Self::extend), without the guard: once that is given back, nothing more is sent.
    pub(crate) fn extending(
        &self,
        ttl: Duration,
    ) -> impl Future<Output = Result<Duration>> + Send + 'static + use<> {
        let store = self.keeper().store();
        let checked = check_ttl(&store.guarantees(), ttl).map_err(|error| error.on_store(&store.location()));
        let held = Held { extend: Some(ttl), ..self.cell().held().clone() };
        let renewal = self.keeper().renew_now(self.cell(), held);
        async move {
            checked?;
            renewal.await
        }
    }

    /// Asks the store how long the lock would last if nothing renewed it. Zero if this claim does not hold it any more.
    ///
    /// # Errors
    /// The store's.
    ///
    /// # Cancel safety
    /// Safe: it only reads.
    ///
    /// # Round trips
    /// One.
    pub async fn ttl(&self) -> Result<Duration> {
        let page = shielded(self.keeper().store().inspect(&Query::One(self.name().clone()))).await?;
        let holder = page.items.into_iter().next().and_then(|view| view.holder);
        let own = self.keeper().store().shown_id(self.cell().held());
        let mine = holder.filter(|holder| holder.id == Some(own));
        Ok(mine.and_then(|holder| holder.remaining).unwrap_or_default())
    }

    /// Gives the lock back and tells how it stood: [`Released::Released`] if it was this claim's until now,
    /// `NotHeld` or `HeldByOther` if it had been lost before. After a known answer nothing is ever sent for this claim.
    ///
    /// A lock that is passed on within the process ([`Fairness::LocalFirst`](crate::Fairness)) is `Released` too, without
    /// asking the store: it was [`Held`](Status::Held) in that moment.
    ///
    /// # Errors
    /// The store's. After `Unknown` or `Unavailable` the keeper goes on releasing in the background until the lease has
    /// ended, and never renews.
    ///
    /// # Cancel safety
    /// Safe: dropped, the release goes on in the background.
    ///
    /// # Round trips
    /// One; none if it is passed on.
    pub async fn unlock(self) -> Result<Released> {
        shielded(self.holding.unlock()).await
    }

    /// Leaves the lock held, renewed once more to its full TTL and then by nobody: it ends by itself, whether or not this
    /// process lives.
    ///
    /// # Errors
    /// As [`extend`](Self::extend); the lock is then released.
    ///
    /// # Cancel safety
    /// Dropped before it is ready, the lock is released.
    ///
    /// # Round trips
    /// One.
    pub async fn leak(mut self) -> Result<FencingToken> {
        self.leave().await?;
        Ok(self.fencing_token())
    }

    /// As [`leak`](Self::leak), with what another process needs to renew and release it: [`Locks::renew`](crate::Locks::renew),
    /// [`Locks::release`](crate::Locks::release).
    ///
    /// # Errors
    /// As [`leak`](Self::leak).
    ///
    /// # Cancel safety
    /// Dropped before it is ready, the lock is released.
    ///
    /// # Round trips
    /// One.
    pub async fn hand_over(mut self) -> Result<Handle> {
        self.leave().await?;
        let held = self.cell().held();
        // The store knows it by the token of its claim: a lock that was passed on within the process has a larger one.
        let (token, claimed) = (self.fencing_token(), held.token.unwrap_or_else(|| self.fencing_token()));
        Ok(Handle::new(held.name.clone(), self.keeper().store().shown_id(held), token)
            .of_claim(claimed)
            .suspect(held.suspect))
    }

    async fn leave(&mut self) -> Result<()> {
        // First, so that no renewal in the background follows, which would bind it to this process again.
        self.keeper().leave(self.cell());
        let held = Held { binding: Binding::Expiry, ..self.cell().held().clone() };
        self.keeper().renew_now(self.cell(), held).await?;
        self.holding.leave();
        Ok(())
    }
}

impl fmt::Debug for Guard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guard")
            .field("name", self.name())
            .field("token", &self.fencing_token())
            .field("status", &self.status())
            .field("remaining", &self.remaining())
            .finish_non_exhaustive()
    }
}
