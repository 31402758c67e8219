//! Ordinary days: runs without any fault, in which nothing is excused.

mod caller;
mod late;
mod line;
mod wants;

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::NoneIfBusy;
use leasehold::clock::sleep;

use self::wants::Wants;
use crate::backend::{Layout, backends};
use crate::machine::{Machine, elapsed};
use crate::plan::{Feature, LONG_TTL, Plan, STORM_START, plan};
use crate::process::Process;
use crate::random::{chance, ms, pick, secs, span};
use crate::report::{Report, Violation, fail};
use crate::run::{plan_of, run};
use crate::stores::StoreKind;
use crate::{checks, scheduler, trace};

const NAMES: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
const SCENES: usize = 5;
/// How long all callers may wait while none holds a lock or is late. Waiters that poll need some of it.
const MAX_STANDSTILL: Duration = secs(5);

/// What the callers of a run share.
struct Day {
    processes: Vec<Rc<Process>>,
    /// The probability that a call is polled late.
    lateness: f64,
    wants: Wants,
    /// Until when the callers themselves explain why nothing happens.
    occupied_until: Cell<Duration>,
}

impl Day {
    /// Lets time pass for a reason of the caller's own.
    async fn spend(&self, span: Duration) {
        self.occupied_until.set(self.occupied_until.get().max(elapsed() + span));
        sleep(span).await;
    }
}

/// Ample time for the round trips of one claim or release.
fn settling_time() -> Duration {
    plan().latency * 60 + ms(50)
}

/// Runs one seed without faults on a store.
pub fn simulate_ordinary(store: &StoreKind, seed: u64) -> Report {
    use Feature::{LocalFirst, LongHolds, Modes, Owners, Pool, Semaphore, Sets};
    let stormy = plan_of(store, seed);
    let Plan { processes, latency, cancel, extend, preempt, epoch, skew, drift, oldest_first, grace, .. } =
        stormy;
    let ttl = pick(&[store.short_ttl * 3, leasehold::admin::DEFAULT_TTL, LONG_TTL]);
    let mut plan = Plan {
        processes,
        names: &NAMES,
        ttl,
        grace: grace.and(Some(ttl)),
        has_new_servers: stormy.has_new_servers,
        is_local: stormy.is_local,
        latency,
        // Threads are preempted only in a storm. This one has nothing else.
        storm: secs(24 * 3600),
        cancel,
        extend,
        preempt,
        epoch,
        skew,
        drift,
        oldest_first,
        ..Plan::faultless()
    };
    plan.add(&[(Modes, 0.5), (Semaphore, 0.3), (LocalFirst, 0.15), (Pool, 0.4)]);
    plan.add(&[(Sets, 0.3), (Owners, 0.15), (LongHolds, 0.15)]);
    let start = store.start;
    run(plan, async move { live(start()).await })
}

async fn live(layout: Layout) {
    trace!("{:?}", plan());
    let processes = join_all((0..plan().processes).map(|_| Process::start(layout.clone()))).await;
    if let Some(grace) = plan().grace {
        // A new server's grace begins with its first claim at the latest.
        processes[0].run(async |it| drop(it.locks.mutex(NAMES[0]).ttl(plan().ttl).lock().await)).await;
        sleep(grace).await;
    }
    if plan().has_new_servers {
        // Connecting has started the period, which each process's first call waits for.
        join_all(
            processes
                .iter()
                .zip(NAMES)
                .map(|(process, name)| process.run(async move |it| try_first(&it, name).await)),
        )
        .await;
    }
    sleep(STORM_START).await;
    let (lateness, occupied_until) = (pick(&[0.0, 0.05, 0.4]), Cell::new(elapsed()));
    let day = Rc::new(Day { processes, lateness, wants: Wants::default(), occupied_until });
    scheduler::spawn(Machine::HARNESS, watch_for_standstill(day.clone()));
    for _ in 0..SCENES {
        match fastrand::u8(..4) {
            0 => mingle(&day, 1).await,
            1 => mingle(&day, fastrand::usize(2..=6)).await,
            2 => burst(&day).await,
            _ => line::form(&day).await,
        }
        if chance(0.3) {
            rest(&day).await;
        }
    }
    rest(&day).await;
}

async fn try_first(process: &Process, name: &str) {
    match process.locks.mutex(name).ttl(plan().ttl).try_lock().await.none_if_busy() {
        Ok(Some(_)) => {}
        Ok(None) => fail(Violation::FalseBusy, format!("{name} has never been locked")),
        Err(error) => fail(Violation::NeedlessError, format!("the first call: {error:?}")),
    }
}

async fn watch_for_standstill(day: Rc<Day>) {
    while let Some(left) = (day.occupied_until.get() + MAX_STANDSTILL).checked_sub(elapsed()) {
        sleep(left + ms(1)).await;
    }
    fail(Violation::Stall, format!("callers wait, and nobody has held a lock for {MAX_STANDSTILL:?}"));
}

async fn rest(day: &Day) {
    day.spend(settling_time()).await;
    checks::nothing_is_left(|_| false);
    if let Some(key) = backends().iter().flat_map(|backend| backend.hints()).next() {
        fail(Violation::Leak, format!("{key} is left although nobody waits"));
    }
    // Idle connections and sessions may be closed meanwhile.
    day.spend(span(ms(100), secs(30))).await;
}

/// Callers of any process share one or two names.
async fn mingle(day: &Rc<Day>, callers: usize) {
    trace!("SCENE: {callers} callers mingle");
    let names = &NAMES[..fastrand::usize(1..=2)];
    let start = |day: Rc<Day>| {
        pick(&day.processes).run(async move |process| caller::repeat(&day, &process, names, 5).await)
    };
    join_all((0..callers).map(|_| start(day.clone()))).await;
}

/// Callers of one process arrive together, each for a name of its own.
async fn burst(day: &Rc<Day>) {
    trace!("SCENE: a burst");
    let (process, callers) = (pick(&day.processes), fastrand::usize(3..=NAMES.len()));
    let start = |day: Rc<Day>, name| process.run(async move |it| caller::repeat(&day, &it, name, 4).await);
    join_all(NAMES.chunks(1).take(callers).map(|name| start(day.clone(), name))).await;
}
