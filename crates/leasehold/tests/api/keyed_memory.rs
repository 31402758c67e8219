//! Memory use of keys that are never released.

use std::sync::Arc;

use leasehold::{KeyedLocks, Locks};
use leasehold_chaos::eventually;
use peak_alloc::PeakAlloc;

use crate::common::{isolate, ms};
use crate::granting::Granting;

/// Counts live allocations. Resident size would include the allocator's caches, which depend on timing.
#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

const KEYS: usize = 100_000;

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
    MEMORY.reset_peak_usage();
    abandon(1_000..1_000 + KEYS).await;
    let entries = locks.len();
    eventually("the table is empty again", || locks.is_empty());
    // The keeper may not have dropped the last keys yet.
    let left = || MEMORY.current_usage().saturating_sub(before);
    eventually("less than one byte per key remains", || left() < KEYS);
    println!(
        "{entries} keys in the table at the end, peak of {} extra bytes, {} bytes left",
        MEMORY.peak_usage().saturating_sub(before),
        left()
    );
}
