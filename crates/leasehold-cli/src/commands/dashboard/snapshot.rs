//! One read of the whole store.

use std::cmp::Reverse;

use leasehold::Result;
use leasehold::admin::LockView;
use leasehold::clock::{self, Instant};
use leasehold::once::JobList;

use crate::inspect::pattern::Pattern;
use crate::inspect::{connect, omitted};

/// A listing has no queues, so each costs a request. Only the longest are read.
const MAX_QUEUES: usize = 50;

pub(super) struct Snapshot {
    pub(super) began: Instant,
    pub(super) jobs: JobList,
    /// The held locks, longest queue first.
    pub(super) locks: Vec<LockView>,
    pub(super) knows_waiters: bool,
    /// The kinds of locks that this store never lists.
    pub(super) omitted: Option<&'static str>,
}

/// Each read connects, as a job would. An old connection could outlive its password, stay on a replaced server or
/// file, or miss that the server has begun to evict keys.
pub(super) async fn read(url: &str) -> Result<Snapshot> {
    let began = clock::now();
    let store = &connect(url).await?;
    let jobs = store.jobs().await?;
    let listed = Pattern::new("".as_ref()).snapshot(store).await?.found;
    let mut locks: Vec<_> = listed.into_iter().map(|(_, lock)| lock).collect();
    locks.sort_by_key(|lock| Reverse(lock.waiters));
    for lock in locks.iter_mut().take(MAX_QUEUES).take_while(|lock| lock.waiters > 0) {
        *lock = store.show(lock.name.as_bytes()).await?;
    }
    locks.retain(|lock| lock.holder.is_some() || lock.waiters > 0);
    Ok(Snapshot {
        began,
        jobs,
        locks,
        knows_waiters: store.guarantees().knows_waiters,
        omitted: omitted(store),
    })
}
