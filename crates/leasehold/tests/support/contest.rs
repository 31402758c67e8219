//! Clients that contend for one lock, and a check of their history.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use leasehold::{NoneIfBusy, Status, clock};
use leasehold_chaos::checker::{Hold, boot_nanos, first_overlap, first_token_regression};
use leasehold_chaos::eventually;
use pollster::block_on;

/// The URL of a quorum of these nodes.
pub fn url_of(nodes: &[String]) -> String {
    let nodes: Vec<String> = nodes.iter().map(|url| format!("node={url}")).collect();
    format!("quorum:?{}", nodes.join("&"))
}

/// Clients that lock in a loop and record their holds. Each has a separate thread and store.
pub struct Contest {
    over: Arc<AtomicBool>,
    held: Arc<Mutex<Vec<Hold>>>,
    wins: Arc<AtomicUsize>,
    clients: Vec<JoinHandle<()>>,
}

impl Contest {
    /// One client for each URL.
    pub fn start(urls: &[String], name: &'static str, ttl: Duration) -> Self {
        let contest =
            Self { over: Arc::default(), held: Arc::default(), wins: Arc::default(), clients: Vec::new() };
        let clients = urls.iter().map(|url| {
            let locks = block_on(leasehold::connect(url)).unwrap();
            let (over, held, wins) = (contest.over.clone(), contest.held.clone(), contest.wins.clone());
            std::thread::spawn(move || {
                let mutex = locks.mutex(name).ttl(ttl);
                while !over.load(Ordering::Acquire) {
                    // Avoid spinning during an outage.
                    let Ok(Some(guard)) = block_on(mutex.lock_for(Duration::from_secs(1))).none_if_busy()
                    else {
                        block_on(clock::sleep(Duration::from_millis(5)));
                        continue;
                    };
                    let start = boot_nanos();
                    block_on(clock::sleep(clock::jitter(Duration::from_millis(3))));
                    let end = boot_nanos();
                    // The status is read after `end`, so the holder trusted its lock until then.
                    if guard.status() != Status::Lost {
                        let token = guard.fencing_token().get();
                        held.lock().unwrap().push(Hold { start, end, token });
                        wins.fetch_add(1, Ordering::AcqRel);
                    }
                    let _ = block_on(guard.unlock());
                }
            })
        });
        let clients = clients.collect();
        Self { clients, ..contest }
    }

    /// Waits for `more` additional grants.
    #[track_caller]
    pub fn wait_for_grants(&self, more: usize) {
        let from = self.wins.load(Ordering::Acquire);
        eventually("the clients make progress", || self.wins.load(Ordering::Acquire) >= from + more);
    }

    /// Stops the clients, asserts `one_holder` and `token_order`, and returns the number of holds.
    #[track_caller]
    pub fn stop_and_check(self) -> usize {
        self.over.store(true, Ordering::Release);
        self.clients.into_iter().for_each(|client| client.join().unwrap());
        let mut held = std::mem::take(&mut *self.held.lock().unwrap());
        assert_eq!(first_overlap(&mut held), None, "two holders at one time");
        assert_eq!(first_token_regression(&mut held), None, "the token did not grow");
        held.len()
    }
}
