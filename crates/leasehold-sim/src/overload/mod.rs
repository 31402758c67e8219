//! A rush: callers with timeouts arrive at random, often faster than their lock can serve them.

mod caller;
mod event;
mod fault;
mod progress;

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::Mode;
use leasehold::clock::sleep;
use leasehold::store::Guarantees;

pub use self::event::Event;
pub use self::fault::Fault;
use self::progress::Progress;
use crate::backend::{Layout, backends};
use crate::machine::elapsed;
use crate::plan::{Feature, LONG_TTL, Plan, STORM_START, plan};
use crate::process::Process;
use crate::random::{chance, ms, pick, secs};
use crate::report::Report;
use crate::run::{plan_of, run, simulate_storm};
use crate::stores::StoreKind;
use crate::{checks, network, trace};

const NAME: &str = "a";
const MIN_CALLERS: usize = 100;
/// Each caller's limit, in turns. A turn is one critical section and one round trip.
const LIMIT: u32 = 15;
/// How many turns the rush goes on after the first limit has passed. Only then can a lock collapse.
const LENGTH: u32 = 30;

/// The modes of the callers of a mutex.
pub const MUTEX: &[Mode] = &[Mode::Exclusive];
/// Those of a semaphore.
pub const SEMAPHORE: &[Mode] = &[Mode::Permit { count: 1, of: 2 }];
/// Those of a read-write lock.
pub const READ_WRITE: &[Mode] = &[Mode::Exclusive, Mode::Shared];

/// How the callers state their limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Style {
    /// `lock_for`.
    Timeout,
    /// A `Retry` that ends.
    Retries,
    /// `lock_for` with `Fairness::LocalFirst`.
    LocalFirst,
}

/// What a rush on a quorum has to cope with.
#[derive(Clone, Copy, Debug)]
pub enum Adversity {
    /// A fault of any minority, throughout.
    Minority(Fault),
    /// The same, and the queue node is part of that minority.
    QueueNode(Fault),
    /// Every tenth caller is a process that has just started.
    NewProcesses,
    /// This precedes the rush.
    After(Event),
}

impl Adversity {
    fn choose() -> Self {
        let fault = pick(&[Fault::Dead, Fault::Frozen, Fault::Partitioned, Fault::Slow]);
        match fastrand::u8(..8) {
            0 => Self::NewProcesses,
            1 => Self::After(Event::Returns),
            2 => Self::After(Event::Freezes),
            3 => Self::QueueNode(fault),
            _ => Self::Minority(fault),
        }
    }

    async fn begin(self, processes: &[Rc<Process>]) {
        // The nodes' graces end at different times.
        sleep(plan().grace.unwrap_or_default()).await;
        let (fault, first) = match self {
            Self::Minority(fault) => (fault, fastrand::usize(..backends().len())),
            Self::QueueNode(fault) => (fault, event::queue_node(NAME, &processes[0]).await),
            Self::NewProcesses => return,
            Self::After(event) => return event.happen(NAME, &processes[0]).await,
        };
        fault.strike(first, processes);
        // Noticing a silent or slow node takes longer than a whole rush.
        for _ in 0..if fault == Fault::Slow { 10 } else { 1 } {
            join_all(processes.iter().map(lock_once)).await;
            sleep(secs(2)).await;
        }
    }
}

/// The parameters of a rush.
#[derive(Clone, Copy, Debug)]
pub struct Rush {
    /// The number of client processes.
    pub processes: usize,
    /// The arrivals in each turn, for each permit. At about 1, the lock is at its capacity.
    pub load: f64,
    /// Each caller has one of these, if the store has them.
    pub modes: &'static [Mode],
    /// How they wait.
    pub style: Style,
}

/// Runs one seed of a rush on a store: with the faults and checks of a storm, or without faults and with the liveness check.
pub fn simulate_overload(store: &StoreKind, seed: u64) -> Report {
    let stormy = plan_of(store, seed);
    if shares_claims(store) && chance(0.5) {
        return simulate_storm(*store, seed, stormy.rush());
    }
    let Plan { preempt, epoch, skew, oldest_first, grace, has_new_servers, is_local, .. } = stormy;
    let mut plan = Plan {
        latency: pick(&[ms(1), ms(2), ms(4)]),
        grace: grace.and(Some(LONG_TTL)),
        has_new_servers,
        is_local,
        // Threads are preempted only in a storm. This one has nothing else.
        storm: secs(24 * 3600),
        preempt,
        longest_preemption: ms(1) / 100,
        epoch,
        skew,
        oldest_first,
        ..Plan::faultless()
    };
    plan.add(&[(Feature::Pool, 0.4)]);
    let rush = Rush {
        processes: pick(&[1, 3, 8, 16]),
        load: pick(&[0.5, 2.0, 10.0]),
        modes: pick(&[MUTEX, MUTEX, SEMAPHORE, READ_WRITE]),
        style: pick(&[Style::Timeout, Style::Timeout, Style::Retries, Style::LocalFirst]),
    };
    let adversity = (matches!(store.name, "quorum" | "redis-quorum") && chance(0.85)).then(Adversity::choose);
    let store = *store;
    run(plan, async move { rush.despite(adversity, &store).await })
}

