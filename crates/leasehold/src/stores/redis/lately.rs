//! What was given back lately. The next master may not have heard of it, and would keep the lock for nobody until its TTL
//! ends: so it is looked for there, and given back once more.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use redis::Value;

use super::RedisStore;
use super::reply::Occupant;
use crate::clock::{self, Instant};
use crate::types::{ClaimId, Held, Name, Result};

/// For how long, and for its TTL if that is longer: what another server takes for held ends a TTL after its last renewal there,
/// but may be handed on in an old line first.
const KEPT_LEAST: Duration = Duration::from_secs(60);
/// And how many at most.
const MOST: usize = 16_384;
/// Locks that are looked at in one write.
const LOOKS: usize = 100;
/// How long a new master is asked, and after how long again if it does not answer.
const ASKED: Duration = Duration::from_secs(10);
const AGAIN: Duration = Duration::from_millis(100);

/// The claims that were released last. One that is presented again is over no more: stores that are made of others do so.
#[derive(Debug, Default)]
pub(super) struct Lately(Mutex<Ended>);

#[derive(Debug, Default)]
struct Ended {
    claims: HashMap<ClaimId, Left>,
    /// In the order in which they were noted.
    order: BTreeMap<u64, ClaimId>,
    /// The last number given.
    last: u64,
}

#[derive(Debug)]
struct Left {
    name: Name,
    /// Its place in the order.
    number: u64,
    until: Instant,
    /// Whether its release has ended, and was not only begun.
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

    /// Notes that a claim is about to be released. It is not over before [`end`](Self::end): somebody else who gave it back
    /// meanwhile would cost its own release the answer.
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
        // The eldest goes first: the newest is being released just now.
        while let Some(eldest) = ended.order.first_key_value().map(|(_, id)| *id)
            && (ended.claims[&eldest].until < now || ended.order.len() > MOST)
        {
            ended.remove(eldest);
        }
    }

    /// Notes that a claim is over, whatever a server said to its release: that server may have been the master no more. False if it
    /// was presented again since the release began.
    pub(super) fn end(&self, id: ClaimId) -> bool {
        let mut ended = self.ended();
        let left = ended.claims.get_mut(&id);
        left.map(|left| left.is_over = true).is_some()
    }

    /// Notes that a claim is about to be presented: from now on it may hold the lock, whatever became of it before.
    pub(super) fn revive(&self, id: ClaimId) {
        self.ended().remove(id);
    }

    /// Calls `then` if a claim is one of ours that is over; it is not presented again meanwhile.
    fn if_over(&self, id: ClaimId, then: impl FnOnce()) {
        let ended = self.ended();
        if ended.claims.get(&id).is_some_and(|left| left.is_over && left.until >= clock::now()) {
            then();
        }
    }

    /// The locks that those were about which are over.
    fn names(&self) -> Vec<Name> {
        let ended = self.ended();
        let now = clock::now();
        let over = ended.claims.values().filter(|left| left.is_over && left.until >= now);
        let names: HashSet<_> = over.map(|left| &left.name).collect();
        names.into_iter().cloned().collect()
    }
}

/// Has what `store` released lately looked for on each new master, from now on.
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

/// Gives back what the master takes for held by a claim that is over.
async fn look_over(store: Arc<RedisStore>) {
    let until = clock::now().plus(ASKED);
    for names in store.lately.names().chunks(LOOKS) {
        while let Err(error) = store.give_back_left_over(names).await {
            tracing::debug!(%error, "what was released lately was not looked for on the new master");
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

    /// Gives a lock back that was seen to be held by this claim, if that is one of ours that is over.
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
        assert_eq!(lately.names().len(), usize::from(is_over), "what is over is looked for");
        is_over
    }

    #[test]
    fn what_is_presented_again_is_over_no_more_whenever_the_answer_to_its_release_comes() {
        let (lately, held) = (Lately::default(), held(Duration::from_secs(1)));
        lately.begin(&held);
        assert!(!is_over(&lately, held.id), "its own release is to tell what it found");
        assert!(lately.end(held.id) && is_over(&lately, held.id));
        lately.revive(held.id);
        assert!(!is_over(&lately, held.id));
        // The release is under way still when the claim is presented again.
        lately.begin(&held);
        lately.revive(held.id);
        assert!(!lately.end(held.id) && !is_over(&lately, held.id));
        // And the other way round: what was presented before its release began is over after it.
        lately.revive(held.id);
        lately.begin(&held);
        assert!(lately.end(held.id) && is_over(&lately, held.id));
        // A second release of what is over already changes nothing while it goes on.
        lately.begin(&held);
        assert!(is_over(&lately, held.id));
    }

    #[test]
    fn what_is_released_again_is_kept_for_the_longer_time_and_no_more_than_so_many_are() {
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
        assert!(ended.claims[&hour.id].until < until, "it began anew");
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
        assert!(
            lately.end(newest.id),
            "what is being released now is not thrown away, however soon it would go"
        );
        assert!(!lately.end(eldest.id), "the eldest is");
    }
}
