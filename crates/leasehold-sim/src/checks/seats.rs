//! During a default grace period, a try may be told that its lock is busy with the other calls of its process.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use leasehold::Mode;

use super::grace;
use crate::machine::{Machine, elapsed};
use crate::plan::{Setting, setting_of};
use crate::random::secs;

/// For how long after a period its callers may still be resuming.
const TIME_TO_RESUME: Duration = secs(2);

struct Entry {
    process: Machine,
    names: Vec<&'static str>,
    mode: Mode,
    ended: Cell<Option<Duration>>,
}

thread_local! {
    static CALLS: RefCell<Vec<Rc<Entry>>> = RefCell::default();
}

pub(super) fn reset() {
    CALLS.take();
}

/// A call that is asking for locks, until this is dropped.
pub(crate) struct Asking(Weak<Entry>);

impl Asking {
    pub(crate) fn begin(names: &[&'static str], mode: Mode) -> Self {
        let entry =
            Entry { process: Machine::current(), names: names.to_vec(), mode, ended: Cell::new(None) };
        let entry = Rc::new(entry);
        let asking = Self(Rc::downgrade(&entry));
        CALLS.with_borrow_mut(|calls| calls.push(entry));
        asking
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        if let Some(entry) = self.0.upgrade() {
            entry.ended.set(Some(elapsed()));
        }
    }
}

/// Whether a try that `began` at this true time has met a period, and enough other calls of its process to fill its lock.
pub(crate) fn may_lack_a_seat(name: &str, mode: Mode, began: Duration) -> bool {
    let holders = match mode {
        Mode::Exclusive => 1,
        Mode::Permit { count, of } => (of / count) as usize,
        _ => return false,
    };
    let process = Machine::current();
    let overlaps = |it: &&Rc<Entry>| {
        // A set that has found one of its locks busy waits for that lock like any other call.
        let is_alike = it.process == process && it.mode == mode && it.names.contains(&name);
        is_alike && it.ended.get().is_none_or(|ended| ended >= began)
    };
    setting_of(process) == Setting::Default
        && grace::lasted_until(began.saturating_sub(TIME_TO_RESUME))
        // The try itself is among them.
        && CALLS.with_borrow(|calls| calls.iter().filter(overlaps).count()) > holders
}
