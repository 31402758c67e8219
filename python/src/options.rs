//! Checked options of a lock, and the schedule of a job.

use std::time::Duration;

use leasehold::store::Name;
use leasehold::{LockOptions, Locks, Mode, Mutex, MutexSet, Owner, once};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};

use crate::convert::{self, invalid, raised};
use crate::hold::Hold;

const MAX_PERMITS: u32 = 1_000_000;

type Optional<'a, 'py> = Option<&'a Bound<'py, PyAny>>;

/// The names as bytes. Raises unless there are some, and each can name a lock.
#[pyfunction]
pub(crate) fn encode_names<'py>(names: &Bound<'py, PyTuple>) -> PyResult<Vec<Bound<'py, PyBytes>>> {
    if names.is_empty() {
        return Err(invalid(names.py(), "names must not be empty".into()));
    }
    names.iter().map(|name| Ok(PyBytes::new(name.py(), convert::name(&name)?.as_bytes()))).collect()
}

/// The name, escaped for printing.
#[pyfunction]
pub(crate) fn show_name(name: &Bound<'_, PyAny>) -> PyResult<String> {
    Ok(convert::name(name)?.to_string())
}

/// Checks the argument `what`, which is a number or a `timedelta`.
#[pyfunction]
pub(crate) fn seconds(value: &Bound<'_, PyAny>, what: &str) -> PyResult<f64> {
    Ok(convert::duration(value, what)?.as_secs_f64())
}

fn positive(value: &Bound<'_, PyAny>, what: &str) -> PyResult<Duration> {
    let span = Some(convert::duration(value, what)?).filter(|span| !span.is_zero());
    span.ok_or_else(|| invalid(value.py(), format!("{what} must be more than zero")))
}

/// How a lock is acquired and held.
#[pyclass(frozen, module = "pyleasehold._native")]
#[derive(Clone, Debug)]
pub(crate) struct Options {
    lock: LockOptions,
    mode: Mode,
    /// Whether a wait ends by itself.
    #[pyo3(get)]
    has_limit: bool,
    pub(crate) is_candidate: bool,
}

impl Options {
    pub(crate) fn mutex(&self, locks: &Locks, name: &Name) -> Mutex {
        locks.mutex(name.as_bytes()).options(self.lock.clone()).mode(self.mode)
    }

    pub(crate) fn set(&self, locks: &Locks, names: &[Name]) -> MutexSet {
        locks.all(names.iter().map(Name::as_bytes)).options(self.lock.clone())
    }
}

#[pymethods]
impl Options {
    #[new]
    #[pyo3(signature = (ttl, wait, max_queue, max_hold, label, owner, renew = true, beyond_grace = false, wait_for_store = false))]
    #[expect(clippy::too_many_arguments, reason = "one for each option in Python")]
    fn new(
        ttl: Optional<'_, '_>,
        wait: Optional<'_, '_>,
        max_queue: Optional<'_, '_>,
        max_hold: Optional<'_, '_>,
        label: Optional<'_, '_>,
        owner: Optional<'_, '_>,
        renew: bool,
        beyond_grace: bool,
        wait_for_store: bool,
    ) -> PyResult<Self> {
        let mut options =
            LockOptions::new().renew(renew).beyond_grace(beyond_grace).wait_for_store(wait_for_store);
        if let Some(ttl) = ttl {
            options = options.ttl(positive(ttl, "ttl")?);
        }
        let wait = wait.map(|wait| convert::duration(wait, "wait")).transpose()?;
        let wait = wait.filter(|wait| *wait != Duration::MAX);
        if let Some(wait) = wait {
            options = options.max_wait(wait);
        }
        if let Some(limit) = max_queue {
            options = options.max_queue(convert::count(limit, "max_queue", 0..=u32::MAX)?);
        }
        if let Some(limit) = max_hold {
            options = options.max_hold(positive(limit, "max_hold")?);
        }
        if let Some(label) = label {
            options = options.label(convert::text(label, "label")?);
        }
        if let Some(owner) = owner {
            let (py, owner) = (owner.py(), Owner::existing(convert::text(owner, "owner")?));
            options = options.owner(&owner.map_err(|bad| invalid(py, bad.to_string()))?);
        }
        Ok(Self { lock: options, mode: Mode::Exclusive, has_limit: wait.is_some(), is_candidate: false })
    }

