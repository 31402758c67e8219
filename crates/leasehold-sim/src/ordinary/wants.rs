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
    /// Whether it has ended as busy, and so never had the lock. A set may have had a part of its names.
    was_refused: bool,
    began: Duration,
    /// Until when it is a waiter that is not polled.
    neglected_until: Duration,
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
        wants.push(Want {
            machine,
            names,
            mode,
            rivals,
            released_by: None,
            was_refused: false,
            began: elapsed(),
            neglected_until: Duration::ZERO,
        });
        call
    }

    /// Ends a call, whose process may go on `releasing` in the background.
    pub(super) fn end(&self, call: Call, releasing: Duration) {
        self.0.borrow_mut()[call.0].released_by = Some(elapsed() + releasing);
    }

    /// Records that a waiter is not polled for `span`.
    pub(super) fn neglect(&self, call: Call, span: Duration) {
        self.0.borrow_mut()[call.0].neglected_until = elapsed() + span;
    }

    /// The number of other waiters for its names that were not polled at some time during the call.
    pub(super) fn neglected_rivals(&self, call: Call) -> usize {
        let wants = self.0.borrow();
        let Want { rivals, began, .. } = &wants[call.0];
        rivals.iter().filter(|rival| wants[rival.0].neglected_until > *began).count()
    }

    /// Records a refusal. Fails if calls have only refused each other: one of them, its rivals, and theirs.
    fn check_somebody_won(&self, refused: Call) {
        let mut wants = self.0.borrow_mut();
        wants[refused.0].was_refused = wants[refused.0].names.len() == 1;
        let met_no_winner =
            |want: &Want| want.was_refused && want.rivals.iter().all(|it| wants[it.0].was_refused);
        for want in wants.iter().filter(|want| met_no_winner(want)) {
            if want.rivals.iter().all(|rival| met_no_winner(&wants[rival.0])) {
                fail(Violation::FalseBusy, format!("{:?} is busy for all of {:?}", want.names, want.rivals));
            }
        }
    }

    /// Fails if the call would have fitted beside all its rivals, and none of them had a reason to wait. A newcomer
    /// may be refused in favour of a waiter.
    pub(super) fn check_busy(&self, call: Call) {
        self.check_somebody_won(call);
        let wants = self.0.borrow();
        let fits =
            |call: &Call| wants[call.0].mode.can_join(wants[call.0].rivals.iter().map(|it| wants[it.0].mode));
        let Want { names, mode, rivals, .. } = &wants[call.0];
        if fits(&call) && rivals.iter().all(fits) {
            fail(Violation::FalseBusy, format!("{call:?} finds {names:?} busy: {mode:?} beside {rivals:?}"));
        }
    }
}
