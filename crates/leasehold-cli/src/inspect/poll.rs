//! Polls one lock until a condition holds.

use std::time::Duration;

use leasehold::admin::LockView;
use leasehold::clock::{self, Instant};
use leasehold::internal::GraceWait;
use leasehold::store::Name;
use leasehold::{Error, ErrorKind, Locks, Result};

use crate::output::{log, text};

/// The polling interval backs off between these bounds.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a grace period that is only due, which shows in a rest that has not fallen below the `first` one seen.
async fn start_if_due(locks: &Locks, view: &LockView, first: Duration, wait: &GraceWait) -> Result<()> {
    if view.grace_left < Some(first) {
        return Ok(());
    }
    // A user that may only read can still wait for one that another has started.
    let started = locks.start_grace(&view.name).await;
    if wait.postponement() > GraceWait::MARGIN && view.grace_left == Some(first) {
        clock::sleep(MIN_INTERVAL).await;
        if locks.show(view.name.as_bytes()).await.is_ok_and(|now| now.grace_left == view.grace_left) {
            let what = "the store is due a grace period, which this user cannot start: take any lock as one that may write";
            return started.and(Err(Error::new(ErrorKind::Rejected, what)));
        }
    }
    Ok(())
}

/// Reads the lock. A view shows a default grace period only once it has started, so this starts any that is due before
/// it lets a free lock meet the condition. Otherwise a poll could overtake a holder that is reconnecting.
async fn look(locks: &Locks, name: &Name, is_met: impl Fn(&LockView) -> bool) -> Result<LockView> {
    let view = locks.show(name.as_bytes()).await?;
    if view.holder.is_some()
        || view.grace_left.is_some()
        || !is_met(&view)
        || !locks.guarantees().default_grace
    {
        return Ok(view);
    }
    // A user that may only read cannot start one.
    let _ = locks.start_grace(name).await;
    locks.show(name.as_bytes()).await
}

fn may_be_held(name: &Name, left: Duration) -> String {
    let left = text::brief(left.max(Duration::from_secs(1)));
    format!("{name} may be held: the store is in its grace period for another {left}")
}

/// Reads a lock that is expected to be held. During a grace period, waits for its holder to reclaim it.
pub(crate) async fn show_reclaimed(locks: &Locks, name: &Name) -> Result<LockView> {
    let (view, _) = poll_until(locks, name, clock::now(), |view| view.grace_left.is_none()).await?;
    view.grace_left.map_or(Ok(view), |left| Err(Error::new(ErrorKind::Unavailable, may_be_held(name, left))))
}

/// Polls at least once, until the condition holds or the deadline passes. Returns the last view and whether
/// the condition held. The time does not count while a grace period leaves the holder unknown.
/// If the deadline passes during an outage, the last view is out of date, and the outage is returned instead.
pub(crate) async fn poll_until(
    locks: &Locks,
    name: &Name,
    deadline: Instant,
    is_met: impl Fn(&LockView) -> bool,
) -> Result<(LockView, bool)> {
    let mut asked = clock::now();
    let mut view = look(locks, name, &is_met).await?;
    let (mut pause, mut outage, mut first_left) = (MIN_INTERVAL, None, None);
    let wait = GraceWait::new(locks.clock());
    while !is_met(&view) {
        let mut next_look = None;
        if let Some(left) = view.grace_left {
            let first = *first_left.get_or_insert_with(|| {
                log(&format!("waiting, because {}", may_be_held(name, left)));
                left
            });
            next_look = if outage.is_some() {
                wait.count_outage();
                wait.margin_end()
            } else {
                start_if_due(locks, &view, first, &wait).await?;
                wait.count(asked, left)
            };
        }
        let deadline = deadline.plus(wait.postponement());
        let deadline = next_look.map_or(deadline, |next_look| next_look.max(deadline));
        if next_look.is_none() && clock::now() >= deadline {
            return outage.map_or(Ok((view, false)), Err);
        }
        // Poll no later than when a lease would expire.
        let ends = view.holders().filter_map(|holder| holder.remaining).min().unwrap_or(MAX_INTERVAL);
        let again = clock::now().plus((pause / 2 + clock::jitter(pause / 2)).min(ends.max(MIN_INTERVAL)));
        clock::sleep_until(again.min(deadline)).await;
        (pause, asked) = ((pause * 2).min(MAX_INTERVAL), clock::now());
        match look(locks, name, &is_met).await {
            Ok(now) => (view, outage) = (now, None),
            // Tolerate outages until the deadline.
            Err(error) if error.is_transient() => {
                if outage.replace(error.clone()).is_none() {
                    log(&format!("still waiting: {}", text::cause(&error)));
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok((view, true))
}
