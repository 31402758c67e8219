//! The traits that a service depends on.

use std::fmt;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use crate::types::{FencingToken, Released, Result};

/// The future that the methods of [`KeyedMutex`] return.
pub type KeyedFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T>> + Send + 'a>>;

/// Locks by key, for injection as `Arc<dyn KeyedMutex>`. [`KeyedLocks`](super::KeyedLocks) implements it over any store,
/// including an in-memory one for tests.
///
/// **Prefer [`with_key`](super::with_key) to calling these methods.** An early `?`, a panic or a cancellation between `acquire` and
/// `release` leaves the key locked until it expires.
///
/// A key is the lock's name: 1 to 512 bytes. Import [`KeyedMutexExt`] too, to pass it to a method as a `&str` or `String`.
///
/// Through `&dyn KeyedMutex` or a type parameter, pass `format_args!("{key}")`. Then call and await
/// in two statements, because a future that holds `format_args!` across an await is not `Send`.
///
/// A hold is identified only by its key. Any task with this object can release another task's lock. After a key has
/// expired, a late `release` frees the lock of this process's next holder, and a late `extend` extends it.
/// [`release_only`](Self::release_only) leaves that lock alone.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # use std::sync::Arc;
/// use leasehold::keyed::{KeyedLocks, KeyedMutex, with_key};
/// let locks: Arc<dyn KeyedMutex> = Arc::new(KeyedLocks::in_memory()?);
/// let tenant = 17;
/// let work = tokio::spawn(with_key(&locks, format!("lock:tenant:{tenant}"), async |_token| {
///     // one at a time
/// }));
/// work.await.expect("it does not panic")?;
/// # Ok(()) }
/// ```
pub trait KeyedMutex: fmt::Debug + Send + Sync {
    /// Waits for the key's lock and returns its fencing token. Outside [`with_key`](super::with_key), the lock
    /// expires after its TTL, unless you [`extend`](Self::extend) it or set [`KeyedLocks::renew_for`](super::KeyedLocks::renew_for).
    ///
    /// # Errors
    /// `Busy` after the last attempt, with the number of attempts. `Invalid` for an invalid key, `Deadlock`
    /// with an [`owner`](super::KeyedLocks::owner), `Lost` if the lock expired and went to another task before this
    /// call returned, or any store error. Errors are also logged.
    ///
    /// # Cancel safety
    /// Safe: if the call is dropped, its lock is released in the background. If that release
    /// [cannot reach the store](crate#releases-in-the-background), the key stays locked until it expires.
    ///
    /// # Round trips
    /// One if the key is free, on [most stores](crate#round-trips).
    fn acquire(&self, key: fmt::Arguments<'_>) -> KeyedFuture<'_, FencingToken>; // for &str, use KeyedMutexExt

    /// Releases a key acquired through this object. If it is not held, returns [`Released::NotHeld`] and logs
    /// a warning.
    ///
    /// # Errors
    /// Any store error, which is also logged. The release then continues in the background.
    ///
    /// # Cancel safety
    /// Once the future has been polled, the release continues in the background. A future that is dropped before
    /// its first poll releases nothing.
    ///
    /// # Round trips
    /// One on [most stores](crate#round-trips); none if the key is not held here.
    fn release(&self, key: fmt::Arguments<'_>) -> KeyedFuture<'_, Released>;

    /// Releases a key only if it is held with `token`. Otherwise returns [`Released::NotHeld`] and leaves
    /// another task's lock alone.
    ///
    /// # Errors
    /// As [`release`](Self::release).
    fn release_only(&self, key: fmt::Arguments<'_>, token: FencingToken) -> KeyedFuture<'_, Released>;

    /// Extends the lease of a key acquired through this object to at least `ttl` from now, and returns the
    /// [time left on the lease](crate::Guard::remaining).
    ///
    /// The extension does not go beyond the limit of [`renew_for`](super::KeyedLocks::renew_for). If renewals
    /// [make up the default TTL](super::KeyedLocks::ttl), they also make up the extension, so the result can be
    /// much less than `ttl`.
    ///
    /// # Errors
    /// `Lost` if this object does not hold the key, or any store error. Errors are also logged.
    ///
    /// # Cancel safety
    /// Safe: the lease may or may not have been extended.
    ///
    /// # Round trips
    /// As [`Guard::extend`](crate::Guard::extend).
    fn extend(&self, key: fmt::Arguments<'_>, ttl: Duration) -> KeyedFuture<'_, Duration>;
}

/// Lets an `Arc` or `Box` of `dyn KeyedMutex` take a `&str`, a `String` or any other `Display` as the key.
///
/// ```
/// use std::sync::Arc;
/// use leasehold::keyed::{KeyedLocks, KeyedMutex, KeyedMutexExt};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// let locks: Arc<dyn KeyedMutex> = Arc::new(KeyedLocks::in_memory()?);
/// let token = locks.acquire("lock:tenant:17").await?;
/// locks.release_only("lock:tenant:17", token).await?;
/// # Ok(()) }
/// ```
// Inherent methods would need no import, but would make `<dyn KeyedMutex>::acquire` ambiguous.
pub trait KeyedMutexExt: Deref<Target: KeyedMutex> {
    /// See [`KeyedMutex::acquire`].
    fn acquire(&self, key: impl fmt::Display) -> KeyedFuture<'_, FencingToken> {
        KeyedMutex::acquire(&**self, format_args!("{key}"))
    }

    /// See [`KeyedMutex::release`].
    fn release(&self, key: impl fmt::Display) -> KeyedFuture<'_, Released> {
        KeyedMutex::release(&**self, format_args!("{key}"))
    }

    /// See [`KeyedMutex::release_only`].
    fn release_only(&self, key: impl fmt::Display, token: FencingToken) -> KeyedFuture<'_, Released> {
        KeyedMutex::release_only(&**self, format_args!("{key}"), token)
    }

    /// See [`KeyedMutex::extend`].
    fn extend(&self, key: impl fmt::Display, ttl: Duration) -> KeyedFuture<'_, Duration> {
        KeyedMutex::extend(&**self, format_args!("{key}"), ttl)
    }
}

impl KeyedMutexExt for Arc<dyn KeyedMutex> {}
impl KeyedMutexExt for Box<dyn KeyedMutex> {}
impl KeyedMutexExt for Arc<dyn KeyedMutex + Send + Sync> {}
impl KeyedMutexExt for Box<dyn KeyedMutex + Send + Sync> {}
