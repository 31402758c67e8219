//! What a run found and counted, and its trace.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use leasehold::clock::host::Branch;
use leasehold::store::ClaimId;

use crate::machine::{Machine, elapsed};

/// A broken invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Violation {
    /// Callers hold incompatible grants.
    TwoHolders,
    /// A caller relies on a lock for longer than the servers keep it.
    Unbacked,
    /// A default client claims a lock before the server's default grace period is over.
    EarlyClaim,
    /// A token is not larger than that of an earlier, incompatible grant.
    TokenOrder,
    /// A guard was not told of its loss in time.
    LateLoss,
    /// A hold that was deleted or revoked has been reclaimed.
    UndoneLoss,
    /// A waiter was overtaken.
    Order,
    /// A server keeps a hold or a waiter that nobody wants.
    Leak,
    /// A caller waits although all faults are over.
    Stall,
    /// A program got far fewer grants than it does if nobody is held back.
    Starved,
    /// A wait ended before its limit, or long after it.
    WrongTimeout,
    /// An error that no fault explains.
    NeedlessError,
    /// A holder lost its lock although it could have reached the store.
    NeedlessLoss,
    /// Clients send a server more than they need to.
    NeedlessLoad,
    /// A free lock was reported as busy.
    FalseBusy,
    /// A job ran although its tick, or a later one, had a recorded run.
    RepeatedTick,
    /// A job was skipped although its tick had not run.
    LostTick,
    /// A job's history differs from its runs.
    WrongHistory,
    /// A job ran in spite of a pause.
    IgnoredPause,
    /// A job was listed in a state that it did not have.
    WrongState,
    /// A stop misreported the end of a run.
    WrongStop,
    /// A call on time was taken for off schedule, or one of a stale schedule was not.
    WrongRemark,
    /// The library or the simulator panicked.
    Panic,
}

/// The result of one run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The first broken invariant, which ends the run.
    pub failure: Option<(Violation, String)>,
    /// Attempts to take a lock.
    pub calls: u64,
    /// Those that succeeded.
    pub grants: u64,
    /// The grants that followed a refusal in a grace period.
    pub grants_after_grace: u64,
    /// The holds that were reclaimed in a default grace period.
    pub default_reclaims: u64,
    /// Those that the checks required back after a flush.
    pub flushes_survived: u64,
    /// How often each rare branch was taken.
    pub branches: BTreeMap<Branch, u64>,
    /// When servers lost data.
    pub data_losses: Vec<Duration>,
    /// The virtual time that passed.
    pub simulated: Duration,
    /// A digest of which task ran when. Equal seeds give equal digests.
    pub digest: u64,
}

thread_local! {
    static REPORT: RefCell<Report> = RefCell::default();
    static IS_TRACING: Cell<bool> = Cell::default();
}

/// Prints a line of the history, if the run is traced.
#[macro_export]
macro_rules! trace {
    ($($text:tt)*) => {
        if $crate::report::is_tracing() {
            $crate::report::print(format_args!($($text)*));
        }
    };
}

/// Switches the trace on or off for this thread. Returns the former setting.
pub fn set_tracing(is_tracing: bool) -> bool {
    IS_TRACING.replace(is_tracing)
}

/// Whether the run is traced. Tracing must not change what happens.
pub fn is_tracing() -> bool {
    IS_TRACING.get()
}

#[doc(hidden)]
pub fn print(text: fmt::Arguments<'_>) {
    println!("{:10.6} {:?} {text}", elapsed().as_secs_f64(), Machine::current());
}

/// An id for traces: its start, and the end, which differs between a quorum's attempts.
pub fn short(id: ClaimId) -> String {
    let text = id.to_string();
    format!("{}.{}", &text[..6], &text[30..])
}

/// Ends the run as failed.
pub fn fail(violation: Violation, detail: String) {
    trace!("FAILED {violation:?}: {detail}");
    update(|report| {
        report.failure.get_or_insert((violation, detail));
    });
}

pub(crate) fn losing_data() {
    update(|report| report.data_losses.push(elapsed()));
}

pub(crate) fn lost_data(during: std::ops::Range<Duration>) -> bool {
    REPORT.with_borrow(|report| report.data_losses.iter().any(|at| during.contains(at)))
}

pub(crate) fn has_failed() -> bool {
    REPORT.with_borrow(|report| report.failure.is_some())
}

pub(crate) fn update(change: impl FnOnce(&mut Report)) {
    REPORT.with_borrow_mut(change);
}

pub(crate) fn take() -> Report {
    REPORT.take()
}
