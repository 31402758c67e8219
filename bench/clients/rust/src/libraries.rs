//! The lock libraries behind one trait.

use std::time::Duration;

use leasehold::{Locks, Released};
use rslock::LockManager;
use tokio::sync::oneshot;

/// A connected library. Each worker has its own clone.
pub(crate) trait Library: Clone + Send + 'static {
    type Guard: Send + 'static;

    fn lock(&mut self, name: &str) -> impl Future<Output = Self::Guard> + Send;

    fn unlock(&mut self, name: &str, guard: Self::Guard) -> impl Future<Output = ()> + Send;

    /// Acquires a lock that is renewed until the process exits.
    fn keep(&mut self, name: String) -> impl Future<Output = ()> + Send {
        async move { panic!("this library cannot renew {name}") }
    }
}

#[derive(Clone)]
pub(crate) struct Leasehold {
    locks: Locks,
    ttl: Duration,
}

impl Leasehold {
    pub(crate) async fn connect(url: &str, ttl: Duration) -> Self {
        Self { locks: leasehold::connect(url).await.unwrap(), ttl }
    }
}

impl Library for Leasehold {
    type Guard = leasehold::Guard;

    async fn lock(&mut self, name: &str) -> Self::Guard {
        self.locks.mutex(name).ttl(self.ttl).lock().await.unwrap()
    }

    async fn unlock(&mut self, _: &str, guard: Self::Guard) {
        assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    }

    async fn keep(&mut self, name: String) {
        Box::leak(Box::new(self.lock(&name).await));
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
