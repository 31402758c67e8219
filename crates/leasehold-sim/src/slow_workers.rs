//! Ordinary programs whose short calls compete with slow workers. Shared claims must not make them worse.
//!
//! Each program runs twice: as it is, and with `on_wait`, which keeps callers from being held back and changes no request.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::sleep;
use leasehold::{Mode, Mutex, NoneIfBusy};

use crate::backend::backends;
use crate::checks::Belief;
use crate::machine::elapsed;
use crate::plan::Plan;
use crate::process::Process;
use crate::random::{ms, pick, secs, span};
use crate::report::{self, Report, Violation};
use crate::run::run;
use crate::stores::StoreKind;
use crate::{checks, trace};

/// The limit of every call. It is long enough that hand-offs take little of the lock's time.
const LIMIT: Duration = secs(4);
/// For how many limits callers arrive.
const LENGTH: u32 = 20;
/// For how many limits a rush lasts.
const RUSH_LENGTH: u32 = 3;
/// The calls of a rush in each limit. They are four times what the lock can serve.
const RUSH_CALLS: u32 = 200;
/// After a rush, only the calls that begin after this many limits count.
const RECOVERY: u32 = 5;

/// Where waiters poll, a hand-off takes up to 50 ms. More calls in one limit would overload the lock by themselves.
const MAX_POLLED_CALLS: u32 = 20;

/// What happens at the beginning of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// Nothing.
    Calm,
    /// The store answers nothing for 0.4 limits.
    Stall,
    /// Further callers overload the lock.
    Rush,
}

/// Callers with a time limit, beside workers that lock in a loop.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    /// The processes of the callers. The workers have one of their own.
    pub processes: usize,
    /// How many calls arrive in one limit, on average.
    pub calls: u32,
    /// The share of the lock's time that their work takes.
    pub load: f64,
    /// 1 for a mutex.
    pub permits: u32,
    /// How many workers there are for each permit.
    pub workers: u32,
    /// For how many limits a worker keeps the lock.
    pub turn: f64,
    /// Whether the workers of a semaphore all unlock at the same time, instead of at even intervals.
    pub is_in_step: bool,
    /// How it begins.
    pub start: Start,
}

#[derive(Clone, Copy, Debug)]
struct Arrival {
    at: Duration,
    process: usize,
    work: Duration,
}

/// How the calls that count have ended.
#[derive(Clone, Copy, Debug, Default)]
struct Score {
    served: u32,
    errors: u32,
}

/// Generates a program from the seed, and compares its two runs.
pub fn simulate_slow_workers(store: &StoreKind, seed: u64) -> Report {
    fastrand::seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let program = Program {
        processes: fastrand::usize(1..=4),
        calls: span(ms(5), ms(300)).subsec_millis(),
        load: span(ms(10), ms(500)).as_secs_f64(),
        permits: if store.name.contains("quorum") { 1 } else { pick(&[1, 3]) },
        workers: pick(&[1, 2]),
        turn: span(ms(150), secs(4)).as_secs_f64(),
        start: pick(&[Start::Calm, Start::Stall, Start::Rush]),
        is_in_step: fastrand::bool(),
    };
    program.compare(store, seed)
}

impl Program {
    /// Returns the report of the run that may hold callers back. That run fails if it serves less than 90 % of what the
    /// other does, less two, or if it has more errors.
    pub fn compare(self, store: &StoreKind, seed: u64) -> Report {
        let (control_report, control) = self.run(*store, seed, |mutex| mutex.on_wait(|_| ()));
        if control_report.failure.is_some() {
            return control_report;
        }
        let (mut report, score) = self.run(*store, seed, |mutex| mutex);
        let detail = format!("{self:?} has {score:?}, and {control:?} if nobody is held back");
        if 10 * (score.served + 2) < 9 * control.served {
            report.failure.get_or_insert((Violation::Starved, detail));
        } else if score.errors > control.errors {
            report.failure.get_or_insert((Violation::NeedlessError, detail));
        }
        report
    }

    fn run(self, store: StoreKind, seed: u64, change: fn(Mutex) -> Mutex) -> (Report, Score) {
        fastrand::seed(seed);
        let (arrivals, score) = (self.arrivals(), Rc::new(Cell::default()));
        let result = score.clone();
        let report = run(Plan::faultless(), async move {
            trace!("{self:?}");
            score.set(self.live(&store, arrivals, change).await);
        });
        (report, result.get())
    }

