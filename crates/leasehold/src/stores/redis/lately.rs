//! Remembers recently released claims, so that they can be released again after a failover.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use redis::Value;

use super::RedisStore;
use super::reply::Occupant;
use crate::clock::{self, Instant};
use crate::types::{ClaimId, Held, Name, Result};

/// A claim is remembered this long, or for its TTL if that is longer. A stale lock expires one TTL after its
/// last renewal, but a stale queue may first hand the lock to the claim.
const KEPT_LEAST: Duration = Duration::from_secs(60);
const MOST: usize = 16_384;
/// Locks read per pipeline.
const LOOKS: usize = 100;
/// How long to keep retrying on a new master.
const ASKED: Duration = Duration::from_secs(10);
const AGAIN: Duration = Duration::from_millis(100);

/// The most recently released claims. Resubmitting a claim, as quorum and ring stores do, removes it.
#[derive(Debug, Default)]
pub(super) struct Lately(Mutex<Ended>);

#[derive(Debug, Default)]
struct Ended {
    claims: HashMap<ClaimId, Left>,
    /// By sequence number, oldest first.
    order: BTreeMap<u64, ClaimId>,
    /// The last sequence number used.
    last: u64,
}

#[derive(Debug)]
struct Left {
    name: Name,
    /// The key in `order`.
    number: u64,
    until: Instant,
    /// Whether the release has finished.
    is_over: bool,
}

impl Ended {
    fn remove(&mut self, id: ClaimId) -> Option<Left> {
        let left = self.claims.remove(&id)?;
        self.order.remove(&left.number);
        Some(left)
    }
}

impl Lately {
    fn ended(&self) -> MutexGuard<'_, Ended> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the start of a release. The claim does not count as released until [`end`](Self::end);
    /// otherwise a concurrent clean-up could make this release report `NotHeld`.
    pub(super) fn begin(&self, held: &Held) {
        let now = clock::now();
        let mut ended = self.ended();
        let earlier = ended.remove(held.id);
        let is_over = earlier.as_ref().is_some_and(|earlier| earlier.is_over);
        let until = now.plus(held.extend.unwrap_or_default().max(KEPT_LEAST));
        let until = earlier.map_or(until, |earlier| earlier.until.max(until));
        ended.last += 1;
        let number = ended.last;
        ended.order.insert(number, held.id);
        ended.claims.insert(held.id, Left { name: held.name.clone(), number, until, is_over });
        // Evict the oldest first; the newest is still being released.
        while let Some(eldest) = ended.order.first_key_value().map(|(_, id)| *id)
            && (ended.claims[&eldest].until < now || ended.order.len() > MOST)
        {
            ended.remove(eldest);
        }
    }

    /// Marks a claim as released whatever the reply, which may have come from a former master. Returns false
    /// if the claim was resubmitted since the release began.
    pub(super) fn end(&self, id: ClaimId) -> bool {
        let mut ended = self.ended();
        let left = ended.claims.get_mut(&id);
        left.map(|left| left.is_over = true).is_some()
    }

    /// Forgets a claim that is about to be submitted, and so may legitimately hold the lock again.
    pub(super) fn revive(&self, id: ClaimId) {
        self.ended().remove(id);
    }

    /// Calls `then` if the claim was released. It cannot be resubmitted during the call.
    fn if_over(&self, id: ClaimId, then: impl FnOnce()) {
        let ended = self.ended();
        if ended.claims.get(&id).is_some_and(|left| left.is_over && left.until >= clock::now()) {
            then();
        }
    }

    /// The lock names of all released claims.
    fn names(&self) -> Vec<Name> {
        let ended = self.ended();
        let now = clock::now();
        let over = ended.claims.values().filter(|left| left.is_over && left.until >= now);
        let names: HashSet<_> = over.map(|left| &left.name).collect();
        names.into_iter().cloned().collect()
    }
}

/// Starts the task that checks each new master for recently released claims.
pub(super) fn attend(store: &Arc<RedisStore>) {
    let mut masters = store.connector.masters();
    masters.mark_unchanged();
    let (weak, runtime) = (Arc::downgrade(store), store.connector.runtime());
    runtime.spawn(async move {
        while masters.changed().await.is_ok() {
            let Some(store) = Weak::upgrade(&weak) else { return };
            tokio::spawn(look_over(store));
        }
    });
}

