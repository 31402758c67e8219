//! A caller of the public API, up to the grant.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::internal::{GraceWait, waiting_out_grace};
use leasehold::{ErrorKind, Fairness, Guard, GuardSet, LockOptions, Mode, Mutex, NoneIfBusy, Owner, Result};

use super::crowd::{Crowd, cancellable, choose_mode, interrupted};
use super::holder::hold;
use super::order::Place;
use crate::backend::Layout;
use crate::checks::{
    Asking, TTL_TO_SEE_A_STALL, check_busy, check_claim_error, check_limited_claim_error, check_refusal,
    check_waited, is_split_vote, may_lack_a_seat, was_undisturbed,
};
use crate::machine::elapsed;
use crate::plan::{Feature, Setting, Weather, plan};
use crate::process::Process;
use crate::random::{chance, ms, pick, secs};
use crate::report::{Violation, fail};
use crate::trace;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Try,
    Limited,
    Endless,
    Campaign,
    Set,
    Nested,
    Hung,
}

fn choose_style() -> Style {
    let (plan, mut styles) = (plan(), vec![Style::Try, Style::Limited, Style::Endless, Style::Endless]);
    if plan.has(Feature::Alone) {
        return Style::Try;
    }
    if plan.has(Feature::Rush) && chance(0.97) {
        return Style::Limited;
    }
    styles.extend(chance(0.3).then_some(Style::Campaign));
    styles.extend((plan.has(Feature::Sets) && plan.names.len() > 1).then_some(Style::Set));
    styles.extend((plan.has(Feature::Owners) && plan.names.len() > 1).then_some(Style::Nested));
    // A local queue waits for the task whose turn it is.
    let may_hang = plan.has(Feature::Hangs) && !plan.has(Feature::LocalFirst);
    styles.extend((may_hang && chance(0.3)).then_some(Style::Hung));
    pick(&styles)
}

pub(crate) fn choose_options() -> LockOptions {
    let plan = plan();
    let mut options = LockOptions::new().ttl(plan.ttl).renew(!(plan.has(Feature::Unrenewed) && chance(0.5)));
    if plan.has(Feature::Owners) {
        options = options.owner(&Owner::new("caller")).deadlock_after(ms(200));
    }
    if plan.has(Feature::LocalFirst) {
        options = options.fairness(Fairness::LocalFirst { max: 3 });
    }
    options
}

/// Lets some calls wait out grace periods, as the command and jobs do.
fn like_the_command(
    options: LockOptions,
    style: Style,
    process: &Process,
) -> (LockOptions, Option<GraceWait>) {
    if !plan().has_room_for_graces()
        || !matches!(style, Style::Try | Style::Limited | Style::Set)
        || chance(0.7)
    {
        return (options, None);
    }
    let wait = GraceWait::new(process.locks.clock());
    (waiting_out_grace(options, &wait), Some(wait))
}

/// Makes one call. Returns whether the next one may not find the lock busy because of it.
pub(super) async fn call(crowd: &Rc<Crowd>, process: &Rc<Process>, is_free: bool) -> bool {
    let (plan, style) = (plan(), choose_style());
    let (options, grace_wait) = like_the_command(choose_options(), style, process);
    let (name, mode) = (pick(plan.names), choose_mode(process));
    let mutex = process.locks.mutex(name).mode(mode).options(options.clone());
    trace!("locks {name}: {style:?}, {mode:?}");
    let (one, began) = (|guard: Option<Guard>| Vec::from_iter(guard), elapsed());
    let (limit, asking) = (choose_limit(style), begin_asking(style, name, mode));
    let outcome = match style {
        Style::Try => cancellable(mutex.try_lock()).await.map(|it| it.none_if_busy().map(one)),
        Style::Limited => cancellable(mutex.lock_for(limit)).await.map(|it| it.none_if_busy().map(one)),
        Style::Endless => cancellable(in_order(process, mutex, name, mode)).await.map(|it| Ok(vec![it?])),
        Style::Campaign => {
            let election = process.locks.election(name).options(options);
            cancellable(election.campaign()).await.map(|it| Ok(vec![it?]))
        }
        Style::Set => {
            let set = process.locks.all(plan.names).mode(mode).options(options);
            cancellable(set.lock()).await.map(|it| it.map(GuardSet::into_guards))
        }
        Style::Nested => return nest(crowd, process, &options).await,
        Style::Hung => {
            let mut call = async move { drop((mutex.max_hold(plan.ttl).lock().await, asking)) }.boxed_local();
            if interrupted(&mut call).await.is_none() {
                crowd.hang(call);
            }
            return false;
        }
    };
    drop(asking);
    outcome.iter().filter_map(|it| it.as_ref().err()).for_each(|error| check_refusal(error, began));
    match outcome {
        Some(Ok(guards)) if !guards.is_empty() => {
            return !join_all(guards.into_iter().map(|it| hold(crowd, process, it))).await.contains(&false);
        }
        Some(Ok(_)) if is_free && style == Style::Try => {
            fail(Violation::FalseBusy, format!("{name} is free"));
        }
        Some(Ok(_)) if style == Style::Try && may_lack_a_seat(name, mode, began) => trace!("is turned away"),
        Some(Ok(_)) => {
            trace!("finds {name} busy");
            let in_grace = grace_wait.map_or(Duration::ZERO, |wait| wait.postponement());
            if style == Style::Limited && elapsed() < began + (limit + in_grace).mul_f64(0.99) {
                fail(Violation::WrongTimeout, format!("a wait of {limit:?} gives up early"));
            }
            // A local queue would not have asked the store.
            if !plan.has(Feature::LocalFirst) {
                check_busy(name, began);
            }
        }
        Some(Err(error))
            if grace_wait.is_some() && error.grace_left().is_some() && was_undisturbed(began) =>
        {
            check_waited(began);
        }
        Some(Err(error))
            if (error.kind() == ErrorKind::Unknown || error.is_cut_short()) && style == Style::Limited =>
        {
            check_limited_claim_error(&error, began, limit, &process.layout);
        }
        Some(Err(error)) if is_split_vote(&error) && cannot_resolve_a_split(crowd, style) => {}
        Some(Err(error)) => {
            check_claim_error(&error, began, &process.layout);
            // A quorum does not take what its own failed attempts left behind for a holder.
            return plan.has(Feature::Alone) && matches!(process.layout, Layout::Quorum(_));
        }
        None => {}
    }
    false
}

