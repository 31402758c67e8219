//! Ties a hold to its `with` statement.
//!
//! A signal handler can raise between almost any two steps of Python code, even before the first line of
//! `__exit__`, but never inside native code. A statement looks `__exit__` up before it enters, and drops the result
//! when it ends, however that happens. So that result is an [`Exit`], whose drop does what is left to do.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use pyo3::prelude::*;
use pyo3::types::PyString;
use pyo3::{PyTraverseError, PyVisit};

use crate::hold::Hold;
use crate::process::locked;

/// One statement's share in a hold.
#[pyclass(frozen, subclass, module = "pyleasehold._native")]
#[derive(Default)]
pub(crate) struct Share {
    hold: Mutex<Option<Py<Hold>>>,
    is_counted: AtomicBool,
    has_ended: AtomicBool,
}

#[pymethods]
impl Share {
    #[new]
    fn new() -> Self {
        Self::default()
    }

    /// Whether `end` has been called.
    #[getter]
    fn has_ended(&self) -> bool {
        self.has_ended.load(Relaxed)
    }

    /// Counts itself among the statements that use `hold`.
    pub(crate) fn join(&self, hold: Py<Hold>) {
        hold.get().depth.fetch_add(1, Relaxed);
        self.is_counted.store(true, Relaxed);
        *locked(&self.hold) = Some(hold);
    }

    /// Undoes `join`. Returns whether no statement is left.
    fn leave(&self) -> bool {
        let own = u32::from(self.is_counted.swap(false, Relaxed));
        locked(&self.hold).as_ref().is_some_and(|hold| hold.get().depth.fetch_sub(own, Relaxed) == own)
    }

    /// Leaves, and releases in the background what the last statement has not released.
    fn end(&self) {
        self.has_ended.store(true, Relaxed);
        let is_last = self.leave();
        let hold = locked(&self.hold).take();
        if let Some(hold) = hold.filter(|_| is_last) {
            hold.get().release_in_background();
        }
    }
}

/// A bound `__exit__` or `__aexit__`.
#[pyclass(frozen, module = "pyleasehold._native")]
pub(crate) struct Exit {
    function: Py<PyAny>,
    block: Py<PyAny>,
    entry: Py<Share>,
}

#[pymethods]
impl Exit {
    #[new]
    fn new(function: Py<PyAny>, block: Py<PyAny>, entry: Py<Share>) -> Self {
        Self { function, block, entry }
    }

    /// There is no `__clear__`: the drop must come after the `finally` blocks of a generator that is being collected.
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.block)?;
        visit.call(&self.entry)
    }

    fn __call__(
        this: &Bound<'_, Self>,
        kind: &Bound<'_, PyAny>,
        error: &Bound<'_, PyAny>,
        traceback: &Bound<'_, PyAny>,
    ) -> PyResult<Py<PyAny>> {
        let (py, Self { function, block, entry }) = (this.py(), this.get());
        let own = entry.get().is_counted.load(Relaxed).then_some(entry);
        let result = function.call1(py, (block, kind, error, traceback, own))?;
        if own.is_none() || result.is_none(py) {
            return Ok(result);
        }
        Ok(Py::new(py, Exiting { coroutine: result, _exit: this.clone().unbind() })?.into_any())
    }
}

impl Drop for Exit {
    fn drop(&mut self) {
        let was_open = self.entry.get().is_counted.load(Relaxed);
        self.entry.get().end();
        if was_open {
            Python::try_attach(|py| {
                let in_flight = PyErr::take(py);
                if let Err(error) = self.entry.call_method0(py, "close") {
                    error.write_unraisable(py, None);
                }
                if let Some(error) = in_flight {
                    error.restore(py);
                }
            });
        }
    }
}

/// The coroutine of `__aexit__`, which keeps its [`Exit`] while the statement awaits it.
#[pyclass(frozen, module = "pyleasehold._native")]
struct Exiting {
    coroutine: Py<PyAny>,
    _exit: Py<Exit>,
}

#[pymethods]
impl Exiting {
    fn __await__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __next__(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.coroutine.call_method1(py, pyo3::intern!(py, "send"), (py.None(),))
    }

    /// For `send`, `throw` and `close`.
    fn __getattr__(&self, name: &Bound<'_, PyString>) -> PyResult<Py<PyAny>> {
        self.coroutine.getattr(name.py(), name)
    }
}
