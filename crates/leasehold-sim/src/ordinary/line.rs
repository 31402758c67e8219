//! Waiters that line up behind a holder, and must be served in order where the store has a queue.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::join_all;
use leasehold::Mode;

use super::caller::{hold, succeeded};
use super::{Day, NAMES, settling_time};
use crate::callers::choose_mode;
use crate::plan::plan;
use crate::process::Process;
use crate::random::{ms, pick, secs};
use crate::report::{self, Violation, fail};
use crate::trace;

/// The modes of those who still wait, by their burst and the order of their first polls.
type Line = RefCell<BTreeMap<(usize, usize), Mode>>;

/// Each burst comes from one process, once the burst before has reached the store.
pub(super) async fn form(day: &Rc<Day>) {
    trace!("SCENE: a line");
    let (holder, line, mut bursts) = (pick(&day.processes), Rc::new(Line::default()), Vec::new());
    let guard = holder.run(async |it| it.locks.mutex(NAMES[0]).ttl(plan().ttl).lock().await).await;
    let Some(guard) = succeeded("lock", guard) else { return };
    // A burst keeps its order if it reaches the store within a second, at a few round trips for each claim.
    let largest = if plan().latency < ms(10) { 12 } else { 5 };
    for burst in 0..fastrand::usize(1..=2) {
        let (shared, line, size) = (day.clone(), line.clone(), pick(&[1, 2, 4, largest]));
        bursts.push(pick(&day.processes).run(async move |process| {
            join_all((0..size).map(|at| wait(&shared, &process, &line, (burst, at)))).await;
        }));
        day.spend(secs(1) + settling_time()).await;
    }
    holder.run(async move |_| drop(guard)).await;
    join_all(bursts).await;
}

async fn wait(day: &Day, process: &Process, line: &Line, place: (usize, usize)) {
    let mode = choose_mode(process);
    let call = day.wants.begin(&NAMES[..1], mode);
    trace!("{place:?} lines up: {mode:?}");
    report::update(|report| report.calls += 1);
    line.borrow_mut().insert(place, mode);
    let mutex = process.locks.mutex(NAMES[0]).mode(mode).ttl(plan().ttl);
    let Some(guard) = succeeded("lock", mutex.lock().await) else { return };
    line.borrow_mut().remove(&place);
    let mut ahead: Vec<_> = line.borrow().range(..place).map(|(place, mode)| (*place, *mode)).collect();
    // Claims that can hold the lock together are sent together.
    ahead.retain(|((burst, _), other)| *burst != place.0 || !mode.can_join([*other]));
    // Those ahead may have been granted the lock too, and not have heard yet.
    if process.store.guarantees().fifo && !mode.can_join(ahead.iter().map(|it| it.1)) {
        fail(Violation::Order, format!("{place:?}, {mode:?}, has overtaken {ahead:?}"));
    }
    Box::pin(hold(day, process, guard)).await;
    day.wants.end(call, settling_time());
}