    fn arrivals(self) -> Vec<Arrival> {
        let mut arrivals = self.stream(self.calls, self.load, LENGTH);
        if self.start == Start::Rush {
            arrivals.extend(self.stream(RUSH_CALLS, 4.0, RUSH_LENGTH));
            arrivals.sort_by_key(|arrival| arrival.at);
        }
        arrivals
    }

    /// Callers that arrive at random for `length` limits.
    fn stream(self, calls: u32, load: f64, length: u32) -> Vec<Arrival> {
        let work = (LIMIT * self.permits / calls).mul_f64(load);
        let arrive = |_| Arrival {
            at: (LIMIT * length).mul_f64(fastrand::f64()),
            process: fastrand::usize(..self.processes),
            work,
        };
        let mut arrivals: Vec<_> = (0..calls * length).map(arrive).collect();
        arrivals.sort_by_key(|arrival| arrival.at);
        arrivals
    }

    fn mutex(self, process: &Process) -> Mutex {
        let mode =
            if self.permits == 1 { Mode::Exclusive } else { Mode::Permit { count: 1, of: self.permits } };
        process.locks.mutex("a").mode(mode)
    }

    async fn live(self, store: &StoreKind, arrivals: Vec<Arrival>, change: fn(Mutex) -> Mutex) -> Score {
        let layout = (store.start)();
        let mut processes = join_all((0..=self.processes).map(|_| Process::start(layout.clone()))).await;
        let (batch, began) = (processes.pop().expect("the workers' process"), elapsed());
        let turns = Rc::new(Cell::new(0));
        let work = |turns: Rc<Cell<u32>>| batch.run(async move |it| self.work(began, &turns, &it).await);
        let workers: Vec<_> = (0..self.workers * self.permits).map(|_| work(turns.clone())).collect();
        let mut stall = (self.start == Start::Stall).then_some(LIMIT);
        let counts_from = if self.start == Start::Rush { LIMIT * RECOVERY } else { Duration::ZERO };
        let mut calls = Vec::new();
        let step = if batch.store.guarantees().fifo { 1 } else { self.calls.div_ceil(MAX_POLLED_CALLS) };
        for Arrival { at, process, work } in arrivals.into_iter().step_by(step as usize) {
            sleep((began + at).saturating_sub(elapsed())).await;
            if stall.take_if(|from| *from <= at).is_some() {
                for server in backends().iter().flat_map(|backend| backend.servers()) {
                    server.pause(LIMIT.mul_f64(0.4));
                }
            }
            let call = async move |it: Rc<Process>| call(&change(self.mutex(&it)), work, &it).await;
            calls.push((at, processes[process].run(call)));
        }
        let mut score = Score::default();
        for (at, call) in calls {
            match call.await {
                Ok(is_served) => score.served += u32::from(is_served && at >= counts_from),
                Err(_) => score.errors += 1,
            }
        }
        join_all(workers).await;
        sleep(secs(5)).await;
        checks::nothing_is_left(|_| false);
        trace!("{score:?}");
        score
    }

    /// Locks in a loop. `turns` numbers the turns of all workers.
    async fn work(self, began: Duration, turns: &Cell<u32>, process: &Process) {
        let end = began + LIMIT * (LENGTH + 1);
        // Turns end at fixed times. Otherwise the workers' phases would differ between the runs, and so would the scores.
        let together = if self.is_in_step { self.permits } else { 1 };
        let end_of = |turn: u32| began + LIMIT.mul_f64(self.turn) * (turn - turn % together) / self.permits;
        let shortest = LIMIT.mul_f64(self.turn / 2.0).max(LIMIT / 7);
        while elapsed() < end {
            let guard = self.mutex(process).lock().await.expect("the lock");
            let _believed = Belief::of(&guard, &process.layout).grant();
            while end_of(turns.get()) < elapsed() + shortest {
                turns.set(turns.get() + 1);
            }
            let turn = turns.replace(turns.get() + 1);
            sleep(end_of(turn).min(end).saturating_sub(elapsed())).await;
        }
    }
}

/// Returns whether the call was served.
async fn call(mutex: &Mutex, work: Duration, process: &Process) -> leasehold::Result<bool> {
    report::update(|report| report.calls += 1);
    let Some(guard) = mutex.lock_for(LIMIT).await.none_if_busy()? else { return Ok(false) };
    let _believed = Belief::of(&guard, &process.layout).grant();
    sleep(work).await;
    Ok(true)
}
