//! A waiter behind a worker that locks in a loop, on the stores that cannot hand a lock over.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::NoneIfBusy;
use leasehold::clock::{now, sleep};
use leasehold_sim::backend::{Backend, add};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::consul::Consul;
use leasehold_sim::stores::kubernetes::Kubernetes;
use leasehold_sim::{network, report, scripted};

use crate::setup::on_one;

const LIMIT: Duration = secs(10);

#[derive(Clone, Copy, Debug)]
struct Workers {
    processes: usize,
    /// In each process.
    tasks: usize,
    work: Duration,
    drops: bool,
    /// Whether the waiter ignores Consul's advisory queue, as `consul lock` does.
    waiter_races: bool,
}

const ONE: Workers = Workers { processes: 1, tasks: 1, work: ms(100), drops: false, waiter_races: true };

impl Workers {
    async fn repeat(self, process: &Process, is_done: &Cell<bool>) {
        while !is_done.get() {
            let guard = process.locks.mutex("a").lock().await.unwrap();
            sleep(self.work).await;
            if !self.drops {
                guard.unlock().await.unwrap();
            }
        }
    }

    /// The sorted waits of another process, whose round trip is longer by `further`.
    async fn waits(self, backend: Rc<dyn Backend>, further: Duration, count: usize) -> Vec<Duration> {
        report::set_tracing(false);
        let (layout, is_done) = (add(backend.clone()), Rc::new(Cell::new(false)));
        let mut workers = Vec::new();
        for _ in 0..self.processes {
            let is_done = is_done.clone();
            workers.push(Process::start(layout.clone()).await.run(async move |process| {
                join_all((0..self.tasks).map(|_| self.repeat(&process, &is_done))).await;
            }));
        }
        let waiter = Process::start(layout).await;
        for server in backend.servers() {
            network::set_distance(waiter.machine, server, further / 2);
        }
        let waits = waiter.run(async move |process| {
            let mut waits = Vec::new();
            for _ in 0..count {
                #[expect(clippy::disallowed_methods, reason = "the simulator seeds it")]
                sleep(ms(fastrand::u64(100..400))).await;
                let began = now();
                let reply = if self.waiter_races {
                    process.locks.election("a").campaign_for(LIMIT).await.none_if_busy()
                } else {
                    process.locks.mutex("a").lock_for(LIMIT).await.none_if_busy()
                };
                let is_granted = matches!(reply, Ok(Some(_)));
                drop(reply);
                waits.push(if is_granted { now().since(began) } else { LIMIT });
            }
            is_done.set(true);
            waits.sort();
            waits
        });
        join(waits, join_all(workers)).await.0
    }

    fn let_a_waiter_in(self) {
        for further in [ms(2), ms(40)] {
            scripted(async move {
                let waits = self.waits(Consul::with_query("?durable_sessions=no"), further, 4).await;
                let limit = secs(2).max(self.work * 3);
                assert!(waits.iter().all(|wait| *wait < limit), "{self:?}, {further:?}: {waits:?}");
            });
        }
    }
}

#[test]
fn worker_on_consul_lets_a_waiter_in() {
    for work in [ms(100), secs(3)] {
        Workers { work, ..ONE }.let_a_waiter_in();
    }
}

#[test]
fn worker_on_consul_that_drops_its_guards_lets_a_waiter_in() {
    for work in [ms(100), secs(3)] {
        Workers { work, drops: true, ..ONE }.let_a_waiter_in();
    }
}

#[test]
#[ignore = "needs cpu-time"]
fn quick_tasks_on_consul_let_a_waiter_in() {
    Workers { tasks: 3, work: ms(15), ..ONE }.let_a_waiter_in();
}

#[test]
fn lone_worker_on_consul_loses_under_a_tenth() {
    on_one(Consul::start, async |_, process| {
        let time = async |waits: bool| {
            let (mutex, began) = (process.locks.mutex("a"), now());
            for _ in 0..200 {
                let guard =
                    if waits { mutex.lock().await.map(Some) } else { mutex.try_lock().await.none_if_busy() };
                sleep(ms(30)).await;
                guard.unwrap().unwrap().unlock().await.unwrap();
            }
            now().since(began)
        };
        let (waiting, trying) = (time(true).await, time(false).await);
        assert!(waiting < trying.mul_f64(1.1), "{waiting:?} and {trying:?}");
    });
}

#[test]
#[ignore = "needs cpu-time"]
fn caller_on_consul_pauses_only_if_it_keeps_the_lock_busy() {
    for (rest, pauses) in [(ms(40), false), (ms(0), true)] {
        on_one(Consul::start, async move |_, process| {
            let (mutex, end, mut longest) = (process.locks.mutex("a"), now().plus(secs(4)), ms(0));
            while now() < end {
                let began = now();
                mutex.lock().await.unwrap().unlock().await.unwrap();
                longest = longest.max(now().since(began));
                sleep(rest).await;
            }
            assert_eq!(longest > ms(70), pauses, "{longest:?}");
        });
    }
}

#[test]
fn short_wait_on_consul_gets_a_free_lock_during_the_pause() {
    on_one(Consul::start, async |_, process| {
        let mutex = process.locks.mutex("a");
        let guard = mutex.lock().await.unwrap();
        sleep(secs(2)).await;
        guard.unlock().await.unwrap();
        assert!(mutex.lock_for(ms(50)).await.none_if_busy().unwrap().is_some());
    });
}

#[test]
#[ignore = "prints the figures in bench/README.md: scripts/test long"]
fn measure() {
    let stores: [fn() -> Rc<dyn Backend>; 2] =
        [|| Consul::with_query("?durable_sessions=no"), || Kubernetes::start()];
    for (store, start) in ["Consul", "Kubernetes"].into_iter().zip(stores) {
        for workers in [1, 2].map(|processes| Workers { processes, waiter_races: false, ..ONE }) {
            for further in [0, 2, 40, 200].map(ms) {
                scripted(async move {
                    let waits = workers.waits(start(), further, 10).await;
                    let timeouts = waits.iter().filter(|wait| **wait >= LIMIT).count();
                    println!(
                        "{store}, {workers:?}, {further:?}: up to {:.1?}, {timeouts} timeouts",
                        waits[9]
                    );
                });
            }
        }
    }
}
