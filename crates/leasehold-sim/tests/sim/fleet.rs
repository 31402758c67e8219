//! Clients of a quorum of Redis servers, and a record of how they used the lock `a`.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use leasehold::clock::sleep;
use leasehold::store::{Acquired, Claim, Held, Name, Store, Withdrawal};
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::{Guard, Locks, NoneIfBusy, Released, Result};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::machine::{Machine, Role, elapsed};
use leasehold_sim::plan::plan;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::{Executor, start};
use leasehold_sim::stores::redis::Redis;
use leasehold_sim::{network, report, scripted};

use crate::hooked::{Hooked, Hooks};

pub(crate) const WORK: Duration = ms(20);

pub(crate) fn name() -> Name {
    Name::new("a").unwrap()
}

pub(crate) struct Fleet {
    pub(crate) nodes: Vec<Rc<Redis>>,
    layout: Layout,
    requests: Arc<AtomicUsize>,
    is_held: Cell<bool>,
    /// Who got the lock, and when.
    pub(crate) grants: RefCell<Vec<(Machine, Duration)>>,
}

pub(crate) fn with_fleet(nodes: usize, script: impl AsyncFnOnce(Rc<Fleet>) + 'static) {
    scripted(async move {
        report::set_tracing(false);
        let nodes: Vec<_> = (0..nodes).map(|_| Redis::start()).collect();
        let layout = Layout::Quorum(nodes.iter().map(|node| add(node.clone())).collect());
        let (requests, is_held, grants) = Default::default();
        script(Rc::new(Fleet { nodes, layout, requests, is_held, grants })).await;
    });
}

impl Fleet {
    pub(crate) fn server(&self, node: usize) -> Machine {
        self.nodes[node].servers()[0]
    }

    /// The claims, releases and withdrawals that the nodes have been sent.
    pub(crate) fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    /// A client that spells the nodes so that it ranks them in a circle, from `first` on.
    pub(crate) async fn client_ranking(self: &Rc<Self>, first: usize) -> Rc<Process> {
        /// By their rank for the name `a`.
        const LOCATIONS: [&str; 5] = ["a", "b", "e", "c", "d"];
        let (fleet, machine) = (self.clone(), plan().machine(Role::Client));
        let connect = async move {
            let (runtime, mut sources) = (Executor::Keeper.runtime(), Vec::new());
            for (node, location) in
                fleet.nodes.iter().cycle().skip(first).zip(&LOCATIONS[..fleet.nodes.len()])
            {
                let store = Counted(node.open(runtime.clone()).await.unwrap(), fleet.requests.clone());
                sources.push(NodeSource::over(*location, Arc::new(Hooked(store))));
            }
            let store = QuorumStore::connect(sources, runtime).await.unwrap();
            let locks = Locks::over(store.clone()).unwrap();
            locks.mutex("b").try_lock().await.none_if_busy().map(drop).unwrap();
            Rc::new(Process { machine, layout: fleet.layout.clone(), store, locks })
        };
        start(machine, connect).await
    }

    /// A client whose queue node is node 0.
    pub(crate) async fn client(self: &Rc<Self>) -> Rc<Process> {
        self.client_ranking(0).await
    }

    /// Such clients, each at a `distance` from each node.
    pub(crate) async fn clients(
        self: &Rc<Self>,
        count: usize,
        distance: fn() -> Duration,
    ) -> Vec<Rc<Process>> {
        let mut clients = Vec::new();
        for _ in 0..count {
            let client = self.client().await;
            for node in 0..self.nodes.len() {
                network::set_distance(client.machine, self.server(node), distance());
            }
            clients.push(client);
        }
        clients
    }

    pub(crate) async fn work(&self, guard: Guard) {
        assert!(!self.is_held.replace(true), "two holders");
        self.grants.borrow_mut().push((Machine::current(), elapsed()));
        sleep(WORK).await;
        self.is_held.set(false);
        guard.unlock().await.unwrap();
    }

    /// Starts a call, which returns whether it got the lock.
    pub(crate) fn call(
        self: &Rc<Self>,
        client: &Rc<Process>,
        limit: Duration,
    ) -> impl Future<Output = bool> + use<> {
        let fleet = self.clone();
        client.run(async move |client| {
            let Ok(Some(guard)) = client.locks.mutex("a").lock_for(limit).await.none_if_busy() else {
                return false;
            };
            fleet.work(guard).await;
            true
        })
    }

    /// Lets `clients` wait behind a holder with a TTL of an hour, which meets `fault`, unlocks and exits. All must be
    /// served. Returns the longest time without a grant.
    pub(crate) async fn serve(
        self: &Rc<Self>,
        clients: &[Rc<Process>],
        fault: impl AsyncFnOnce(Machine),
    ) -> Duration {
        let holder = self.client().await;
        let guard = holder.run(async |it| it.locks.mutex("a").ttl(secs(3600)).lock().await.unwrap()).await;
        sleep(ms(100)).await;
        let calls: Vec<_> = clients.iter().map(|client| self.call(client, secs(30))).collect();
        sleep(secs(1)).await;
        fault(holder.machine).await;
        let mut last = elapsed();
        holder.run(async |_| guard.unlock().await.unwrap()).await;
        network::crash(holder.machine);
        assert_eq!(join_all(calls).await.iter().filter(|is_served| **is_served).count(), clients.len());
        let grants = self.grants.borrow();
        let idle =
            grants.iter().map(|(_, at)| at.saturating_sub(std::mem::replace(&mut last, *at))).max().unwrap();
        println!(
            "{} nodes: idle for up to {idle:?}, done at {last:?}, {} requests",
            self.nodes.len(),
            self.requests()
        );
        idle
    }
}

#[derive(Debug)]
struct Counted(Arc<dyn Store>, Arc<AtomicUsize>);

impl Counted {
    fn counted(&self) -> &dyn Store {
        self.1.fetch_add(1, Ordering::Relaxed);
        &*self.0
    }
}

#[async_trait]
impl Hooks for Counted {
    fn inner(&self) -> &dyn Store {
        &*self.0
    }

    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.counted().acquire(claim).await
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        self.counted().release(held).await
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.counted().withdraw(held).await
    }
}
