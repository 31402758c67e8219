//! A client process: callers that lock as their seed tells them, and record what they are promised.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use leasehold::{Error, Guard, Locks, Mode, Mutex, Status, clock};
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::history::{Caller, Kind, Log, Share};

use super::setup::LOCKS;
use crate::support::faults::client_process::{ClientProcess, child_url, send_to_parent, wait_for_parent};
use crate::support::faults::ms;
use crate::support::own_process::test_path;

const PERMITS: u32 = 3;
const ORDERS: &str = "LEASEHOLD_TEST_HISTORY";

/// In half of the processes each lock has two callers.
pub(super) fn callers(client: usize) -> impl Iterator<Item = Caller> {
    (0..LOCKS).flat_map(move |lock| (0..=client / 2).map(move |task| Caller { client, lock, task }))
}

#[derive(Clone)]
pub(super) struct Orders {
    pub(super) client: usize,
    pub(super) seed: u64,
    pub(super) ttl: Duration,
    /// Whether even transient errors are failures.
    pub(super) is_strict: bool,
    pub(super) names: [String; LOCKS],
    pub(super) history: PathBuf,
}

impl Orders {
    /// Starts the process. After a line on its input it lets go of everything and replies `closed`.
    pub(super) fn start(&self, url: &str) -> ClientProcess {
        let Self { client, seed, ttl, is_strict, names, history } = self;
        let (ttl, names, history) = (ttl.as_millis(), names.join("|"), history.display());
        ClientProcess::start(test_path!("serve"), url, |command| {
            command.env(ORDERS, format!("{client}|{seed}|{ttl}|{is_strict}|{history}|{names}"));
        })
    }

    fn received() -> Self {
        let text = std::env::var(ORDERS).unwrap();
        let mut fields = text.split('|');
        let mut next = || fields.next().unwrap();
        Self {
            client: next().parse().unwrap(),
            seed: next().parse().unwrap(),
            ttl: ms(next().parse().unwrap()),
            is_strict: next().parse().unwrap(),
            history: next().into(),
            names: std::array::from_fn(|_| next().into()),
        }
    }
}

/// The entry point of a client process. Does nothing when run as a test.
#[test]
fn serve() {
    let Some(url) = child_url() else { return };
    let orders = Orders::received();
    record_panics(&orders.history);
    let client = Arc::new(Client { log: Log::open(&orders.history), orders });
    let runtime = crate::support::redis::multi_thread(2);
    let locks = runtime.block_on(client.connect(&url));
    let mut rng = Rng::with_seed(client.orders.seed);
    let spawn = |caller| runtime.spawn(Arc::clone(&client).call_forever(locks.clone(), caller, rng.fork()));
    let tasks: Vec<_> = callers(client.orders.client).map(spawn).collect();
    wait_for_parent();
    for task in tasks {
        task.abort();
        assert!(runtime.block_on(task).unwrap_err().is_cancelled());
    }
    runtime.block_on(locks.close());
    send_to_parent("closed");
}

/// A panic on one of the library's threads would otherwise go unnoticed.
fn record_panics(history: &Path) {
    let log = Log::open(history);
    std::panic::set_hook(Box::new(move |panic| log.record(Kind::Failed(panic.to_string()))));
}

struct Client {
    orders: Orders,
    log: Log,
}

/// Records the end of a hold when dropped. That must happen before the guard is dropped.
struct Holding<'a>(&'a Log, Caller);

impl Drop for Holding<'_> {
    fn drop(&mut self) {
        self.0.record(Kind::Ended(self.1));
    }
}

impl Client {
    fn note(&self, who: impl std::fmt::Display, error: &Error) {
        let is_expected = error.is_transient() && !self.orders.is_strict;
        let kind = if is_expected { Kind::Note } else { Kind::Failed };
        self.log.record(kind(format!("{who}: {:?}: {error}", error.kind())));
    }

