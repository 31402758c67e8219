//! Leases. Claims that their holders renew share a lease, so one keep-alive covers many locks.

use std::ops::Deref;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::raft_term::{LatestTerm, RaftTerm};
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::store::connect::flight::runtime_shut_down;
use crate::stores::common::shared_lease::{self, LeaseKind, LeasePool, Seat};
use crate::stores::etcd::client::connection::{Client, Effect};
use crate::stores::etcd::client::error::CallError;
use crate::stores::etcd::format::messages::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseId, LeaseRevokeResponse, LeaseTtl,
};
use crate::types::{ClaimId, Error, ErrorKind, Name, Result};

const GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";
const REVOKE: &str = "/etcdserverpb.Lease/LeaseRevoke";
const TIME_TO_LIVE: &str = "/etcdserverpb.Lease/LeaseTimeToLive";

/// Tombstones written within this window share a lease.
const TOMBSTONE_WINDOW: Duration = Duration::from_secs(600);
/// A tombstone lasts at least this long, minus [`TOMBSTONE_WINDOW`]: longer than any request is in flight.
const TOMBSTONE_TTL: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(crate) struct Etcd {
    /// The Raft term in which the lease was granted, if that is known.
    granted_in: OnceLock<RaftTerm>,
}

impl Etcd {
    pub(crate) fn was_granted_in(&self, term: RaftTerm) -> bool {
        self.granted_in.get() == Some(&term)
    }
}

impl LeaseKind for Etcd {
    type Id = i64;
    const FRESH_DIVISOR: u32 = 3;
    const DUE_DIVISOR: u32 = 5;
    const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
}

pub(crate) type Lease = shared_lease::Lease<Etcd>;

/// A lease known only by the ID on a key.
pub(crate) fn foreign_lease(id: i64) -> Arc<Lease> {
    Lease::foreign(id, Duration::ZERO, false)
}

/// Returns a lease ID whose upper half comes from the claim's ID. Such an ID shows other processes that the
/// lease is not shared.
fn named_after(claim: ClaimId) -> i64 {
    (i64::from(prefix_of(claim)) << 32) | i64::from(prefix_of(clock::claim_id()))
}

fn is_named_after(lease: i64, claim: ClaimId) -> bool {
    lease >> 32 == i64::from(prefix_of(claim))
}

/// Returns the first 31 bits of a claim's ID. One bit is left out because a lease ID must be positive.
fn prefix_of(claim: ClaimId) -> u32 {
    let [a, b, c, d, ..] = *claim.as_bytes();
    u32::from_be_bytes([a, b, c, d]) >> 1
}

/// A store's leases.
#[derive(Debug)]
pub(crate) struct Leases {
    client: Arc<Client>,
    pub(crate) shared: LeasePool<Etcd>,
    tombstone_lease: Mutex<Option<Arc<Lease>>>,
    pub(crate) raft_term: Arc<LatestTerm>,
}

/// Rounds a TTL up to whole seconds, etcd's unit.
pub(crate) fn seconds(ttl: Duration) -> i64 {
    let whole = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
    i64::try_from(whole).unwrap_or(i64::MAX)
}

pub(crate) fn whole_seconds(ttl: Duration) -> Duration {
    Duration::from_secs(seconds(ttl).unsigned_abs())
}

impl Leases {
    pub(crate) fn new(client: Arc<Client>) -> Self {
        Self {
            client,
            shared: LeasePool::default(),
            tombstone_lease: Mutex::default(),
            raft_term: Arc::default(),
        }
    }

    /// Returns a seat on a dedicated lease, or on a shared one where it reserves `name`.
    ///
    /// # Round trips
    /// The call takes no round trip if a fresh shared lease is available, and one otherwise.
    pub(crate) async fn take(
        &self,
        name: Option<&Name>,
        ttl: Duration,
        is_shared: bool,
        deadline: Instant,
    ) -> Result<Seat<Etcd>> {
        if !is_shared {
            return self.grant(ttl, deadline).await.map(Seat::new);
        }
        let ttl = whole_seconds(ttl);
        let request = |_: &[_]| {
            let (client, raft_term) = (self.client.clone(), self.raft_term.clone());
            let request = LeaseGrantRequest { ttl: seconds(ttl), id: 0 };
            async move { grant(&client, &raft_term, request, true, deadline).await.map(Seat::new) }
        };
        self.shared.join(name, ttl, &self.client.runtime, request).await
    }

