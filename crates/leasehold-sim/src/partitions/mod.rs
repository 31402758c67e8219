//! Partitions around a Redis master, and faults that only look like one. No overlap is excused.
//!
//! Unlike those of a storm, these failovers take as long as real ones, on which the library's rules rely.

pub(crate) mod callers;
mod cluster;
mod sentinel;

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::Loss;
use leasehold::clock::sleep;

use crate::backend::{Layout, add};
use crate::checks::{Trouble, trouble};
use crate::machine::{Machine, elapsed};
use crate::plan::{Plan, plan};
use crate::process::Process;
use crate::random::{chance, ms, pick, secs, span};
use crate::report::{Report, Violation, fail};
use crate::run::run;
use crate::stores::StoreKind;
use crate::stores::redis::{Cluster, Sentinel};
use crate::{network, trace};
use callers::{Callers, LONG_HELD, NEWER, OWN, SHARED};

/// How long a client may take to find a new master, once the grace period is over.
const TIME_TO_FOLLOW: Duration = secs(8);

/// What happens to the servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The master is cut off with some clients, and with one sentinel if there are any.
    Isolation,
    /// The same, and it keeps one of its two replicas.
    IsolationWithReplica,
    /// A cluster's master is isolated, and has `cluster-allow-reads-when-down`.
    IsolationWithReads,
    /// The master and its sentinel freeze, and resume in such a partition after the failover.
    Freeze,
    /// The isolated sentinel keeps restarting.
    RestartingSentinel,
    /// A replica is down.
    Maintenance,
    /// A replica is down, and a little later all sentinels are.
    MaintenanceWithoutSentinels,
    /// A replica is down, and the clients reach only one sentinel.
    MaintenanceWithOneSentinel,
    /// All sentinels are down.
    NoSentinels,
    /// A replica is down, and the cluster is too, because another shard fails over.
    OtherShard,
    /// A cluster's master is cut off together with its only replica.
    IsolatedShard,
}

impl Fault {
    /// The faults of the store with this name, which is empty if it has no master to cut off.
    pub fn all_of(store: &str) -> &'static [Self] {
        use Fault::{
            Freeze, IsolatedShard, Isolation, IsolationWithReads, IsolationWithReplica, Maintenance,
            MaintenanceWithOneSentinel, MaintenanceWithoutSentinels, NoSentinels, OtherShard,
            RestartingSentinel,
        };
        match store {
            "sentinel" => &[
                Isolation,
                IsolationWithReplica,
                Freeze,
                RestartingSentinel,
                Maintenance,
                MaintenanceWithoutSentinels,
                MaintenanceWithOneSentinel,
                NoSentinels,
            ],
            "cluster" => {
                &[Isolation, IsolationWithReplica, IsolationWithReads, Maintenance, OtherShard, IsolatedShard]
            }
            _ => &[],
        }
    }

    /// Whether a replica can be promoted.
    fn may_replace_master(self) -> bool {
        matches!(
            self,
            Self::Isolation
                | Self::IsolationWithReplica
                | Self::IsolationWithReads
                | Self::Freeze
                | Self::RestartingSentinel
        )
    }

    /// Whether no call may notice it.
    fn is_harmless(self) -> bool {
        !self.may_replace_master() && !matches!(self, Self::OtherShard | Self::IsolatedShard)
    }
}

/// One fault, and the settings under which it strikes.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// What happens.
    pub fault: Fault,
    /// For how long.
    pub length: Duration,
    /// The TTL of all locks.
    pub ttl: Duration,
    /// `down-after-milliseconds`, or `cluster-node-timeout`.
    pub detection: Duration,
    /// Whether the clients have the option `grace`, with the manual's length.
    pub has_grace: bool,
    /// With that and Sentinel: their option `replicas`, or 0.
    pub awaited_replicas: u8,
}

/// Generates a scenario from the seed, and runs it.
pub fn simulate_partition(store: &StoreKind, seed: u64) -> Report {
    fastrand::seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let (fault, detection) =
        (pick(Fault::all_of(store.name)), pick(&[secs(2), secs(5), secs(5), secs(15), secs(30)]));
    let has_grace = chance(store.grace_share);
    let ttl =
        pick(&[secs(3), secs(10), secs(30), secs(30), secs(if has_grace { 30 } else { pick(&[300, 3600]) })]);
    let length = if chance(0.25) { span(secs(1), secs(10)) } else { detection + span(secs(10), secs(50)) };
    let may_await = has_grace && store.name == "sentinel" && fault == Fault::IsolationWithReplica;
    let awaited_replicas = u8::from(may_await && chance(0.5));
    Scenario { fault, length, ttl, detection, has_grace, awaited_replicas }.run(store.name, seed)
}

/// Servers that suffer a [`Fault`].
enum Site {
    Sentinel(Rc<Sentinel>),
    Cluster(Rc<Cluster>),
}

