//! Processes whose callers wait for one lock with a limit, at times that the script chooses.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join_all, select};
use leasehold::clock::host::Branch;
use leasehold::clock::sleep;
use leasehold::store::Name;
use leasehold::{Error, Guard, Mode, Mutex, NoneIfBusy};
use leasehold_sim::backend::{Layout, backends};
use leasehold_sim::checks::Belief;
use leasehold_sim::machine::{Machine, elapsed};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::STORES;
use leasehold_sim::{network, origin, report, scheduler, scripted};
use tokio::sync::oneshot;

/// The length of a turn that is too short to count as slow.
const TURN: u64 = 20;

#[derive(Debug)]
pub(crate) enum Outcome {
    /// With the fencing token.
    Served(u64),
    Busy,
    Failed(Error),
}

/// A finished call. Its times are in milliseconds since the fleet was ready.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) began: u64,
    pub(crate) answered: u64,
    pub(crate) outcome: Outcome,
}

impl Call {
    pub(crate) fn token(&self) -> Option<u64> {
        if let Outcome::Served(token) = self.outcome { Some(token) } else { None }
    }
}

/// Counts the calls that were served, and those that found the lock busy. No call may have failed.
#[track_caller]
pub(crate) fn served_and_busy<'a>(calls: impl IntoIterator<Item = &'a Call>) -> (usize, usize) {
    let (mut served, mut busy) = (0, 0);
    for call in calls {
        match &call.outcome {
            Outcome::Served(_) => served += 1,
            Outcome::Busy => busy += 1,
            Outcome::Failed(error) => panic!("the call at {} ms failed: {error:?}", call.began),
        }
    }
    (served, busy)
}

/// Runs a script in which some caller must be held back.
#[track_caller]
pub(crate) fn holding_back(script: impl Future<Output = ()> + 'static) {
    assert!(scripted(script).branches.contains_key(&Branch::HeldBack), "nobody was held back");
}

pub(crate) struct Fleet {
    pub(crate) processes: Vec<Rc<Process>>,
    /// A process beside the server.
    pub(crate) neighbour: Rc<Process>,
    mode: Mode,
    ready: Duration,
}

impl Fleet {
    /// Starts the store and `count` processes, whose round trips take `distance` ms more than the usual 1.4 ms.
    pub(crate) async fn start(store: &str, count: usize, distance: u64, permits: u32) -> Self {
        let layout = (STORES.iter().find(|it| it.name == store).unwrap().start)();
        Self::on(layout, count, distance, permits).await
    }

    /// The same on a store that has been started.
    pub(crate) async fn on(layout: Layout, count: usize, distance: u64, permits: u32) -> Self {
        report::set_tracing(false);
        let mut processes = join_all((0..=count).map(|_| Process::start(layout.clone()))).await;
        let neighbour = processes.pop().unwrap();
        for process in &processes {
            for server in servers() {
                network::set_distance(process.machine, server, ms(distance) / 2);
            }
            // Waiting once opens the connections and subscriptions.
            let wait_once = process.run(async |process| {
                let mutex = process.locks.mutex("b");
                let _held = mutex.lock().await.unwrap();
                assert!(mutex.lock_for(secs(1)).await.none_if_busy().unwrap().is_none());
            });
            wait_once.await;
        }
        sleep(secs(1)).await;
        let mode = if permits == 1 { Mode::Exclusive } else { Mode::Permit { count: 1, of: permits } };
        Self { processes, neighbour, mode, ready: elapsed() }
    }

    pub(crate) fn now(&self) -> u64 {
        millis_since(self.ready)
    }

    pub(crate) async fn sleep_until(&self, at: u64) {
        sleep((self.ready + ms(at)).saturating_sub(elapsed())).await;
    }

    /// Takes the whole lock in the neighbour.
    pub(crate) async fn hold(&self) -> Guard {
        self.neighbour.run(async |it| it.locks.mutex("a").lock().await.unwrap()).await
    }

    /// Queues enough short turns of the neighbour to keep the lock for more than `span`. Unlike one long turn, they
    /// excuse no timeout. Dropping the result ends them.
    pub(crate) fn queue_turns(&self, span: u64) -> oneshot::Sender<()> {
        let (mutex, (turns, stopped)) = (self.neighbour.locks.mutex("a"), oneshot::channel());
        scheduler::spawn(self.neighbour.machine, async move {
            let turn = async |_| {
                let _held = mutex.lock().await;
                sleep(ms(TURN)).await;
            };
            select(Box::pin(join_all((0..span / TURN + 10).map(turn))), stopped).await;
        });
        turns
    }

    /// The same, and starts the time again when all of them are queued.
    pub(crate) async fn take_turns(&mut self, span: u64) -> oneshot::Sender<()> {
        let (first, turns) = (self.hold().await, self.queue_turns(span));
        sleep(secs(1)).await;
        self.ready = elapsed();
        self.release_at(0, first).await;
        turns
    }

    /// How many claims the callers have in the store's queue.
    pub(crate) fn queued(&self) -> usize {
        let waiters = backends()[0].waiters(&Name::new("a").unwrap());
        waiters.into_iter().filter(|id| origin(*id) != self.neighbour.machine).count()
    }

    pub(crate) async fn queued_at(&self, at: u64) -> usize {
        self.sleep_until(at).await;
        self.queued()
    }

    pub(crate) async fn release_at(&self, at: u64, guard: impl Sized + 'static) {
        self.sleep_until(at).await;
        self.neighbour.run(async |_| drop(guard)).await;
    }

    /// Calls `lock_for` in a process at the time `at`, and keeps the lock for `work` ms.
    pub(crate) async fn call(&self, process: usize, at: u64, limit: u64, work: u64) -> Call {
        self.call_with(process, at, work, async move |mutex| mutex.lock_for(ms(limit)).await.none_if_busy())
            .await
    }

    /// The same with any way to lock.
    pub(crate) fn call_with<L: AsyncFnOnce(Mutex) -> leasehold::Result<Option<Guard>> + 'static>(
        &self,
        process: usize,
        at: u64,
        work: u64,
        lock: L,
    ) -> impl Future<Output = Call> + use<L> {
        let (mode, ready) = (self.mode, self.ready);
        self.processes[process].run(async move |process| {
            sleep((ready + ms(at)).saturating_sub(elapsed())).await;
            let began = millis_since(ready);
            let result = lock(process.locks.mutex("a").mode(mode)).await;
            let answered = millis_since(ready);
            let outcome = match result {
                Ok(Some(guard)) => {
                    let believed = Belief::of(&guard, &process.layout).grant();
                    sleep(ms(work)).await;
                    drop(believed);
                    Outcome::Served(guard.fencing_token().get())
                }
                Ok(None) => Outcome::Busy,
                Err(error) => Outcome::Failed(error),
            };
            Call { began, answered, outcome }
        })
    }
}

fn millis_since(time: Duration) -> u64 {
    elapsed().saturating_sub(time).as_millis().try_into().unwrap()
}

pub(crate) fn servers() -> Vec<Machine> {
    backends().iter().flat_map(|backend| backend.servers()).collect()
}
