//! The locks of one URL, connected anew in each process.

use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use leasehold::once::{Begun, PastRun};
use leasehold::store::Name;
use leasehold::{Connector, Locks, MutexSet, NoneIfBusy, admin, clock};
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::call::{Call, Reply, reply};
use crate::convert::{self, exception, invalid, raised};
use crate::hold::{Hold, Job};
use crate::options::{Options, Schedule};
use crate::process::{Owned, locked};
use crate::waits::until_exit;
use crate::{credentials, logs, reports, world};

/// How long closing or exiting waits for releases in flight.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// A store's address. No thread starts before its first use.
#[pyclass(frozen, weakref, module = "pyleasehold._native")]
pub(crate) struct Store {
    connector: Connector,
    url: String,
    #[pyo3(get)]
    location: String,
    /// Whether other hosts cannot see its locks.
    #[pyo3(get)]
    is_embedded: bool,
    locks: Mutex<Option<Owned<Locks>>>,
}

impl Store {
    fn connected(&self) -> Option<Locks> {
        locked(&self.locks).as_mut()?.get().cloned()
    }

    fn locks(&self, py: Python<'_>) -> PyResult<Locks> {
        if let Some(locks) = world::locks(py, &self.url, &self.location)?.or_else(|| self.connected()) {
            return Ok(locks);
        }
        world::check_no_parent_has_one(py)?;
        self.connect_once().map_err(|error| raised(py, &error))
    }

    /// Without the GIL, several threads can get here at once. Two connections to `memory:` would be two stores.
    fn connect_once(&self) -> leasehold::Result<Locks> {
        let mut current = locked(&self.locks);
        if let Some(locks) = current.as_mut().and_then(Owned::get) {
            return Ok(locks.clone());
        }
        let locks = self.connector.clone().connect_lazy()?;
        *current = Some(Owned::new(locks.clone()));
        Ok(locks)
    }

    fn mutex(&self, name: &Bound<'_, PyAny>, options: &Options) -> PyResult<leasehold::Mutex> {
        Ok(options.mutex(&self.locks(name.py())?, &convert::name(name)?))
    }

    fn set(&self, names: &Bound<'_, PyTuple>, options: &Options) -> PyResult<MutexSet> {
        Ok(options.set(&self.locks(names.py())?, &all_names(names)?))
    }
}

fn all_names(names: &Bound<'_, PyTuple>) -> PyResult<Vec<Name>> {
    names.iter().map(|name| convert::name(&name)).collect()
}

#[pymethods]
impl Store {
    #[new]
    #[pyo3(signature = (url, credentials))]
    fn new(url: &Bound<'_, PyAny>, credentials: Option<Py<PyAny>>) -> PyResult<Self> {
        let mut connector = Connector::new(convert::text(url, "url")?);
        if let Some(callback) = credentials {
            connector = credentials::with_callback(connector, callback);
        }
        let failed = |error| raised(url.py(), &error);
        let location = connector.location().map_err(failed)?.to_string();
        let is_embedded = connector.is_embedded().map_err(failed)?;
        Ok(Self {
            connector,
            url: convert::text(url, "url")?.into(),
            location,
            is_embedded,
            locks: Mutex::new(None),
        })
    }

    /// Whether it, or one of its nodes, is in memory, so that connecting again would make another store.
    #[getter]
    fn is_private(&self) -> bool {
        self.location.split(['=', '&']).any(|part| part == "memory:")
    }

    /// Returns a `Hold`.
    fn acquire(&self, names: &Bound<'_, PyTuple>, options: &Options) -> PyResult<Call> {
        if names.len() > 1 {
            let set = self.set(names, options)?;
            return Ok(until_exit(
                self.connected(),
                async move { set.lock().await.map(Hold::reply_for_set) },
            ));
        }
        let mutex = self.mutex(&names.get_item(0)?, options)?;
        let lock = || async move { Ok(Hold::reply(mutex.lock().await?, None)) };
        Ok(if options.is_candidate {
            until_exit(self.connected(), logs::STANDBY.scope((), lock()))
        } else {
            until_exit(self.connected(), lock())
        })
    }

