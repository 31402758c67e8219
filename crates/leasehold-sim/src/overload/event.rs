//! What happens to a quorum's queue node while the lock is held and wanted.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::sleep;
use leasehold::store::Name;
use leasehold::{Guard, NoneIfBusy};

use crate::backend::backends;
use crate::machine::elapsed;
use crate::process::Process;
use crate::random::{ms, secs};
use crate::report::{Violation, fail};
use crate::{network, trace};

const TTL: Duration = secs(5);

/// A fault of the queue node that ends.
#[derive(Clone, Copy, Debug)]
pub enum Event {
    /// It is down for a TTL. Then the holder must get it back within another, although new processes keep arriving.
    Returns,
    /// It freezes, and the holder releases. A waiter must get the lock before it gives up.
    Freezes,
}

impl Event {
    pub(super) async fn happen(self, name: &'static str, holder: &Rc<Process>) {
        let node = queue_node(name, holder).await;
        trace!("node {node} {self:?}");
        let guard = lock(name, holder).await;
        match self {
            Self::Returns => returns(name, node, holder, guard).await,
            Self::Freezes => freezes(name, node, holder, guard).await,
        }
    }
}

fn lock(name: &'static str, process: &Rc<Process>) -> impl Future<Output = Guard> + use<> {
    process.run(async move |it| it.locks.mutex(name).ttl(TTL).lock().await.expect("the nodes are up"))
}

async fn unlock(process: &Rc<Process>, guard: Guard) {
    process.run(async |_| guard.unlock().await.expect("a majority is up")).await;
}

/// Starts a call, which returns whether it got the lock.
fn wait(name: &'static str, process: &Rc<Process>, limit: Duration) -> impl Future<Output = bool> + use<> {
    process.run(async move |it| {
        let outcome = it.locks.mutex(name).ttl(TTL).lock_for(limit).await.none_if_busy();
        outcome.expect("a majority is up").is_some()
    })
}

/// Finds out where a waiter queues.
pub(super) async fn queue_node(name: &'static str, process: &Rc<Process>) -> usize {
    let guard = lock(name, process).await;
    sleep(secs(2)).await;
    let waiting = wait(name, process, secs(1));
    sleep(ms(500)).await;
    let name = Name::new(name).expect("a name");
    let node = backends().iter().position(|node| !node.waiters(&name).is_empty());
    waiting.await;
    unlock(process, guard).await;
    sleep(secs(2)).await;
    node.expect("a queue")
}

async fn returns(name: &'static str, node: usize, holder: &Rc<Process>, guard: Guard) {
    network::take_down(backends()[node].servers()[0], TTL);
    sleep(TTL).await;
    let (end, mut rivals) = (elapsed() + TTL, Vec::new());
    while elapsed() < end {
        rivals.push(wait(name, &Process::start(holder.layout.clone()).await, secs(1)));
        sleep(ms(if rivals.len() < 3 { 10 } else { 150 })).await;
    }
    let holders: Vec<_> = backends().iter().map(|it| it.holds(guard.name()).pop().map(|it| it.id)).collect();
    if holders.iter().any(|id| id.is_none() || *id != holders[0]) {
        fail(
            Violation::NeedlessLoss,
            format!("a TTL after node {node} returned, the nodes have {holders:?}"),
        );
    }
    if join_all(rivals).await.contains(&true) {
        fail(Violation::TwoHolders, format!("a rival got {name}"));
    }
    unlock(holder, guard).await;
}

async fn freezes(name: &'static str, node: usize, holder: &Rc<Process>, guard: Guard) {
    let limit = secs(1) + secs(2).mul_f64(fastrand::f64());
    let waiter = Process::start(holder.layout.clone()).await;
    let waiting = wait(name, &waiter, limit);
    sleep(ms(500)).await;
    backends()[node].servers()[0].pause(limit);
    unlock(holder, guard).await;
    if !waiting.await {
        fail(Violation::FalseBusy, format!("{name} was released 500 ms into a wait of {limit:?}"));
    }
    sleep(TTL).await;
}
