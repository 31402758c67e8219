//! Detects nested runs that wait for each other, such as `run a -- run b` and `run b -- run a`.
//!
//! The library's detection does not fit: an owner does one thing at a time, but a run may start many inner runs
//! at once. Instead, each inner run publishes the holds whose commands do nothing but wait for it. None of them
//! can end while it waits. Nor can those around any waiter for them, and so on. It is a deadlock if such holds
//! exclude the inner run itself.
//!
//! As in the library, a search follows only older waiters, so that only the last member of a cycle gives up, and
//! a second search confirms the result.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold::admin::{Holder, LockView, Waiter};
use leasehold::store::ClaimId;
use leasehold::{Error, ErrorKind, Locks, clock};

use super::enclosing::Hold;
use super::process_info::ProcessInfo;
use super::reporter::Reporter;
use super::request::LockRequest;
use crate::child;
use crate::output::text::{self, escaped};

/// A cycle is complete when its last member queues, so searches start soon and become rare.
const FIRST_DELAY: Duration = Duration::from_millis(500);
const MAX_DELAY: Duration = Duration::from_secs(15);
/// Lets a release that is in flight arrive.
const CONFIRM_DELAY: Duration = Duration::from_millis(200);
/// How many of its own names, and how many other locks, one search reads.
const MAX_READS: usize = 64;

/// A claim, and the lock that it waits for.
type Wait = (ClaimId, String);

/// A hold that this process waits for, and the wait inside that hold.
#[derive(Debug, PartialEq, Eq)]
struct Cycle {
    hold: Hold,
    holder: String,
    inner: Wait,
}

/// Resolves once this process has closed a cycle through the `stuck` holds. One through other enclosing holds may
/// end by itself, and only gets a warning.
pub(super) async fn deadlock(
    locks: &Locks,
    lock: &LockRequest,
    stuck: &[Hold],
    reporter: &Reporter,
) -> Error {
    let enclosing = lock.enclosing.holds();
    if enclosing != stuck {
        let error = find(locks, lock, &enclosing).await;
        reporter.progress(&format!("warning: {error}"));
    }
    find(locks, lock, stuck).await
}

/// Searches until there is a cycle. A failed search is repeated later.
async fn find(locks: &Locks, lock: &LockRequest, holds: &[Hold]) -> Error {
    if holds.is_empty() || !locks.guarantees().knows_waiters {
        return std::future::pending().await;
    }
    let mut delay = FIRST_DELAY;
    loop {
        clock::sleep(delay).await;
        delay = (delay * 2).min(MAX_DELAY);
        let Some(cycle) = search(locks, lock, holds).await else { continue };
        clock::sleep(CONFIRM_DELAY).await;
        if search(locks, lock, holds).await.as_ref() == Some(&cycle) {
            let (wanted, awaited) = (escaped(&cycle.hold.0), escaped(&cycle.inner.1));
            let what = format!(
                "deadlock: {wanted} is held by {}, whose command waits for {awaited}, which cannot be released \
                 while this command waits",
                cycle.holder
            );
            return Error::new(ErrorKind::Deadlock, what)
                .advise("name all locks in one run, or nest them in the same order everywhere");
        }
    }
}

async fn search(locks: &Locks, lock: &LockRequest, holds: &[Hold]) -> Option<Cycle> {
    let (wanted, own) = own_wait(locks, lock).await?;
    // The holds that cannot end, each with the wait that prevents it unless that is this process's.
    let mut stuck: BTreeMap<Hold, Option<Wait>> = holds.iter().map(|hold| (hold.clone(), None)).collect();
    let mut unread: Vec<String> = stuck.keys().map(|(name, _)| name.clone()).collect();
    for _ in 0..MAX_READS {
        let Some(name) = unread.pop() else { break };
        let view = locks.show(name.as_bytes()).await.ok()?;
        let modes: Vec<_> = among(&view, &stuck).map(|(holder, _)| holder.mode).collect();
        let is_stuck = |waiter: &&Waiter| rank(waiter) < rank(&own) && !waiter.mode.can_join(modes.clone());
        for waiter in view.queue.iter().filter(is_stuck) {
            for hold in waiter.record.iter().flat_map(|record| ProcessInfo::of(record).within) {
                stuck.entry(hold).or_insert_with_key(|(outer, _)| {
                    unread.push(outer.clone());
                    Some((waiter.id, name.clone()))
                });
            }
        }
    }
    if own.mode.can_join(among(&wanted, &stuck).map(|(holder, _)| holder.mode)) {
        return None;
    }
    among(&wanted, &stuck).find_map(|(holder, hold)| {
        Some(Cycle { inner: stuck.get(&hold)?.clone()?, hold, holder: text::holder_with_label(holder) })
    })
}

/// The lock that this process is queued for, and its entry there.
async fn own_wait(locks: &Locks, lock: &LockRequest) -> Option<(LockView, Waiter)> {
    let process = Some(child::own_identity()?);
    let is_own =
        |waiter: &&Waiter| waiter.record.iter().any(|record| ProcessInfo::of(record).process == process);
    for name in lock.names.iter().take(MAX_READS) {
        let view = locks.show(name.as_bytes()).await.ok()?;
        if let Some(own) = view.queue.iter().find(is_own).cloned() {
            return Some((view, own));
        }
    }
    None
}

/// The holders of a lock that are in `holds`.
fn among<'a, T>(
    view: &'a LockView,
    holds: &'a BTreeMap<Hold, T>,
) -> impl Iterator<Item = (&'a Holder, Hold)> {
    view.holders().filter_map(move |holder| {
        let hold = (String::from_utf8_lossy(view.name.as_bytes()).into_owned(), holder.token?.get());
        holds.contains_key(&hold).then_some((holder, hold))
    })
}

fn rank(waiter: &Waiter) -> (Option<u64>, ClaimId) {
    (waiter.order.or(waiter.since_unix_micros), waiter.id)
}
