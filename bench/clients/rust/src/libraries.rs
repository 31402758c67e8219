//! The lock libraries behind one trait.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use leasehold::{ErrorKind, Fairness, Locks, Mode, Released, Status};
use rslock::LockManager;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

/// By default, rslock sleeps for a random time of up to this between attempts.
const RSLOCK_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Why a caller with a time limit has no lock.
pub(crate) enum Refusal {
    Busy,
    Error,
}

/// An option of Leasehold that changes how an overloaded lock behaves.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Remedy {
    MaxQueue(u32),
    LocalFirst(u32),
    /// Each caller has a label of its own, and so shares no claim.
    Labels,
}

/// A connected library. Each worker has its own clone.
pub(crate) trait Library: Clone + Send + 'static {
    type Guard: Send + 'static;

    fn lock(&mut self, name: &str) -> impl Future<Output = Self::Guard> + Send;

    fn unlock(&mut self, name: &str, guard: Self::Guard) -> impl Future<Output = ()> + Send;

    fn lock_within(
        &mut self,
        name: &str,
        limit: Duration,
    ) -> impl Future<Output = Result<Self::Guard, Refusal>> + Send {
        async move { panic!("this library cannot wait {limit:?} for {name}") }
    }

    /// Like `unlock`, but returns false after a failure, which an overloaded store may cause.
    fn try_unlock(&mut self, name: &str, guard: Self::Guard) -> impl Future<Output = bool> + Send {
        async move {
            self.unlock(name, guard).await;
            true
        }
    }

    /// Waits until the server has acknowledged the releases that `unlock` did not wait for.
    fn finish_releases(&mut self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Acquires a lock that is renewed until the process exits.
    fn keep(&mut self, name: String) -> impl Future<Output = ()> + Send {
        async move { panic!("this library cannot renew {name}") }
    }

    /// How many of the kept locks are still held.
    fn kept(&self) -> usize {
        panic!("this library does not count its locks")
    }

    fn set_mode(&mut self, mode: Mode) {
        panic!("this library has no mode {mode}")
    }

    fn set_ttl(&mut self, ttl: Duration) {
        panic!("this library cannot change its TTL to {ttl:?}")
    }

    /// Applies to `lock_within`.
    fn set_remedy(&mut self, remedy: Remedy) {
        panic!("this library has no option {remedy:?}")
    }
}

#[derive(Clone)]
pub(crate) struct Leasehold {
    locks: Locks,
    ttl: Duration,
    mode: Mode,
    remedy: Option<Remedy>,
    /// Whether guards are dropped, instead of unlocked.
    drops: bool,
    kept: Arc<Mutex<Vec<leasehold::Guard>>>,
}

impl Leasehold {
    pub(crate) async fn connect(url: &str, ttl: Duration, drops: bool) -> Self {
        Self {
            locks: leasehold::connect(url).await.unwrap(),
            ttl,
            mode: Mode::Exclusive,
            remedy: None,
            drops,
            kept: Arc::default(),
        }
    }
}

impl Library for Leasehold {
    type Guard = leasehold::Guard;

    async fn lock(&mut self, name: &str) -> Self::Guard {
        self.locks.mutex(name).mode(self.mode).ttl(self.ttl).lock().await.unwrap()
    }

    async fn unlock(&mut self, _: &str, guard: Self::Guard) {
        if self.drops {
            drop(guard);
        } else {
            assert_eq!(guard.unlock().await.unwrap(), Released::Released);
        }
    }

    async fn lock_within(&mut self, name: &str, limit: Duration) -> Result<Self::Guard, Refusal> {
        let mutex = self.locks.mutex(name).mode(self.mode).ttl(self.ttl).max_wait(limit);
        let mutex = match self.remedy {
            Some(Remedy::MaxQueue(waiters)) => mutex.max_queue(waiters),
            Some(Remedy::LocalFirst(max)) => mutex.fairness(Fairness::LocalFirst { max }),
            Some(Remedy::Labels) => mutex.label(fastrand::u64(..).to_string()),
            None => mutex,
        };
        mutex.lock().await.map_err(|error| match error.kind() {
            ErrorKind::Busy | ErrorKind::QueueFull => Refusal::Busy,
            _ => Refusal::Error,
        })
    }

    async fn try_unlock(&mut self, _: &str, guard: Self::Guard) -> bool {
        matches!(guard.unlock().await, Ok(Released::Released))
    }

    async fn finish_releases(&mut self) {
        self.locks.clone().close().await;
    }

    async fn keep(&mut self, name: String) {
        let guard = self.lock(&name).await;
        self.kept.lock().unwrap().push(guard);
    }

    fn kept(&self) -> usize {
        self.kept.lock().unwrap().iter().filter(|guard| guard.status() != Status::Lost).count()
    }

    fn set_mode(&mut self, mode: Mode) {
        self.mode = mode;
    }

    fn set_ttl(&mut self, ttl: Duration) {
        self.ttl = ttl;
    }

    fn set_remedy(&mut self, remedy: Remedy) {
        self.remedy = Some(remedy);
    }
}

#[derive(Clone)]
pub(crate) struct Rslock {
    manager: LockManager,
    ttl: Duration,
}

impl Rslock {
    pub(crate) fn new(urls: &[String], ttl: Duration) -> Self {
        let clients = urls.iter().map(|url| crate::raw::client(url)).collect();
        Self { manager: LockManager::from_clients(clients), ttl }
    }
}

impl Library for Rslock {
    type Guard = rslock::Lock;

    async fn lock(&mut self, name: &str) -> Self::Guard {
        self.manager.acquire_no_guard(name.as_bytes(), self.ttl).await.unwrap()
    }

    async fn unlock(&mut self, _: &str, guard: Self::Guard) {
        self.manager.unlock(&guard).await;
    }

    /// rslock has no time limit, and cancelling its own loop could leave the lock held.
    async fn lock_within(&mut self, name: &str, limit: Duration) -> Result<Self::Guard, Refusal> {
        let deadline = Instant::now() + limit;
        let mut manager = self.manager.clone();
        manager.set_retry(1, RSLOCK_RETRY_DELAY);
        while Instant::now() < deadline {
            if let Ok(guard) = manager.lock(name.as_bytes(), self.ttl).await {
                return Ok(guard);
            }
            sleep_until(deadline.min(Instant::now() + RSLOCK_RETRY_DELAY.mul_f64(fastrand::f64()))).await;
        }
        Err(Refusal::Busy)
    }

    async fn keep(&mut self, name: String) {
        let Self { manager, ttl } = self.clone();
        let (notify, acquired) = oneshot::channel();
        let hold = move || {
            notify.send(()).unwrap();
            std::future::pending::<()>()
        };
        // Lost locks are counted on the server.
        tokio::spawn(async move { manager.using(name.as_bytes(), ttl, hold).await });
        acquired.await.unwrap();
    }
}
