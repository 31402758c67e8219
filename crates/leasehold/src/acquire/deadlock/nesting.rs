//! Warns of work under `run` that waits for the lock that it runs under.
//!
//! `run` marks its thread while it polls the work, so a wait that is polled under the mark is part of that work. A plain
//! guard leaves no mark, because it can move to another task. The wait does not fail, because a timeout may surround it.
//! Spawned work has a mark too, which also tells `close` that it would wait for itself.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::task;

use crate::acquire::lock_ref::LockRef;
use crate::clock::task::shielded;
use crate::keeper::Keeper;
use crate::keeper::held_lock::HeldLock;
use crate::keeper::spawned::Spawned;
use crate::observe::Observer;
use crate::types::{Mode, Name};

thread_local! {
    /// The marks of the work that this thread is running. Blocking work can drive an executor, so each mark has the
    /// id of its task, and does not apply to other tasks.
    static MARKS: RefCell<Vec<(Mark, Option<task::Id>)>> = const { RefCell::new(Vec::new()) };
}

/// The locks that some work runs under. The observer identifies a lock's client.
#[derive(Clone)]
pub(crate) struct Mark(Arc<[(Arc<Observer>, Arc<HeldLock>)]>, Option<Arc<Spawned>>);

impl Mark {
    pub(crate) fn new<'a>(locks: impl Iterator<Item = &'a LockRef>) -> Self {
        Self(locks.map(|lock| (lock.keeper().observer().clone(), lock.held_lock().clone())).collect(), None)
    }

    /// Makes this the mark of spawned work.
    pub(crate) fn of_spawned(self, spawned: Arc<Spawned>) -> Self {
        Self(self.0, Some(spawned))
    }

    /// Runs `work` with this mark on the thread.
    pub(crate) fn around<T>(&self, work: impl FnOnce() -> T) -> T {
        // This fails only in a destructor, while the thread exits.
        let _ = MARKS.try_with(|marks| marks.borrow_mut().push((self.clone(), task::try_id())));
        let _unmark = Unmark(self);
        work()
    }
}

/// The spawned work that the caller is a part of, if any.
pub(crate) fn spawned_work() -> Option<Arc<Spawned>> {
    let find = |marks: &RefCell<Vec<(Mark, Option<task::Id>)>>| {
        marks.borrow().iter().filter(|(_, task)| *task == task::try_id()).find_map(|(mark, _)| mark.1.clone())
    };
    MARKS.try_with(find).ok().flatten()
}

struct Unmark<'a>(&'a Mark);

impl Drop for Unmark<'_> {
    fn drop(&mut self) {
        // Not `pop`, because the simulator interleaves polls on one thread.
        let _ =
            MARKS.try_with(|marks| marks.borrow_mut().retain(|(mark, _)| !Arc::ptr_eq(&mark.0, &self.0.0)));
    }
}

/// A wait for a lock that never gives up.
pub(crate) struct EndlessWait<'a> {
    pub(crate) keeper: &'a Keeper,
    pub(crate) name: &'a Name,
    pub(crate) mode: Mode,
    pub(crate) warn_after: Duration,
}

impl EndlessWait<'_> {
    /// Whether the work that polls this wait runs under a lock that keeps the wait out.
    fn is_nested(&self) -> bool {
        let marks = MARKS.try_with(|marks| marks.borrow().clone()).unwrap_or_default();
        let own = marks.iter().filter(|(_, task)| *task == task::try_id());
        own.flat_map(|(mark, _)| mark.0.iter()).any(|(client, lock)| {
            Arc::ptr_eq(client, self.keeper.observer())
                && lock.held.name == *self.name
                && (lock.held.mode.is_exclusive() || self.mode.is_exclusive())
                && lock.state().lease.found_loss().is_none()
        })
    }
}

/// Awaits `locking`. If that is an endless wait which is nested, and still is after `warn_after`, warns once.
pub(crate) fn warn_if_nested<F: Future>(
    mut endless: Option<EndlessWait<'_>>,
    mut locking: Pin<&mut F>,
) -> impl Future<Output = F::Output> {
    let mut timer = None;
    poll_fn(move |cx| {
        let poll = locking.as_mut().poll(cx);
        if let Some(wait) = &endless
            && poll.is_pending()
            && wait.is_nested()
        {
            let timer = timer.get_or_insert_with(|| shielded(wait.keeper.clock().sleep(wait.warn_after)));
            if timer.poll_unpin(cx).is_ready() {
                wait.keeper.observer().nested_wait(wait.name);
                endless = None;
            }
        }
        poll
    })
}
