//! Remembers for a moment which mutexes have a line, so that the process's next claim need not find that out.

use std::sync::Mutex;

use super::watch::TURN;
use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::swept::Swept;
use crate::types::Name;

/// The locks whose latest grant to this process left others in line, with the index and the time of that grant.
#[derive(Debug, Default)]
pub(crate) struct Contended(Mutex<Swept<HashMap<Name, (u64, Instant)>>>);

impl Contended {
    pub(super) fn insert(&self, name: &Name, index: u64) {
        let (mut locks, now) = (locked(&self.0), clock::now());
        locks.sweep(|all| all.retain(|_, (_, at)| now.since(*at) < TURN));
        locks.insert(name.clone(), (index, now));
    }

    pub(super) fn take_recent(&self, name: &Name) -> Option<u64> {
        let (index, at) = locked(&self.0).remove(name)?;
        (clock::now().since(at) < TURN).then_some(index)
    }
}