fn shares_claims(store: &StoreKind) -> bool {
    !store.name.contains("quorum") && !matches!(store.name, "consul" | "kubernetes")
}

/// The greatest distance between a client and a server.
fn max_distance() -> Duration {
    plan().latency
}

/// That of a client at an average distance.
fn round_trip() -> Duration {
    plan().latency.mul_f64(1.4) + max_distance()
}

/// The length of a critical section.
fn work() -> Duration {
    round_trip() * 2
}

fn turn() -> Duration {
    work() + round_trip()
}

/// For how many round trips a wanted lock may be idle, on average for each grant. It is about twice what a hand-off
/// takes, since all callers may be far from the servers.
fn allowed_idle(store: &StoreKind, guarantees: &Guarantees, load: f64) -> u32 {
    match store.name {
        // Each grant may wait for the replicas.
        "sentinel" if plan().grace.is_some() => 6,
        // Behind a pooler, the first waiter polls every 50 ms, which is up to 20 round trips. At the highest load,
        // it finds the grant sooner, by withdrawing.
        "postgres" if !guarantees.fifo && load < 10.0 => 40,
        "postgres" if !guarantees.fifo => 8,
        "memory" | "redis" | "sentinel" | "cluster" => 2,
        "postgres" | "etcd" => 5,
        "ring" | "redis-ring" | "quorum" | "redis-quorum" => 8,
        // These have no hand-off, so the waiters race and back off.
        "consul" | "kubernetes" => 12,
        // Rings of quorums, and quorums of rings.
        _ => 20,
    }
}

impl Rush {
    /// Runs the rush within a run or a script, and checks it.
    pub async fn on(self, store: &StoreKind) {
        self.despite(None, store).await;
    }

    /// The same on a quorum.
    pub async fn despite(mut self, adversity: Option<Adversity>, store: &StoreKind) {
        let layout = (store.start)();
        let processes = join_all((0..self.processes).map(|_| connect(layout.clone()))).await;
        let guarantees = processes[0].store.guarantees();
        if !guarantees.all_modes {
            self.modes = MUTEX;
        }
        let allowed_idle = allowed_idle(store, &guarantees, self.load);
        // On these stores, readers and permit holders compete for each write, and start over if they lose.
        let may_get_no_reply = self.modes != MUTEX
            && (matches!(store.name, "consul" | "kubernetes") || matches!(layout, Layout::Ring(..)));
        trace!("{self:?}, {:?}", plan());
        sleep(STORM_START).await;
        if let Some(adversity) = adversity {
            adversity.begin(&processes).await;
        }
        let progress = Rc::new(Progress::default());
        let permits = if let Mode::Permit { of, .. } = self.modes[0] { of } else { 1 };
        let mean_gap = turn().div_f64(self.load * f64::from(permits));
        let steady_from = elapsed() + turn() * LIMIT;
        let mut callers = Vec::new();
        while callers.len() < MIN_CALLERS || elapsed() < steady_from + turn() * LENGTH {
            let call = caller::Call {
                mode: pick(self.modes),
                style: self.style,
                limit: turn() * LIMIT,
                work: work(),
                may_get_no_reply,
            };
            let progress = progress.clone();
            let is_new = matches!(adversity, Some(Adversity::NewProcesses)) && callers.len() % 10 == 0;
            callers.push(pick(&processes).run(async move |process| {
                let make = async move |process: Rc<Process>| call.make(NAME, &process, &progress).await;
                if is_new {
                    Process::start(process.layout.clone()).await.run(make).await;
                } else {
                    make(process).await;
                }
            }));
            sleep(mean_gap.mul_f64(-(1.0 - fastrand::f64()).ln())).await;
        }
        progress.check(steady_from, round_trip(), allowed_idle);
        join_all(callers).await;
        sleep(secs(5)).await;
        checks::nothing_is_left(|_| false);
    }
}

/// Starts a process at a random distance from each server. It opens its connections, and outlasts any grace.
async fn connect(layout: Layout) -> Rc<Process> {
    let process = Process::start(layout).await;
    for server in backends().iter().flat_map(|backend| backend.servers()) {
        network::set_distance(process.machine, server, max_distance().mul_f64(fastrand::f64()));
    }
    lock_once(&process).await;
    process
}

async fn lock_once(process: &Rc<Process>) {
    process.run(async |it| drop(it.locks.mutex(NAME).ttl(plan().ttl).lock().await)).await;
}
