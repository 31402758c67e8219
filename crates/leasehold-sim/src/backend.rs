//! The interface of a stand-in, and the ways to combine several into one store.

use std::cell::RefCell;
use std::fmt::Debug;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, join, join_all};
use leasehold::Result;
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::quorum::{NodeSource, QuorumStore};
use leasehold::stores::ring::{Node, RingStore};
use tokio::runtime::Handle;

use crate::checks::Watched;
use crate::machine::Machine;

/// A hold as a server sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hold {
    /// The claim.
    pub id: ClaimId,
    /// The earliest true time at which the server may give the lock to another: see [`Machine::after`].
    pub until: Duration,
    /// Whether only a server that has been replaced has it. Such a hold is excused if it overlaps others.
    pub is_stale: bool,
}

/// A stand-in for the servers behind one URL.
pub trait Backend: Debug {
    /// Its machines, which the run may pause or cut off.
    fn servers(&self) -> Vec<Machine>;

    /// Connects the current process, through the library's own client.
    fn open(&self, runtime: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>>;

    /// The unexpired holds of a lock. Any machine may call this, and it must change nothing.
    fn holds(&self, name: &Name) -> Vec<Hold>;

    /// The claims in a lock's queue, likewise.
    fn waiters(&self, name: &Name) -> Vec<ClaimId>;

    /// The keys of waiters that are not claims, such as the places in an advisory queue.
    fn hints(&self) -> Vec<String> {
        Vec::new()
    }

    /// How far a new token may be behind the servers' clocks.
    fn token_lag(&self) -> Duration {
        Duration::ZERO
    }

    /// Whether a holder goes on renewing if a backup shows it as a waiter.
    fn renews_restored_waiters(&self) -> bool {
        false
    }

    /// Suffers one random fault, such as a restart or a failover, and returns when that is over.
    fn disturb(&self) -> LocalBoxFuture<'_, ()>;
}

thread_local! {
    static BACKENDS: RefCell<Rc<[Rc<dyn Backend>]>> = RefCell::default();
}

/// The stand-ins of the current run, in the order of their node numbers.
pub fn backends() -> Rc<[Rc<dyn Backend>]> {
    BACKENDS.with_borrow(Rc::clone)
}

/// Adds a stand-in to the current run, which the checks then watch.
pub fn add(backend: Rc<dyn Backend>) -> Layout {
    let all: Rc<[_]> = backends().iter().cloned().chain([backend]).collect();
    let node = Layout::Node(all.len() - 1);
    BACKENDS.set(all);
    node
}

pub(crate) fn reset() {
    drop(BACKENDS.take());
}

/// How a process's store is made of stand-ins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Layout {
    /// One of them.
    Node(usize),
    /// A majority of the parts.
    Quorum(Vec<Layout>),
    /// A changing ring, in which every name moves from the first part to the second.
    Ring(Box<Layout>, Box<Layout>),
}

impl Layout {
    /// A changing ring.
    pub fn ring(old: Self, new: Self) -> Self {
        Self::Ring(Box::new(old), Box::new(new))
    }

    /// The layout of a process that is one step behind in the change of all rings, or one step ahead.
    #[must_use]
    pub fn step(&self, is_behind: bool) -> Self {
        match self {
            Self::Node(_) => self.clone(),
            Self::Quorum(parts) => Self::Quorum(parts.iter().map(|part| part.step(is_behind)).collect()),
            Self::Ring(old, new) => (if is_behind { old } else { new }).step(is_behind),
        }
    }

    /// Whether the nodes for which `has` is true are enough to hold a lock.
    pub(crate) fn is_held(&self, has: &dyn Fn(usize) -> bool) -> bool {
        match self {
            Self::Node(node) => has(*node),
            Self::Quorum(parts) => parts.iter().filter(|part| part.is_held(has)).count() > parts.len() / 2,
            Self::Ring(old, new) => old.is_held(has) && new.is_held(has),
        }
    }

    pub(crate) fn has_quorum(&self) -> bool {
        match self {
            Self::Node(_) => false,
            Self::Quorum(_) => true,
            Self::Ring(old, new) => old.has_quorum() || new.has_quorum(),
        }
    }

    /// Whether the nodes for which `has` is true are enough to keep all others from a lock.
    pub(crate) fn is_blocked(&self, has: &dyn Fn(usize) -> bool) -> bool {
        !self.is_held(&|node| !has(node))
    }

    pub(crate) fn open<'a>(&'a self, runtime: &'a Handle) -> LocalBoxFuture<'a, Result<Arc<dyn Store>>> {
        Box::pin(async move {
            Ok(match self {
                Self::Node(node) => Watched::node(*node, backends()[*node].open(runtime.clone()).await?),
                Self::Quorum(parts) => {
                    let stores = join_all(parts.iter().map(|part| part.open(runtime))).await.into_iter();
                    let nodes = stores.map(|store| store.map(|it| NodeSource::over(it.location(), it)));
                    QuorumStore::connect(nodes.collect::<Result<_>>()?, runtime.clone()).await?
                        as Arc<dyn Store>
                }
                Self::Ring(old, new) => {
                    let (old, new) = join(old.open(runtime), new.open(runtime)).await;
                    Arc::new(RingStore::new(vec![Node::new(old?).removing(), Node::new(new?).adding()])?)
                }
            })
        })
    }
}