fn cannot_resolve_a_split(crowd: &Crowd, style: Style) -> bool {
    matches!(style, Style::Try | Style::Set)
        && plan().ttl < TTL_TO_SEE_A_STALL
        && crowd.may_have_split_a_quorum()
}

fn begin_asking(style: Style, name: &'static str, mode: Mode) -> Asking {
    match style {
        Style::Set => Asking::begin(plan().names, mode),
        Style::Nested => Asking::begin(plan().names, Mode::Exclusive),
        Style::Campaign => Asking::begin(&[name], Mode::Exclusive),
        _ => Asking::begin(&[name], mode),
    }
}

fn choose_limit(style: Style) -> Duration {
    match style {
        Style::Limited if plan().has(Feature::Rush) => plan().rush_limit(),
        Style::Limited => plan().long_delay(),
        _ => Duration::MAX,
    }
}

async fn in_order(process: &Process, mutex: Mutex, name: &'static str, mode: Mode) -> Result<Guard> {
    let is_fifo = process.store.guarantees().fifo && !plan().has(Feature::LocalFirst);
    let is_single = process.layout == Layout::Node(0) && crate::backend::backends().len() == 1;
    // A release during the grace of a client with the option empties the queue of the others.
    let is_mixed = plan().settings.contains(&Setting::Option);
    if !(is_fifo && is_single && plan().weather == Weather::Calm) || is_mixed {
        return mutex.lock().await;
    }
    let place = Place::new(name, mode);
    let guard = mutex.on_wait(place.recorder()).lock().await?;
    place.granted();
    Ok(guard)
}

/// Takes both names in a random order, which may close a cycle with another owner.
async fn nest(crowd: &Rc<Crowd>, process: &Rc<Process>, options: &LockOptions) -> bool {
    let (names, first, began) = (plan().names, fastrand::usize(..2), elapsed());
    let mutex = |at: usize| process.locks.mutex(names[at]).options(options.clone());
    let Ok(outer) =
        mutex(first).lock().await.inspect_err(|error| check_claim_error(error, began, &process.layout))
    else {
        return false;
    };
    let (is_waiting, waited) = tokio::sync::oneshot::channel::<()>();
    let inner = async {
        // Not every store detects a cycle.
        let outcome = cancellable(mutex(1 - first).lock_for(secs(2))).await.map(NoneIfBusy::none_if_busy);
        drop(is_waiting);
        match outcome {
            Some(Ok(Some(guard))) => return hold(crowd, process, guard).await,
            Some(Err(error)) if error.kind() == ErrorKind::Unknown => {
                check_limited_claim_error(&error, began, secs(2), &process.layout);
            }
            Some(Err(error)) if error.kind() != ErrorKind::Deadlock => {
                check_claim_error(&error, began, &process.layout);
            }
            other => trace!("gets {:?}", other.map(|it| it.map(|guard| guard.is_some()))),
        }
        false
    };
    join(super::holder::hold_until(crowd, process, outer, waited.map(drop)), inner).await == (true, true)
}
