//! Checks that a queue is served in order. Faults may cost a waiter its place, so only calm runs use this.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use leasehold::Mode;
use leasehold::store::{ClaimId, Ticket};

use crate::machine::elapsed;
use crate::report::{Violation, fail, short};

struct Waiter {
    name: &'static str,
    mode: Mode,
    /// Its claim, and since when it knows that it is queued.
    queued: Option<(ClaimId, Duration)>,
}

thread_local! {
    /// By the time at which their calls began.
    static WAITERS: RefCell<BTreeMap<Duration, Waiter>> = RefCell::default();
}

pub(super) fn reset() {
    WAITERS.take();
}

/// A call that waits until it gets the lock or is dropped.
pub(super) struct Place(Duration);

impl Place {
    pub(super) fn new(name: &'static str, mode: Mode) -> Self {
        WAITERS.with_borrow_mut(|waiters| waiters.insert(elapsed(), Waiter { name, mode, queued: None }));
        Self(elapsed())
    }

    /// The callback for `on_wait`.
    pub(super) fn recorder(&self) -> impl Fn(&Ticket) + Send + Sync + use<> {
        let key = self.0;
        move |ticket| {
            WAITERS.with_borrow_mut(|waiters| {
                if let Some(waiter) = waiters.get_mut(&key).filter(|_| ticket.ahead().is_some()) {
                    waiter.queued.get_or_insert((ticket.id, elapsed()));
                }
            });
        }
    }

    /// Fails if an incompatible claim still waits that was queued before this call began.
    pub(super) fn granted(self) {
        let overtaken = WAITERS.with_borrow(|waiters| {
            let own = waiters.get(&self.0)?;
            let rivals = waiters.values().filter(|it| it.name == own.name && !own.mode.can_join([it.mode]));
            rivals.filter_map(|it| it.queued).find(|(_, since)| *since < self.0)
        });
        if let Some((id, _)) = overtaken {
            fail(Violation::Order, format!("{} was overtaken", short(id)));
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        WAITERS.with_borrow_mut(|waiters| waiters.remove(&self.0));
    }
}
