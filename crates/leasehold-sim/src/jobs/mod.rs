//! Scheduled jobs: several hosts call `run_once` at every tick of their own clocks.

mod check;
mod copy;
mod cron;
mod replica;

use std::cell::{Cell, RefCell};
use std::fmt::Debug;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use leasehold::clock::{sleep, wall};
use leasehold::once::{Begun, Outcome, Schedule};
use leasehold::{Guard, Mutex};

use self::check::{Answer, Call};
pub use self::copy::raise_stored_tokens;
pub use self::cron::simulate_cron;
use crate::backend::{Layout, backends};
use crate::callers::Crowd;
use crate::checks::{Trouble, trouble};
use crate::machine::{Machine, elapsed};
use crate::plan::{Feature, Plan, Weather, plan};
use crate::process::Process;
use crate::random::{chance, ms, pick, secs, span};
use crate::report::{self, Report, Violation, fail};
use crate::run::{disturb_servers, plan_of, run};
use crate::stores::StoreKind;
use crate::{checks, network, trace};

const NAME: &str = "a";
/// Its window of 3 s covers the skew, the jitter and the lateness together.
const PERIOD: Duration = secs(12);
const TICKS: u32 = 4;
/// A scheduler that was paused for longer drops the tick.
const MAX_LATENESS: Duration = ms(100);
/// How long after the last tick the callers may take.
const RECOVERY: Duration = secs(900);

/// A job, and what became of its calls.
struct Job {
    schedule: Schedule,
    /// The number of each tick at which the schedulers fire, and their Unix time for it.
    ticks: Vec<(u32, Duration)>,
    /// The Unix time of each tick, if half of the calls name theirs.
    named_ticks: Option<Vec<Duration>>,
    /// The Unix times between which replicas run `run_on_schedule`, if any do.
    replicas: Option<Range<Duration>>,
    /// The Unix time at which each period starts, by the number of its tick.
    starts: Vec<Duration>,
    jitter: Duration,
    longest_run: Duration,
    /// The probability that a run fails.
    failure: f64,
    /// The probability that a caller does not wait.
    impatience: f64,
    /// Whether the work goes on after a loss of its lock, as a thread does.
    is_stubborn: bool,
    /// Whether a call has waited so long that it ran for a later period. That can shift the early calls after it too.
    has_moved: Cell<bool>,
    calls: RefCell<Vec<Call>>,
}

impl Job {
    fn schedule_for(&self, tick: u32) -> Schedule {
        let schedule = self.schedule.clone();
        match &self.named_ticks {
            Some(times) if chance(0.5) => {
                schedule.for_tick(UNIX_EPOCH + times[tick as usize]).expect("a tick")
            }
            _ => schedule,
        }
    }

    /// Whether the record of a run for `tick` may have expired by this host's clock, or is about to.
    fn may_be_forgotten(&self, tick: u32) -> bool {
        // A scheduler that fires at a boundary may call in the period before it.
        let periods = if self.schedule.cron_line().is_some() { 2 } else { 1 };
        let slack = self.schedule.window() + plan().skew * 2 + secs(1);
        wall() + slack >= self.starts[tick as usize + periods]
    }

    /// Returns the index of the new call.
    fn note_call(&self, tick: u32, waits: bool) -> usize {
        report::update(|report| report.calls += 1);
        trace!("calls tick {tick} at {:?}", wall());
        let mut calls = self.calls.borrow_mut();
        calls.push(Call { tick, waits, made: elapsed(), wall: wall(), ..Call::default() });
        calls.len() - 1
    }

    async fn work(&self, index: usize, guard: &Guard) -> Result<(), ()> {
        let tick = self.calls.borrow()[index].tick;
        trace!("starts tick {tick}");
        checks::count_grant();
        self.start(&mut self.calls.borrow_mut()[index], guard);
        sleep(self.longest_run.mul_f64(fastrand::f64())).await;
        let succeeded = !chance(self.failure);
        trace!("ends tick {tick}");
        self.calls.borrow_mut()[index].ended = Some((elapsed(), succeeded));
        succeeded.then_some(()).ok_or(())
    }

