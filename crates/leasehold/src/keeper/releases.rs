//! The releases that run in the background, by lock. A call that follows a drop or a cancellation waits for them
//! before it believes that the lock is busy.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::clock::collections::{HashMap, remove_and_shrink};
use crate::clock::task::locked;
use crate::types::{Error, Held, Mode, Name, Result};

/// The unfinished releases of one `Locks`.
#[derive(Debug)]
pub(crate) struct Releases {
    table: Mutex<Table>,
    /// The number of locks in the table, so that most calls need not lock it.
    count: AtomicUsize,
    /// Wakes the keeper, which is in no hurry with releases that have been sent.
    keeper: Arc<Notify>,
}

#[derive(Debug, Default)]
struct Table {
    /// Releases are numbered in the order in which they are posted.
    last: u64,
    locks: HashMap<Name, OfLock>,
}

/// The unfinished releases of one lock.
#[derive(Debug, Default)]
struct OfLock {
    by_number: BTreeMap<u64, Arc<Progress>>,
    grants: Grants,
}

/// Counts the releases of grants. Those of cancelled claims are left out, so that no claim waits for them. Otherwise:
/// 1. a call with a short timeout waits for a release, and so runs out of time during its own request;
/// 2. its claim is released in the background;
/// 3. the next such call waits for that release, and none ever gets the free lock.
#[derive(Clone, Copy, Debug, Default)]
struct Grants {
    shared: usize,
    unshared: usize,
    /// Those that the keeper has yet to send, or to send again.
    unsent: usize,
}

impl Grants {
    fn of(held: &Held, is_sent: bool) -> Self {
        if held.token.is_none() {
            return Self::default();
        }
        let is_shared = held.mode == Mode::Shared;
        Self { shared: is_shared.into(), unshared: (!is_shared).into(), unsent: (!is_sent).into() }
    }

    /// Replaces the part `old` of this sum.
    fn replace(&mut self, old: Self, new: Self) {
        self.shared = self.shared - old.shared + new.shared;
        self.unshared = self.unshared - old.unshared + new.unshared;
        self.unsent = self.unsent - old.unsent + new.unsent;
    }
}

#[derive(Debug, Default)]
struct Progress {
    state: Mutex<State>,
    changed: Notify,
    /// Ends the pause before the next attempt.
    awaited: Notify,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Started,
    /// The latest attempt has failed, and another follows.
    Failed(Error),
    /// The store has replied, or the lease has expired.
    Finished,
}

impl Progress {
    fn set(&self, state: State) {
        *locked(&self.state) = state;
        self.changed.notify_waiters();
    }

    /// Waits for the attempt in flight, or starts another. An older failure says nothing about the store now.
    async fn next_attempt(&self) -> Result<()> {
        let mut changed = pin!(self.changed.notified());
        changed.as_mut().enable();
        if !matches!(*locked(&self.state), State::Finished) {
            self.awaited.notify_one();
            changed.await;
        }
        match &*locked(&self.state) {
            State::Failed(error) => Err(error.clone()),
            State::Started | State::Finished => Ok(()),
        }
    }
}

impl Releases {
    pub(super) fn new(keeper: Arc<Notify>) -> Arc<Self> {
        Arc::new(Self { table: Mutex::default(), count: AtomicUsize::new(0), keeper })
    }

    pub(super) fn begin(self: &Arc<Self>, held: &Held, is_sent: bool) -> Unfinished {
        let progress = Arc::<Progress>::default();
        let grant = Grants::of(held, is_sent);
        let mut table = locked(&self.table);
        table.last += 1;
        let number = table.last;
        let lock = table.locks.entry(held.name.clone()).or_default();
        lock.by_number.insert(number, progress.clone());
        lock.grants.replace(Grants::default(), grant);
        self.count.store(table.locks.len(), Ordering::Release);
        Unfinished { releases: self.clone(), name: held.name.clone(), number, grant, progress }
    }

    /// The releases of `name` that are unfinished now, if any. Later ones are left out, or a stream of readers
    /// could keep a caller waiting for ever.
    pub(crate) fn of(self: &Arc<Self>, name: &Name) -> Option<EarlierReleases> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let table = locked(&self.table);
        let lock = table.locks.get(name)?;
        Some(EarlierReleases {
            releases: self.clone(),
            name: name.clone(),
            last: table.last,
            grants: lock.grants,
        })
    }
}

/// The keeper's side of a release. Dropping it finishes the release.
#[derive(Debug)]
pub(super) struct Unfinished {
    releases: Arc<Releases>,
    name: Name,
    number: u64,
    /// Its part in the lock's counts.
    grant: Grants,
    progress: Arc<Progress>,
}

impl Unfinished {
    pub(super) fn failed(&mut self, error: Error) {
        let unsent = Grants { unsent: self.grant.shared + self.grant.unshared, ..self.grant };
        if let Some(lock) = locked(&self.releases.table).locks.get_mut(&self.name) {
            lock.grants.replace(self.grant, unsent);
        }
        self.grant = unsent;
        self.progress.set(State::Failed(error));
    }

    /// Resolves when a caller begins to wait for this release.
    pub(super) async fn awaited(&self) {
        self.progress.awaited.notified().await;
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        let mut table = locked(&self.releases.table);
        if let Some(lock) = table.locks.get_mut(&self.name) {
            lock.by_number.remove(&self.number);
            lock.grants.replace(self.grant, Grants::default());
            if lock.by_number.is_empty() {
                remove_and_shrink(&mut table.locks, &self.name);
            }
        }
        self.releases.count.store(table.locks.len(), Ordering::Release);
        drop(table);
        self.progress.set(State::Finished);
    }
}

/// The releases of one lock that were unfinished when a call began.
#[derive(Clone, Debug)]
pub(crate) struct EarlierReleases {
    releases: Arc<Releases>,
    name: Name,
    last: u64,
    grants: Grants,
}

impl EarlierReleases {
    /// Whether a claim in this mode may find the lock held if it overtakes them. Any permit can be the last one.
    pub(crate) fn can_block(&self, mode: Mode) -> bool {
        self.grants.unshared > 0 || self.grants.shared > 0 && mode != Mode::Shared
    }

    /// Whether the `drop` of each guard has sent its release, and none has failed.
    pub(crate) fn are_sent(&self) -> bool {
        self.grants.unsent == 0
    }

    /// Waits for them, and fails as an outage as soon as an attempt of one does.
    pub(crate) async fn finished(&self) -> Result<()> {
        while let Some(progress) = self.latest() {
            self.releases.keeper.notify_one();
            progress.next_attempt().await.map_err(|cause| self.outage().caused_by(cause))?;
        }
        Ok(())
    }

    /// Fails as an outage unless all have finished. One that is merely unanswered is `Unknown`, like any request
    /// that outlasts the deadline.
    pub(crate) fn check_finished(&self) -> Result<()> {
        let Some(progress) = self.latest() else { return Ok(()) };
        let has_failed = matches!(*locked(&progress.state), State::Failed(_));
        Err(if has_failed { self.outage() } else { self.outage().into_unknown().cut_short() })
    }

    fn latest(&self) -> Option<Arc<Progress>> {
        let table = locked(&self.releases.table);
        let (_, progress) = table.locks.get(&self.name)?.by_number.range(..=self.last).next_back()?;
        Some(progress.clone())
    }

    fn outage(&self) -> Error {
        Error::unavailable("the store has not confirmed this process's earlier release of the lock")
            .for_name(&self.name)
            .advise("the release is being retried in the background")
    }
}