    async fn connect(&self, url: &str) -> Locks {
        loop {
            match leasehold::connect(url).await {
                Ok(locks) => return locks,
                Err(error) => self.note(self.orders.client, &error),
            }
            clock::sleep(ms(100)).await;
        }
    }

    async fn call_forever(self: Arc<Self>, locks: Locks, caller: Caller, mut rng: Rng) {
        let mutex = locks.mutex(&self.orders.names[caller.lock]).ttl(self.orders.ttl);
        // Callers take the shares in turn and insist after a miss, so that progress does not depend on luck.
        let (mut turn, mut has_missed) = (rng.u32(..PERMITS), false);
        loop {
            let (mode, share) = match (caller.lock, turn % PERMITS + 1) {
                _ if !locks.guarantees().all_modes => (Mode::Exclusive, Share::Exclusive),
                (0, _) | (1, 1) => (Mode::Exclusive, Share::Exclusive),
                (1, _) => (Mode::Shared, Share::Reader),
                (_, count) => (Mode::Permit { count, of: PERMITS }, Share::Permits(count, PERMITS)),
            };
            let (mutex, asked) = (mutex.clone().mode(mode), boot_nanos());
            let result =
                if has_missed { mutex.lock().await.map(Some) } else { self.acquire(mutex, &mut rng).await };
            has_missed = !matches!(result, Ok(Some(_)));
            match result {
                Ok(Some(guard)) => {
                    turn += 1;
                    let token = guard.fencing_token().get();
                    self.log.record(Kind::Granted { caller, share, token, asked });
                    // Consul admits readers one by one. On a slow machine, a brief hold ends before the next begins.
                    let waited = Duration::from_nanos(boot_nanos() - asked);
                    let extra =
                        if mode == Mode::Shared { (waited / 4).min(ms(1000)) } else { Duration::ZERO };
                    self.hold(&guard, caller, extra, &mut rng).await;
                    if rng.bool()
                        && let Err(error) = guard.unlock().await
                    {
                        self.note(caller, &error);
                    }
                }
                Ok(None) => {}
                Err(error) => self.note(caller, &error),
            }
            // Most callers soon return, which keeps the locks contended.
            let longest = if rng.u8(..4) == 0 { 400 } else { 60 };
            clock::sleep(ms(rng.u64(..longest))).await;
        }
    }

    /// Holds briefly, or for several renewals, and records each lease.
    async fn hold(&self, guard: &Guard, caller: Caller, extra: Duration, rng: &mut Rng) {
        let _holding = Holding(&self.log, caller);
        let longest = if rng.u8(..30) == 0 { 400 } else { 30 };
        let end = clock::now().plus(extra + ms(rng.u64(..longest)));
        loop {
            // The status is read last, so the guard stood by this lease at the time `at`.
            let (until, at) = (guard.valid_until(), boot_nanos());
            if guard.status() == Status::Lost {
                return;
            }
            self.log.record_at(at, Kind::Lease(caller, until.after_boot().as_nanos().try_into().unwrap()));
            if clock::now() >= end {
                return;
            }
            clock::sleep_until(end.min(clock::now().plus(ms(50)))).await;
        }
    }

    /// Tries, waits for a while, cancels a wait, or waits for as long as it takes.
    async fn acquire(&self, mutex: Mutex, rng: &mut Rng) -> leasehold::Result<Option<Guard>> {
        // From less than a round trip to several holds.
        let magnitude = rng.u32(9..19);
        let limit = Duration::from_micros(rng.u64(..1 << magnitude));
        match rng.u8(..5) {
            0 => mutex.try_lock().await,
            // A limit that ends before the first reply is an error.
            1 => mutex.lock_for(if self.orders.is_strict { self.orders.ttl } else { limit }).await,
            2 => clock::timeout_at(clock::now().plus(limit), mutex.lock()).await.transpose(),
            3 => mutex.wait_for_store(true).lock().await.map(Some),
            _ => mutex.lock().await.map(Some),
        }
    }
}
