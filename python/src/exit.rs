//! Ties a hold to its `with` statement.
//!
//! A signal handler can raise between almost any two steps of Python code, even before the first line of
//! `__exit__`, but never inside native code. A statement looks `__exit__` up before it enters, and drops the result
//! when it ends, however that happens. So that result carries an [`Owner`], whose drop does what is left to do.
//!
//! Nothing here runs Python code; `errands` says why.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use pyo3::prelude::*;
use pyo3::types::{PyList, PyTuple, PyWeakrefReference};

use crate::hold::Hold;
use crate::process::locked;

/// What an entry is listed under: each of its names, and each of its fencing tokens.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Heading {
    /// The hash of the name, the thread, and the address of the task or of `None`.
    Name(isize, u64, usize),
    Token(u64),
}

/// With a serial number.
type Place = (Heading, u64);

/// The open entries.
static OPEN: Mutex<BTreeMap<Place, Py<PyWeakrefReference>>> = Mutex::new(BTreeMap::new());
static SERIAL: AtomicU64 = AtomicU64::new(0);
static OFFERS: Mutex<Vec<Offer>> = Mutex::new(Vec::new());

/// The entry of a statement that has looked `__exit__` up, and is about to enter. The numbers are addresses.
struct Offer {
    lock_and_frame: (usize, usize),
    share: usize,
    entry: Py<PyAny>,
}

fn take_offer(is_wanted: impl Fn(&Offer) -> bool) -> Option<Py<PyAny>> {
    let mut offers = locked(&OFFERS);
    offers.iter().rposition(is_wanted).map(|at| offers.remove(at).entry)
}

/// Takes the entry of the statement in `frame` that is entering `lock`.
#[pyfunction]
pub(crate) fn offered(lock: &Bound<'_, PyAny>, frame: &Bound<'_, PyAny>) -> Option<Py<PyAny>> {
    take_offer(|it| it.lock_and_frame == (lock.as_ptr().addr(), frame.as_ptr().addr()))
}

fn listed(py: Python<'_>, first: Heading, last: Heading) -> Vec<Bound<'_, PyAny>> {
    locked(&OPEN).range((first, 0)..=(last, u64::MAX)).filter_map(|(_, it)| it.bind(py).upgrade()).collect()
}

/// The open entries whose names have the hash of `key`: of all threads, of one, or of some of its tasks. Among the
/// `tasks`, `None` stands for the code outside any task.
#[pyfunction]
#[pyo3(signature = (key, thread, tasks = None))]
pub(crate) fn entries<'py>(
    key: &Bound<'py, PyAny>,
    thread: Option<u64>,
    tasks: Option<&Bound<'py, PyList>>,
) -> PyResult<Vec<Bound<'py, PyAny>>> {
    let (py, hash) = (key.py(), key.hash()?);
    let (first, last) = (thread.unwrap_or(0), thread.unwrap_or(u64::MAX));
    let of_tasks = |from, to| listed(py, Heading::Name(hash, first, from), Heading::Name(hash, last, to));
    Ok(match tasks {
        Some(tasks) => tasks.iter().flat_map(|it| of_tasks(it.as_ptr().addr(), it.as_ptr().addr())).collect(),
        None => of_tasks(0, usize::MAX),
    })
}

/// Whether `entries` would find any for this thread.
#[pyfunction]
pub(crate) fn has_entries(key: &Bound<'_, PyAny>, thread: u64) -> PyResult<bool> {
    let hash = key.hash()?;
    let places = (Heading::Name(hash, thread, 0), 0)..=(Heading::Name(hash, thread, usize::MAX), u64::MAX);
    Ok(locked(&OPEN).range(places).next().is_some())
}

