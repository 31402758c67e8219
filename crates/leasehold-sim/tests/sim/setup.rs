//! Scripts with one stand-in and one process.

use std::rc::Rc;

use leasehold::store::{Acquired, Claim, ClaimId, Name, Store, Ticket};
use leasehold_sim::backend::{Backend, add};
use leasehold_sim::plan::{Plan, Setting};
use leasehold_sim::process::Process;
use leasehold_sim::stores::memory::Memory;
use leasehold_sim::{scripted, scripted_by};

use crate::claims::on;

/// Starts a stand-in, and runs `script` as a caller of a process that is connected to it.
pub(crate) fn on_one<B: Backend + 'static>(
    start: fn() -> Rc<B>,
    script: impl AsyncFnOnce(Rc<B>, Rc<Process>) + 'static,
) {
    scripted(async move {
        let backend = start();
        on(add(backend.clone()), async move |process| script(backend, process).await).await;
    });
}

/// Runs a script whose clients have `grace=off`, and so use a new master at once.
pub(crate) fn scripted_without_grace(script: impl Future<Output = ()> + 'static) {
    scripted_by(Plan { settings: &[Setting::Off], ..Plan::faultless() }, script);
}

/// Like [`on_one`], with such clients.
pub(crate) fn on_one_without_grace<B: Backend + 'static>(
    start: fn() -> Rc<B>,
    script: impl AsyncFnOnce(Rc<B>, Rc<Process>) + 'static,
) {
    scripted_without_grace(async move {
        let backend = start();
        on(add(backend.clone()), async move |process| script(backend, process).await).await;
    });
}

pub(crate) fn on_memory(script: impl AsyncFnOnce(Rc<Memory>, Rc<Process>) + 'static) {
    on_one(Memory::start, script);
}

pub(crate) fn holders(backend: &dyn Backend, name: &Name) -> Vec<ClaimId> {
    backend.holds(name).iter().map(|hold| hold.id).collect()
}

pub(crate) async fn enqueue(store: &dyn Store, claim: &Claim) -> Ticket {
    let reply = store.acquire(claim).await;
    let Ok(Acquired::Queued(ticket)) = reply else { panic!("{reply:?}") };
    ticket
}
