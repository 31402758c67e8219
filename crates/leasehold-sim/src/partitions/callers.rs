//! The callers on both sides of a partition. Each works until its guard reports a loss.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use leasehold::clock::{now, sleep, timeout_at};
use leasehold::{Guard, Loss, NoneIfBusy, Released, Status};

use crate::machine::{Machine, elapsed};
use crate::process::Process;
use crate::random::{chance, ms, secs, span};
use crate::report::{self, Violation, fail};
use crate::trace;

/// A client beside the master holds this lock from the start. All names are in one slot.
pub(crate) const LONG_HELD: &str = "a";
/// Clients on both sides take turns with this one.
pub(crate) const SHARED: &str = "{a}b";
/// The clients beside the master ask for this one when the fault has begun, and the others a little later.
pub(crate) const NEWER: &str = "{a}d";
/// Only one client of the majority uses this one.
pub(crate) const OWN: &str = "{a}c";

/// What all callers of a run have seen.
pub(crate) struct Callers {
    ttl: Duration,
    is_stopped: Cell<bool>,
    guards: RefCell<Vec<(Machine, Weak<Guard>)>>,
    losses: RefCell<Vec<Loss>>,
    first_error: RefCell<Option<String>>,
}

impl Callers {
    pub(crate) fn new(ttl: Duration) -> Self {
        let (is_stopped, guards, losses, first_error) = Default::default();
        Self { ttl, is_stopped, guards, losses, first_error }
    }

    pub(crate) fn stop(&self) {
        self.is_stopped.set(true);
    }

    pub(crate) fn losses(&self) -> Vec<Loss> {
        self.losses.borrow().clone()
    }

    pub(crate) fn first_error(&self) -> Option<String> {
        self.first_error.borrow().clone()
    }

    /// Holds a free lock until the end, and returns its loss, and when it stopped.
    pub(crate) fn hold(
        self: &Rc<Self>,
        process: &Rc<Process>,
        name: &'static str,
    ) -> impl Future<Output = (Option<Loss>, Duration)> + use<> {
        let this = self.clone();
        process.run(async move |process| {
            let guard = this.lock(&process, name, secs(60)).await.expect("a free lock");
            (this.work(&guard, Duration::MAX).await, elapsed())
        })
    }

    /// Locks in a loop, with short and long turns.
    pub(crate) fn take_turns(
        self: &Rc<Self>,
        process: &Rc<Process>,
        name: &'static str,
    ) -> impl Future<Output = ()> + use<> {
        let this = self.clone();
        process.run(async move |process| {
            while !this.is_stopped.get() {
                if let Some(guard) = this.lock(&process, name, span(ms(500), secs(20))).await {
                    // Only a turn that begins in a partition is long, so that the lock is often free at its start.
                    let is_long = crate::network::is_partitioned(process.machine) && chance(0.6);
                    this.work(&guard, if is_long { secs(60) } else { span(ms(10), secs(1)) }).await;
                }
                sleep(span(ms(100), secs(2))).await;
            }
        })
    }

    /// After a `delay`, tries to get a lock several times a second, and keeps it until it is lost.
    pub(crate) fn seize(
        self: &Rc<Self>,
        process: &Rc<Process>,
        name: &'static str,
        delay: Duration,
    ) -> impl Future<Output = ()> + use<> {
        let this = self.clone();
        process.run(async move |process| {
            sleep(delay).await;
            while !this.is_stopped.get() {
                if let Some(guard) = this.lock(&process, name, secs(2)).await {
                    this.work(&guard, Duration::MAX).await;
                    // Only the old master says that it has released this lock.
                    if timeout_at(now(), guard.lost()).await == Some(Loss::CutOff) {
                        let guard = Rc::into_inner(guard).expect("the only owner");
                        if let Ok(Released::Released) = guard.unlock().await {
                            fail(Violation::LateLoss, "an unlock hides that the lock was lost".into());
                        }
                    }
                }
                sleep(ms(200)).await;
            }
        })
    }

    /// Takes [`OWN`] twice a second, and returns the longest time without a grant.
    pub(crate) fn keep_locking(
        self: &Rc<Self>,
        process: &Rc<Process>,
    ) -> impl Future<Output = Duration> + use<> {
        let this = self.clone();
        process.run(async move |process| {
            let (mut last, mut longest, mut turn) = (elapsed(), Duration::ZERO, 0);
            while !this.is_stopped.get() {
                // A failover can bring back a hold whose release it has lost.
                turn += 1;
                let guard = this.lock(&process, &format!("{OWN}{:?}-{turn}", process.machine), secs(1)).await;
                longest = longest.max(elapsed().saturating_sub(last));
                if guard.is_some() {
                    last = elapsed();
                }
                drop(guard);
                sleep(ms(500)).await;
            }
            longest
        })
    }

    /// Fails the run if another guard has this lock.
    pub(crate) async fn lock(&self, process: &Process, name: &str, limit: Duration) -> Option<Rc<Guard>> {
        report::update(|report| report.calls += 1);
        let guard = match process.locks.mutex(name).ttl(self.ttl).lock_for(limit).await.none_if_busy() {
            Ok(guard) => Rc::new(guard?),
            Err(error) => {
                trace!("FAILS {error}");
                self.first_error.borrow_mut().get_or_insert_with(|| error.to_string());
                return None;
            }
        };
        trace!("HOLDS {name}");
        report::update(|report| report.grants += 1);
        // A guard can report its loss to a subscriber, which must find the list free.
        let others = self.guards.take();
        for (machine, other) in &others {
            let is_held = |other: &Rc<Guard>| machine.enter(|| other.status()) != Status::Lost;
            if other.upgrade().filter(|other| other.name() == guard.name()).as_ref().is_some_and(is_held) {
                fail(Violation::TwoHolders, format!("{:?} and {machine:?} hold {name}", process.machine));
            }
        }
        let live = others.into_iter().filter(|(_, other)| other.strong_count() > 0);
        self.guards.replace(live.chain([(process.machine, Rc::downgrade(&guard))]).collect());
        Some(guard)
    }

    /// Keeps a guard for `length`, or until the end of the run. Returns its loss.
    async fn work(&self, guard: &Guard, length: Duration) -> Option<Loss> {
        let end = elapsed().saturating_add(length);
        while !self.is_stopped.get() && elapsed() < end {
            let step = end.saturating_sub(elapsed()).min(secs(1));
            if let Some(loss) = timeout_at(now().plus(step), guard.lost()).await {
                trace!("LOSES {}: {loss}", guard.name());
                self.losses.borrow_mut().push(loss);
                return Some(loss);
            }
        }
        None
    }
}