/// The open entries whose holds have this fencing token, for any name.
#[pyfunction]
pub(crate) fn entries_of_grant(py: Python<'_>, token: u64) -> Vec<Bound<'_, PyAny>> {
    listed(py, Heading::Token(token), Heading::Token(token))
}

/// Takes all open entries off the list. Each comes once for each of its headings.
#[pyfunction]
pub(crate) fn take_entries(py: Python<'_>) -> Vec<Bound<'_, PyAny>> {
    let open = std::mem::take(&mut *locked(&OPEN));
    open.values().filter_map(|it| it.bind(py).upgrade()).collect()
}

#[derive(Default)]
struct State {
    hold: Option<Py<Hold>>,
    is_counted: bool,
    places: Vec<Place>,
    /// To the coroutine of `__aexit__`, with the [`Owner`] as its callback.
    exiting: Option<Py<PyWeakrefReference>>,
}

impl State {
    fn unlist(&mut self) {
        while let Some(place) = self.places.pop() {
            // It is dropped after the mutex is unlocked.
            let _entry = locked(&OPEN).remove(&place);
        }
    }

    fn leave(&mut self) -> bool {
        self.unlist();
        let own = u32::from(std::mem::take(&mut self.is_counted));
        self.hold.as_ref().is_some_and(|hold| hold.get().depth.fetch_sub(own, Relaxed) == own)
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.unlist();
    }
}

/// One entry's share in a hold.
#[pyclass(frozen, module = "pyleasehold._native")]
pub(crate) struct Share(Mutex<State>);

#[pymethods]
impl Share {
    #[new]
    fn new() -> Self {
        Self(Mutex::default())
    }

    /// Whether it has joined, and not left.
    fn __bool__(&self) -> bool {
        locked(&self.0).is_counted
    }

    /// Keeps `entry` for `offered`, until the result is dropped.
    fn offer(this: Py<Self>, entry: Py<PyAny>, lock: &Bound<'_, PyAny>, frame: &Bound<'_, PyAny>) -> Owner {
        let lock_and_frame = (lock.as_ptr().addr(), frame.as_ptr().addr());
        locked(&OFFERS).push(Offer { lock_and_frame, share: this.as_ptr().addr(), entry });
        Owner(this)
    }

    /// Counts itself among the statements that use `hold`.
    pub(crate) fn join(&self, hold: Py<Hold>) {
        hold.get().depth.fetch_add(1, Relaxed);
        let mut state = locked(&self.0);
        (state.hold, state.is_counted) = (Some(hold), true);
    }

    /// Lists `entry` for `entries`. Returns why the body must not run, if so.
    fn open(
        &self,
        entry: &Bound<'_, PyAny>,
        keys: &Bound<'_, PyList>,
        thread: u64,
        task: &Bound<'_, PyAny>,
        hold: &Hold,
    ) -> PyResult<Option<String>> {
        let entry = PyWeakrefReference::new(entry)?;
        let list = |heading| {
            let place = (heading, SERIAL.fetch_add(1, Relaxed));
            locked(&self.0).places.push(place);
            locked(&OPEN).insert(place, entry.clone().unbind());
        };
        for key in keys {
            list(Heading::Name(key.hash()?, thread, task.as_ptr().addr()));
        }
        hold.tokens().map(Heading::Token).for_each(list);
        Ok(hold.obstacle())
    }

    /// Undoes `join` and `open`. Returns whether no statement is left.
    fn leave(&self) -> bool {
        locked(&self.0).leave()
    }

    /// Leaves, and releases in the background what the last statement has not released.
    fn end(&self) {
        let mut state = std::mem::take(&mut *locked(&self.0));
        if state.leave()
            && let Some(hold) = &state.hold
        {
            hold.get().release_in_background();
        }
    }
}

/// Ends a share when it is dropped. It must never be in a variable, which a traceback would keep.
#[pyclass(frozen, module = "pyleasehold._native")]
pub(crate) struct Owner(Py<Share>);

#[pymethods]
impl Owner {
    /// Makes the coroutine of an `async def`, which runs none of its code, and lives for as long as that does.
    #[pyo3(signature = (function, *arguments))]
    fn outlive<'py>(
        this: &Bound<'py, Self>,
        function: &Bound<'py, PyAny>,
        arguments: &Bound<'py, PyTuple>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let coroutine = function.call1(arguments)?;
        let exiting = PyWeakrefReference::new_with(&coroutine, this)?.unbind();
        let _earlier = locked(&this.get().0.get().0).exiting.replace(exiting);
        Ok(coroutine)
    }

    /// The coroutine is gone.
    fn __call__(&self, _reference: &Bound<'_, PyAny>) {
        self.0.get().end();
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        take_offer(|it| it.share == self.0.as_ptr().addr());
        self.0.get().end();
    }
}
