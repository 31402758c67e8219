//! Helpers shared by the benchmarks. The benchmarks print measurements and assert nothing about them.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use leasehold::{Locks, Mutex};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, IntoConnectionInfo};
use tokio::runtime::{Builder, Runtime};

/// Sorts `values` and returns the middle one.
pub fn median<T: Copy + PartialOrd>(values: &mut [T]) -> T {
    percentile(values, 50)
}

/// Sorts `values` and returns the given percentile.
pub fn percentile<T: Copy + PartialOrd>(values: &mut [T], percent: usize) -> T {
    values.sort_by(|a, b| a.partial_cmp(b).unwrap());
    values[(values.len() - 1) * percent / 100]
}

/// A current-thread runtime for one worker, and a runtime with two threads for more.
pub fn runtime(workers: usize) -> Runtime {
    if workers == 1 {
        Builder::new_current_thread().enable_all().build().unwrap()
    } else {
        Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
    }
}

/// Runs `workers` tasks for `span`, each repeating the cycle that `make` returns. Returns cycles per second.
pub fn measure<C, F>(workers: usize, span: Duration, make: impl Fn(usize) -> C) -> f64
where
    C: FnMut() -> F + Send + 'static,
    F: Future<Output = ()> + Send,
{
    let runtime = runtime(workers);
    let count = Arc::new(AtomicU64::new(0));
    let start = Instant::now();
    runtime.block_on(async {
        let tasks: Vec<_> = (0..workers)
            .map(|worker| {
                let (mut cycle, count) = (make(worker), count.clone());
                tokio::spawn(async move {
                    let mut mine = 0;
                    while start.elapsed() < span {
                        // Amortize the cost of reading the clock.
                        for _ in 0..4 {
                            cycle().await;
                        }
                        mine += 4;
                    }
                    count.fetch_add(mine, Ordering::Relaxed);
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
    });
    #[expect(clippy::cast_precision_loss, reason = "far below 2^52")]
    let cycles = count.load(Ordering::Relaxed) as f64;
    cycles / start.elapsed().as_secs_f64()
}

/// Lock and unlock cycles per second, with a separate lock for each worker.
pub fn lock_and_unlock(locks: &Locks, workers: usize, span: Duration) -> f64 {
    measure(workers, span, |worker| {
        let mutex = locks.mutex(format!("ours/{worker}"));
        move || {
            let mutex = mutex.clone();
            async move {
                let guard = mutex.try_lock().await.unwrap().unwrap();
                let _ = guard.unlock().await.unwrap();
            }
        }
    })
}

/// Times `count` sequential lock and unlock cycles.
pub fn cycles(runtime: &Runtime, locks: &Locks, count: usize) -> Vec<Duration> {
    let mutex = locks.mutex("bench");
    let cycle = || _ = runtime.block_on(async { mutex.lock().await.unwrap().unlock().await.unwrap() });
    (0..count).map(|_| timed(cycle)).collect()
}

/// The time that `work` takes.
pub fn timed(work: impl FnOnce()) -> Duration {
    let start = Instant::now();
    work();
    start.elapsed()
}

/// Adds a channel that receives a message when a caller starts waiting for `mutex`.
pub fn notify_on_wait(mutex: Mutex) -> (Mutex, mpsc::Receiver<()>) {
    let (sender, queued) = mpsc::channel();
    (mutex.on_wait(move |_| _ = sender.send(())), queued)
}

/// A runtime that drives a baseline's connections on a separate thread, as Leasehold does.
pub fn driver() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

/// A plain redis-rs connection that runs on `driver`.
pub fn connect_redis(driver: &Runtime, url: &str) -> MultiplexedConnection {
    let info = url.into_connection_info().unwrap();
    let info = info.clone().set_tcp_settings(info.tcp_settings().clone().set_nodelay(true));
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let client = redis::Client::open(info).unwrap();
    driver.block_on(client.get_multiplexed_async_connection_with_config(&config)).unwrap()
}