    /// Creates a shared lease outside the pool, so that no further claim joins it. Once empty, it is left to expire.
    pub(crate) async fn grant_for_group(&self, ttl: Duration, deadline: Instant) -> Result<Arc<Lease>> {
        grant(&self.client, &self.raft_term, LeaseGrantRequest { ttl: seconds(ttl), id: 0 }, true, deadline)
            .await
    }

    /// Creates a dedicated lease.
    pub(crate) async fn grant(&self, ttl: Duration, deadline: Instant) -> Result<Arc<Lease>> {
        self.grant_dedicated(LeaseGrantRequest { ttl: seconds(ttl), id: 0 }, deadline).await
    }

    /// Creates a dedicated lease that any process may [revoke](Self::revoke_left) once the claim's key has left it.
    pub(crate) async fn grant_for(
        &self,
        claim: ClaimId,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Arc<Lease>> {
        self.grant_dedicated(LeaseGrantRequest { ttl: seconds(ttl), id: named_after(claim) }, deadline).await
    }

    async fn grant_dedicated(&self, request: LeaseGrantRequest, deadline: Instant) -> Result<Arc<Lease>> {
        let (sender, reply) = oneshot::channel();
        let (client, raft_term) = (self.client.clone(), self.raft_term.clone());
        // The request runs in its own task, so that the lease is revoked, not leaked, if the caller is
        // cancelled.
        spawn_boxed(&self.client.runtime, async move {
            let granted = grant(&client, &raft_term, request, false, deadline).await;
            if let Err(Ok(lease)) = sender.send(granted) {
                let _ = revoke(&client, lease.id).await;
            }
        });
        reply.await.map_err(|_| runtime_shut_down())?
    }

    /// Returns the ID of a lease for tombstones.
    pub(crate) async fn tombstone_lease(&self, deadline: Instant) -> Result<i64> {
        let now = clock::now();
        let known = locked(&self.tombstone_lease).clone();
        if let Some(lease) =
            known.filter(|lease| lease.remaining(now).saturating_add(TOMBSTONE_WINDOW) > TOMBSTONE_TTL)
        {
            return Ok(lease.id);
        }
        let lease = self.grant(TOMBSTONE_TTL, deadline).await?;
        let id = lease.id;
        *locked(&self.tombstone_lease) = Some(lease);
        Ok(id)
    }

    /// Forgets the tombstone lease after it has turned out to be revoked, so that the next tombstone gets a
    /// new lease.
    pub(crate) fn forget_tombstone_lease(&self) {
        *locked(&self.tombstone_lease) = None;
    }

    /// Revokes a lease that has no keys left, in the background. If that fails, the lease expires. Foreign
    /// leases are never revoked.
    pub(crate) fn revoke(&self, lease: &Lease) {
        if lease.is_foreign {
            return;
        }
        lease.end();
        self.revoke_id(lease.id);
    }

    /// Revokes a lease in the background, whichever process has created it.
    pub(crate) fn revoke_id(&self, id: i64) {
        let client = self.client.clone();
        spawn_boxed(&self.client.runtime, async move { drop(revoke(&client, id).await) });
    }

    /// Revokes a lease that a claim has left, unless it is shared.
    pub(crate) fn revoke_if_dedicated(&self, lease: &Lease) {
        if !lease.is_shared {
            self.revoke(lease);
        }
    }

    /// Revokes the leases that a claim's key has left for good, if no other claim can use them. The
    /// revocations run in the background, and the returned future only waits for them.
    pub(crate) fn revoke_left(
        &self,
        claim: ClaimId,
        left: &[impl Deref<Target = Lease>],
    ) -> oneshot::Receiver<()> {
        let (done, finished) = oneshot::channel();
        let mut ids = Vec::new();
        for lease in left {
            let is_dedicated =
                if lease.is_foreign { is_named_after(lease.id, claim) } else { !lease.is_shared };
            if is_dedicated && lease.end() {
                ids.push(lease.id);
            }
        }
        if !ids.is_empty() {
            let client = self.client.clone();
            spawn_boxed(&self.client.runtime, async move {
                join_all(ids.into_iter().map(|id| revoke(&client, id))).await;
                drop(done);
            });
        }
        finished
    }

    /// Whether keep-alives can no longer extend the lease, so that its keys must move. A foreign lease is
    /// always retired.
    pub(crate) fn is_retired(&self, lease: &Lease) -> bool {
        !lease.is_open() || !lease.kind.was_granted_in(self.raft_term.get())
    }

    /// Keeps further keys off the retired leases of the pool.
    pub(crate) fn close_retired(&self) {
        self.shared.with_leases(|leases| {
            leases.iter().filter(|lease| self.is_retired(lease)).for_each(|lease| lease.close());
        });
    }

    /// Asks the server for a lease's remaining time, which no holder may rely on. Returns `None` if the call fails.
    pub(crate) async fn time_to_live(&self, id: i64, deadline: Instant) -> Option<Duration> {
        let reply =
            self.client.call::<_, LeaseTtl>(TIME_TO_LIVE, LeaseId { id }, Effect::Reads, deadline).await;
        reply.ok().map(|reply| Duration::from_secs(u64::try_from(reply.ttl).unwrap_or_default()))
    }

    /// Revokes idle shared leases. Returns the remaining ones without keys, which no holder keeps alive.
    pub(crate) fn sweep(&self, now: Instant) -> Vec<Arc<Lease>> {
        self.close_retired();
        let is_wanted = |lease: &Lease| lease.is_open() && lease.is_recently_used(now);
        let is_live = |lease: &Lease| !lease.remaining(now).is_zero();
        let is_idle = |lease: &Lease| !is_live(lease) || (lease.is_empty() && !is_wanted(lease));
        let (idle, warm): (Vec<_>, Vec<_>) = self.shared.with_leases(|leases| {
            let idle = leases.extract_if(.., |lease| is_idle(lease)).collect();
            (idle, leases.iter().filter(|lease| lease.is_empty()).cloned().collect())
        });
        for lease in idle.iter().filter(|lease| lease.is_empty() && is_live(lease)) {
            self.revoke(lease);
        }
        warm
    }
}

async fn grant(
    client: &Arc<Client>,
    raft_term: &LatestTerm,
    request: LeaseGrantRequest,
    is_shared: bool,
    deadline: Instant,
) -> Result<Arc<Lease>> {
    let (sent, before) = (clock::read(), raft_term.get());
    let reply = client.call::<_, LeaseGrantResponse>(GRANT, request, Effect::Writes, deadline).await;
    let granted = reply.map_err(|error| {
        let error = Error::from(error);
        match error.kind() {
            // Even if the lease was granted, it has no keys, so the lock is unaffected.
            ErrorKind::Unknown => Error::unavailable("etcd did not grant a lease in time").caused_by(error),
            _ => error,
        }
    })?;
    let ttl = u64::try_from(granted.ttl).unwrap_or_default();
    if granted.id == 0 || ttl == 0 {
        return Err(Error::rejected(format!("etcd did not grant a lease: {}", granted.error)));
    }
    let lease = Lease::new(granted.id, Duration::from_secs(ttl), is_shared, sent);
    // The reply's term alone is not enough: a member can hear of the grant only after the next election.
    if let Some(term) = raft_term.record(before, granted.header.as_ref()) {
        lease.kind.granted_in.get_or_init(|| term);
    }
    Ok(lease)
}

async fn revoke(client: &Arc<Client>, id: i64) -> Result<(), CallError> {
    let deadline = client.deadline(None);
    client.call::<_, LeaseRevokeResponse>(REVOKE, LeaseId { id }, Effect::Writes, deadline).await.map(drop)
}
