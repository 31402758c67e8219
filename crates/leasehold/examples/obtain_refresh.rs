//! Obtain a lock for a second, check its TTL, extend it, and let it expire.
//!
//! `cargo run --example obtain_refresh -- redis://127.0.0.1:6379`

use std::io::Write;
use std::time::Duration;

use leasehold::{Locks, NoneIfBusy};

/// Runs the example on `locks` and prints to `out`.
pub(crate) async fn obtain_refresh(
    locks: &Locks,
    ttl: Duration,
    out: &mut impl Write,
) -> Result<(), Box<dyn std::error::Error>> {
    let mutex = locks.mutex("my-key").ttl(ttl).renew(false); // no automatic renewal

    let Some(lock) = mutex.try_lock().await.none_if_busy()? else {
        writeln!(out, "Could not obtain lock!")?;
        return Ok(());
    };
    writeln!(out, "I have a lock!")?;

    locks.clock().sleep(ttl / 2).await;
    if !lock.ttl().await?.is_zero() {
        writeln!(out, "Yay, I still have my lock!")?;
    }

    lock.extend(ttl).await?;
    locks.clock().sleep(ttl).await;
    // The lock has expired by now, and the guard knows it.
    if lock.ttl().await?.is_zero() {
        writeln!(out, "Now, my lock has expired!")?;
    }
    writeln!(out, "The guard says: {:?}.", lock.status())?;
    lock.unlock().await?; // unlocking an expired lock is not an error
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
#[allow(dead_code, reason = "the tests include this file as a module")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::args().nth(1).unwrap_or_else(|| "redis://127.0.0.1:6379".into());
    let locks = leasehold::connect(&url).await?;
    obtain_refresh(&locks, Duration::from_secs(1), &mut std::io::stdout()).await
}
