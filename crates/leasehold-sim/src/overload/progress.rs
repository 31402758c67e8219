//! The liveness check. It sees only what the callers see, so a grant that reaches no caller is idle time.

use std::cell::RefCell;
use std::ops::Range;
use std::time::Duration;

use crate::machine::elapsed;
use crate::report::{Violation, fail};
use crate::trace;

#[derive(Debug, Default)]
pub(super) struct Progress(RefCell<State>);

#[derive(Debug, Default)]
struct State {
    waiters: usize,
    holders: usize,
    changed: Duration,
    /// When a caller last gave up its guard.
    left: Duration,
    /// The times during which callers waited, and none had a guard.
    idle: Vec<Range<Duration>>,
    /// When callers got their guards.
    grants: Vec<Duration>,
}

impl Progress {
    pub(super) fn arrives(&self) {
        self.change(|state| state.waiters += 1);
    }

    pub(super) fn stops_waiting(&self) {
        self.change(|state| state.waiters -= 1);
    }

    pub(super) fn enters(&self) {
        self.change(|state| {
            state.holders += 1;
            state.grants.push(elapsed());
        });
    }

    pub(super) fn leaves(&self) {
        self.change(|state| {
            state.holders -= 1;
            state.left = elapsed();
        });
    }

    pub(super) fn was_held_since(&self, time: Duration) -> bool {
        let state = self.0.borrow();
        state.holders > 0 || state.left >= time
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let state = &mut *self.0.borrow_mut();
        if state.waiters > 0 && state.holders == 0 {
            state.idle.push(state.changed..elapsed());
        }
        state.changed = elapsed();
        change(state);
    }

    /// Fails if, since `from`, the lock has been idle for more than the `allowed` round trips for each grant.
    pub(super) fn check(&self, from: Duration, round_trip: Duration, allowed: u32) {
        self.change(|_| {});
        let state = self.0.borrow();
        let idle: Duration = state.idle.iter().map(|it| it.end.saturating_sub(it.start.max(from))).sum();
        let grants: u32 = state.grants.iter().map(|at| u32::from(*at >= from)).sum();
        let round_trips = idle.div_duration_f64(round_trip);
        let summary =
            format!("{grants} grants, and callers waited {round_trips:.0} round trips for an idle lock");
        trace!("PROGRESS: {summary}");
        if idle > round_trip * allowed * grants {
            fail(Violation::Stall, summary);
        }
    }
}