    /// `tick` is that of the call, even if it has run for a later one.
    fn note_outcome(&self, index: usize, tick: u32, outcome: leasehold::Result<Outcome<impl Debug>>) {
        trace!("returns from tick {tick}: {outcome:?}");
        let answer = match outcome {
            Ok(Outcome::Ran(_)) => Answer::Recorded,
            Ok(Outcome::Skipped(past)) if past.pause().is_some() => Answer::Paused,
            Ok(Outcome::Skipped(_)) => Answer::Skipped,
            Ok(Outcome::Unrecorded(_, error)) | Err(error) => Answer::Failed(error.kind()),
        };
        let call = &mut self.calls.borrow_mut()[index];
        call.answer = Some((elapsed(), answer));
        call.is_late = self.may_be_forgotten(tick);
        call.was_undisturbed = checks::was_undisturbed(call.made);
    }

    /// Notes that a run has begun. It may count for a later tick than its call, but only if it had to.
    fn start(&self, call: &mut Call, guard: &Guard) {
        call.started = Some(elapsed());
        call.token = Some(guard.fencing_token());
        let period = (0..).zip(&self.starts).find(|(_, start)| Some(UNIX_EPOCH + **start) == guard.tick());
        let Some((later, start)) = period else { return };
        if !self.may_be_forgotten(call.tick) || *start <= call.wall {
            if later > call.tick {
                fail(Violation::LostTick, format!("{call:?} ran for tick {later}"));
            }
        } else {
            call.tick = later;
            self.has_moved.set(true);
        }
        if self.has_moved.get() {
            call.moved_to = Some(*start..self.starts[later as usize + 1]);
        }
    }
}

/// Runs one seed of a scheduled job on a store.
pub fn simulate_job(store: &StoreKind, seed: u64) -> Report {
    let start = store.start;
    run(job_plan(store, seed), async move { schedule_everywhere(start()).await })
}

fn job_plan(store: &StoreKind, seed: u64) -> Plan {
    let mut plan = Plan {
        names: &[NAME],
        storm: PERIOD * (TICKS + 1),
        ttl: store.short_ttl.max(secs(2)) * 3,
        neglect: 0.0,
        ..plan_of(store, seed)
    };
    (plan.processes, plan.skew) = (fastrand::usize(1..=4), pick(&[ms(0), ms(50), ms(700)]));
    (plan.drift, plan.server_lull) = (plan.drift.min(100), plan.server_lull.max(0.3));
    if plan.weather != Weather::Calm && chance(0.4) {
        plan.features.push(Feature::Crashes);
    }
    plan.grace = plan.grace.and(Some(plan.ttl));
    plan
}

async fn schedule_everywhere(layout: Layout) {
    let processes = join_all((0..plan().processes).map(|_| Process::start(layout.clone()))).await;
    let boundary = secs((wall().as_secs() + 4).next_multiple_of(PERIOD.as_secs()));
    let early = pick(&[0, 0, 0, 30, 1000, 3000]);
    let schedule = Schedule::every(PERIOD).expect("a schedule").retry_failed(fastrand::bool());
    let first = if chance(0.15) { boundary + PERIOD / 2 } else { boundary.saturating_sub(ms(early)) };
    let job = Rc::new(Job {
        schedule,
        ticks: (0..TICKS).map(|tick| (tick, first + PERIOD * tick)).collect(),
        named_ticks: None,
        replicas: None,
        starts: (0..100).map(|tick| boundary + PERIOD * tick).collect(),
        jitter: pick(&[ms(0), ms(60), ms(400)]),
        longest_run: pick(&[ms(10), ms(10), secs(1), secs(1), PERIOD * 2 / 3, PERIOD * 3 / 2]),
        failure: pick(&[0.0, 0.0, 0.4]),
        impatience: pick(&[0.0, 0.0, 0.5]),
        is_stubborn: false,
        has_moved: Cell::default(),
        calls: RefCell::default(),
    });
    trace!("ticks from {first:?}, retries: {}, {:?}", job.schedule.retries_failed(), plan());
    let crowd = Rc::new(Crowd::default());
    if !run_schedulers(&crowd, &job, &processes).await {
        return;
    }
    let calls = job.calls.take();
    check::ticks(&calls, &job.schedule);
    let reader = Process::start(layout).await;
    if let Ok(history) = reader.run(async |process| process.locks.history(NAME).await).await {
        check::history(&calls, &history);
    }
}

