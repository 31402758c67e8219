//! Polls one lock until a condition holds.

use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::{LockView, Locks, Name, Result};

use crate::output::log;

/// The polling interval backs off between these bounds.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// Polls at least once, until the condition holds or the deadline passes. Returns the last view and whether
/// the condition held.
pub(crate) async fn poll_until(
    locks: &Locks,
    name: &Name,
    deadline: Instant,
    is_met: impl Fn(&LockView) -> bool,
) -> Result<(LockView, bool)> {
    let mut view = locks.show(name.as_bytes()).await?;
    let (mut pause, mut is_down) = (MIN_INTERVAL, false);
    while !is_met(&view) {
        if clock::now() >= deadline {
            return Ok((view, false));
        }
        // Poll no later than when a lease would expire.
        let ends = view.holders().filter_map(|holder| holder.remaining).min().unwrap_or(MAX_INTERVAL);
        let again = clock::now().plus((pause / 2 + clock::jitter(pause / 2)).min(ends.max(MIN_INTERVAL)));
        clock::sleep_until(again.min(deadline)).await;
        pause = (pause * 2).min(MAX_INTERVAL);
        match locks.show(name.as_bytes()).await {
            Ok(now) => (view, is_down) = (now, false),
            // Tolerate outages until the deadline.
            Err(error) if error.is_transient() => {
                if !std::mem::replace(&mut is_down, true) {
                    log(&format!("still waiting: {error}"));
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok((view, true))
}
