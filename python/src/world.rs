//! The library's simulated store and clock, in place of every store of this process.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::{Either, select};
use leasehold::blocking::block_on;
use leasehold::clock::{self, Instant};
use leasehold::store::{Acquired, Claim, Name, Store as _};
use leasehold::{Locks, once, testing};
use pyo3::prelude::*;

use crate::call::{Call, reply};
use crate::convert::{self, exception, invalid, raised};
use crate::process::{Owned, locked};

/// The step of a clock that follows real time.
const SLOW_STEP: Duration = Duration::from_millis(50);
/// The step of a clock that skips a wait. It stops as soon as the wait ends.
const FAST_STEP: Duration = Duration::from_secs(3600);
const MAX_ADVANCE: Duration = Duration::from_secs(10 * 366 * 24 * 3600);

struct Open {
    /// Has the clock, and the store for URLs without a prefix.
    world: testing::World,
    by_prefix: BTreeMap<String, (testing::World, Locks)>,
    /// What a rival holds, also under a prefix that is first used later.
    occupied: BTreeSet<Name>,
    /// Likewise, the jobs that an operator has paused.
    paused: BTreeSet<Name>,
}

impl Open {
    fn locks(&mut self, prefix: String) -> leasehold::Result<Locks> {
        if let Some((_, locks)) = self.by_prefix.get(&prefix) {
            return Ok(locks.clone());
        }
        let world = self.world.with_another_store();
        for name in &self.occupied {
            occupy(&world, name)?;
        }
        let locks = world.locks();
        for name in &self.paused {
            set_pause(&locks, name, true)?;
        }
        self.by_prefix.insert(prefix, (world, locks.clone()));
        Ok(locks)
    }

    /// Under all prefixes or none.
    fn occupy(&mut self, name: Name) -> leasehold::Result<bool> {
        for (done, (world, _)) in self.by_prefix.values().enumerate() {
            if !occupy(world, &name)? {
                for (world, _) in self.by_prefix.values().take(done) {
                    world.lose(name.as_bytes());
                }
                return Ok(false);
            }
        }
        self.occupied.insert(name);
        Ok(true)
    }

    fn set_pause(&mut self, name: Name, is_paused: bool) -> leasehold::Result<()> {
        self.by_prefix.values().try_for_each(|(_, locks)| set_pause(locks, &name, is_paused))?;
        if is_paused {
            self.paused.insert(name);
        } else {
            self.paused.remove(&name);
        }
        Ok(())
    }

    fn lose(&mut self, name: &Name) -> bool {
        self.occupied.remove(name);
        // All stores lose the lock before any holder renews. An earlier renewal could succeed, and would not be repeated.
        let stores = self.by_prefix.values().map(|(world, _)| world.store());
        let was_held = stores.fold(false, |was_held, store| store.lose(name) | was_held);
        self.world.revalidate();
        was_held
    }
}

fn occupy(world: &testing::World, name: &Name) -> leasehold::Result<bool> {
    let claim = Claim::new(name.clone(), clock::claim_id(), world.store().guarantees().most_ttl);
    Ok(matches!(block_on(world.store().acquire(&claim))?, Acquired::Granted(_)))
}

fn set_pause(locks: &Locks, name: &Name, is_paused: bool) -> leasehold::Result<()> {
    // A test pauses a job before its first run, and under every prefix, so the warning of an unknown job is noise.
    let _silence = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::default());
    if is_paused {
        block_on(locks.pause_job(name.as_bytes(), once::YEAR, "a test")).map(drop)
    } else {
        block_on(locks.resume_job(name.as_bytes())).map(drop)
    }
}

static OPEN: Mutex<Option<Owned<Open>>> = Mutex::new(None);

/// Falling back to the real store would let a test touch it.
fn in_child(py: Python<'_>) -> PyErr {
    exception(py, "Unsupported", "a World does not reach into a forked process or another child".into())
}

/// `pyleasehold.testing` names a file for each ancestor, which exists while that has a world.
pub(crate) fn check_no_parent_has_one(py: Python<'_>) -> PyResult<()> {
    let markers = std::env::var_os("PYLEASEHOLD_WORLDS").unwrap_or_default();
    if std::env::split_paths(&markers).any(|marker| marker.exists()) { Err(in_child(py)) } else { Ok(()) }
}