impl Scenario {
    /// Runs it on the store with this name. The seed decides the callers and the timing.
    pub fn run(self, store: &'static str, seed: u64) -> Report {
        fastrand::seed(seed);
        let plan = Plan {
            names: &[LONG_HELD, SHARED, NEWER, OWN],
            ttl: self.ttl,
            grace: self.has_grace.then_some(self.ttl + secs(5)),
            down_after: self.detection,
            latency: pick(&[ms(1) / 5, ms(2), ms(15)]),
            drift: pick(&[0, 4500]),
            is_local: false,
            oldest_first: chance(0.2),
            ..Plan::faultless()
        };
        run(plan, async move {
            trace!("{self:?}");
            if store == "sentinel" {
                let sentinel = Sentinel::start();
                sentinel.awaits_replicas.set(false);
                sentinel.awaited_replicas.set(self.awaited_replicas);
                self.live(add(sentinel.clone()), Site::Sentinel(sentinel)).await;
            } else {
                let cluster =
                    Cluster::with_replicas(if self.fault == Fault::IsolationWithReplica { 2 } else { 1 });
                self.live(add(cluster.clone()), Site::Cluster(cluster)).await;
            }
        })
    }

    async fn live(self, layout: Layout, site: Site) {
        let processes = join_all([(); 4].map(|()| Process::start(layout.clone()))).await;
        let (near, far) = processes.split_at(2);
        sleep(plan().grace.unwrap_or_default()).await;
        let callers = Rc::new(Callers::new(self.ttl));
        let holder = callers.hold(&near[0], LONG_HELD);
        sleep(secs(1)).await;
        let worker = callers.take_turns(&near[1], SHARED);
        let rivals = [callers.take_turns(&far[0], LONG_HELD), callers.take_turns(&far[0], SHARED)];
        let steady = callers.keep_locking(&far[1]);
        // A client learns within a fifth of `down-after` that the replicas have its lock.
        sleep(self.detection / 5 + span(secs(3), secs(10))).await;
        let sides = Sides { near: machines(near), far: machines(far), length: self.length };
        for client in &processes {
            trouble(Trouble::Outage, client.machine, self.length + secs(20));
        }
        let late =
            [callers.seize(&near[1], NEWER, span(ms(10), secs(1))), callers.seize(&far[0], NEWER, secs(2))];
        let began = elapsed();
        let replaced = match &site {
            Site::Sentinel(sentinel) => sentinel::strike(sentinel, self.fault, sides).await,
            Site::Cluster(cluster) => cluster::strike(cluster, self.fault, sides).await,
        };
        let (healed, grace) = (elapsed(), plan().grace.unwrap_or(secs(8)));
        sleep(grace + TIME_TO_FOLLOW + secs(2)).await;
        callers.stop();
        let ((loss, stopped), progress) = (holder.await, steady.await);
        join_all(rivals.into_iter().chain([worker])).await;
        join_all(late).await;
        let outage = match replaced {
            _ if self.fault.is_harmless() => Duration::ZERO,
            // The new master has no replica to wait for.
            Some(_) if self.awaited_replicas > 0 => healed.saturating_sub(began) + grace + TIME_TO_FOLLOW,
            Some(promoted) => promoted.saturating_sub(began) + grace + TIME_TO_FOLLOW,
            None => healed.saturating_sub(began) + TIME_TO_FOLLOW,
        };
        if progress > outage + secs(2) {
            fail(Violation::Stall, format!("{self:?} stops the majority's client for {progress:?}"));
        }
        // A holder that is frozen stops only when it resumes.
        let latest =
            (self.detection + self.ttl).max(near[0].machine.paused_until().saturating_sub(began)) + secs(10);
        if replaced.is_some() && self.length > latest && stopped > began + latest {
            fail(Violation::LateLoss, format!("{self:?} lets a replaced master keep renewing"));
        }
        self.check_losses(loss, &callers);
    }

    /// `loss` is that of the lock that was held before the fault.
    fn check_losses(self, loss: Option<Loss>, callers: &Callers) {
        if let Some(error) = callers.first_error().filter(|_| self.fault.is_harmless()) {
            fail(Violation::NeedlessError, format!("{self:?} fails a call: {error}"));
        }
        let is_needless = |loss: &Loss| {
            self.fault.is_harmless() || *loss == Loss::CutOff && !self.fault.may_replace_master()
        };
        let is_brief = self.length <= secs(10) && self.ttl >= secs(30);
        if let Some(loss) = callers.losses().into_iter().find(is_needless).or(loss.filter(|_| is_brief)) {
            fail(Violation::NeedlessLoss, format!("{self:?} costs a lock: {loss}"));
        }
    }
}

fn machines(processes: &[Rc<Process>]) -> Vec<Machine> {
    processes.iter().map(|process| process.machine).collect()
}

/// The clients on either side of a partition.
struct Sides {
    /// Those beside the master.
    near: Vec<Machine>,
    far: Vec<Machine>,
    length: Duration,
}

impl Sides {
    /// Separates them, together with these servers.
    fn cut(&self, near: &[Machine], all: &[Machine]) {
        for one in self.near.iter().chain(near) {
            for other in self.far.iter().chain(all.iter().filter(|it| !near.contains(it))) {
                network::cut(*one, *other, self.length);
            }
        }
    }
}

async fn sleep_until(time: Duration) {
    sleep(time.saturating_sub(elapsed())).await;
}
