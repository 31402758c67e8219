//! Hash maps whose order of iteration follows the seed of a simulation. Otherwise they use foldhash: every lock
//! call looks its claim up several times, and the standard hash took 5 % of its instructions.
#![expect(clippy::disallowed_types, reason = "the one permitted use")]

#[cfg(not(feature = "__simulation"))]
use foldhash::fast::RandomState as HashKeys;

pub(crate) type HashMap<K, V> = std::collections::HashMap<K, V, HashKeys>;
pub(crate) type HashSet<T> = std::collections::HashSet<T, HashKeys>;

/// Removes an entry, and gives back the memory that a burst of entries has left.
pub(crate) fn remove_and_shrink<K: Eq + std::hash::Hash, V>(map: &mut HashMap<K, V>, key: &K) {
    /// A map that stays below this is never allocated again.
    const KEPT: usize = 64;
    map.remove(key);
    if map.capacity() > 4 * map.len().max(KEPT) {
        map.shrink_to(KEPT.max(2 * map.len()));
    }
}

#[cfg(feature = "__simulation")]
#[derive(Clone, Debug)]
pub(crate) struct HashKeys(std::hash::DefaultHasher);

#[cfg(feature = "__simulation")]
impl Default for HashKeys {
    fn default() -> Self {
        use std::hash::{BuildHasher as _, DefaultHasher, Hash as _, RandomState};
        let Some(host) = super::host::current() else { return Self(RandomState::new().build_hasher()) };
        let mut hasher = DefaultHasher::new();
        host.claim_id().hash(&mut hasher);
        Self(hasher)
    }
}

#[cfg(feature = "__simulation")]
impl std::hash::BuildHasher for HashKeys {
    type Hasher = std::hash::DefaultHasher;

    fn build_hasher(&self) -> Self::Hasher {
        self.0.clone()
    }
}
