//! Keeps forks and connections apart. A thread needs a [`Pass`] from before it opens a database until it has
//! closed it, and a fork waits until there is none.

use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::Duration;

use super::per_process::PerProcess;
use crate::clock;
use crate::clock::task::locked;

/// How long a fork waits for the connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a fork waits for another to end, so that forks that overlap do not keep the stores closed.
const TURN_TIMEOUT: Duration = Duration::from_millis(100);

static BARRIER: PerProcess<Barrier> = PerProcess::new();

/// Makes a store's thread check whether it must close its connection.
pub(crate) type Alert = dyn Fn() + Send + Sync;

#[derive(Debug, Default)]
struct Barrier {
    state: Mutex<State>,
    changed: Condvar,
    stores: Mutex<Vec<Weak<Alert>>>,
}

#[derive(Debug, Default)]
struct State {
    forks: usize,
    passes: usize,
    /// The threads that get a pass when the forks are over, even if the next one begins at once.
    waiting: usize,
    /// How often that has happened.
    round: u64,
}

/// Calls `alert` for each later fork, for as long as it lives.
pub(crate) fn subscribe(alert: &Arc<Alert>) {
    let mut stores = locked(&BARRIER.get().stores);
    stores.retain(|store| store.strong_count() > 0);
    stores.push(Arc::downgrade(alert));
}

pub(crate) fn alert_stores() {
    let stores = locked(&BARRIER.get().stores).clone();
    stores.iter().filter_map(Weak::upgrade).for_each(|alert| alert());
}

/// Whether a fork wants the connections closed.
pub(crate) fn is_forking() -> bool {
    locked(&BARRIER.get().state).forks > 0
}

/// The right to call SQLite. Take it before the gate, which other threads need in order to close.
#[derive(Debug)]
pub(crate) struct Pass(&'static Barrier);

impl Pass {
    /// Blocks while the process forks.
    pub(crate) fn take() -> Self {
        let barrier = BARRIER.get();
        let mut state = locked(&barrier.state);
        if state.forks == 0 {
            state.passes += 1;
        } else {
            state.waiting += 1;
            let round = state.round;
            drop(barrier.changed.wait_while(state, |state| state.round == round));
        }
        Self(barrier)
    }
}

impl Drop for Pass {
    fn drop(&mut self) {
        locked(&self.0.state).passes -= 1;
        self.0.changed.notify_all();
    }
}

/// Keeps this process's databases closed until it is dropped; see [`suspend_for_fork`].
///
/// ```
/// let suspended = leasehold::stores::sqlite::suspend_for_fork();
/// // Fork here. In the child, dropping the value does nothing.
/// drop(suspended);
/// ```
#[derive(Debug)]
#[must_use = "the databases can be opened again when this is dropped"]
pub struct Suspended {
    process: u32,
}

/// Closes the connections of all stores of this process, for a fork without exec. Their locks stay held. Their
/// requests wait, and so do stores that are being opened. Gives up after five seconds.
///
/// SQLite's record of its file locks crosses a fork, but the locks do not. So a child cannot open a database
/// that was open at the fork: it gets a `Rejected` error. Starting a program, as with
/// [`Command`](std::process::Command), needs no preparation.
///
/// This does not make the standard library safe to fork. If any thread starts or ends at that moment, even
/// one of Leasehold's, the child can hang when it connects or exits. Prefer to fork before you connect.
pub fn suspend_for_fork() -> Suspended {
    let barrier = BARRIER.get();
    let turn = barrier.changed.wait_timeout_while(locked(&barrier.state), TURN_TIMEOUT, |it| it.waiting > 0);
    turn.unwrap_or_else(PoisonError::into_inner).0.forks += 1;
    let suspended = Suspended { process: clock::process() };
    alert_stores();
    drop(barrier.changed.wait_timeout_while(locked(&barrier.state), CLOSE_TIMEOUT, |it| it.passes > 0));
    suspended
}

impl Drop for Suspended {
    fn drop(&mut self) {
        if self.process != clock::process() {
            return;
        }
        let barrier = BARRIER.get();
        let mut state = locked(&barrier.state);
        state.forks -= 1;
        if state.forks == 0 {
            state.passes += std::mem::take(&mut state.waiting);
            state.round += 1;
            barrier.changed.notify_all();
        }
    }
}
