//! Counts the critical sections that a lock completes in a second of virtual time.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use leasehold::clock::{now, sleep};
use leasehold::{Mode, NoneIfBusy};
use leasehold_sim::backend::{Backend, add};
use leasehold_sim::checks::Belief;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, pick, secs};
use leasehold_sim::{network, report};

pub(crate) const ONE_OF_THREE: Mode = Mode::Permit { count: 1, of: 3 };
const WORK: Duration = ms(20);

/// The processes that use one lock.
pub(crate) struct Clients {
    processes: Vec<Rc<Process>>,
    mode: Mode,
    /// How long each count takes.
    span: Duration,
    completed: Rc<Cell<u32>>,
}

impl Clients {
    /// Their round trip is about 10 ms.
    pub(crate) async fn start(backend: Rc<dyn Backend>, count: usize, mode: Mode) -> Self {
        report::set_tracing(false);
        let layout = add(backend.clone());
        let processes = join_all((0..count).map(|_| Process::start(layout.clone()))).await;
        for process in &processes {
            network::set_distance(process.machine, backend.servers()[0], ms(4));
        }
        Self { processes, mode, span: secs(1), completed: Rc::default() }
    }

    /// Makes their round trip 200 ms. They then count for ten seconds instead of one.
    pub(crate) fn far_from(self, backend: &dyn Backend) -> Self {
        for process in &self.processes {
            network::set_distance(process.machine, backend.servers()[0], ms(100));
        }
        Self { span: secs(10), ..self }
    }

    fn call(&self, limit: Duration) -> impl Future<Output = ()> + use<> {
        let (mode, completed) = (self.mode, self.completed.clone());
        pick(&self.processes).run(async move |process| {
            let Some(guard) =
                process.locks.mutex("a").mode(mode).lock_for(limit).await.none_if_busy().unwrap()
            else {
                return;
            };
            let believed = Belief::of(&guard, &process.layout).grant();
            sleep(WORK).await;
            drop(believed);
            completed.set(completed.get() + 1);
            guard.unlock().await.unwrap();
        })
    }

    /// The goodput of a closed loop.
    pub(crate) async fn capacity(&self) -> u32 {
        let (before, end) = (self.completed.get(), now().plus(self.span));
        let repeat = async |_| {
            while now() < end {
                self.call(secs(60)).await;
            }
            self.completed.get() - before
        };
        join_all((0..8).map(repeat)).await.into_iter().min().unwrap()
    }

    /// The goodput with `rate` random arrivals during a count, once the queue has had two limits to grow.
    pub(crate) async fn goodput(&self, rate: u32, limit: Duration) -> u32 {
        let (mut calls, mut before) = (Vec::new(), 0);
        for span in [limit * 2, self.span] {
            before = self.completed.get();
            let end = now().plus(span);
            while now() < end {
                calls.push(self.call(limit));
                sleep((self.span / rate).mul_f64(-(1.0 - fastrand::f64()).ln())).await;
            }
        }
        let goodput = self.completed.get() - before;
        join_all(calls).await;
        goodput
    }
}