    /// Returns a `Hold` or `None`.
    fn try_acquire(&self, names: &Bound<'_, PyTuple>, options: &Options) -> PyResult<Call> {
        let busy = || reply(None::<bool>);
        if names.len() > 1 {
            let set = self.set(names, options)?;
            return Ok(until_exit(self.connected(), async move {
                Ok(set.try_lock().await.none_if_busy()?.map_or_else(busy, Hold::reply_for_set))
            }));
        }
        let mutex = self.mutex(&names.get_item(0)?, options)?;
        Ok(until_exit(self.connected(), async move {
            Ok(mutex.try_lock().await.none_if_busy()?.map_or_else(busy, |it| Hold::reply(it, None)))
        }))
    }

    /// Returns a `Hold`.
    fn take_over(
        &self,
        names: &Bound<'_, PyTuple>,
        options: &Options,
        handle: &Bound<'_, PyAny>,
    ) -> PyResult<Call> {
        if names.len() > 1 {
            return Err(exception(names.py(), "Unsupported", "only a single lock can be taken over".into()));
        }
        let garbled = |_| invalid(names.py(), "handle must be exactly what hand_over() returned".into());
        let handle: admin::Handle = convert::text(handle, "handle")?.parse().map_err(garbled)?;
        let mutex = self.mutex(&names.get_item(0)?, options)?;
        Ok(Call::new(async move { Ok(Hold::reply(mutex.take_over(&handle).await?, None)) }))
    }

    /// Returns a `Hold` if the job is due, and raises `AlreadyRan` otherwise.
    fn begin(&self, name: &Bound<'_, PyAny>, options: &Options, schedule: &Schedule) -> PyResult<Call> {
        let (mutex, schedule) = (self.mutex(name, options)?, schedule.0.clone());
        Ok(until_exit(self.connected(), async move {
            Ok(match mutex.begin_once(&schedule).await? {
                Begun::Due(guard, run) => Hold::reply(guard, Some(Job::Once(run))),
                Begun::Done(past) => already_ran(past, &schedule),
            })
        }))
    }

