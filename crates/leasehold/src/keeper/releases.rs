//! The releases that run in the background, by lock. A call that follows a drop or a cancellation waits for them
//! before it believes that the lock is busy.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::clock::task::locked;
use crate::types::{Error, Name, Result};

/// The unfinished releases of one `Locks`.
#[derive(Debug, Default)]
pub(crate) struct Releases {
    table: Mutex<Table>,
    /// The table's length, so that most calls need not lock it.
    count: AtomicUsize,
}

#[derive(Debug, Default)]
struct Table {
    /// Releases are numbered in the order in which they are posted.
    last: u64,
    unfinished: BTreeMap<(Name, u64), Arc<Progress>>,
}

impl Table {
    /// The latest unfinished release of `name`, up to the number `last`.
    fn latest(&self, name: &Name, last: u64) -> Option<&Arc<Progress>> {
        self.unfinished.range((name.clone(), 0)..=(name.clone(), last)).next_back().map(|(_, it)| it)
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
    pub(super) fn begin(self: &Arc<Self>, name: &Name) -> Unfinished {
        let mut table = locked(&self.table);
        table.last += 1;
        let (key, progress) = ((name.clone(), table.last), Arc::<Progress>::default());
        table.unfinished.insert(key.clone(), progress.clone());
        self.count.store(table.unfinished.len(), Ordering::Release);
        Unfinished { releases: self.clone(), key, progress }
    }

    /// The releases of `name` that are unfinished now, if any. Later ones are left out, or a stream of readers
    /// could keep a caller waiting for ever.
    pub(crate) fn of(&self, name: &Name) -> Option<EarlierReleases<'_>> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let table = locked(&self.table);
        table.latest(name, table.last)?;
        Some(EarlierReleases { releases: self, name: name.clone(), last: table.last })
    }
}

/// The keeper's side of a release. Dropping it finishes the release.
#[derive(Debug)]
pub(super) struct Unfinished {
    releases: Arc<Releases>,
    key: (Name, u64),
    progress: Arc<Progress>,
}

impl Unfinished {
    pub(super) fn failed(&self, error: Error) {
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
        table.unfinished.remove(&self.key);
        self.releases.count.store(table.unfinished.len(), Ordering::Release);
        drop(table);
        self.progress.set(State::Finished);
    }
}

/// The releases of one lock that were unfinished when a call began.
#[derive(Debug)]
pub(crate) struct EarlierReleases<'a> {
    releases: &'a Releases,
    name: Name,
    last: u64,
}

impl EarlierReleases<'_> {
    /// Waits for them, and fails as an outage as soon as an attempt of one does.
    pub(crate) async fn finished(&self) -> Result<()> {
        while let Some(progress) = self.latest() {
            progress.next_attempt().await.map_err(|cause| self.outage().caused_by(cause))?;
        }
        Ok(())
    }

    /// Fails as an outage unless all have finished. One that is merely unanswered is `Unknown`, like any request
    /// that outlasts the deadline.
    pub(crate) fn check_finished(&self) -> Result<()> {
        let Some(progress) = self.latest() else { return Ok(()) };
        let has_failed = matches!(*locked(&progress.state), State::Failed(_));
        Err(if has_failed { self.outage() } else { self.outage().into_unknown() })
    }

    fn latest(&self) -> Option<Arc<Progress>> {
        locked(&self.releases.table).latest(&self.name, self.last).cloned()
    }

    fn outage(&self) -> Error {
        Error::unavailable("the store has not confirmed this process's earlier release of the lock")
            .for_name(&self.name)
            .advise("the release is being retried in the background")
    }
}
