//! The blocking version of `Striped`.

use super::{Mutex, MutexSet};

/// A fixed number of locks for any number of keys; see [`leasehold::keyed::Striped`](crate::keyed::Striped).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let users = locks.striped("user", 64);
/// let guard = users.stripe_for("alice").lock()?;
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Striped(pub(super) crate::api::striped::Striped);

impl Striped {
    /// As [`Striped::options`](crate::keyed::Striped::options).
    pub fn options(self, set: impl FnOnce(Mutex) -> Mutex) -> Self {
        Self(self.0.options(|each| set(Mutex(each)).0))
    }

    /// The number of stripes.
    pub fn stripes(&self) -> u32 {
        self.0.stripes()
    }

    /// The index of the stripe that `key` belongs to.
    pub fn stripe_of(&self, key: impl AsRef<[u8]>) -> u32 {
        self.0.stripe_of(key)
    }

    /// The lock for `key`.
    #[must_use]
    pub fn stripe_for(&self, key: impl AsRef<[u8]>) -> Mutex {
        Mutex(self.0.stripe_for(key))
    }

    /// The locks for several keys, to be acquired together.
    pub fn all_for<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MutexSet {
        MutexSet(self.0.all_for(keys))
    }
}