/// Releases every lock that the master still attributes to a released claim.
async fn look_over(store: Arc<RedisStore>) {
    let until = clock::now().plus(ASKED);
    for names in store.lately.names().chunks(LOOKS) {
        while let Err(error) = store.give_back_left_over(names).await {
            tracing::debug!(%error, "could not check the new master for recently released locks");
            if !error.is_transient() || clock::now() >= until {
                break;
            }
            clock::sleep(AGAIN).await;
        }
    }
}

impl RedisStore {
    async fn give_back_left_over(&self, names: &[Name]) -> Result<()> {
        let deadline = self.deadline(None);
        let link = self.connector.link(deadline).await?;
        let mut looks = redis::Pipeline::with_capacity(names.len());
        for name in names {
            looks.cmd("GET").arg(self.keyspace.keys(name)?.lock());
        }
        let answers = self.connector.send_all(&link, &looks, deadline).await?;
        for (name, answer) in names.iter().zip(answers) {
            let Value::BulkString(value) = answer else { continue };
            if let Occupant::Claim { id, .. } = Occupant::read(&value) {
                self.give_back_if_over(name, id);
            }
        }
        Ok(())
    }

    /// Schedules a release if `id`, seen holding the lock, was already released by this store.
    pub(super) fn give_back_if_over(&self, name: &Name, id: ClaimId) {
        self.lately.if_over(id, || self.waiting.orphaned(name, id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Claim;

    fn held(ttl: Duration) -> Held {
        Held::unanswered(&Claim::new(Name::new("a").unwrap(), clock::claim_id(), ttl))
    }

    fn is_over(lately: &Lately, id: ClaimId) -> bool {
        let mut is_over = false;
        lately.if_over(id, || is_over = true);
        assert_eq!(lately.names().len(), usize::from(is_over), "exactly the released claims are checked");
        is_over
    }

    #[test]
    fn resubmitted_claim_no_longer_counts_as_released() {
        let (lately, held) = (Lately::default(), held(Duration::from_secs(1)));
        lately.begin(&held);
        assert!(!is_over(&lately, held.id), "the release is still in flight");
        assert!(lately.end(held.id) && is_over(&lately, held.id));
        lately.revive(held.id);
        assert!(!is_over(&lately, held.id));
        // Resubmitted while the release is in flight.
        lately.begin(&held);
        lately.revive(held.id);
        assert!(!lately.end(held.id) && !is_over(&lately, held.id));
        // Resubmitted before the release begins.
        lately.revive(held.id);
        lately.begin(&held);
        assert!(lately.end(held.id) && is_over(&lately, held.id));
        // A repeated release leaves the claim released while it is in flight.
        lately.begin(&held);
        assert!(is_over(&lately, held.id));
    }

    #[test]
    fn entries_keep_the_later_expiry_and_the_oldest_is_evicted() {
        let lately = Lately::default();
        let hour = held(Duration::from_secs(3600));
        lately.begin(&hour);
        let until = lately.ended().claims[&hour.id].until;
        let short = Held { extend: None, ..hour.clone() };
        lately.begin(&short);
        assert!(lately.end(hour.id));
        assert_eq!(lately.ended().claims[&hour.id].until, until);
        lately.revive(hour.id);
        lately.begin(&short);
        let ended = lately.ended();
        assert!(ended.claims[&hour.id].until < until, "the expiry was reset");
        assert_eq!((ended.claims.len(), ended.order.len()), (1, 1));
        drop(ended);
        let [eldest, newest] = [Duration::from_secs(3600), Duration::ZERO].map(held);
        lately.begin(&eldest);
        for _ in 0..MOST {
            lately.begin(&held(Duration::from_secs(3600)));
        }
        lately.begin(&newest);
        let ended = lately.ended();
        assert_eq!((ended.claims.len(), ended.order.len()), (MOST, MOST));
        drop(ended);
        assert!(lately.end(newest.id), "the newest entry is kept despite its short TTL");
        assert!(!lately.end(eldest.id), "the oldest entry is evicted");
    }
}