    /// The same for a reader.
    fn shared(&self) -> Self {
        Self { mode: Mode::Shared, ..self.clone() }
    }

    /// The same for `count` of a semaphore's permits.
    fn permits(&self, count: &Bound<'_, PyAny>, permits: &Bound<'_, PyAny>) -> PyResult<Self> {
        let of = convert::count(permits, "permits", 1..=MAX_PERMITS)?;
        let mode = Mode::Permit { count: convert::count(count, "count", 1..=of)?, of };
        Ok(Self { mode, ..self.clone() })
    }

    /// Whether the store could grant this beside those of the `holds` that have not ended.
    fn can_join(&self, holds: Vec<Bound<'_, Hold>>) -> bool {
        self.mode.can_join(holds.into_iter().filter(|it| it.get().is_held()).filter_map(|it| it.get().mode()))
    }

    /// Whether `hold` has not been released, and gives at least the access that this asks for.
    fn is_covered_by(&self, hold: &Hold) -> bool {
        hold.mode().is_some_and(|mode| mode.is_exclusive() || mode == self.mode)
    }

    /// The same for a job whose wait also covers an unreachable store.
    fn patient(&self) -> Self {
        Self { lock: self.lock.clone().wait_for_store(true), ..*self }
    }

    /// The same for a job that may wait beyond its limit.
    fn unlimited(&self) -> Self {
        Self { has_limit: false, ..self.clone() }
    }

    /// The same for a candidate, which waits out an unreachable store.
    fn candidate(&self) -> Self {
        let lock = leasehold::internal::as_candidate(self.lock.clone()).wait_for_store(true);
        Self { lock, is_candidate: true, ..*self }
    }
}

/// How often a job may run.
#[pyclass(frozen, module = "pyleasehold._native")]
#[derive(Debug)]
pub(crate) struct Schedule(pub(crate) once::Schedule);

#[pymethods]
impl Schedule {
    #[new]
    #[pyo3(signature = (per, is_cron, time_zone, period_start, retry_failed, tick_window, allow_eviction))]
    fn new(
        per: &Bound<'_, PyAny>,
        is_cron: bool,
        time_zone: Optional<'_, '_>,
        period_start: Optional<'_, '_>,
        retry_failed: bool,
        tick_window: Optional<'_, '_>,
        allow_eviction: bool,
    ) -> PyResult<Self> {
        let checked = |result: leasehold::Result<_>| result.map_err(|error| raised(per.py(), &error));
        let zone = time_zone.map(convert::zone).transpose()?;
        let mut schedule: once::Schedule = checked(match &zone {
            Some(zone) if is_cron => once::Schedule::cron_in(convert::text(per, "cron")?, zone),
            None if is_cron => once::Schedule::cron(convert::text(per, "cron")?),
            _ => once::Schedule::every(convert::period(per)?),
        })?;
        if let Some(zone) = zone {
            schedule = checked(schedule.time_zone(&zone))?;
        }
        if let Some(start) = period_start {
            schedule = checked(schedule.period_start(convert::text(start, "period_start")?))?;
        }
        if let Some(window) = tick_window {
            schedule = checked(schedule.tick_window(convert::duration(window, "tick_window")?))?;
        }
        Ok(Self(schedule.retry_failed(retry_failed).allow_eviction(allow_eviction)))
    }

    /// The same, but a busy lock counts only if its holder runs this slot.
    fn waiting_for_other_slots(&self) -> Self {
        Self(self.0.clone().wait_for_other_slots(true))
    }

    /// The same with another limit for the state `overdue`.
    fn overdue_after(&self, limit: &Bound<'_, PyAny>) -> PyResult<Self> {
        Ok(Self(self.0.clone().overdue_after(convert::duration(limit, "overdue_after")?)))
    }

    /// The same for a caller that may be late on purpose.
    fn may_be_late(&self) -> Self {
        Self(self.0.clone().may_be_late(true))
    }

    /// The same for one key.
    fn slot(&self, key: &Bound<'_, PyAny>) -> PyResult<Self> {
        self.0.clone().slot(convert::text(key, "slot")?).map(Self).map_err(|error| raised(key.py(), &error))
    }
}
