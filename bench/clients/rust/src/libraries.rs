//! The lock libraries behind one trait.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use leasehold::{Locks, Mode, Released, Status};
use rslock::LockManager;
use tokio::sync::oneshot;

/// A connected library. Each worker has its own clone.
pub(crate) trait Library: Clone + Send + 'static {
    type Guard: Send + 'static;

    fn lock(&mut self, name: &str) -> impl Future<Output = Self::Guard> + Send;

    fn unlock(&mut self, name: &str, guard: Self::Guard) -> impl Future<Output = ()> + Send;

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
}

#[derive(Clone)]
pub(crate) struct Leasehold {
    locks: Locks,
    ttl: Duration,
    mode: Mode,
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
