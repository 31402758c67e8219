//! The code that uses the library.

mod crowd;
mod holder;
mod locks;
mod operator;
mod order;
mod store;

use std::rc::Rc;

use leasehold::clock::sleep;

use crate::machine::elapsed;
use crate::plan::{Feature, Interface, plan};
use crate::process::Process;
use crate::random::{chance, span};
use crate::report;
pub(crate) use crowd::{Crowd, cancellable, choose_mode};
pub(crate) use locks::choose_options;
pub(crate) use operator::break_locks;

const MAX_CALLS: usize = 30;

/// Takes and releases locks until the storm is over.
pub(crate) async fn keep_calling(crowd: Rc<Crowd>, process: Rc<Process>) {
    let plan = plan();
    // Whether this is the only caller, and none of its calls so far may have left the lock busy.
    let mut is_free = crowd.is_alone();
    for _ in 0..MAX_CALLS {
        if elapsed() > plan.storm_end() {
            break;
        }
        report::update(|report| report.calls += 1);
        match plan.interface {
            Interface::Locks => is_free &= Box::pin(locks::call(&crowd, &process, is_free)).await,
            Interface::Store => store::call(&process).await,
        }
        if chance(if plan.has(Feature::Busy) || plan.has(Feature::Rush) { 0.05 } else { 0.5 }) {
            sleep(span(plan.latency / 10, plan.storm / 8)).await;
        }
    }
}

pub(crate) fn reset() {
    order::reset();
}
