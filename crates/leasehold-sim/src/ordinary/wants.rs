//! Who holds or wants each lock, and so whether a caller may be told that it is busy.

use std::cell::RefCell;
use std::time::Duration;

use leasehold::Mode;

use crate::machine::{Machine, elapsed};
use crate::report::{Violation, fail};

/// One call, from its start until its caller has let go.
struct Want {
    machine: Machine,
    names: &'static [&'static str],
    mode: Mode,
    /// The calls that it may have met.
    rivals: Vec<Call>,
    /// Once it has ended: until when other processes may still meet it. Its own must not.
    released_by: Option<Duration>,
}

#[derive(Default)]
pub(super) struct Wants(RefCell<Vec<Want>>);

#[derive(Clone, Copy, Debug)]
pub(super) struct Call(usize);

impl Wants {
    pub(super) fn begin(&self, names: &'static [&'static str], mode: Mode) -> Call {
        let (machine, mut rivals, mut wants) = (Machine::current(), Vec::new(), self.0.borrow_mut());
        let call = Call(wants.len());
        for (at, other) in wants.iter_mut().enumerate() {
            if other.names.iter().any(|name| names.contains(name))
                && other.released_by.is_none_or(|time| other.machine != machine && elapsed() < time)
            {
                rivals.push(Call(at));
                other.rivals.push(call);
            }
        }
        wants.push(Want { machine, names, mode, rivals, released_by: None });
        call
    }

    /// Ends a call, whose process may go on `releasing` in the background.
    pub(super) fn end(&self, call: Call, releasing: Duration) {
        self.0.borrow_mut()[call.0].released_by = Some(elapsed() + releasing);
    }

    /// Fails if the call would have fitted beside all its rivals, and none of them had a reason to wait. A newcomer
    /// may be refused in favour of a waiter.
    pub(super) fn check_busy(&self, call: Call) {
        let wants = self.0.borrow();
        let fits =
            |call: &Call| wants[call.0].mode.can_join(wants[call.0].rivals.iter().map(|it| wants[it.0].mode));
        let Want { names, mode, rivals, .. } = &wants[call.0];
        if fits(&call) && rivals.iter().all(fits) {
            fail(Violation::FalseBusy, format!("{call:?} finds {names:?} busy: {mode:?} beside {rivals:?}"));
        }
    }
}
