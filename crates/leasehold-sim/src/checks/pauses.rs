//! The pause of a claim while its client checks a Redis master. It looks like a grace period, but excuses no failed call.

use std::time::Duration;

use leasehold::Error;

use crate::machine::Machine;
use crate::plan::{Setting, setting_of};
use crate::random::ms;
use crate::report::{Violation, fail};

const LONGEST: Duration = ms(250);

/// Only its text tells it from a period.
pub(super) fn is_pause(error: &Error) -> bool {
    error.to_string().contains("is still the master")
}

/// Checks a pause of the current process that has `left` to go.
pub(super) fn check(left: Duration) {
    let setting = setting_of(Machine::current());
    if left > LONGEST || setting != Setting::Default {
        fail(Violation::NeedlessError, format!("a pause of {left:?} with the setting {setting:?}"));
    }
}
