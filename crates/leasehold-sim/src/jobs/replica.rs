//! A host that leaves its ticks to `run_on_schedule`. It must call for each of them, and wait until the next.

use std::cell::Cell;
use std::ops::Range;
use std::panic::resume_unwind;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use leasehold::clock::{sleep, wall};
use leasehold::internal::{TickOutcome, run_ticks};
use leasehold::{ErrorKind, Guard};

use super::{Job, NAME};
use crate::machine::elapsed;
use crate::plan::plan;
use crate::process::Process;
use crate::random::{chance, secs};
use crate::report::{Violation, fail};
use crate::{checks, trace};

/// How far a replica's idea of a tick can be off: by the clocks, and on Kubernetes by their resolution.
fn slack() -> Duration {
    plan().skew * 2 + plan().latency * 40 + secs(2)
}

/// Runs between these Unix times, unless it is shut down earlier.
pub(super) async fn serve(job: &Job, process: &Process, during: Range<Duration>) {
    sleep(during.start.saturating_sub(wall())).await;
    let (started, rest) = (wall(), during.end.saturating_sub(wall()));
    // Even an early shutdown leaves time for the declaration.
    let end = started + if chance(0.3) { rest.mul_f64(0.1 + fastrand::f64() * 0.9) } else { rest };
    let is_stopping = Cell::new(false);
    let shutdown = async {
        sleep(end.saturating_sub(wall())).await;
        trace!("shuts down");
        is_stopping.set(true);
    };
    let idle = &Cell::new(Some(Idle { since: elapsed(), wall: started, after: started + slack() }));
    let end_idle = || {
        if let Some(idle) = idle.take() {
            idle.check(job);
        }
    };
    let current = &Cell::new(0);
    let on_call = |time: SystemTime| {
        let tick = job.starts.iter().position(|start| UNIX_EPOCH + *start == time).expect("a tick");
        if is_stopping.get() || job.starts[tick] + slack() < started {
            fail(Violation::RepeatedTick, format!("a replica from {started:?} to {end:?} calls tick {tick}"));
        }
        end_idle();
        let number = u32::try_from(tick).expect("few ticks");
        let index = job.note_call(number, false);
        current.set(index);
        move |outcome: TickOutcome| {
            check_patience(job, index, &outcome);
            job.note_outcome(index, number, outcome);
            idle.set(Some(Idle { since: elapsed(), wall: wall(), after: job.starts[tick] }));
        }
    };
    let work = async |guard: &Guard| match job.work(current.get(), guard).await {
        Err(()) if chance(0.5) => resume_unwind(Box::new("a panic")),
        result => result.map_err(|()| "an error"),
    };
    let mutex = process.locks.mutex(NAME).ttl(plan().ttl);
    let began = elapsed();
    match Box::pin(run_ticks(&mutex, &job.schedule, shutdown, Box::new(work), on_call)).await {
        Ok(()) if is_stopping.get() => end_idle(),
        Err(error) if !error.is_transient() => checks::check_error(&error, began),
        ended => fail(Violation::LostTick, format!("a replica has ended with {ended:?}")),
    }
}

/// A time in which a replica has no call.
#[derive(Clone, Copy, Debug)]
struct Idle {
    /// In true time, and by the replica's clock.
    since: Duration,
    wall: Duration,
    /// The ticks up to this Unix time need no call.
    after: Duration,
}

impl Idle {
    /// Without a fault, it ends as soon as a tick is due.
    fn check(&self, job: &Job) {
        let tick = job.starts.iter().find(|tick| **tick > self.after).expect("a later tick");
        if wall() > self.wall.max(*tick) + slack() && checks::was_undisturbed(self.since) {
            fail(Violation::LostTick, format!("a replica has slept through {tick:?}: {self:?}"));
        }
    }
}

/// Neither a busy lock nor an outage ends a call before the next tick.
fn check_patience(job: &Job, index: usize, outcome: &TickOutcome) {
    let call = &job.calls.borrow()[index];
    let Err(error) = outcome else { return };
    let is_early = wall() + slack() < job.starts[call.tick as usize + 1];
    if is_early && (error.is_transient() || error.kind() == ErrorKind::Busy) {
        fail(Violation::LostTick, format!("{call:?} gave up its tick: {error}"));
    }
}
