//! Runs Python code on behalf of the library's threads: log handlers, and `credentials` callbacks.
//!
//! They do not run it themselves. Under gevent or eventlet it may use a lock or socket that belongs to a hub. And an
//! interpreter that shuts down ends other threads in a way that aborts the process if Rust has called Python on them.

use std::sync::{Mutex, OnceLock};

use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::bell::{Bell, WeakBell};
use crate::convert::module;
use crate::process::{PerProcess, locked};

type Prepared<'py> = (Bound<'py, PyAny>, Bound<'py, PyTuple>);
type Arguments = Box<dyn for<'py> FnOnce(Python<'py>) -> PyResult<Bound<'py, PyTuple>> + Send>;

/// A call of a function of `pyleasehold._errands`.
pub(crate) struct Errand(pub(crate) &'static str, pub(crate) Arguments);

#[derive(Default)]
struct Green {
    /// That of the main thread.
    hub: Option<WeakBell>,
    errands: Vec<Errand>,
}

/// Empty unless threads are monkey-patched.
static GREEN: PerProcess<Mutex<Green>> = PerProcess::new();
/// Kept, because importing can run Python code.
static MODULE: OnceLock<Py<PyAny>> = OnceLock::new();

/// Call it with the GIL before the first errand of each process, so that no fork comes in between.
pub(crate) fn prepare(py: Python<'_>) -> PyResult<()> {
    GREEN.current();
    let _ = MODULE.set(module(py, "pyleasehold._errands")?.unbind());
    Ok(())
}

fn function<'py>(py: Python<'py>, name: &str) -> PyResult<Bound<'py, PyAny>> {
    MODULE.get().expect("prepared with the first store").bind(py).getattr(name)
}

impl Errand {
    /// Passes it to a greenlet or a Python thread, without waiting for the GIL. Returns false if that fails.
    pub(crate) fn post(self) -> bool {
        let mut green = locked(GREEN.current());
        if green.hub.as_ref().is_some_and(WeakBell::ring) {
            green.errands.push(self);
            return true;
        }
        drop(green);
        let start =
            || Python::try_attach(|py| self.start(py).map_err(|error| error.write_unraisable(py, None)));
        std::thread::Builder::new().name("leasehold-errand".into()).spawn(start).is_ok()
    }

    fn prepared(self, py: Python<'_>) -> PyResult<Prepared<'_>> {
        Ok((function(py, self.0)?, self.1(py)?))
    }

    fn start(self, py: Python<'_>) -> PyResult<()> {
        let (work, arguments) = self.prepared(py)?;
        // Python starts no thread while it exits, although others may still hold locks.
        function(py, "start_thread")?.call1((&work, &arguments)).or_else(|_| work.call1(arguments)).map(drop)
    }
}

/// From now on, errands ring this bell with the number 0, and wait for `take_errands`.
#[pyfunction]
pub(crate) fn ring_for_errands(bell: &Bell) {
    // At once, for those that a destroyed hub has left.
    locked(GREEN.current()).hub.insert(bell.downgrade()).ring();
}

/// The waiting errands, each as a function and its arguments.
#[pyfunction]
pub(crate) fn take_errands(py: Python<'_>) -> PyResult<Vec<Prepared<'_>>> {
    let errands = std::mem::take(&mut locked(GREEN.current()).errands);
    errands.into_iter().map(|errand| errand.prepared(py)).collect()
}
