//! Helpers shared by the benchmarks. The benchmarks print measurements and assert nothing about them.
#![allow(clippy::disallowed_methods, reason = "a benchmark measures with the monotonic clock")]
#![expect(clippy::unwrap_used, reason = "benchmarks fail by panicking")]

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use leasehold::{Locks, Mutex};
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
pub fn measure<C, F>(runtime: &Runtime, workers: usize, span: Duration, make: impl Fn(usize) -> C) -> f64
where
    C: FnMut() -> F + Send + 'static,
    F: Future<Output = ()> + Send,
{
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
pub fn lock_and_unlock(runtime: &Runtime, locks: &Locks, workers: usize, span: Duration) -> f64 {
    measure(runtime, workers, span, |worker| {
        let mutex = locks.mutex(format!("ours/{worker}"));
        move || {
            let mutex = mutex.clone();
            async move {
                let guard = mutex.lock().await.unwrap();
                let _ = guard.unlock().await.unwrap();
            }
        }
    })
}

/// A label, and a function that measures one round in cycles per second.
pub type Variant<'a> = (&'a str, &'a dyn Fn() -> f64);

/// Runs the variants in rotating order after a warm-up. Prints the median throughput of each, and its time
/// relative to the first variant in the same round.
pub fn compare(title: &str, rounds: usize, variants: &[Variant<'_>]) {
    for (_, warm_up) in variants {
        warm_up();
    }
    let mut rates = vec![Vec::new(); variants.len()];
    for round in 0..rounds {
        for at in (0..variants.len()).cycle().skip(round).take(variants.len()) {
            rates[at].push(variants[at].1());
        }
    }
    println!("\n{title}: lock + unlock, medians of {rounds} interleaved rounds");
    println!("{:>32} {:>10}  relative time (quartiles)", "", "cycles/s");
    let baseline = rates[0].clone();
    for ((label, _), mut rates) in variants.iter().zip(rates) {
        let mut ratios: Vec<_> = baseline.iter().zip(&rates).map(|(first, rate)| first / rate).collect();
        let [low, middle, high] = [25, 50, 75].map(|percent| percentile(&mut ratios, percent));
        println!("{label:>32} {:>10.0}  {middle:.2} ({low:.2} to {high:.2})", median(&mut rates));
    }
}

/// The times from calling `unlock` to the grant of a waiter with separate connections.
pub fn hand_offs(runtime: &Runtime, holder: &Locks, waiter: &Locks, count: usize) -> Vec<Duration> {
    let hand_off = |_| {
        let guard = runtime.block_on(holder.mutex("handoff").lock()).unwrap();
        let (mutex, queued) = notify_on_wait(waiter.mutex("handoff"));
        let waiting = runtime.spawn(async move { (mutex.lock().await.unwrap(), Instant::now()) });
        queued.recv().unwrap();
        // Let the waiter's watch reach the server.
        std::thread::sleep(Duration::from_millis(5));
        let releasing = runtime.spawn(async move { (Instant::now(), guard.unlock().await.unwrap()) });
        let (next, granted) = runtime.block_on(waiting).unwrap();
        let (called, _) = runtime.block_on(releasing).unwrap();
        let _ = runtime.block_on(next.unlock()).unwrap();
        granted - called
    };
    (0..count).map(hand_off).collect()
}

/// Adds a channel that receives a message when a caller starts waiting for `mutex`.
pub fn notify_on_wait(mutex: Mutex) -> (Mutex, mpsc::Receiver<()>) {
    let (sender, queued) = mpsc::channel();
    (mutex.on_wait(move |_| _ = sender.send(())), queued)
}
