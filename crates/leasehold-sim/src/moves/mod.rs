//! A Redis master is replaced while it runs, or only loses a replica. All clients have the default settings.
//!
//! No overlap is excused. Instead, the scenarios stay clear of the cases that `docs/reference/failures.md` calls unsafe.

mod freeze;
mod name;
mod replica;

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::sleep;

use crate::backend::Layout;
use crate::partitions::callers::{Callers, LONG_HELD, NEWER, OWN, SHARED};
use crate::plan::Plan;
use crate::process::Process;
use crate::random::{chance, ms, pick, secs};
use crate::report::{Report, Violation, fail};
use crate::run::run;
use crate::stores::StoreKind;
use crate::trace;

/// Only the promoted replica grants this lock, so the old master takes it for free.
const LATEST: &str = "{a}e";
/// Longer than any run.
const FOR_GOOD: Duration = secs(100_000);

/// What happens to the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The name moves to a promoted replica. The old master has one client, which only renews its locks.
    MoveUnderHolder,
    /// The same, and other clients take turns. This is what later becomes of the old master.
    Move(Ending),
    /// The name moves while the old master's clients are idle. After the grace period, they all ask for a held lock.
    MoveWhileIdle,
    /// The clients follow the name, and later it leads new ones to the old master again.
    MoveBack,
    /// The same, but the holder has never been connected to the old master.
    MoveBackUnderNewcomer,
    /// The name moves and moves back. This is what then becomes of the promoted replica.
    CallOff(Ending),
    /// A replica is missing, but nothing replaces its master.
    Missing(Absence),
    /// A cluster's master is frozen and replaced. After it resumes, it takes this long to learn that.
    Freeze(Duration),
}

/// What becomes of one of two masters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// It stays writable.
    Stays,
    /// Its process ends.
    Stopped,
    /// It becomes a replica of the other.
    Demoted,
}

/// Why a replica is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// It is down.
    Down,
    /// It is down, and lookups of the name hang, so that no scout returns in time.
    DownWithoutDns,
    /// It stays connected, but falls behind.
    Slow,
    /// It is promoted for some other use, and the name stays.
    Removed,
}

impl Event {
    /// The events of the store with this name, which is empty if it has no rule for them.
    pub fn all_of(store: &str) -> Vec<Self> {
        use Absence::{Down, DownWithoutDns, Removed, Slow};
        use Ending::{Demoted, Stays, Stopped};
        match store {
            "redis" => {
                [Self::MoveUnderHolder, Self::MoveWhileIdle, Self::MoveBack, Self::MoveBackUnderNewcomer]
                    .into_iter()
                    .chain([Stays, Stays, Stopped, Demoted].map(Self::Move))
                    .chain([Stopped, Demoted].map(Self::CallOff))
                    .chain([Down, DownWithoutDns, Slow, Removed].map(Self::Missing))
                    .collect()
            }
            "cluster" => [1, 10, 50, 100].map(ms).map(Self::Freeze).into(),
            _ => Vec::new(),
        }
    }
}

/// One event, and the settings under which it happens.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// What happens.
    pub event: Event,
    /// How many replicas the master has before that.
    pub replicas: usize,
    /// The TTL of all locks.
    pub ttl: Duration,
    /// The usual time that a message takes.
    pub latency: Duration,
}

/// Generates a scenario from the seed, and runs it.
pub fn simulate_move(store: &StoreKind, seed: u64) -> Report {
    fastrand::seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    Scenario {
        event: pick(&Event::all_of(store.name)),
        replicas: pick(&[1, 1, 2]),
        ttl: secs(pick(&[3, 10, 30, 30, 300])),
        latency: pick(&[ms(1) / 5, ms(2), ms(15)]),
    }
    .run(seed)
}

impl Scenario {
    /// Runs it. The seed decides the callers and the timing.
    pub fn run(self, seed: u64) -> Report {
        fastrand::seed(seed);
        let plan = Plan {
            names: &[LONG_HELD, SHARED, NEWER, OWN, LATEST],
            ttl: self.ttl,
            latency: self.latency,
            drift: pick(&[0, 4500]),
            is_local: false,
            oldest_first: chance(0.2),
            ..Plan::faultless()
        };
        let mut report = run(plan, async move {
            trace!("{self:?}");
            let (callers, replicas) = (Rc::new(Callers::new(self.ttl)), self.replicas);
            let site = || name::Site::start(replicas, callers.clone());
            match self.event {
                Event::MoveUnderHolder => site().move_name(false, Ending::Stays).await,
                Event::Move(ending) => site().move_name(true, ending).await,
                Event::MoveWhileIdle => site().move_while_idle().await,
                Event::MoveBack => site().move_back(true).await,
                Event::MoveBackUnderNewcomer => site().move_back(false).await,
                Event::CallOff(ending) => site().call_off(ending).await,
                Event::Missing(absence) => replica::lose(replicas, absence, &callers).await,
                Event::Freeze(confusion) => freeze::freeze(replicas, confusion, &callers).await,
            }
            if let Some(loss) = callers.losses().first() {
                fail(Violation::NeedlessLoss, format!("a running holder loses its lock: {loss}"));
            }
        });
        if let Some((_, detail)) = &mut report.failure {
            *detail = format!("{detail}, in {self:?}");
        }
        report
    }
}

/// Starts processes, each of which takes and releases a lock of its own.
async fn used_clients(count: usize, layout: &Layout, callers: &Rc<Callers>) -> Vec<Rc<Process>> {
    let start = async |number| {
        let (process, callers) = (Process::start(layout.clone()).await, callers.clone());
        let first_call = process.run(async move |process| {
            let guard = callers.lock(&process, &format!("{OWN}-first-{number}"), secs(5)).await;
            assert!(guard.is_some(), "a free lock");
        });
        first_call.await;
        process
    };
    join_all((0..count).map(start)).await
}

/// Asks for [`LATEST`] once, after a `delay`.
fn ask_later(
    callers: &Rc<Callers>,
    process: &Rc<Process>,
    delay: Duration,
) -> impl Future<Output = ()> + use<> {
    let callers = callers.clone();
    process.run(async move |process| {
        sleep(delay).await;
        callers.lock(&process, LATEST, secs(1)).await;
    })
}
