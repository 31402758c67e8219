//! Memory use of keys that are never released.

use std::sync::Arc;

use leasehold::Locks;
use leasehold::keyed::KeyedLocks;
use leasehold_chaos::eventually;

use crate::common::{MEMORY, isolate, ms};
use crate::granting::Granting;

/// Keys per round. Tokio's run queue keeps its capacity, at eight bytes for each release that was ever
/// pending at once, so one large round would measure how far the keeper fell behind.
const KEYS: usize = 4_000;
const ROUNDS: usize = 20;
const BURST: usize = 100_000;

#[tokio::test]
async fn abandoned_keys_leak_no_memory() {
    isolate!();
    let locks = KeyedLocks::new(&Locks::over(Arc::new(Granting::default())).unwrap()).ttl(ms(500));
    let abandon = async |keys: std::ops::Range<usize>| {
        for number in keys {
            locks.acquire(format_args!("tenant:{number}:resource")).await.unwrap();
        }
    };
    // Warm up, to exclude threads and one-time allocations.
    abandon(0..1_000).await;
    eventually("the table is empty", || locks.is_empty());
    let before = MEMORY.current_usage();
    for round in 1..=ROUNDS {
        abandon(round * KEYS..(round + 1) * KEYS).await;
        eventually("the table is empty again", || locks.is_empty());
        // The keeper may not have dropped the last keys yet.
        eventually("less than one byte per key remains", || MEMORY.current_usage() < before + ROUNDS * KEYS);
    }
    abandon(0..BURST).await;
    let run_queue = 8 * BURST.next_power_of_two();
    eventually("the tables shrink after a burst", || MEMORY.current_usage() < before + BURST + run_queue);
}
