//! What all callers of a run share.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use futures_util::future::LocalBoxFuture;
use leasehold::Mode;
use leasehold::clock::{now, timeout_at};

use crate::machine::Machine;
use crate::plan::{Feature, plan};
use crate::process::Process;
use crate::random::{chance, pick, span};
use crate::scheduler::spawn;
use crate::trace;

/// The processes and their callers.
#[derive(Default)]
pub(crate) struct Crowd {
    processes: RefCell<Vec<Rc<Process>>>,
    /// The machine of each caller that has not finished.
    active: RefCell<Vec<Machine>>,
    /// Calls that are no longer polled.
    hung: RefCell<Vec<(Machine, LocalBoxFuture<'static, ()>)>>,
}

impl Crowd {
    pub(crate) fn add(&self, process: Rc<Process>) {
        self.processes.borrow_mut().push(process);
    }

    /// The processes that are alive.
    pub(crate) fn processes(&self) -> Vec<Rc<Process>> {
        self.processes.borrow().iter().filter(|process| !process.machine.is_dead()).cloned().collect()
    }

    /// Whether a single caller has the store to itself, and nothing brings its old claims back.
    pub(super) fn is_alone(&self) -> bool {
        let others = [Feature::Breaks, Feature::Crashes, Feature::ServerFaults];
        let plan = plan();
        self.processes.borrow().len() * plan.callers == 1 && !others.iter().any(|it| plan.has(*it))
    }

    /// Starts a caller that must finish.
    pub(crate) fn spawn(self: &Rc<Self>, machine: Machine, work: impl Future<Output = ()> + 'static) {
        self.active.borrow_mut().push(machine);
        let crowd = self.clone();
        spawn(machine, async move {
            work.await;
            let mut active = crowd.active.borrow_mut();
            let at = active.iter().position(|other| *other == machine).expect("its entry");
            active.remove(at);
        });
    }

    /// The machines of the callers that are alive and have not finished.
    pub(crate) fn unfinished(&self) -> Vec<Machine> {
        self.active.borrow().iter().copied().filter(|machine| !machine.is_dead()).collect()
    }

    /// Keeps a call without polling it.
    pub(super) fn hang(&self, call: LocalBoxFuture<'static, ()>) {
        trace!("never polls this call again");
        self.hung.borrow_mut().push((Machine::current(), call));
    }

    /// It takes two calls that hang, each with one node, to keep a quorum's claims from a majority.
    pub(super) fn may_have_split_a_quorum(&self) -> bool {
        self.hung.borrow().len() >= 2
    }

    /// Drops the calls that hang, each on its own machine.
    pub(crate) fn drop_hung_calls(&self) {
        for (machine, call) in self.hung.take() {
            spawn(machine, async move { drop(call) });
        }
    }
}

/// A mode that the process's store has.
pub(crate) fn choose_mode(process: &Process) -> Mode {
    let permits = |count| Mode::Permit { count, of: 3 };
    let has_modes = plan().has(Feature::Modes) && process.store.guarantees().all_modes;
    if has_modes && plan().has(Feature::Semaphore) {
        return Mode::Permit { count: 1, of: 2 };
    }
    let modes = [Mode::Exclusive, Mode::Exclusive, Mode::Shared, Mode::Shared, permits(1), permits(2)];
    if has_modes { pick(&modes) } else { Mode::Exclusive }
}

/// Stops polling `work` after a while, or when it has been woken a few times.
pub(super) async fn interrupted<T>(work: impl Future<Output = T>) -> Option<T> {
    let (plan, mut work) = (plan(), pin!(work));
    if fastrand::bool() {
        return timeout_at(now().plus(span(plan.latency / 20, plan.latency * 30)), work).await;
    }
    let mut polls = fastrand::u32(1..5);
    poll_fn(|cx| {
        let Some(left) = polls.checked_sub(1) else { return Poll::Ready(None) };
        polls = left;
        work.as_mut().poll(cx).map(Some)
    })
    .await
}

/// Sometimes cancels `work`.
pub(crate) async fn cancellable<T>(work: impl Future<Output = T>) -> Option<T> {
    let output = if chance(plan().cancel) { interrupted(work).await } else { Some(work.await) };
    if output.is_none() {
        trace!("has cancelled");
    }
    output
}
