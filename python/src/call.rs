//! A future of the library, which Python blocks on or polls.

use std::sync::Mutex;
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_util::future::BoxFuture;
use leasehold::blocking::block_on;
use leasehold::clock::{self, Instant};
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;

use crate::bell::Bell;
use crate::convert::{exception, raised};
use crate::exit::Share;
use crate::process::{Owned, locked};

/// How often a waiting main thread runs Python's signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

/// Makes the Python result. If it is dropped instead, a lock in it is released.
pub(crate) type Reply = Box<dyn for<'py> FnOnce(Python<'py>) -> PyResult<Py<PyAny>> + Send>;

pub(crate) fn reply<T: for<'py> IntoPyObject<'py> + Send + 'static>(value: T) -> Reply {
    Box::new(move |py| value.into_py_any(py))
}

struct Running {
    future: BoxFuture<'static, leasehold::Result<Reply>>,
    waker: Option<Waker>,
}

/// A request that starts when it is first waited for or polled. Dropping it cancels it.
#[pyclass(frozen, module = "pyleasehold._native")]
pub(crate) struct Call(Mutex<Option<Owned<Running>>>, Mutex<Option<Py<Share>>>);

impl Call {
    pub(crate) fn new(future: impl Future<Output = leasehold::Result<Reply>> + Send + 'static) -> Self {
        Self(
            Mutex::new(Some(Owned::new(Running { future: Box::pin(future), waker: None }))),
            Mutex::new(None),
        )
    }

    /// Replaces the future of a call that has not started.
    pub(crate) fn wrap<F: Future<Output = leasehold::Result<Reply>> + Send + 'static>(
        &self,
        py: Python<'_>,
        wrap: impl FnOnce(BoxFuture<'static, leasehold::Result<Reply>>) -> F,
    ) -> PyResult<()> {
        let wrapped =
            self.take(py)?.into_inner().map(|it| Running { future: Box::pin(wrap(it.future)), waker: None });
        *locked(&self.0) = wrapped.map(Owned::new);
        Ok(())
    }

    fn finish(&self, py: Python<'_>, result: leasehold::Result<Reply>) -> PyResult<Py<PyAny>> {
        let value = result.map_err(|error| raised(py, &error))?(py)?;
        let share = locked(&self.1).take();
        if let Some(share) = share {
            share.get().join(value.extract(py)?);
        }
        Ok(value)
    }

    fn take(&self, py: Python<'_>) -> PyResult<Owned<Running>> {
        let running = locked(&self.0).take();
        running.ok_or_else(|| exception(py, "LeaseholdError", "this call has ended".into()))
    }
}

fn ours<'a>(py: Python<'_>, running: &'a mut Owned<Running>) -> PyResult<&'a mut Running> {
    running
        .get()
        .ok_or_else(|| exception(py, "Unsupported", "this call began before a fork; repeat it".into()))
}

#[pymethods]
impl Call {
    /// Makes `share` join the resulting hold before Python sees it.
    fn grant_to(&self, share: Py<Share>) {
        *locked(&self.1) = Some(share);
    }

    /// Blocks without the GIL. Returns the result in a tuple or, if `is_brief`, `None` when it is time to run the
    /// signal handlers.
    fn wait(&self, py: Python<'_>, is_brief: bool) -> PyResult<Option<(Py<PyAny>,)>> {
        let mut running = self.take(py)?;
        let deadline = if is_brief { clock::now().plus(SIGNAL_INTERVAL) } else { Instant::FAR };
        let future = ours(py, &mut running)?.future.as_mut();
        let result = py.detach(|| block_on(clock::timeout_at(deadline, future)));
        // Also after a grant, which is still released if a handler raises here.
        py.check_signals()?;
        if let Some(result) = result {
            drop(running);
            return Ok(Some((self.finish(py, result)?,)));
        }
        *locked(&self.0) = Some(running);
        Ok(None)
    }

    /// Returns the result in a tuple, or `None` if `bell` will report `number` when it is worth polling again.
    fn poll(&self, py: Python<'_>, bell: &Bell, number: u64) -> PyResult<Option<(Py<PyAny>,)>> {
        let mut running = self.take(py)?;
        let Running { future, waker } = ours(py, &mut running)?;
        let waker = waker.get_or_insert_with(|| bell.waker(number));
        if let Poll::Ready(result) = bell.poll(future.as_mut(), waker) {
            drop(running);
            return Ok(Some((self.finish(py, result)?,)));
        }
        *locked(&self.0) = Some(running);
        Ok(None)
    }

    /// Ends the call now, even if a traceback keeps the object alive.
    fn cancel(&self) {
        let running = locked(&self.0).take();
        let share = locked(&self.1).take();
        drop((running, share));
    }
}
