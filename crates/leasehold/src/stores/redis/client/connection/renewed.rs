//! The locks that a connection has renewed, whose keepers it wakes when the server reports a flush or a revocation.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::Notify;

use crate::clock::task::locked;
use crate::types::{ClaimId, Held, Renewal, Result, Stage, Tenure};

/// The number of the database follows.
pub(super) const CHANNEL: &str = "leasehold:held:";

#[derive(Debug, Default)]
pub(super) struct Renewed {
    holds: Mutex<BTreeMap<ClaimId, Weak<Tenure>>>,
    /// Signalled when `holds` gets its first entry, or loses its last.
    pub(super) changed: Notify,
    pub(super) has_task: AtomicBool,
    /// Whether the connection has asked for the messages of [`CHANNEL`].
    pub(super) is_listening: AtomicBool,
}

impl Renewed {
    /// Takes the results of renewals. Returns whether any hold is left.
    pub(super) fn update(&self, held: &[Held], results: &[Result<Renewal>]) -> bool {
        let mut holds = locked(&self.holds);
        let was_empty = holds.is_empty();
        for (held, result) in held.iter().zip(results) {
            match (&held.tenure, result) {
                (Some(tenure), Ok(Renewal::Renewed(_))) if tenure.is(Stage::Held) && !held.name.is_note() => {
                    holds.insert(held.id, Arc::downgrade(tenure));
                }
                (_, Ok(Renewal::Lost)) => drop(holds.remove(&held.id)),
                _ => {}
            }
        }
        if was_empty != holds.is_empty() {
            self.changed.notify_one();
        }
        !holds.is_empty()
    }

    pub(super) fn remove(&self, id: ClaimId) {
        let mut holds = locked(&self.holds);
        if holds.remove(&id).is_some() && holds.is_empty() {
            self.changed.notify_one();
        }
    }

    /// Forgets the holds that have ended. Returns whether any is left.
    pub(super) fn sweep(&self) -> bool {
        let mut holds = locked(&self.holds);
        holds.retain(|_, tenure| tenure.upgrade().is_some_and(|it| it.is(Stage::Held)));
        !holds.is_empty()
    }

    /// Handles a message. It is empty after a flush, and otherwise names a claim that has been revoked.
    pub(super) fn recall(&self, message: &[u8]) {
        let holds = locked(&self.holds);
        let called: Vec<_> = match str::from_utf8(message).ok().and_then(ClaimId::parse) {
            Some(id) => holds.get(&id).and_then(Weak::upgrade).into_iter().collect(),
            None => holds.values().filter_map(Weak::upgrade).collect(),
        };
        drop(holds);
        for tenure in called {
            tenure.recall();
        }
    }
}
