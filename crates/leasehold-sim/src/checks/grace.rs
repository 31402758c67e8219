//! A grace period needs a cause, ends within its length, and is never reported as a busy lock.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use leasehold::store::Name;

use super::tokens::has_lost_data_since;
use crate::machine::{Machine, elapsed};
use crate::plan::{Setting, plan, setting_of};
use crate::report::{self, Violation, fail};
use crate::scheduler::current_task;

#[derive(Default)]
struct State {
    /// When a server last may have forgotten. The start of the run counts.
    cause: Duration,
    /// For each node that has answered a claim since: when its grace is over at the latest.
    ends: BTreeMap<usize, Duration>,
    /// By process: when it was last refused, and when that grace was to end.
    refusals: BTreeMap<Machine, (Duration, Duration)>,
    /// By process: until when the graces that it was refused for certainly last.
    certain_ends: BTreeMap<Machine, Duration>,
    /// By task: when it was last held back.
    held_back: BTreeMap<u64, Duration>,
    /// By process and lock: when a claim last met a holder or an outage.
    obstacles: BTreeMap<(Machine, Name), Duration>,
    /// Likewise: when a node last showed that the lock was in use.
    uses: BTreeMap<(Machine, Name), Duration>,
    /// Likewise: when the store last granted a claim, or confirmed its withdrawal.
    crowd_answers: BTreeMap<(Machine, Name), Duration>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

pub(super) fn reset() {
    STATE.take();
}

/// Admits one more grace period, because a server has restarted or been replaced.
pub fn may_start_grace() {
    STATE.with_borrow_mut(|state| (state.cause, state.ends) = (elapsed(), BTreeMap::new()));
}

/// Checks a node's answer to a claim that was sent at this time. If it was served, no grace is `left`.
pub(super) fn answered(node: usize, name: &Name, sent: Duration, left: Duration) {
    let (length, drift) = (plan().longest_grace().unwrap_or_default(), left / 100 + Duration::from_millis(1));
    let end = elapsed() + left + drift;
    if !left.is_zero() {
        STATE.with_borrow_mut(|state| {
            let refusal = state.refusals.entry(Machine::current()).or_default();
            *refusal = (elapsed(), end.max(refusal.1));
            state.certain_ends.insert(Machine::current(), (sent + left).saturating_sub(drift));
        });
    }
    match setting_of(Machine::current()) {
        Setting::Option => {}
        _ if left.is_zero() => return,
        Setting::Default => return super::periods::refused(node, sent, left),
        Setting::Off => return fail(Violation::NeedlessError, "a grace despite grace=off".to_owned()),
    }
    let latest = STATE.with_borrow_mut(|state| {
        let is_current = sent > state.cause && !has_lost_data_since(name, sent);
        if is_current { *state.ends.entry(node).or_insert(end) } else { end }
    });
    if left > length || !left.is_zero() && sent + left > latest + drift {
        fail(
            Violation::NeedlessError,
            format!("node {node} has {left:?} of a grace that ends at {latest:?}"),
        );
    }
}

/// Notes a grace that the current process has learnt of by reading a lock.
pub(super) fn shown(left: Duration) {
    STATE.with_borrow_mut(|state| {
        let (_, end) = state.refusals.entry(Machine::current()).or_default();
        *end = (*end).max(elapsed() + left);
    });
}

pub(super) fn met_obstacle(name: &Name) {
    STATE.with_borrow_mut(|state| state.obstacles.insert((Machine::current(), name.clone()), elapsed()));
}

pub(super) fn saw_in_use(name: &Name) {
    STATE.with_borrow_mut(|state| state.uses.insert((Machine::current(), name.clone()), elapsed()));
}

pub(super) fn answered_crowd(name: &Name) {
    STATE.with_borrow_mut(|state| state.crowd_answers.insert((Machine::current(), name.clone()), elapsed()));
}

/// Suspends the running poll. A reply that it has just read reaches the other calls of its process only afterwards.
pub(crate) fn delaying_replies(suspend: impl FnOnce()) {
    let read: Vec<_> = STATE.with_borrow(|state| {
        let just_now =
            state.uses.iter().filter(|((by, _), at)| *by == Machine::current() && **at == elapsed());
        just_now.map(|((_, name), _)| name.clone()).collect()
    });
    suspend();
    read.iter().for_each(saw_in_use);
}

/// A ring or quorum passes its nodes' answers on later. That counts if one has shown the lock in use since `sent`.
pub(super) fn relayed_use(name: &Name, sent: Duration) {
    let key = (Machine::current(), name.clone());
    if STATE.with_borrow(|state| state.uses.get(&key) >= Some(&sent)) {
        saw_in_use(name);
    }
    if STATE.with_borrow(|state| state.obstacles.get(&key) >= Some(&sent)) {
        met_obstacle(name);
    }
}

pub(crate) fn count_grant() {
    let has_had_grace = STATE.with_borrow(|state| !state.refusals.is_empty());
    report::update(|report| {
        report.grants += 1;
        report.grants_after_grace += u64::from(has_had_grace);
    });
}

/// Whether the current process knows of a grace that lasted until this time.
pub(super) fn lasted_until(time: Duration) -> bool {
    STATE.with_borrow(|state| state.refusals.get(&Machine::current()).is_some_and(|it| it.1 >= time))
}

/// Whether a grace has refused the current process since this time, and no server has forgotten or failed since.
pub(super) fn has_met_only_a_grace(since: Duration) -> bool {
    STATE.with_borrow(|state| {
        let process = Machine::current();
        state.cause < since
            && state.refusals.get(&process).is_some_and(|it| it.0 >= since)
            && !state.obstacles.iter().any(|((by, _), at)| *by == process && *at >= since)
    })
}

/// Notes that the call of the current task is held back.
pub(crate) fn holding_back() {
    STATE.with_borrow_mut(|state| state.held_back.insert(current_task(), elapsed()));
}

/// Fails if nothing, or only a grace, was in the way of a call that `began` at this true time, and found its lock busy.
pub(crate) fn check_busy(name: &str, began: Duration) {
    let key = (Machine::current(), Name::new(name).expect("a name"));
    let (is_for_a_grace, is_shown) = STATE.with_borrow(|state| {
        let was_refused = state.refusals.get(&key.0).is_some_and(|it| it.0 >= began);
        let met_only_a_grace = was_refused && state.obstacles.get(&key) < Some(&began);
        if state.held_back.get(&current_task()) < Some(&began) {
            return (met_only_a_grace, state.uses.get(&key) >= Some(&began));
        }
        // A held-back caller reports a grace only while that lasts, and relies on any answer to its process.
        let grace_lasts = state.certain_ends.get(&key.0) > Some(&elapsed());
        let was_answered = state.crowd_answers.get(&key) >= Some(&began);
        // A shared claim that is 100 ms older may still be queued at the end of the call. The process measures that
        // on its own clock, which may be slow.
        let earliest = began.saturating_sub(Duration::from_millis(100).div_f64(0.99));
        (met_only_a_grace && grace_lasts, was_answered || state.uses.get(&key) >= Some(&earliest))
    });
    if is_for_a_grace {
        fail(Violation::FalseBusy, format!("{name} is reported as busy because of a grace"));
    }
    if !is_shown {
        fail(Violation::FalseBusy, format!("{name} is reported as busy, which no node has shown"));
    }
}

/// Fails if a call that must wait out a grace has given up, unless another has begun since this true time.
pub(crate) fn check_waited(began: Duration) {
    if STATE.with_borrow(|state| state.cause < began) || elapsed() < began + Duration::from_secs(2) {
        fail(Violation::NeedlessError, "a call did not wait for the end of the grace".to_owned());
    }
}