    /// Returns a `Hold` whose run is in the history.
    fn begin_recorded(
        &self,
        name: &Bound<'_, PyAny>,
        options: &Options,
        overdue_after: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<Call> {
        let mutex = self.mutex(name, options)?;
        let limit = overdue_after.map(|limit| convert::duration(limit, "overdue_after")).transpose()?;
        Ok(until_exit(self.connected(), async move {
            let (guard, log) = leasehold::internal::begin_recorded(&mutex, limit).await?;
            Ok(Hold::reply(guard, Some(Job::Recorded(log))))
        }))
    }

    /// Returns whether the schedule is new to the job.
    fn declare_job(&self, name: &Bound<'_, PyAny>, schedule: &Schedule) -> PyResult<Call> {
        let (locks, name, schedule) = (self.locks(name.py())?, convert::name(name)?, schedule.0.clone());
        Ok(Call::new(async move { locks.declare_job(name.as_bytes(), &schedule).await.map(reply) }))
    }

    /// Returns the Unix time at which the pause ends.
    fn pause_job(
        &self,
        name: &Bound<'_, PyAny>,
        span: &Bound<'_, PyAny>,
        reason: &Bound<'_, PyAny>,
    ) -> PyResult<Call> {
        let (locks, name) = (self.locks(name.py())?, convert::name(name)?);
        let span = convert::duration(span, "span")?;
        let reason = convert::text(reason, "reason")?.to_owned();
        Ok(Call::new(async move {
            let pause = locks.pause_job(name.as_bytes(), span, &reason).await?;
            Ok(reply(reports::unix(pause.until)))
        }))
    }

    /// Returns whether the job was paused.
    fn resume_job(&self, name: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (locks, name) = (self.locks(name.py())?, convert::name(name)?);
        Ok(Call::new(async move { locks.resume_job(name.as_bytes()).await.map(reply) }))
    }

    /// Returns a `JobList`.
    fn jobs(&self, py: Python<'_>, scan: bool) -> PyResult<Call> {
        let locks = self.locks(py)?;
        Ok(Call::new(async move {
            let list = locks.find_jobs(b"", scan).await?;
            Ok::<Reply, _>(Box::new(move |py| reports::jobs(py, &list)))
        }))
    }

    /// Returns a `History`.
    fn history(&self, name: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (locks, name) = (self.locks(name.py())?, convert::name(name)?);
        Ok(Call::new(async move {
            let history = locks.history(name.as_bytes()).await?;
            Ok::<Reply, _>(Box::new(move |py| reports::history(py, &history)))
        }))
    }

    /// Returns the number of runs whose records it deleted.
    #[pyo3(signature = (name, schedule))]
    fn clear_runs(&self, name: &Bound<'_, PyAny>, schedule: &Schedule) -> PyResult<Call> {
        let (locks, name) = (self.locks(name.py())?, convert::name(name)?);
        let slot = schedule.0.slot_key().map(str::to_owned);
        Ok(Call::new(async move { locks.clear_runs(name.as_bytes(), slot.as_deref()).await.map(reply) }))
    }

    /// Returns a list of `Holder`.
    fn holders(&self, names: &Bound<'_, PyTuple>) -> PyResult<Call> {
        let (locks, names) = (self.locks(names.py())?, all_names(names)?);
        Ok(Call::new(async move {
            let mut holders = Vec::new();
            for name in names {
                holders.extend(locks.show(name.as_bytes()).await?.holders().cloned());
            }
            Ok::<Reply, _>(Box::new(move |py| {
                holders
                    .iter()
                    .map(|it| reports::holder(py, it))
                    .collect::<PyResult<Vec<_>>>()?
                    .into_py_any(py)
            }))
        }))
    }

    /// Returns a `Holder` or `None`.
    fn leader(&self, name: &Bound<'_, PyAny>) -> PyResult<Call> {
        let election = self.locks(name.py())?.election(convert::name(name)?.as_bytes());
        Ok(Call::new(async move {
            let leader = election.leader().await?;
            Ok::<Reply, _>(Box::new(move |py| leader.map_or(Ok(py.None()), |it| reports::holder(py, &it))))
        }))
    }

    /// Waits briefly for the releases that run in the background.
    fn flush(&self) -> Option<Call> {
        let closed = clock::timeout_at(clock::now().plus(FLUSH_TIMEOUT), self.connected()?.close());
        Some(Call::new(async move { Ok(reply(closed.await.is_some())) }))
    }

    /// Like `flush`, and leaves the connection to the locks that still use it.
    fn close(&self) -> Option<Call> {
        let flush = self.flush();
        if !self.is_private() {
            *locked(&self.locks) = None;
        }
        flush
    }
}

fn already_ran(past: PastRun, schedule: &leasehold::once::Schedule) -> Reply {
    if let Some(pause) = past.pause() {
        return Box::new(move |py| {
            let error =
                exception(py, "AlreadyRan", format!("{} did not run: it was {pause}", past.run.name()));
            error.value(py).setattr("paused", true)?;
            Err(error)
        });
    }
    let when = match (&past.period, past.is_in_future()) {
        (_, true) => format!("{}, which is in the future", past.when(schedule)),
        (Some(_), false) => past.when(schedule),
        (None, false) => format!("for slot {:?}", schedule.slot_key().unwrap_or_default()),
    };
    let run = past.run;
    Box::new(move |py| {
        let host = run.host().escape_debug();
        let failed = match run.code() {
            0 => "",
            _ if run.was_stopped() => " and failed, because it was stopped; clear() lets it run again",
            _ if run.may_have_finished() => " and failed, but may have finished; clear() lets it run again",
            _ => " and failed; retry_failed=True runs it again",
        };
        let error =
            exception(py, "AlreadyRan", format!("{} already ran {when} on {host}{failed}", run.name()));
        let started = run.started().and_then(|started| started.duration_since(UNIX_EPOCH).ok());
        error.value(py).setattr("host", run.host())?;
        error.value(py).setattr("code", run.code())?;
        error.value(py).setattr("started", started.map(|since| since.as_secs_f64()))?;
        Err(error)
    })
}
