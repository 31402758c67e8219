//! Helpers for fault tests: blocking lock calls, waiter threads, and a proxied Redis.

pub mod client_process;

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::task::{Context, Wake, Waker};
use std::thread::JoinHandle;
use std::time::Duration;

use leasehold::store::{Claim, Held, Store as _};
use leasehold::stores::redis::RedisStore;
use leasehold::{Guard, Locks, Mutex, Released, clock};
use leasehold_chaos::proxy::Proxy;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually, within};
use pollster::block_on;

/// A TTL so long that neither an expiry nor a regular renewal can end a wait of [`WAIT_TIMEOUT`].
pub const HOUR: Duration = Duration::from_secs(3_600);

pub fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Blocks on `work`, and panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub fn in_time<T>(what: &str, work: impl Future<Output = T>) -> T {
    let outcome = block_on(clock::timeout_at(clock::now().plus(WAIT_TIMEOUT), work));
    let Some(outcome) = outcome else { panic!("timed out waiting until {what}") };
    outcome
}

/// Asserts that `round` does not wait for a fixed `timer` of the library. It is repeated so often that such
/// waits would add up to twice [`WAIT_TIMEOUT`]. Every round must pass.
#[track_caller]
pub fn assert_never_waits_for(what: &str, timer: Duration, mut round: impl FnMut()) {
    let deadline = clock::now().plus(WAIT_TIMEOUT);
    for done in 1..=(2 * WAIT_TIMEOUT).as_millis().div_ceil(timer.as_millis()) {
        round();
        assert!(clock::now() < deadline, "timed out after {done} rounds: they wait for {what}");
    }
}

/// A server, a proxy, and a client that connects through the proxy. The scripts are already loaded.
pub fn proxied() -> (RedisServer, Proxy, Locks) {
    proxied_to(RedisServer::start(), "")
}

/// Like [`proxied`], with a given server and URL parameters.
pub fn proxied_to(server: RedisServer, parameters: &str) -> (RedisServer, Proxy, Locks) {
    let proxy = Proxy::start(server.port());
    let locks = connect(&format!("{}{parameters}", proxy.url()));
    warm_up(&locks);
    proxy.forget();
    (server, proxy, locks)
}

pub fn connect(url: &str) -> Locks {
    block_on(leasehold::connect(url)).unwrap()
}

/// Loads the scripts, so that a fault hits the intended command and not an attempt that gets NOSCRIPT.
pub fn warm_up(locks: &Locks) {
    let guard = lock(&locks.mutex("warm-up"));
    if let Some(store) = locks.store::<RedisStore>() {
        // After `extend`, the client would listen for a flush, and a test would count its late UNSUBSCRIBE.
        let claim = Claim::new(guard.name().clone(), guard.claim_id(), ms(60_000));
        let _ = block_on(store.renew(&[Held::unanswered(&claim)])).pop().unwrap().unwrap();
    } else {
        block_on(guard.extend(ms(60_000))).unwrap();
    }
    block_on(guard.unlock()).unwrap();
}

pub fn lock(mutex: &Mutex) -> Guard {
    block_on(mutex.lock()).unwrap()
}

/// Like [`lock`], but panics after 20 seconds.
pub fn lock_soon(mutex: &Mutex) -> Guard {
    block_on(mutex.lock_for(ms(20_000))).expect("the lock is free before a default lease could end")
}

/// A thread that is queued for a lock.
pub struct Waiter {
    thread: JoinHandle<Guard>,
    positions: Receiver<Option<u64>>,
}

impl Waiter {
    /// Starts the thread and waits until it is queued.
    #[track_caller]
    pub fn start(mutex: &Mutex) -> Self {
        let (sender, positions) = channel();
        let mutex = mutex.clone().on_wait(move |ticket| {
            let _ = sender.send(ticket.ahead());
        });
        let waiter = Self { thread: std::thread::spawn(move || lock(&mutex)), positions };
        waiter.wait_until_queued();
        waiter
    }

    /// Waits for the next report of the waiter's position.
    #[track_caller]
    pub fn wait_until_queued(&self) {
        self.positions.recv_timeout(WAIT_TIMEOUT).expect("the waiter joins the queue");
    }

    pub fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Waits for the grant.
    #[track_caller]
    pub fn guard(self) -> Guard {
        self.guard_within(WAIT_TIMEOUT)
    }

    /// Waits for the grant, with a custom timeout.
    #[track_caller]
    pub fn guard_within(self, timeout: Duration) -> Guard {
        within(timeout, "the waiter gets the lock", || self.thread.is_finished());
        self.thread.join().unwrap()
    }
}

/// The number of queued claims.
pub fn queue_len(server: &RedisServer, name: &str) -> usize {
    let side = |kind: &str| format!("leasehold:{{{name}}}:{kind}:{name}");
    let count = |command: &str, kind: &str| server.cli(&[command, &side(kind)]).parse::<usize>().unwrap();
    count("LLEN", "queue") + count("ZCARD", "order")
}

/// The stored entry of each queued claim.
pub fn entries(server: &RedisServer, name: &str) -> Vec<String> {
    let side = |kind: &str| format!("leasehold:{{{name}}}:{kind}:{name}");
    let listed = server.cli(&["LRANGE", &side("queue"), "0", "-1"]);
    let order = server.cli(&["ZRANGE", &side("order"), "0", "-1"]);
    let others = order.lines().map(|claim| server.cli(&["GET", &format!("{}:{claim}", side("waiter"))]));
    listed.lines().map(str::to_owned).chain(others).collect()
}

/// Waits until the lock is free and its queue keys are gone.
#[track_caller]
pub fn assert_no_queue(server: &RedisServer, name: &str) {
    let side = |kind: &str| format!("leasehold:{{{name}}}:{kind}:{name}");
    eventually("the lock is free and its queue is gone", || {
        server.cli(&["EXISTS", name, &side("queue"), &side("alive"), &side("order")]) == "0"
    });
}

/// Polls `work` until `stop` returns true, then drops it. Panics if it completes first.
pub fn abandon<T>(work: impl Future<Output = T>, mut stop: impl FnMut() -> bool) {
    struct Unpark(std::thread::Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut work = pin!(work);
    let deadline = clock::now().plus(leasehold_chaos::WAIT_TIMEOUT);
    loop {
        assert!(
            work.as_mut().poll(&mut Context::from_waker(&waker)).is_pending(),
            "the future completed before it was dropped"
        );
        if stop() {
            return;
        }
        assert!(clock::now() < deadline, "timed out before the future could be dropped");
        std::thread::park_timeout(ms(5));
    }
}

/// Unlocks, asserting that the lock was still held.
#[track_caller]
pub fn unlock(guard: Guard) {
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}
