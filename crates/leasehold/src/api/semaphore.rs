//! A named semaphore.

use std::time::Duration;

use leasehold_macros::owned_future;

use crate::api::guard::Guard;
use crate::api::mutex::Mutex;
use crate::api::options::{LockOptions, option_methods};
use crate::types::{Mode, Result};

/// A handle to a named set of permits. Created by [`Locks::semaphore`](crate::Locks::semaphore), without I/O.
///
/// Permits are held by a [`Guard`], with its own lease and fencing token, so those of a crashed holder return
/// after one TTL. Options and cancel safety are those of a [`Mutex`]; Consul needs more round trips, and so
/// does etcd if no permit is free. Queued waiters are served in order of arrival: one that needs many permits
/// holds up later ones that need few.
///
/// The limit is not stored. Each claim is judged by its own, so a deployment can change it; Consul instead
/// rejects a limit that differs from the holders'.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// # let locks = leasehold::connect("memory:").await?;
/// let resizing = locks.semaphore("resize", 3);
/// let _two = resizing.acquire_many(2).await?;
/// let _one = resizing.acquire().await?;
/// assert_eq!(resizing.try_acquire().await.unwrap_err().kind(), leasehold::ErrorKind::Busy);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Semaphore {
    pub(super) mutex: Mutex,
    limit: u32,
}

impl Semaphore {
    pub(super) fn new(mutex: Mutex, limit: u32) -> Self {
        Self { mutex, limit }
    }

    option_methods!(common, options);

    pub(super) fn configure(self, change: impl FnOnce(&mut LockOptions)) -> Self {
        Self { mutex: self.mutex.configure(change), ..self }
    }

    /// Waits for a permit.
    ///
    /// # Errors
    /// As [`Mutex::lock`].
    pub fn acquire(&self) -> impl Future<Output = Result<Guard>> + Send + use<> {
        self.taking(1).lock()
    }

    /// Acquires a permit if one is free and no claim is waiting, and fails with `Busy` otherwise.
    ///
    /// # Errors
    /// As [`Mutex::try_lock`].
    pub fn try_acquire(&self) -> impl Future<Output = Result<Guard>> + Send + use<> {
        self.taking(1).try_lock()
    }

    /// Waits up to `timeout` for a permit, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`Mutex::lock_for`].
    pub fn acquire_for(&self, timeout: Duration) -> impl Future<Output = Result<Guard>> + Send + use<> {
        self.taking(1).lock_for(timeout)
    }

    /// Waits for a permit, runs `work`, and releases it. A loss cancels `work`.
    ///
    /// # Errors
    /// As [`Mutex::run`].
    pub fn run<T>(&self, work: impl AsyncFnOnce(&Guard) -> T) -> owned_future!(Result<T>) {
        self.taking(1).run(work)
    }

    /// Like [`run`](Self::run) if a permit is free. Otherwise returns `None` without calling `work`.
    ///
    /// If `work` can fail, end with `.await?.transpose()?`. The compiler does not warn of a `Result` inside an `Option`.
    ///
    /// # Errors
    /// As [`Mutex::try_run`].
    pub fn try_run<T>(&self, work: impl AsyncFnOnce(&Guard) -> T) -> owned_future!(Result<Option<T>>) {
        self.taking(1).try_run(work)
    }

    /// Waits for `count` permits, which are granted and released together.
    ///
    /// # Errors
    /// As [`Mutex::lock`]; `Invalid` unless `count` is between 1 and the limit.
    pub fn acquire_many(&self, count: u32) -> impl Future<Output = Result<Guard>> + Send + use<> {
        self.taking(count).lock()
    }

    /// Acquires `count` permits if that many are free and no claim is waiting, and fails with `Busy` otherwise.
    ///
    /// # Errors
    /// As [`Mutex::try_lock`]; `Invalid` unless `count` is between 1 and the limit.
    pub fn try_acquire_many(&self, count: u32) -> impl Future<Output = Result<Guard>> + Send + use<> {
        self.taking(count).try_lock()
    }

    /// Waits up to `timeout` for `count` permits, and then fails with `Busy`.
    ///
    /// # Errors
    /// As [`Mutex::lock_for`]; `Invalid` unless `count` is between 1 and the limit.
    pub fn acquire_many_for(
        &self,
        count: u32,
        timeout: Duration,
    ) -> impl Future<Output = Result<Guard>> + Send + use<> {
        self.taking(count).lock_for(timeout)
    }

    /// Waits for `count` permits, runs `work`, and releases them. A loss cancels `work`.
    ///
    /// # Errors
    /// As [`Mutex::run`]; `Invalid` unless `count` is between 1 and the limit.
    pub fn run_many<T>(&self, count: u32, work: impl AsyncFnOnce(&Guard) -> T) -> owned_future!(Result<T>) {
        self.taking(count).run(work)
    }

    fn taking(&self, count: u32) -> Mutex {
        self.mutex.clone().mode(Mode::Permit { count, of: self.limit })
    }
}
