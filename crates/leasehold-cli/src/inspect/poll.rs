//! Polls one lock until a condition holds.

use std::time::Duration;

use leasehold::clock::{self, Instant};
use leasehold::{Error, ErrorKind, LockView, Locks, Name, Result};

use crate::output::{log, text};

/// The polling interval backs off between these bounds.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// Allows for the requests around the end of a grace period.
const GRACE_MARGIN: Duration = Duration::from_secs(2);

/// Fails if the lock shows no holder, but may have one that has not reclaimed it yet.
pub(crate) fn require_known(view: LockView) -> Result<LockView> {
    let Some(left) = view.grace_left else { return Ok(view) };
    let (name, left) = (&view.name, text::brief(left));
    let what = format!("{name} may be held: the store is in its grace period for another {left}");
    Err(Error::new(ErrorKind::Unavailable, what))
}

/// Reads a lock that is expected to be held. During a grace period, waits for its holder to reclaim it.
pub(crate) async fn show_reclaimed(locks: &Locks, name: &Name) -> Result<LockView> {
    let deadline = clock::now().plus(locks.guarantees().most_ttl + GRACE_MARGIN);
    require_known(poll_until(locks, name, deadline, |view| view.grace_left.is_none()).await?.0)
}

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
