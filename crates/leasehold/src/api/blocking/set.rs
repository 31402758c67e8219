//! Several locks at once, all or nothing, for code that blocks.

use std::time::Duration;

use super::{Guard, block_on};
use crate::api::options::{LockOptions, option_methods};
use crate::clock::Instant;
use crate::store::lease::{Loss, Status};
use crate::types::{Error, ErrorKind, FencingToken, Name, Released, Result};

/// A handle on several locks, to be taken together; see [`leasehold::MutexSet`](crate::MutexSet).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let guards = locks.all(["a", "b"]).lock()?;
/// assert!(locks.mutex("a").try_lock()?.is_none());
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct MutexSet(pub(super) crate::MutexSet);

impl MutexSet {
    option_methods!(common, options);

    fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self(self.0.configure(change))
    }

    /// Waits until all of them are held.
    ///
    /// # Errors
    /// As [`MutexSet::lock`](crate::MutexSet::lock).
    pub fn lock(&self) -> Result<GuardSet> {
        block_on(self.0.lock()).map(GuardSet)
    }

    /// Takes them if all are free now; `None` if somebody else has one: take the guards out of the `Some`.
    ///
    /// # Errors
    /// As [`MutexSet::try_lock`](crate::MutexSet::try_lock).
    pub fn try_lock(&self) -> Result<Option<GuardSet>> {
        Ok(block_on(self.0.try_lock())?.map(GuardSet))
    }

    /// Waits for all of them for `patience` at most; `None` if somebody else has one: take the guards out of the `Some`.
    ///
    /// # Errors
    /// As [`MutexSet::lock_for`](crate::MutexSet::lock_for).
    pub fn lock_for(&self, patience: Duration) -> Result<Option<GuardSet>> {
        Ok(block_on(self.0.lock_for(patience))?.map(GuardSet))
    }

    /// Waits for all of them, runs `work` under them, and releases them. A thread cannot be stopped: long work looks at
    /// [`GuardSet::status`] between its steps.
    ///
    /// # Errors
    /// As [`MutexSet::run`](crate::MutexSet::run).
    pub fn run<T>(&self, work: impl FnOnce(&GuardSet) -> T) -> Result<T> {
        let guards = self.lock()?;
        let out = work(&guards);
        let in_time = guards.status() != Status::Lost;
        let answers = guards.unlock();
        let is_gone =
            |answer: &Result<Released>| matches!(answer, Ok(Released::NotHeld | Released::HeldByOther));
        match answers.iter().find(|(_, answer)| is_gone(answer)) {
            Some((name, _)) => {
                Err(Error::new(ErrorKind::Lost, "the work ended, but a lock had been lost before")
                    .for_name(name))
            }
            None if !in_time => {
                Err(Error::new(ErrorKind::Lost, "the work ended, but a lock had been lost before"))
            }
            None => Ok(out),
        }
    }
}

/// Several locks held together; see [`leasehold::GuardSet`](crate::GuardSet).
///
/// ```
/// # let locks = leasehold::blocking::connect("memory:")?;
/// let guards = locks.all(["a", "b"]).lock()?;
/// drop(guards); // releases both
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Debug)]
#[must_use = "the locks are released when the set is dropped"]
pub struct GuardSet(pub(super) crate::GuardSet);

impl GuardSet {
    /// The guards, one for each name, in the order asked, each for itself from now on.
    pub fn into_guards(self) -> Vec<Guard> {
        self.0.into_guards().into_iter().map(Guard).collect()
    }

    /// The fencing tokens, in the order asked.
    pub fn fencing_tokens(&self) -> Vec<FencingToken> {
        self.0.fencing_tokens()
    }

    /// The worst status of all.
    pub fn status(&self) -> Status {
        self.0.status()
    }

    /// The least time left that can be trusted.
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Until when all of them can be trusted, unless they are renewed before.
    pub fn valid_until(&self) -> Instant {
        self.0.valid_until()
    }

    /// Waits until the first of them is lost, and says which and why.
    ///
    /// ```
    /// # let locks = leasehold::blocking::connect("memory:")?;
    /// let guards = locks.all(["a"]).max_hold(std::time::Duration::from_millis(50)).lock()?;
    /// let (name, loss) = guards.lost();
    /// assert_eq!((name.as_bytes(), loss), (&b"a"[..], leasehold::Loss::MaxHold));
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn lost(&self) -> (Name, Loss) {
        block_on(self.0.lost())
    }

    /// Makes each lease last at least `ttl` from now.
    ///
    /// # Errors
    /// As [`GuardSet::extend`](crate::GuardSet::extend).
    pub fn extend(&self, ttl: Duration) -> Result<Duration> {
        block_on(self.0.extend(ttl))
    }

    /// Gives all of them back at once and tells how each stood.
    ///
    /// ```
    /// # let locks = leasehold::blocking::connect("memory:")?;
    /// for (name, released) in locks.all(["a", "b"]).lock()?.unlock() {
    ///     println!("{name}: {:?}", released?);
    /// }
    /// # Ok::<(), leasehold::Error>(())
    /// ```
    pub fn unlock(self) -> Vec<(Name, Result<Released>)> {
        block_on(self.0.unlock())
    }
}
