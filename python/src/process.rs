//! What a fork must leave alone.

use std::cell::RefCell;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

use leasehold::internal::process;
use leasehold::stores::sqlite::{Suspended, suspend_for_fork};
use pyo3::prelude::*;

/// A value that only the process that made it can use. A forked child does not even drop it, because that could
/// release its parent's lock, or wait for a thread that it does not have.
#[derive(Debug)]
pub(crate) struct Owned<T> {
    process: u32,
    value: Option<T>,
}

impl<T> Owned<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { process: process(), value: Some(value) }
    }

    fn is_ours(&self) -> bool {
        self.process == process()
    }

    pub(crate) fn get(&mut self) -> Option<&mut T> {
        if self.is_ours() { self.value.as_mut() } else { None }
    }

    pub(crate) fn into_inner(mut self) -> Option<T> {
        if self.is_ours() { self.value.take() } else { None }
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        if self.value.is_some() && !self.is_ours() {
            std::mem::forget(self.value.take());
        }
    }
}

/// A static that a forked child replaces, because it may have been locked during the fork.
pub(crate) struct PerProcess<T>(OnceLock<Box<(u32, T, Self)>>);

impl<T: Default> PerProcess<T> {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    pub(crate) fn current(&self) -> &T {
        let (owner, value, forked) =
            &**self.0.get_or_init(|| Box::new((process(), T::default(), Self::new())));
        if *owner == process() { value } else { forked.current() }
    }
}

/// Locks a mutex, ignoring poisoning. The mutex of a Python object is locked only while the thread is attached to
/// the interpreter, and never across Python code, so a fork finds it unlocked.
///
/// Without the GIL, reading a list or dropping a Python object can detach the thread too. If a fork or the garbage
/// collector then stops all threads, it waits forever for one that is blocked on this mutex.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

thread_local! {
    static SUSPENDED: RefCell<Option<Owned<Suspended>>> = const { RefCell::new(None) };
}

/// Like `os.getpid`, but without a system call.
#[pyfunction]
pub(crate) fn process_id() -> u32 {
    process()
}

/// Closes SQLite's connections, which must not cross a fork.
#[pyfunction]
pub(crate) fn before_fork(py: Python<'_>) {
    SUSPENDED.set(Some(Owned::new(py.detach(suspend_for_fork))));
}

/// Reopens them in the parent.
#[pyfunction]
pub(crate) fn after_fork() {
    SUSPENDED.set(None);
}

/// Names the program in the records of this process's claims.
#[pyfunction]
pub(crate) fn name_program(path: &[u8]) {
    leasehold::internal::name_program(&String::from_utf8_lossy(path));
}
