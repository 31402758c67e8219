//! An operator who breaks locks.

use std::rc::Rc;

use leasehold::admin::Broken;
use leasehold::clock::sleep;
use leasehold::store::Name;

use crate::machine::Machine;
use crate::plan::plan;
use crate::process::Process;
use crate::random::{chance, ms, pick, span};
use crate::report::short;
use crate::{checks, scheduler, trace};

/// Breaks random holders' locks until the storm is over.
pub(crate) async fn break_locks(process: Rc<Process>) {
    let plan = plan();
    loop {
        sleep(span(plan.storm / 40, plan.storm / 4)).await;
        if !plan.is_stormy() {
            return;
        }
        let name = Name::new(pick(plan.names)).expect("a name");
        let Ok(view) = process.locks.show(name.as_bytes()).await else { continue };
        let holders: Vec<_> = view.holders().filter_map(|holder| holder.id.zip(holder.token)).collect();
        let Some((id, token)) = fastrand::choice(holders) else { continue };
        trace!("breaks {}", short(id));
        checks::breaking(&name, id);
        checks::aiming_at(&name, token, id);
        let delay = pick(&[ms(0), ms(300)]);
        let outcome = process.locks.break_lock(name.as_bytes(), token, "a test", delay).await;
        // An earlier try may have gone unanswered, and still arrive.
        let patience = plan.longest_delay * 4;
        scheduler::spawn(Machine::HARNESS, async move {
            sleep(patience).await;
            checks::done_breaking(id);
        });
        match outcome {
            Ok(Broken::Broken(broken)) if chance(0.8) => drop(broken.pass_on().await),
            other => trace!("gets {:?}", other.map(drop)),
        }
    }
}