fn with_open<T>(py: Python<'_>, work: impl FnOnce(&mut Open) -> T) -> PyResult<T> {
    let done = locked(&OPEN).as_mut().map(|open| open.get().map(work));
    done.ok_or_else(|| invalid(py, "the World is closed".into()))?.ok_or_else(|| in_child(py))
}

/// The locks that replace those of `url` while a world is open.
pub(crate) fn locks(py: Python<'_>, url: &str, location: &str) -> PyResult<Option<Locks>> {
    if locked(&OPEN).is_none() {
        return Ok(None);
    }
    let prefix = py.import("pyleasehold.testing")?.call_method1("_prefix", (url, location))?.extract()?;
    with_open(py, |open| open.locks(prefix))?.map(Some).map_err(|error| raised(py, &error))
}

fn world(py: Python<'_>) -> PyResult<testing::World> {
    with_open(py, |open| open.world.clone())
}

/// Lets the keeper react to a change.
fn settle(py: Python<'_>, world: &testing::World) {
    py.detach(|| block_on(world.settle()));
}

/// Controls the open world.
#[pyclass(frozen, module = "pyleasehold._native")]
pub(crate) struct World {
    start: Instant,
}

#[pymethods]
#[expect(clippy::unused_self, reason = "the world is in a static, where every store finds it")]
impl World {
    #[new]
    fn new() -> Self {
        let world = testing::World::new();
        let (start, by_prefix) = (world.now(), [(String::new(), (world.clone(), world.locks()))].into());
        *locked(&OPEN) =
            Some(Owned::new(Open { world, by_prefix, occupied: BTreeSet::new(), paused: BTreeSet::new() }));
        Self { start }
    }

    fn close(&self) {
        *locked(&OPEN) = None;
    }

    /// The simulated seconds since it was opened.
    #[getter]
    fn elapsed(&self, py: Python<'_>) -> PyResult<f64> {
        Ok(world(py)?.now().since(self.start).as_secs_f64())
    }

    fn advance(&self, py: Python<'_>, span: &Bound<'_, PyAny>) -> PyResult<Call> {
        let (world, span) = (world(py)?, convert::duration(span, "span")?);
        if span > MAX_ADVANCE {
            return Err(invalid(py, "span must be at most ten years".into()));
        }
        Ok(Call::new(async move {
            world.advance(span).await;
            Ok(reply(None::<bool>))
        }))
    }

    /// Gives a free lock to a claim that needs no renewals, until `lose`.
    fn occupy(&self, py: Python<'_>, name: &Bound<'_, PyAny>) -> PyResult<bool> {
        let world = world(py)?;
        settle(py, &world);
        let name = convert::name(name)?;
        with_open(py, |open| open.occupy(name))?.map_err(|error| raised(py, &error))
    }

    fn lose(&self, py: Python<'_>, name: &Bound<'_, PyAny>) -> PyResult<bool> {
        let world = world(py)?;
        let name = convert::name(name)?;
        let was_held = with_open(py, |open| open.lose(&name))?;
        settle(py, &world);
        Ok(was_held)
    }

    fn set_pause(&self, py: Python<'_>, name: &Bound<'_, PyAny>, is_paused: bool) -> PyResult<()> {
        let name = convert::name(name)?;
        with_open(py, |open| open.set_pause(name, is_paused))?.map_err(|error| raised(py, &error))
    }

    /// At the end of an outage, pending releases and renewals are sent at once, as after a reconnect.
    fn unavailable(&self, py: Python<'_>, is_down: bool) -> PyResult<()> {
        let world = world(py)?;
        settle(py, &world);
        world.unavailable(is_down);
        if !is_down {
            world.revalidate();
            settle(py, &world);
        }
        Ok(())
    }

    /// Makes the clock run for as long as `call` is pending.
    fn run_clock_during(&self, py: Python<'_>, call: &Call, is_fast: bool) -> PyResult<()> {
        let world = world(py)?;
        call.wrap(py, |mut work| async move {
            loop {
                let step = pin!(async {
                    // Fixed before the sleep, so that the steps of several waiters overlap instead of adding up.
                    let target = world.now().plus(if is_fast { FAST_STEP } else { SLOW_STEP });
                    if !is_fast {
                        clock::sleep(SLOW_STEP).await;
                    }
                    world.advance(target.since(world.now())).await;
                });
                if let Either::Left((result, _)) = select(&mut work, step).await {
                    return result;
                }
            }
        })
    }
}
