//! Released locks and failed attempts that a minority of the nodes may still have.
//!
//! A release returns once a majority has confirmed it, so the next claim can reach a slow node first. If one
//! more node then fails, that claim lacks a majority. It must not report the released lock as the holder.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, OnceLock};

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::types::{Claim, ClaimId, Name};

/// Bounds the cost of a claim while a node is down. Older leftovers count as holders again.
const MAX_PER_NAME: usize = 64;

/// The ids of the leftovers of each name, as the nodes know them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leftovers(Arc<Mutex<HashMap<Name, VecDeque<ClaimId>>>>);

impl Leftovers {
    /// Lists `claim` until the result is dropped.
    pub(crate) fn add(&self, claim: &Claim) -> Leftover {
        let mut by_name = locked(&self.0);
        let ids = by_name.entry(claim.name.clone()).or_default();
        if ids.len() == MAX_PER_NAME {
            ids.pop_front();
        }
        ids.push_back(claim.id);
        Leftover { all: self.clone(), name: claim.name.clone(), id: claim.id }
    }

    pub(crate) fn of(&self, name: &Name) -> VecDeque<ClaimId> {
        locked(&self.0).get(name).cloned().unwrap_or_default()
    }
}

/// The entry of one attempt, once it has one. The attempt shares it with its deferred releases.
pub(crate) type Listing = Arc<OnceLock<Leftover>>;

/// See [`Leftovers::add`].
#[derive(Debug)]
pub(crate) struct Leftover {
    all: Leftovers,
    name: Name,
    id: ClaimId,
}

impl Drop for Leftover {
    fn drop(&mut self) {
        let mut by_name = locked(&self.all.0);
        let Some(ids) = by_name.get_mut(&self.name) else { return };
        ids.retain(|id| *id != self.id);
        if ids.is_empty() {
            by_name.remove(&self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock;

    #[test]
    fn only_the_latest_are_listed_and_none_outlives_its_guard() {
        let (leftovers, name) = (Leftovers::default(), Name::new("a").unwrap());
        let add = |_| leftovers.add(&Claim::new(name.clone(), clock::claim_id(), Duration::from_secs(1)));
        let added: Vec<Leftover> = (0..=MAX_PER_NAME).map(add).collect();
        assert!(leftovers.of(&name).into_iter().eq(added[1..].iter().map(|leftover| leftover.id)));
        drop(added);
        assert!(locked(&leftovers.0).is_empty());
    }
}
