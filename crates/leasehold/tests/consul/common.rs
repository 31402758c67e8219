//! Shared helpers: proxied connections and a ledger of grants.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex as StdMutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use leasehold::stores::consul::{ConsulConfig, ConsulStore};
use leasehold::{Guard, Locks, Mutex, NoneIfBusy, Result, clock};
use leasehold_chaos::checker::{Hold, boot_nanos, first_overlap, first_token_regression};
use leasehold_chaos::consul::{ConsulAgent, ConsulCluster};
use leasehold_chaos::proxy::{Injected, Proxy};
use leasehold_chaos::within;
use pollster::block_on;

use crate::support::faults::{connect, unlock};

/// Consul's minimum TTL.
pub(crate) const TTL: Duration = Duration::from_secs(10);

/// The timeout for session expiry, which can take twice the TTL, with a margin for slow machines.
pub(crate) const LONG: Duration = Duration::from_secs(90);

/// Connects without lock-delay, so that a lost lock is free immediately.
pub(crate) fn connect_to(agent: &ConsulAgent) -> Locks {
    connect(&format!("{}?lock_delay=0s", agent.url()))
}

/// Connects through a proxy and creates a session in advance.
pub(crate) fn proxied(agent: &ConsulAgent, parameters: &str) -> (Proxy, Locks) {
    let proxy = Proxy::start_http(agent.port());
    let locks = connect(&format!("consul://127.0.0.1:{}?{parameters}", proxy.port()));
    block_on(block_on(locks.mutex("warm-up").lock()).unwrap().unlock()).unwrap();
    proxy.forget();
    (proxy, locks)
}

/// Records grants. On drop, asserts that tokens grew and that no holds overlapped.
#[derive(Default)]
pub(crate) struct Ledger(StdMutex<BTreeMap<String, Vec<Hold>>>);

impl Ledger {
    #[track_caller]
    pub(crate) fn lock(&self, mutex: &Mutex) -> Guard {
        self.record(block_on(mutex.lock()).unwrap())
    }

    /// Like [`lock`](Self::lock), but panics after [`LONG`].
    #[track_caller]
    pub(crate) fn lock_soon(&self, mutex: &Mutex) -> Guard {
        self.record(block_on(mutex.lock_for(LONG)).expect("the lock is free in time"))
    }

    /// Like [`lock_soon`](Self::lock_soon), but retries transient errors.
    #[track_caller]
    pub(crate) fn lock_with_retries(&self, mutex: &Mutex) -> Guard {
        let mut guard = None;
        within(LONG, "the lock is granted", || match block_on(mutex.lock_for(LONG)).none_if_busy() {
            Ok(granted) => {
                guard = granted;
                guard.is_some()
            }
            Err(error) => {
                assert!(error.is_transient(), "{error}");
                false
            }
        });
        self.record(guard.unwrap())
    }

    pub(crate) fn record(&self, guard: Guard) -> Guard {
        self.record_token(&guard.name().to_string(), guard.fencing_token().get(), boot_nanos());
        guard
    }

    /// Records a grant without a guard, such as one made to another process.
    pub(crate) fn record_token(&self, name: &str, token: u64, at: u64) {
        let hold = Hold { start: at, end: at, token };
        let mut holds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        holds.entry(name.to_owned()).or_default().push(hold);
    }

    /// Unlocks, asserting that the lock was still held.
    #[track_caller]
    pub(crate) fn unlock(&self, guard: Guard) {
        let token = guard.fencing_token().get();
        {
            let mut holds = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let holds = holds.get_mut(&guard.name().to_string()).expect("the grant was recorded");
            let hold = holds.iter_mut().find(|hold| hold.token == token).expect("the grant was recorded");
            hold.end = boot_nanos();
        }
        unlock(guard);
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        let holds = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        assert!(!holds.is_empty(), "nothing was granted in this test");
        for (name, holds) in holds {
            assert_eq!(first_token_regression(holds), None, "of {name}: {holds:?}");
            assert_eq!(first_overlap(holds), None, "of {name}: {holds:?}");
        }
    }
}

/// Starts three servers. Also returns the indexes of the leader and of a follower.
pub(crate) fn cluster() -> (ConsulCluster, usize, usize) {
    let cluster = ConsulCluster::start();
    let leader = cluster.leader();
    (cluster, leader, (leader + 1) % 3)
}

/// A thread that waits for a lock.
pub(crate) struct Waiter(JoinHandle<Result<Guard>>);

impl Waiter {
    #[track_caller]
    pub(crate) fn start(mutex: &Mutex) -> Self {
        let (sender, waiting) = std::sync::mpsc::channel();
        let mutex = mutex.clone().on_wait(move |_| {
            let _ = sender.send(());
        });
        let thread = std::thread::spawn(move || block_on(mutex.lock()));
        waiting.recv_timeout(leasehold_chaos::WAIT_TIMEOUT).expect("the thread starts waiting");
        Self(thread)
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.0.is_finished()
    }

    /// Releases the lock as soon as it is granted, and returns its token.
    pub(crate) fn pass(self) -> u64 {
        let guard = self.0.join().unwrap().unwrap();
        let token = guard.fencing_token().get();
        unlock(guard);
        token
    }

    /// Waits for the grant and records it.
    #[track_caller]
    pub(crate) fn guard(self, ledger: &Ledger) -> Guard {
        within(LONG, "the waiter gets the lock", || self.0.is_finished());
        ledger.record(self.0.join().unwrap().unwrap())
    }
}

pub(crate) async fn open_store(url: &str) -> Result<Arc<ConsulStore>> {
    ConsulStore::connect(ConsulConfig::from_url(url)?, tokio::runtime::Handle::current()).await
}

/// Drops `work` as soon as the proxy has intercepted its request.
pub(crate) async fn begin_and_drop(work: impl Future, held: &Injected) {
    tokio::select! {
        _ = work => panic!("finished although the proxy holds its request"),
        () = until("the request", || held.happened()) => {}
    }
}

pub(crate) async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let timeout = Duration::from_secs(20);
    let latest = clock::now().plus(timeout);
    while !done() {
        assert!(clock::now() < latest, "waited {timeout:?} for {what}");
        clock::sleep(Duration::from_millis(20)).await;
    }
}

/// A store with the prefix `app` and no lock-delay.
pub(crate) async fn store_at(port: u16) -> Arc<ConsulStore> {
    open_store(&format!("consul://127.0.0.1:{port}/app?lock_delay=0s")).await.unwrap()
}

/// Like [`store_at`], with a timeout that allows for many requests on a busy machine.
pub(crate) async fn store_for_load(port: u16) -> Arc<ConsulStore> {
    open_store(&format!("consul://127.0.0.1:{port}/app?lock_delay=0s&timeout=30s")).await.unwrap()
}
