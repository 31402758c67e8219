//! Watches many guards for a loss, without looking at each of them on every poll.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Mutex;
use std::task::Poll;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::task::unconstrained;

use crate::api::guard::Guard;
use crate::clock::Instant;
use crate::clock::task::locked;
use crate::keeper::held_lock::HeldLock;
use crate::store::lease::Loss;
use crate::types::Name;

/// Resolves when any of the guards is lost. Like [`Guard::lost`], it is ready at the first poll after a lease has ended.
pub fn first_loss(
    guards: &mut dyn Iterator<Item = &Guard>,
) -> impl Future<Output = (Name, Loss)> + Send + 'static + use<> {
    let (locks, losses): (Vec<_>, Vec<_>) =
        guards.map(|guard| (guard.held_lock().clone(), guard.lost())).unzip();
    unconstrained(async move {
        let Some(first) = locks.first() else { return std::future::pending().await };
        // No lease ends before this time.
        let earliest = Mutex::new(Instant::FAR);
        let mut watches = FuturesUnordered::new();
        for (lock, lost) in locks.iter().zip(losses) {
            watches.push(watch(lock, lost, &earliest));
        }
        poll_fn(|cx| {
            if let Poll::Ready(Some(lost)) = watches.poll_next_unpin(cx) {
                return Poll::Ready(lost);
            }
            // That polls only the watches that have been woken, so read the clock too. Otherwise:
            // 1. the process is frozen past a lease, and a rival takes the lock;
            // 2. the process resumes, and the work's own timer fires before that of the lease;
            // 3. the work takes another step.
            let mut earliest = locked(&earliest);
            if first.clock.is_due(*earliest) {
                *earliest = Instant::FAR;
                for lock in &locks {
                    match lock.expiry() {
                        Ok(expiry) => *earliest = expiry.min(*earliest),
                        Err(loss) => return Poll::Ready((lock.held.name.clone(), loss)),
                    }
                }
            }
            Poll::Pending
        })
        .await
    })
}

/// Awaits the loss of one lock, and lowers `earliest` to its expiry whenever that changes. A renewal can shorten a lease.
async fn watch(lock: &HeldLock, lost: impl Future<Output = Loss>, earliest: &Mutex<Instant>) -> (Name, Loss) {
    let mut lost = pin!(lost);
    poll_fn(|cx| {
        let poll = lost.as_mut().poll(cx);
        let mut earliest = locked(earliest);
        *earliest = lock.valid_until().min(*earliest);
        poll.map(|loss| (lock.held.name.clone(), loss))
    })
    .await
}
