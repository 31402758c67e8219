//! A fixed number of locks for any number of keys.

use crate::api::mutex::Mutex;
use crate::api::set::MutexSet;
use crate::types::{InvalidName, Name, stable_hash};

/// The maximum number of stripes.
pub const MAX_STRIPES: u32 = 65_536;

/// A fixed number of locks shared by any number of keys. Use it when keys are so numerous, or untrusted, that
/// one lock per key could fill the store. Created by [`Locks::striped`](crate::Locks::striped), without I/O.
///
/// A key maps to the same stripe in every process and version, given the same name and number of stripes.
/// Stop all users before changing that number. The stripes are ordinary locks named `NAME:0`, `NAME:1` and so
/// on.
///
/// **Two keys can share a stripe.** They then exclude each other, and a task that holds one and waits for the
/// other deadlocks. Lock both with [`all_for`](Self::all_for).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let users = locks.striped("user", 64);
/// let _guard = users.stripe_for("alice").lock().await?; // excludes a few others too
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Striped {
    template: Mutex,
    name: Vec<u8>,
    stripes: u32,
}

impl Striped {
    pub(crate) fn new(template: Mutex, name: &[u8], stripes: u32) -> Self {
        Self { template, name: name.to_vec(), stripes }
    }

    /// Sets the options of all stripes.
    pub fn options(mut self, set: impl FnOnce(Mutex) -> Mutex) -> Self {
        self.template = set(self.template);
        self
    }

    /// The number of stripes.
    pub fn stripes(&self) -> u32 {
        self.stripes
    }

    /// The zero-based index of the stripe that `key` belongs to.
    pub fn stripe_of(&self, key: impl AsRef<[u8]>) -> u32 {
        let hash = u128::from(stable_hash(&self.name, key.as_ref()));
        // Scales the 64-bit hash to `0..stripes`.
        u32::try_from((hash * u128::from(self.stripes)) >> 64).unwrap_or_default()
    }

    /// The lock for `key`, which can have any length. No I/O; an invalid name or number of stripes is
    /// reported on first use.
    #[must_use]
    pub fn stripe_for(&self, key: impl AsRef<[u8]>) -> Mutex {
        self.template.named(self.stripe_name(self.stripe_of(key)))
    }

    /// The locks for several keys, to be acquired together. A shared stripe is locked once.
    pub fn all_for<K: AsRef<[u8]>>(&self, keys: impl IntoIterator<Item = K>) -> MutexSet {
        let mut names = keys.into_iter().map(|key| self.stripe_name(self.stripe_of(key)));
        MutexSet::new(self.template.clone(), &mut names)
    }

    fn stripe_name(&self, stripe: u32) -> Result<Name, InvalidName> {
        if !(1..=MAX_STRIPES).contains(&self.stripes) {
            return Err(InvalidName::new(format!(
                "a lock cannot have {} stripes; the range is 1 to {MAX_STRIPES}",
                self.stripes
            )));
        }
        // The suffix would make an empty name valid.
        Name::new(&self.name)?;
        Name::new([&self.name, format!(":{stripe}").as_bytes()].concat())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::api::locks::Locks;
    use crate::stores::memory::MemoryStore;

    fn striped(name: &str, stripes: u32) -> Striped {
        Locks::over(Arc::new(MemoryStore::new())).unwrap().striped(name, stripes)
    }

    #[test]
    fn key_maps_to_the_same_stripe_in_every_version() {
        // Cross-checked with python-xxhash.
        let coupons = striped("coupon", 16);
        for (key, stripe) in [("", 5), ("a", 12), ("customer 17", 11), ("é", 2)] {
            assert_eq!(coupons.stripe_of(key), stripe, "{key}: processes of two versions would both hold it");
            assert_eq!(coupons.stripe_for(key).name().unwrap().to_string(), format!("coupon:{stripe}"));
        }
    }

    #[test]
    fn keys_are_spread_evenly() {
        for stripes in [1, 2, 7, 64] {
            let (all, mut counts) = (striped("x", stripes), vec![0_u32; stripes as usize]);
            for n in 0..stripes * 1000 {
                counts[all.stripe_of(format!("customer {n}")) as usize] += 1;
            }
            assert!(counts.iter().all(|count| (800..1200).contains(count)), "{counts:?}");
        }
    }
}
