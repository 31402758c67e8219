//! Releases that wait for a node's reply to the claim itself. A client that closes must send them without it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::attempt::Attempt;
use crate::clock::task::locked;
use crate::types::ClaimId;

/// An attempt's id, and a node.
type Key = (ClaimId, usize);

#[derive(Clone, Debug, Default)]
pub(crate) struct Postponed(Arc<Mutex<BTreeMap<Key, Arc<Attempt>>>>);

impl Postponed {
    /// Lists a release until the result is dropped.
    pub(crate) fn add(&self, attempt: &Arc<Attempt>, node: usize) -> Entry {
        let key = (attempt.claim.id, node);
        locked(&self.0).insert(key, attempt.clone());
        Entry { all: self.clone(), key }
    }

    /// Each attempt, and its node.
    pub(crate) fn take(&self) -> impl Iterator<Item = (Arc<Attempt>, usize)> + use<> {
        let all = std::mem::take(&mut *locked(&self.0));
        all.into_iter().map(|((_, node), attempt)| (attempt, node))
    }
}

pub(crate) struct Entry {
    all: Postponed,
    key: Key,
}

impl Drop for Entry {
    fn drop(&mut self) {
        let _attempt = locked(&self.all.0).remove(&self.key);
    }
}
