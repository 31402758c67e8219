//! What a claim knows about its key's place in the queue.
//!
//! ```text
//! Unknown -> Created -> Holding
//!              |  ^       ^
//!              v  |       |
//!       Behind or Subscribed
//! ```
//!
//! A step that was decided for an earlier key has no effect, and neither has one that would make a holder wait.
//! The claim starts over at `Created` if it has a new key, or if a proof fails.

use std::sync::Arc;

use crate::clock::Instant;
use crate::stores::etcd::queue::cache::Subscription;
use crate::stores::etcd::queue::proof::Proof;
use crate::stores::etcd::queue::snapshot::Ahead;
use crate::stores::etcd::queue::watches::Watch;

/// The watch on the preceding key, and when to poll next.
pub(crate) type Watching = (Arc<Watch>, Instant);

/// The place of a claim's key in the queue. `created` is the key's create revision. A watch or a subscription
/// survives cancellation of the wait.
#[derive(Debug)]
pub(crate) enum Place {
    /// No reply has shown the key.
    Unknown,
    /// Nothing is known about the keys ahead.
    Created {
        created: i64,
    },
    /// An exclusive claim waits for these keys.
    Behind {
        created: i64,
        ahead: Ahead,
        watching: Option<Watching>,
    },
    /// A member waits to be admitted.
    Subscribed(Subscription),
    Holding {
        created: i64,
    },
}

impl Place {
    pub(crate) fn created(&self) -> Option<i64> {
        match self {
            Self::Unknown => None,
            Self::Created { created } | Self::Behind { created, .. } | Self::Holding { created } => {
                Some(*created)
            }
            Self::Subscribed(subscription) => Some(subscription.position.created),
        }
    }

    /// The create revision of a key that was seen holding the lock.
    pub(crate) fn granted(&self) -> Option<i64> {
        if let Self::Holding { created } = self { Some(*created) } else { None }
    }

    /// The keys that an exclusive claim believes to be ahead of it.
    pub(crate) fn ahead(&self) -> Option<Ahead> {
        match self {
            Self::Behind { ahead, .. } => Some(ahead.clone()),
            Self::Holding { .. } => Some(Ahead::empty()),
            _ => None,
        }
    }

    pub(crate) fn watching(&self) -> Option<Watching> {
        if let Self::Behind { watching, .. } = self { watching.clone() } else { None }
    }

    pub(crate) fn subscription(&self) -> Option<Subscription> {
        if let Self::Subscribed(subscription) = self { Some(subscription.clone()) } else { None }
    }

    /// Records the keys that an exclusive claim waits for. An existing watch is kept.
    pub(crate) fn wait_behind(&mut self, created: i64, ahead: Ahead) {
        debug_assert!(!matches!(self, Self::Subscribed(_)), "only an exclusive claim tracks the keys ahead");
        self.advance(Self::Behind { created, ahead, watching: self.watching() });
    }

    pub(crate) fn set_watching(&mut self, own: i64, new: Option<Watching>) {
        if let Self::Behind { created, watching, .. } = self
            && *created == own
        {
            *watching = new;
        }
    }

    pub(crate) fn subscribe(&mut self, subscription: Subscription) {
        debug_assert!(!matches!(self, Self::Behind { .. }), "only a member subscribes");
        self.advance(Self::Subscribed(subscription));
    }

    /// Drops what is known about the keys ahead, and stops watching them.
    pub(crate) fn forget_blockers(&mut self) {
        if let Some(created) = self.created() {
            self.advance(Self::Created { created });
        }
    }

    pub(crate) fn hold(&mut self, proof: &Proof) {
        self.advance(Self::Holding { created: proof.key().create_revision });
    }

    fn advance(&mut self, next: Self) {
        if self.created() == next.created() && self.granted().is_none() {
            *self = next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::etcd::format::messages::KeyValue;

    #[test]
    fn holder_stays_one_and_steps_for_an_earlier_key_are_ignored() {
        let key = KeyValue { key: b"a/e000000000000001".into(), create_revision: 5, ..KeyValue::default() };
        let proof = Proof::by_count(key, 1, &[]).unwrap();
        let mut place = Place::Unknown;
        place.hold(&proof);
        assert_eq!(place.created(), None);
        place = Place::Created { created: 5 };
        place.hold(&proof);
        place.wait_behind(5, Ahead::empty());
        place.forget_blockers();
        assert_eq!(place.granted(), Some(5));
        place = Place::Created { created: 9 };
        place.wait_behind(5, Ahead::empty());
        place.hold(&proof);
        assert!(matches!(place, Place::Created { created: 9 }), "{place:?}");
    }
}
