//! A client process.

use std::rc::Rc;
use std::sync::Arc;

use leasehold::Locks;
use leasehold::clock::sleep;
use leasehold::store::Store;

use crate::backend::Layout;
use crate::checks::Watched;
use crate::machine::{Machine, Role};
use crate::plan::{Feature, Setting, configure, plan};
use crate::random::{ms, pick};
use crate::scheduler::{Executor, start};

/// A process that is connected to the store.
#[derive(Debug)]
pub struct Process {
    /// Where its tasks run.
    pub machine: Machine,
    /// Its configuration.
    pub layout: Layout,
    /// Its store.
    pub store: Arc<dyn Store>,
    /// The public API over that store.
    pub locks: Locks,
}

impl Process {
    /// Starts a process. It retries until it is connected.
    pub async fn start(layout: Layout) -> Rc<Self> {
        let setting = if let [only] = plan().settings { *only } else { pick(plan().settings) };
        Self::start_with(layout, setting).await
    }

    /// The same with this setting, unless the plan gives all clients the option `grace`.
    pub async fn start_with(layout: Layout, setting: Setting) -> Rc<Self> {
        let machine = plan().machine(Role::Client);
        configure(machine, setting);
        let runtime = if plan().has(Feature::Pool) { Executor::Pool } else { Executor::Keeper }.runtime();
        let connect = async move {
            loop {
                match layout.open(&runtime).await {
                    Ok(store) => {
                        let store = Watched::process(layout.clone(), store);
                        let locks = Locks::over(store.clone()).expect("a keeper");
                        return Rc::new(Self { machine, layout, store, locks });
                    }
                    Err(error) => crate::trace!("cannot connect: {error}"),
                }
                sleep(ms(200)).await;
            }
        };
        start(machine, connect).await
    }

    /// Starts a caller on this process, and returns its output.
    pub fn run<T: 'static, F: Future<Output = T> + 'static, W: FnOnce(Rc<Self>) -> F + 'static>(
        self: &Rc<Self>,
        work: W,
    ) -> impl Future<Output = T> + use<T, F, W> {
        let process = self.clone();
        start(self.machine, async move { work(process).await })
    }
}
