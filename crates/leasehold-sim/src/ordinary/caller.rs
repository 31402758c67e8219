//! A caller that drops, cancels and polls late, and accepts no error and no loss.

use std::time::Duration;

use futures_util::future::join_all;
use leasehold::{Guard, GuardSet, Mode, NoneIfBusy, Released, Result, Status};

use super::late::polled_late;
use super::{Day, settling_time};
use crate::callers::{cancellable, choose_mode, choose_options};
use crate::checks::{Belief, TTL_TO_SEE_A_STALL, is_split_vote, valid_until};
use crate::plan::{Feature, plan};
use crate::process::Process;
use crate::random::{chance, pick, span};
use crate::report::{self, Violation, fail, short};
use crate::trace;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Try,
    Limited(Duration),
    Endless,
}

/// Makes calls, most of them right after the one before.
pub(super) async fn repeat(day: &Day, process: &Process, names: &'static [&'static str], calls: usize) {
    for _ in 0..calls {
        let (is_set, at) = (plan().has(Feature::Sets) && chance(0.4), fastrand::usize(..names.len()));
        Box::pin(call(day, process, if is_set { names } else { &names[at..=at] })).await;
        if chance(0.2) {
            day.spend(span(plan().latency / 10, settling_time() * 2)).await;
        }
    }
}

async fn call(day: &Day, process: &Process, names: &'static [&'static str]) {
    let limit = span(settling_time(), settling_time() * 4);
    let (style, mode) = (pick(&[Style::Try, Style::Limited(limit), Style::Endless]), choose_mode(process));
    let (call, mut releasing) = (day.wants.begin(names, mode), settling_time());
    trace!("{call:?} locks {names:?}: {style:?}, {mode:?}");
    report::update(|report| report.calls += 1);
    let on_late = |span| {
        if style != Style::Try {
            day.wants.neglect(call, span);
        }
    };
    let outcome = cancellable(polled_late(day, Box::pin(lock(process, names, mode, style)), on_late)).await;
    // A waiter that is not polled keeps the node of a quorum that it was handed. It takes two to block a majority.
    // A set does not queue, and its limit may pass before it has seen that those two have stalled.
    let is_limited_set = matches!(style, Style::Limited(_)) && names.len() > 1;
    let is_brief = (style == Style::Try || names.len() > 1) && plan().ttl < TTL_TO_SEE_A_STALL;
    let may_be_split = (is_limited_set || is_brief) && day.wants.neglected_rivals(call) >= 2;
    let outcome = outcome.filter(|it| !(may_be_split && it.as_ref().is_err_and(is_split_vote)));
    match outcome.and_then(|it| succeeded("lock", it)) {
        Some(Some(guards)) => {
            let confirmed = join_all(guards.into_iter().map(|guard| hold(day, process, guard))).await;
            // A quorum confirms before its slowest node has answered, and a local hand-off asks no node.
            let is_early = process.layout.has_quorum() || plan().has(Feature::LocalFirst);
            if !confirmed.contains(&false) && !is_early {
                releasing = Duration::ZERO;
            }
        }
        Some(None) => day.wants.check_busy(call),
        None => {}
    }
    trace!("{call:?} ends");
    day.wants.end(call, releasing);
}

async fn lock(process: &Process, names: &[&str], mode: Mode, style: Style) -> Result<Option<Vec<Guard>>> {
    let (locks, options) = (&process.locks, choose_options());
    let [name] = names else {
        let set = locks.all(names).mode(mode).options(options);
        let guards = match style {
            Style::Try => set.try_lock().await.none_if_busy()?,
            Style::Limited(limit) => set.lock_for(limit).await.none_if_busy()?,
            Style::Endless => Some(set.lock().await?),
        };
        return Ok(guards.map(GuardSet::into_guards));
    };
    let mutex = locks.mutex(name).mode(mode).options(options.clone());
    let guard = match style {
        Style::Try => mutex.try_lock().await.none_if_busy()?,
        Style::Limited(limit) => mutex.lock_for(limit).await.none_if_busy()?,
        Style::Endless if mode == Mode::Exclusive && chance(0.2) => {
            Some(locks.election(name).options(options).campaign().await?)
        }
        Style::Endless => Some(mutex.lock().await?),
    };
    Ok(guard.map(|guard| vec![guard]))
}

/// Holds a lock for a while. Returns whether its release was confirmed.
pub(super) async fn hold(day: &Day, process: &Process, guard: Guard) -> bool {
    let (plan, id) = (plan(), short(guard.claim_id()));
    let believed = Belief::of(&guard, &process.layout).grant();
    if chance(plan.extend / 2.0) {
        carelessly(day, "extend", guard.extend(plan.longer_lease())).await;
    }
    let is_long = plan.has(Feature::LongHolds) && chance(0.05);
    let short = pick(&[Duration::ZERO, span(plan.latency / 10, plan.latency * 20)]);
    day.spend(if is_long { span(plan.ttl / 10, plan.ttl * 2) } else { short }).await;
    believed.until(valid_until(&guard));
    if guard.status() != Status::Held {
        fail(Violation::NeedlessLoss, format!("{id} is {:?}: {:?}", guard.status(), guard.renewal_error()));
    }
    drop(believed);
    if fastrand::bool() {
        trace!("drops {id}");
        return false;
    }
    trace!("unlocks {id}");
    let released = carelessly(day, "unlock", guard.unlock()).await;
    if let Some(released) = released.filter(|it| *it != Released::Released) {
        fail(Violation::NeedlessLoss, format!("the unlock of {id} gives {released:?}"));
    }
    released.is_some()
}

/// May poll `work` late or cancel it.
async fn carelessly<T>(day: &Day, what: &str, work: impl Future<Output = Result<T>>) -> Option<T> {
    succeeded(what, cancellable(polled_late(day, work, drop)).await?)
}

/// Fails on any error.
pub(super) fn succeeded<T>(what: &str, outcome: Result<T>) -> Option<T> {
    outcome.inspect_err(|error| fail(Violation::NeedlessError, format!("{what}: {error:?}"))).ok()
}
