//! The history of many callers, locks and modes under faults, and a checker that sees nothing else.
//!
//! All processes append [`Event`]s to one [`Log`]. Times are in nanoseconds of the boot-time clock, which
//! they share.

mod availability;
mod check;
mod event;
mod log;

pub use availability::longest_outage;
pub use check::{Report, Violation, check, holds_now, unserved};
pub use event::{Caller, Event, Kind, Share};
pub use log::Log;
