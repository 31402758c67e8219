//! The proof that a key holds its lock. No claim is granted without one.
//!
//! A proof is a single linearizable reply that shows the key, and no older key that conflicts with it. Nothing from an
//! earlier reply may go into a proof, because a restore brings back deleted keys and repeats revisions.

use std::sync::Arc;

use super::snapshot::Queue;
use crate::stores::etcd::format::keys::{Keyspace, Position, mode_of};
use crate::stores::etcd::format::messages::KeyValue;
use crate::types::{Mode, Name};

/// A key that held its lock at the revision of one reply.
#[derive(Debug)]
pub(crate) struct Proof {
    key: KeyValue,
}

impl Proof {
    /// Judges a member by the reply that showed its key, without the order of the keys. `peers` counts the keys of its
    /// own mode, and `others` lists the modes of all remaining keys.
    pub(crate) fn by_count(key: KeyValue, peers: i64, others: &[Mode]) -> Option<Self> {
        all_hold(mode_of(&key.key), peers, others).then_some(Self { key })
    }

    pub(crate) fn key(&self) -> &KeyValue {
        &self.key
    }
}

/// Whether `peers` claims of a member's `mode` and the `others` all hold the lock, whatever their order.
fn all_hold(mode: Mode, peers: i64, others: &[Mode]) -> bool {
    if mode == Mode::Shared {
        return others.is_empty();
    }
    let permits = |mode: &Mode| i64::from(mode.permits());
    let taken = peers * permits(&mode) + others.iter().map(permits).sum::<i64>();
    others
        .iter()
        .chain([&mode])
        .all(|mode| matches!(mode, Mode::Permit { of, .. } if taken <= i64::from(*of)))
}

/// The keys in one reply, which has searched the queue for the rivals of some claims.
#[derive(Debug)]
pub(crate) struct Evidence<'a> {
    keyspace: &'a Keyspace,
    name: &'a Name,
    keys: Vec<KeyValue>,
    pub(crate) queue: Arc<Queue>,
}

impl<'a> Evidence<'a> {
    /// Collects the keys of one reply. `keys` must include every older key that can conflict with the claims
    /// to be proved. The first occurrence of a claim's own key in `keys` must include its value.
    pub(crate) fn new(keyspace: &'a Keyspace, name: &'a Name, keys: Vec<KeyValue>, revision: i64) -> Self {
        let queue = Arc::new(Queue::new(keyspace, name, &keys, revision));
        Self { keyspace, name, keys, queue }
    }

    /// Returns `None` if the key at `own` waits or is gone. The request must have searched the queue up to that key.
    pub(crate) fn prove(&self, own: Position) -> Option<Proof> {
        let name = self.keyspace.key_at(self.name, own);
        let key = self.keys.iter().find(|kv| kv.key == name).filter(|_| self.queue.holds(own))?;
        Some(Proof { key: key.clone() })
    }
}