/// Returns whether all callers have ended.
async fn run_schedulers(crowd: &Rc<Crowd>, job: &Rc<Job>, processes: &[Rc<Process>]) -> bool {
    for process in processes {
        start_scheduler(crowd, job, process);
    }
    crowd.spawn(Machine::HARNESS, disturb_hosts(crowd.clone(), job.clone()));
    crowd.spawn(Machine::HARNESS, disturb_servers());
    while !crowd.unfinished().is_empty() {
        if elapsed() > plan().storm + RECOVERY {
            fail(Violation::Stall, format!("{:?} still wait", crowd.unfinished()));
            return false;
        }
        sleep(secs(1)).await;
    }
    true
}

fn start_scheduler(crowd: &Rc<Crowd>, job: &Rc<Job>, process: &Rc<Process>) {
    crowd.add(process.clone());
    // The first host is always a replica, so the job is declared when they begin.
    let is_first = crowd.processes().len() == 1;
    if let Some(during) = job.replicas.clone().filter(|_| is_first || chance(0.7)) {
        let (job, process) = (job.clone(), process.clone());
        return crowd.spawn(process.machine, async move { replica::serve(&job, &process, during).await });
    }
    for &(tick, time) in &job.ticks {
        let (job, process) = (job.clone(), process.clone());
        crowd.spawn(process.machine, async move {
            let due = time + job.jitter.mul_f64(fastrand::f64());
            sleep(due.saturating_sub(wall())).await;
            if wall() <= due + MAX_LATENESS {
                Box::pin(call(&job, &job.schedule_for(tick), &process, tick)).await;
            }
        });
    }
}

async fn call(job: &Job, schedule: &Schedule, process: &Process, tick: u32) {
    let waits = !chance(job.impatience);
    let index = job.note_call(tick, waits);
    let mutex = process.locks.mutex(NAME).ttl(plan().ttl);
    let mutex = if waits { mutex.wait_for_store(true) } else { mutex.max_wait(Duration::ZERO) };
    let work = async |guard: &Guard| job.work(index, guard).await;
    let outcome = if job.is_stubborn {
        Box::pin(run_to_the_end(&mutex, schedule, work)).await
    } else {
        mutex.run_once(schedule, work).await
    };
    job.note_outcome(index, tick, outcome);
}

/// Like the blocking `run_once`.
async fn run_to_the_end(
    mutex: &Mutex,
    schedule: &Schedule,
    work: impl AsyncFnOnce(&Guard) -> Result<(), ()>,
) -> leasehold::Result<Outcome<Result<(), ()>>> {
    let (guard, run) = match mutex.begin_once(schedule).await? {
        Begun::Due(guard, run) => (guard, run),
        Begun::Done(past) => return Ok(Outcome::Skipped(past)),
    };
    let result = work(&guard).await;
    Ok(match run.finish(guard, u8::from(result.is_err())).await {
        Ok(()) => Outcome::Ran(result),
        Err(error) => Outcome::Unrecorded(result, error),
    })
}

/// Strikes around each tick, when the hosts are at work.
async fn disturb_hosts(crowd: Rc<Crowd>, job: Rc<Job>) {
    let plan = plan();
    let servers: Vec<Machine> = backends().iter().flat_map(|backend| backend.servers()).collect();
    for (_, time) in &job.ticks {
        let process = pick(&crowd.processes());
        let due = time.saturating_sub(process.machine.now().wall);
        sleep(due + span(plan.latency, job.longest_run + job.jitter + plan.latency * 20)).await;
        let length = if chance(0.3) { plan.ttl * 3 / 2 } else { plan.long_delay() };
        match pick(&[Feature::Pauses, Feature::Partitions, Feature::Crashes]) {
            feature if !plan.has(feature) => {}
            Feature::Partitions => {
                trouble(Trouble::Outage, process.machine, length);
                network::cut(process.machine, pick(&servers), length);
            }
            Feature::Pauses => {
                trace!("{:?} is paused for {length:?}", process.machine);
                trouble(Trouble::Standstill, process.machine, length);
                process.machine.pause(length);
            }
            _ => {
                trace!("{:?} crashes", process.machine);
                network::crash(process.machine);
                start_scheduler(&crowd, &job, &Process::start(process.layout.clone()).await);
            }
        }
    }
}
