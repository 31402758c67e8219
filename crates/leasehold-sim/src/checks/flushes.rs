//! Flushes of a single Redis or a Sentinel's master: which holders must hear of one, the period that it may cause, and
//! the holds that must not come back in such a period.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use leasehold::store::ClaimId;

use super::causes::is_left_alone;
use super::claims::{Stem, stem};
use super::{ghosts, periods, reclaims};
use crate::backend::backends;
use crate::host::origin;
use crate::machine::{Machine, elapsed};
use crate::plan::{Setting, plan, setting_of};
use crate::random::ms;
use crate::report::{Violation, fail, short};

const PERIOD: Duration = ms(500);
/// A holder must get by although it is paused for this long in all.
const PAUSES: Duration = ms(100);

/// A hold that was deleted or revoked.
struct End {
    id: ClaimId,
    at: Duration,
    /// For a revocation, if its victim was listening: the result of [`listening_since`].
    listening: Option<Duration>,
}

#[derive(Default)]
struct State {
    /// By claim: when its renewals were sent and confirmed.
    renewals: BTreeMap<Stem, Vec<(Duration, Duration)>>,
    /// When a restart or a failover last may have cost clients their connections.
    reconnected: Duration,
    /// The servers that have been flushed since their start or promotion, with the first refusal after that.
    flushed: BTreeMap<Machine, Option<Duration>>,
    ends: Vec<End>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

pub(super) fn reset() {
    STATE.take();
}

/// Notes that a guard's renewal on a store with one master, which was sent at this time, has just been confirmed.
pub(super) fn renewed(id: ClaimId, sent: Duration) {
    STATE.with_borrow_mut(|state| state.renewals.entry(stem(id)).or_default().push((sent, elapsed())));
}

/// Admits that clients lose their subscriptions, or have them at another server than the master.
pub(crate) fn losing_subscriptions() {
    admit_returns();
    STATE.with_borrow_mut(|state| state.reconnected = elapsed());
}

/// Notes a restart or a promotion, whose own period covers any earlier flush.
pub(super) fn starting(server: Machine) {
    losing_subscriptions();
    STATE.with_borrow_mut(|state| state.flushed.remove(&server));
}

/// If the holder must be subscribed by now: when it sent the last renewal that shows so.
pub(super) fn listening_since(id: ClaimId) -> Option<Duration> {
    let time_to_subscribe = plan().latency * 4 + PAUSES;
    let sent = STATE.with_borrow(|state| {
        let (sent, _) =
            state.renewals.get(&stem(id))?.iter().rfind(|it| it.1 + time_to_subscribe < elapsed())?;
        Some(*sent).filter(|sent| *sent > state.reconnected)
    });
    sent.filter(|sent| is_within_call(id, *sent))
}

/// Whether no fault since this time can have kept the holder from hearing a message, or from answering it in time.
pub(super) fn is_within_call(id: ClaimId, since: Duration) -> bool {
    is_left_alone(origin(id), 0, since, PAUSES)
}

/// Announces a flush. The holds that it loses in the same instant must come back if their holders are listening.
pub(crate) fn flushing(server: Machine) {
    admit_returns();
    STATE.with_borrow_mut(|state| state.flushed.insert(server, None));
    periods::losing_record(server);
    reclaims::flushing(server);
}

/// Checks a server's answer that the period after a flush has `left` to go.
pub(crate) fn flush_reported(server: Machine, left: Duration) {
    let first =
        STATE.with_borrow_mut(|state| Some(*state.flushed.get_mut(&server)?.get_or_insert(elapsed())));
    let end = server.after(left);
    if first.is_none_or(|first| end > first + PERIOD + periods::margin(PERIOD)) {
        let detail =
            format!("{server:?} refuses until {end:?}, for a flush that it first reported at {first:?}");
        fail(Violation::NeedlessError, detail);
    }
    periods::admit_waits(server, end, PERIOD);
}

/// Runs `change`, which deletes or revokes holds. Outside a period, they must stay lost.
pub(crate) fn ending_holds<T>(is_announced: bool, change: impl FnOnce() -> T) -> T {
    if backends().len() > 1 || periods::is_any_running() {
        return change();
    }
    let (before, output) = (ghosts::all_holds(), change());
    let after = ghosts::all_holds();
    for (_, _, hold) in before.iter().filter(|it| after.iter().all(|other| other.2.id != it.2.id)) {
        if setting_of(origin(hold.id)) == Setting::Default {
            let listening = listening_since(hold.id).filter(|_| is_announced);
            STATE.with_borrow_mut(|state| state.ends.push(End { id: hold.id, at: elapsed(), listening }));
        }
    }
    output
}

/// Admits that ended holds come back in a period, unless their holders have had the time to hear of a revocation.
pub(super) fn admit_returns() {
    let time_to_learn = plan().latency * 20 + ms(50) + PAUSES;
    let has_learnt = |end: &End| {
        elapsed() > end.at + time_to_learn && end.listening.is_some_and(|since| is_within_call(end.id, since))
    };
    STATE.with_borrow_mut(|state| state.ends.retain(has_learnt));
}

/// Checks a hold that a reclaim has restored.
pub(super) fn check_return(id: ClaimId) {
    if let Some(at) = STATE.with_borrow(|state| state.ends.iter().find(|it| it.id == id).map(|it| it.at)) {
        fail(Violation::UndoneLoss, format!("{} is back, although it was ended at {at:?}", short(id)));
    }
}
