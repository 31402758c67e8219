//! What a client remembers about contended names from one call to the next. No I/O.

use std::sync::Mutex;
use std::time::Duration;

use super::tally::Tally;
use crate::clock::Instant;
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::store::swept::Swept;
use crate::types::{ClaimId, FencingToken, Name};

/// A claim without a majority has stalled if it keeps one token for this long. A claim that is collecting a
/// majority raises its token in every round, and this timeout allows for two rounds.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_millis(500);
/// The time that a prompt rival needs to give up a node, besides its round trips.
pub(crate) const REACTION_TIME: Duration = Duration::from_millis(50);
/// After a round has found a queue, new waiters join that queue without a round of their own for this long.
const QUEUE_MEMORY: Duration = Duration::from_secs(1);
/// The least time for which a name is remembered.
const RETENTION: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Contention(Mutex<Swept<HashMap<Name, Entry>>>);

#[derive(Debug)]
struct Entry {
    /// The queue node, and when a round found it in use.
    queue: Option<(usize, Instant)>,
    /// The node whose queue last led one of this client's waiters to the lock, and when.
    served: Option<(usize, Instant)>,
    /// The holds without a majority in the latest round, and when each was first seen.
    partial: Vec<(Hold, Instant)>,
    /// The rival that had a majority but not the queue node in the latest round, and when that was first seen.
    outsider: Option<(ClaimId, Instant)>,
    observed: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Hold {
    node: usize,
    id: ClaimId,
    token: Option<FencingToken>,
}

impl Entry {
    fn has_stalled(&self, since: Instant) -> bool {
        self.observed.since(since) >= STALL_TIMEOUT
    }
}

impl Contention {
    /// Records a round. Returns the busy nodes whose holders have no majority, and are not collecting one.
    /// A round that `is_open` lacks a reply that is on its way, so it can only cast doubt on a holder.
    pub(crate) fn observe(&self, name: &Name, tally: &Tally, is_open: bool, now: Instant) -> Vec<usize> {
        let mut entries = locked(&self.0);
        entries.sweep(|all| all.retain(|_, entry| now.since(entry.observed) < RETENTION));
        let entry = entries.entry(name.clone()).or_insert(Entry {
            queue: None,
            served: None,
            partial: Vec::new(),
            outsider: None,
            observed: now,
        });
        entry.observed = now;
        let earlier = std::mem::take(&mut entry.partial);
        let mut stalled = tally.nodes_with_leftovers();
        for (node, holder) in tally.rivals().filter(|(_, holder)| is_open || !tally.may_have_majority(holder))
        {
            let Some(id) = Tally::contender(holder) else {
                stalled.push(node);
                continue;
            };
            let hold = Hold { node, id, token: holder.token };
            let since = earlier.iter().find(|(other, _)| *other == hold).map_or(now, |(_, since)| *since);
            entry.partial.push((hold, since));
            if entry.has_stalled(since) && !is_open {
                stalled.push(node);
            }
        }
        stalled
    }

    /// Records the latest round's [outsider](Tally::outsider), and returns for how long it has been one.
    pub(crate) fn observe_outsider(&self, name: &Name, outsider: Option<ClaimId>) -> Duration {
        let mut entries = locked(&self.0);
        let Some(entry) = entries.get_mut(name) else { return Duration::ZERO };
        if entry.outsider.map(|(id, _)| id) != outsider {
            entry.outsider = outsider.map(|id| (id, entry.observed));
        }
        entry.outsider.map_or(Duration::ZERO, |(_, since)| entry.observed.since(since))
    }

    /// The latest round's [outsider](Tally::outsider).
    pub(crate) fn outsider(&self, name: &Name) -> Option<ClaimId> {
        locked(&self.0).get(name)?.outsider.map(|(id, _)| id)
    }

    /// Whether `holder` had no majority in the latest round, and it was too early to tell whether it has stalled.
    pub(crate) fn is_in_doubt(&self, name: &Name, holder: ClaimId) -> bool {
        locked(&self.0).get(name).is_some_and(|entry| {
            entry.partial.iter().any(|(hold, since)| hold.id == holder && !entry.has_stalled(*since))
        })
    }

    /// Whether a holder without a known majority has neither yielded nor asked again, as a prompt one would have.
    pub(crate) fn has_lasting_split(&self, name: &Name) -> bool {
        locked(&self.0).get(name).is_some_and(|entry| {
            entry.partial.iter().any(|(_, since)| entry.observed.since(*since) >= REACTION_TIME)
        })
    }

    /// Records where the latest round has met a queue, or that there is none.
    pub(crate) fn set_queue(&self, name: &Name, node: Option<usize>) {
        if let Some(entry) = locked(&self.0).get_mut(name) {
            entry.queue = node.map(|node| (node, entry.observed));
        }
    }

    /// Records that the latest round has given the lock to a waiter of this node.
    pub(crate) fn set_served(&self, name: &Name, node: usize) {
        if let Some(entry) = locked(&self.0).get_mut(name) {
            entry.served = Some((node, entry.observed));
        }
    }

    /// Whether `node`'s queue gave this lock to one of this client's waiters within `QUEUE_MEMORY`. If so,
    /// the periodic check is skipped.
    pub(crate) fn is_serving(&self, name: &Name, node: usize, now: Instant) -> bool {
        let served = locked(&self.0).get(name).and_then(|entry| entry.served);
        served.is_some_and(|(other, at)| other == node && now.since(at) < QUEUE_MEMORY)
    }

    /// Returns the queue node, if a round found its queue in use within `QUEUE_MEMORY`.
    pub(crate) fn recent_queue(&self, name: &Name, now: Instant) -> Option<usize> {
        let (node, seen) = locked(&self.0).get(name)?.queue?;
        (now.since(seen) < QUEUE_MEMORY).then_some(node)
    }
}
