//! Which callers respect an advisory queue, and for how long.
//!
//! Such a queue cannot tell whether its first waiter is alive, so it may keep a free lock idle for a while. A caller
//! that cannot afford that ignores the queue.

use std::time::Duration;

use crate::acquire::options::CallKind;
use crate::acquire::policy::time_after;
use crate::acquire::retry::Retry;
use crate::clock::Instant;
use crate::keeper::Keeper;

/// The time that a caller keeps for itself at the end of its wait.
const RESERVE: Duration = Duration::from_millis(500);

/// Until when a call that waits by `retry` leaves a free lock to earlier waiters.
pub(crate) fn patient_until(
    keeper: &Keeper,
    retry: &Retry,
    deadline: Instant,
    caller: CallKind,
) -> Option<Instant> {
    let clock = keeper.clock();
    if !retry.is_endless() && keeper.store().guarantees().has_advisory_queue {
        let soon = clock.now().plus(RESERVE);
        time_after(&mut retry.waits_with(clock), RESERVE, clock).filter(|end| *end >= soon)?;
    }
    let end = if let CallKind::AboutToWait(end) = caller { end } else { deadline };
    Some(end.minus(RESERVE))
}
