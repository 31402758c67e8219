//! The advisory queue of a mutex on Consul.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::{Guard, Mode, NoneIfBusy, Retry};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::network::Fate::{Delivered, Late};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::consul::{Consul, Request, record};
use leasehold_sim::{checks, network, report, scripted};

/// A cluster, and the processes that a test starts on it.
pub(crate) struct Scene {
    pub(crate) consul: Rc<Consul>,
    layout: Layout,
    /// Ends the loops of the workers.
    pub(crate) is_over: Rc<Cell<bool>>,
}

pub(crate) fn scene(script: impl AsyncFnOnce(Scene) + 'static) {
    scripted(async move {
        report::set_tracing(false);
        let consul = Consul::with_query("?durable_sessions=no");
        script(Scene { layout: add(consul.clone()), consul, is_over: Rc::default() }).await;
    });
}

impl Scene {
    /// Starts a process whose round trip is longer by `further`.
    pub(crate) async fn process(&self, further: Duration) -> Rc<Process> {
        let process = Process::start(self.layout.clone()).await;
        network::set_distance(process.machine, self.consul.servers()[0], further / 2);
        process
    }

    /// Starts a process that locks `a` in a loop. The future returns its number of grants.
    pub(crate) async fn worker(
        &self,
        further: Duration,
        mode: Mode,
        work: Duration,
    ) -> impl Future<Output = usize> + use<> {
        let is_over = self.is_over.clone();
        self.process(further).await.run(async move |process| {
            let mut grants = 0;
            while !is_over.get() {
                let guard = process.locks.mutex("a").mode(mode).lock().await.unwrap();
                sleep(work).await;
                guard.unlock().await.unwrap();
                grants += 1;
            }
            grants
        })
    }

    async fn holder(&self) -> (Rc<Process>, Guard) {
        let process = self.process(ms(0)).await;
        let guard = process.run(async |it| it.locks.mutex("a").lock().await.unwrap()).await;
        (process, guard)
    }

    /// Starts a process that waits for `a`, and returns once it has a place. The future returns its token.
    async fn waiter(&self) -> (Rc<Process>, impl Future<Output = u64> + use<>) {
        let (process, before) = (self.process(ms(0)).await, self.places());
        let token = process.run(async |process| {
            let guard = process.locks.mutex("a").lock().await.unwrap();
            let token = guard.fencing_token().get();
            guard.unlock().await.unwrap();
            token
        });
        self.until("the waiter has a place", || self.places() > before).await;
        (process, token)
    }

    /// Whether a new process gets `a` before a timeout of its own cancels the call.
    async fn is_granted_within(&self, limit: Duration) -> bool {
        let call = async move |process: Rc<Process>| {
            let guard = timeout_at(now().plus(limit), process.locks.mutex("a").lock()).await;
            let is_granted = guard.map(Result::unwrap).is_some();
            process.locks.clone().close().await;
            is_granted
        };
        self.process(ms(0)).await.run(call).await
    }

    /// Starts a process that ignores the line, and leaves `a` free for 30 ms after each hold. Returns its count of grants.
    async fn racer(&self) -> Rc<Cell<usize>> {
        let grants = Rc::new(Cell::new(0));
        let (count, is_over) = (grants.clone(), self.is_over.clone());
        drop(self.process(ms(0)).await.run(async move |process| {
            while !is_over.get() {
                if let Some(guard) = process.locks.mutex("a").try_lock().await.none_if_busy().unwrap() {
                    count.set(count.get() + 1);
                    sleep(ms(500)).await;
                    guard.unlock().await.unwrap();
                }
                sleep(ms(30)).await;
            }
        }));
        self.until("the racer has the lock", || grants.get() > 0).await;
        grants
    }

    /// Like [`racer`](Self::racer), but follows Consul's own recipe, whose release keeps the key.
    async fn recipe_racer(&self) -> Rc<Cell<usize>> {
        let grants = Rc::new(Cell::new(0));
        let (count, consul, session) = (grants.clone(), self.consul.clone(), self.consul.foreign_session());
        let is_over = self.is_over.clone();
        drop(self.process(ms(0)).await.run(async move |_| {
            while !is_over.get() {
                if consul.follow_recipe("lock", "a", &session) {
                    count.set(count.get() + 1);
                    sleep(ms(500)).await;
                    assert!(consul.follow_recipe("unlock", "a", &session));
                }
                sleep(ms(30)).await;
            }
        }));
        self.until("the racer has the lock", || grants.get() > 0).await;
        grants
    }

    async fn dead_waiters(&self, count: usize) {
        for _ in 0..count {
            network::crash(self.waiter().await.0.machine);
        }
    }

    /// Leaves `a` free, behind the places of dead waiters.
    async fn abandon_line(&self, count: usize) {
        let holder = self.holder().await;
        self.dead_waiters(count).await;
        unlock(holder).await;
    }

    fn places(&self) -> usize {
        self.consul.keys().iter().filter(|key| key.contains("-line-")).count()
    }

    pub(crate) async fn until(&self, what: &str, is_done: impl Fn() -> bool) {
        let limit = now().plus(secs(30));
        while !is_done() {
            assert!(now() < limit, "waited in vain until {what}: {:?}", self.consul.keys());
            sleep(ms(2)).await;
        }
    }

    #[track_caller]
    pub(crate) fn assert_no_keys(&self) {
        assert_eq!(self.consul.keys().into_iter().find(|key| key.contains(".lock")), None);
    }
}

async fn unlock((process, guard): (Rc<Process>, Guard)) {
    process.run(async |_| guard.unlock().await.unwrap()).await;
}

async fn timed<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let began = now();
    (work.await, now().since(began))
}

#[test]
fn replicas_at_any_distance_get_equal_shares() {
    scene(async |scene| {
        let mut workers = Vec::new();
        for further in [0, 2, 10, 40] {
            workers.push(scene.worker(ms(further), Mode::Exclusive, ms(20)).await);
        }
        sleep(secs(5)).await;
        scene.is_over.set(true);
        let grants = join_all(workers).await;
        assert!(grants.iter().all(|count| count * 5 >= grants.iter().sum()), "{grants:?}");
        // A round takes four holds, and two round trips of each replica.
        assert!(grants.iter().all(|count| *count >= 21), "{grants:?}");
        scene.assert_no_keys();
    });
}

#[test]
fn distant_waiter_gets_its_turn_behind_looping_sets() {
    scene(async |scene| {
        let mut workers = Vec::new();
        for _ in 0..3 {
            let is_over = scene.is_over.clone();
            workers.push(scene.process(ms(0)).await.run(async move |process| {
                while !is_over.get() {
                    let guards = process.locks.all(["a"]).lock().await.unwrap();
                    sleep(ms(100)).await;
                    guards.unlock().await;
                }
            }));
        }
        let visit = async |process: Rc<Process>| {
            process.locks.mutex("a").lock_for(secs(3)).await.none_if_busy().unwrap().is_some()
        };
        assert!(scene.process(ms(200)).await.run(visit).await);
        scene.is_over.set(true);
        join_all(workers).await;
    });
}

#[test]
fn crowd_is_served_in_order_with_few_requests() {
    const CROWD: usize = 20;
    let requests = record(|| {
        scene(async move |scene| {
            let (holder, mut waiters) = (scene.holder().await, Vec::new());
            for _ in 0..CROWD {
                waiters.push(scene.waiter().await.1);
            }
            unlock(holder).await;
            let tokens = join_all(waiters).await;
            assert!(tokens.is_sorted(), "{tokens:?}");
            scene.assert_no_keys();
        });
    });
    let claims = requests.iter().filter(|it| it.path == "txn" && it.body.contains(r#""Verb":"lock""#));
    assert_eq!(claims.count(), 1 + 2 * CROWD, "one on arrival, and one in its turn");
}

#[test]
fn idle_waiters_write_nothing() {
    scene(async |scene| {
        let holder = scene.holder().await;
        let mut waiters = Vec::new();
        for _ in 0..6 {
            waiters.push(scene.waiter().await.1);
        }
        let index = scene.consul.index();
        sleep(secs(60)).await;
        assert_eq!(scene.consul.index(), index);
        join(unlock(holder), join_all(waiters)).await;
    });
}

#[test]
fn dead_waiters_delay_the_next_one_once() {
    for (dead, limit) in [(1, ms(1100)), (3, ms(1600)), (4, secs(13)), (70, secs(13))] {
        scene(async move |scene| {
            let holder = scene.holder().await;
            scene.dead_waiters(dead).await;
            let (_, waiter) = scene.waiter().await;
            unlock(holder).await;
            let (_, idle) = timed(waiter).await;
            assert!((secs(1)..limit).contains(&idle), "{dead}: {idle:?}");
            scene.assert_no_keys();
        });
    }
}

#[test]
fn callers_in_a_hurry_ignore_the_line() {
    scene(async |scene| {
        scene.abandon_line(2).await;
        let calls = async |process: Rc<Process>| {
            let (mutex, election) = (process.locks.mutex("a"), process.locks.election("a"));
            mutex.try_lock().await.unwrap().unlock().await.unwrap();
            mutex.lock_for(ms(400)).await.unwrap().unlock().await.unwrap();
            mutex.retry(Retry::constant(ms(100)).at_most(4)).lock().await.unwrap().unlock().await.unwrap();
            election.campaign().await.unwrap().unlock().await.unwrap();
            process.locks.all(["a"]).try_lock().await.unwrap().unlock().await;
        };
        let ((), took) = timed(scene.process(ms(0)).await.run(calls)).await;
        assert!(took < ms(100), "{took:?}");
        assert_eq!(scene.places(), 2);
    });
}

#[test]
fn no_wait_ends_as_busy_behind_dead_waiters() {
    for (limit, retries) in [(ms(600), 1000), (ms(1200), 1000), (secs(100), 7)] {
        scene(async move |scene| {
            scene.abandon_line(5).await;
            let call = async move |process: Rc<Process>| {
                let mutex = process.locks.mutex("a").retry(Retry::constant(ms(100)).at_most(retries));
                mutex.lock_for(limit).await.expect("the lock is free").unlock().await.unwrap();
            };
            scene.process(ms(0)).await.run(call).await;
            scene.assert_no_keys();
        });
    }
}

#[test]
fn wait_far_behind_dead_waiters_finds_a_lock_that_is_released_meanwhile() {
    let deadlines = (0..8).map(|step| (ms(7700 + 100 * step), 1000));
    for (limit, retries) in deadlines.chain([(secs(100), 50)]) {
        scene(async move |scene| {
            let holder = scene.holder().await;
            scene.dead_waiters(4).await;
            let call =
                scene.process(ms(if retries == 50 { 0 } else { 200 })).await.run(async move |process| {
                    let mutex = process.locks.mutex("a").retry(Retry::constant(ms(100)).at_most(retries));
                    mutex.lock_for(limit).await.none_if_busy().unwrap().is_some()
                });
            sleep(secs(2)).await;
            unlock(holder).await;
            assert!(call.await, "{limit:?}");
        });
    }
}

#[test]
fn dead_waiter_is_passed_although_tries_keep_taking_the_lock() {
    scene(async |scene| {
        scene.abandon_line(1).await;
        let is_over = scene.is_over.clone();
        let tries = scene.process(ms(0)).await.run(async move |process| {
            while !is_over.get() {
                let guard = process.locks.mutex("a").try_lock().await.none_if_busy().unwrap();
                sleep(ms(10)).await;
                drop(guard);
                sleep(ms(500)).await;
            }
        });
        let (_, waiter) = scene.waiter().await;
        assert!(timeout_at(now().plus(secs(2)), waiter).await.is_some());
        scene.is_over.set(true);
        tries.await;
    });
}

#[test]
fn dead_waiters_are_passed_although_the_lock_is_hardly_ever_free() {
    // Behind four places, a waiter first reads the lock again after up to 11 s, or 21 grants.
    for (dead, most_grants) in [(1, 3), (3, 4), (6, 26)] {
        scene(async move |scene| {
            scene.abandon_line(dead).await;
            let grants = scene.racer().await;
            assert!(scene.is_granted_within(secs(20)).await, "{dead}");
            assert!((3..=most_grants).contains(&grants.get()), "{dead}: {grants:?}");
            assert_eq!(scene.places(), 0);
        });
    }
}

#[test]
fn dead_waiters_are_passed_although_consuls_recipe_keeps_the_lock_busy() {
    for (dead, most_grants) in [(1, 3), (3, 4), (6, 26)] {
        scene(async move |scene| {
            scene.abandon_line(dead).await;
            let grants = scene.recipe_racer().await;
            assert!(scene.is_granted_within(secs(20)).await, "{dead}");
            assert!((3..=most_grants).contains(&grants.get()), "{dead}: {grants:?}");
            assert_eq!(scene.places(), 0);
        });
    }
}

#[test]
fn cancelled_waiter_deletes_a_place_that_has_missed_a_grant_by_consuls_recipe() {
    for dead in [1, 4, 6] {
        scene(async move |scene| {
            scene.abandon_line(dead).await;
            scene.recipe_racer().await;
            assert!(!scene.is_granted_within(ms(800)).await);
            assert!(scene.is_granted_within(ms(800)).await, "{dead}");
        });
    }
}

#[test]
fn holder_that_moves_to_another_session_costs_no_turn() {
    for dead in [1, 5] {
        let script = async move |scene: Scene| {
            let (holder, guard) = scene.holder().await;
            scene.dead_waiters(dead).await;
            let extend = holder.run(async move |_| {
                sleep(secs(1)).await;
                guard.extend(secs(600)).await.unwrap();
                guard
            });
            let (is_granted, _guard) = join(scene.is_granted_within(secs(3)), extend).await;
            assert!(!is_granted);
            assert_eq!(scene.places(), dead);
        };
        let requests = record(|| scene(script));
        assert!(requests.iter().any(|it| it.body.contains(r#""Verb":"unlock""#)), "the lock did not move");
    }
}

#[test]
fn distant_waiter_that_keeps_losing_races_is_passed_and_returns() {
    scene(async |scene| {
        let grants = scene.racer().await;
        let distant = scene.worker(ms(200), Mode::Exclusive, ms(20)).await;
        scene.until("the distant waiter has a place", || scene.places() == 1).await;
        let before = grants.get();
        assert!(scene.is_granted_within(secs(20)).await);
        assert!(grants.get() - before <= 3, "{before}, then {grants:?}");
        scene.until("it has a place again", || scene.places() == 1).await;
        scene.is_over.set(true);
        assert_eq!(distant.await, 1);
    });
}

#[test]
fn dead_waiters_cost_callers_with_their_own_timeout_one_call() {
    for (dead, limit) in [(1, ms(800)), (1, ms(100)), (5, ms(1500)), (60, ms(300))] {
        scene(async move |scene| {
            scene.abandon_line(dead).await;
            assert!(!scene.is_granted_within(limit).await);
            scene.assert_no_keys();
            assert!(scene.is_granted_within(limit).await);
        });
    }
}

#[test]
fn cancelled_waiter_deletes_a_place_that_has_missed_a_grant() {
    for dead in [1, 4, 6] {
        scene(async move |scene| {
            scene.abandon_line(dead).await;
            scene.racer().await;
            assert!(!scene.is_granted_within(ms(800)).await);
            assert!(scene.is_granted_within(ms(800)).await);
        });
    }
}

#[test]
fn cancelled_waiter_leaves_a_long_line_behind_one_holder() {
    scene(async |scene| {
        let _holder = scene.holder().await;
        scene.dead_waiters(5).await;
        assert!(!scene.is_granted_within(secs(3)).await);
        assert_eq!(scene.places(), 5);
    });
}

#[test]
fn cancelled_waiter_leaves_the_places_that_have_had_no_turn() {
    scene(async |scene| {
        let holder = scene.holder().await;
        scene.dead_waiters(2).await;
        let release = async {
            sleep(ms(2900)).await;
            unlock(holder).await;
        };
        assert!(!join(scene.is_granted_within(secs(3)), release).await.0);
        assert_eq!(scene.places(), 2);
    });
}

#[test]
fn contended_mutex_uses_one_key_name_for_each_process() {
    scene(async |scene| {
        let mut workers = Vec::new();
        for _ in 0..6 {
            workers.push(scene.worker(ms(0), Mode::Exclusive, ms(20)).await);
        }
        sleep(secs(3)).await;
        scene.is_over.set(true);
        assert!(join_all(workers).await.iter().all(|grants| *grants >= 10));
        assert_eq!(scene.consul.deleted_keys("a"), 6 + 2, "the places, the flag and the lock");
    });
}

#[test]
fn repeated_deletion_of_a_place_spares_the_next_waiter_of_its_process() {
    scene(async |scene| {
        let (holder, process) = (scene.holder().await, scene.process(ms(0)).await);
        // The session, the claim, a read, and the place.
        network::script(scene.consul.servers()[0], [Delivered, Delivered, Delivered, Late(secs(3))]);
        process
            .run(async |it| {
                assert!(it.locks.mutex("a").lock_for(secs(1)).await.none_if_busy().unwrap().is_none());
            })
            .await;
        scene.until("the place arrives", || scene.places() == 1).await;
        let next = process.run(async |it| it.locks.mutex("a").lock().await.unwrap().unlock().await.unwrap());
        scene.until("the next waiter has another", || scene.places() == 2).await;
        scene.until("the first is deleted", || scene.places() == 1).await;
        join(unlock(holder), next).await;
        scene.assert_no_keys();
    });
}

#[test]
fn waiter_notices_a_recursive_deletion_when_its_query_ends() {
    scene(async |scene| {
        unlock(scene.holder().await).await;
        let (holder, _guard) = scene.holder().await;
        let (_, waiter) = scene.waiter().await;
        network::crash(holder.machine);
        checks::losing_holds(|| scene.consul.change_keys("delete-tree", &["locks/".into()]));
        let (_, idle) = timed(waiter).await;
        assert!(idle < secs(13), "{idle:?}");
    });
}

#[test]
fn waiters_that_give_up_together_leave_no_key() {
    scene(async |scene| {
        let holder = scene.holder().await;
        let mut processes = Vec::new();
        for _ in 0..3 {
            processes.push(scene.process(ms(0)).await);
        }
        let wait = async |process: Rc<Process>| {
            assert!(process.locks.mutex("a").lock_for(secs(2)).await.none_if_busy().unwrap().is_none());
            network::crash(process.machine);
        };
        join_all(processes.iter().map(|process| timeout_at(now().plus(secs(3)), process.run(wait)))).await;
        unlock(holder).await;
        scene.assert_no_keys();
    });
}

#[test]
fn waiters_keep_their_order_when_the_line_is_deleted() {
    scene(async |scene| {
        let (holder, mut waiters) = (scene.holder().await, Vec::new());
        for _ in 0..6 {
            waiters.push(scene.waiter().await.1);
        }
        let keys = scene.consul.line_keys();
        scene.consul.change_keys("delete", &keys);
        scene.until("the places are back", || scene.consul.line_keys() == keys).await;
        unlock(holder).await;
        assert!(join_all(waiters).await.is_sorted());

        // The flag is written last. Otherwise the last place would tie with the next arrival, and might stay behind it.
        scene.consul.change_keys("set", &[&keys[1..], &keys[..1]].concat());
        let (holder, idle) = timed(scene.holder()).await;
        assert!(idle < ms(2100), "{idle:?}");
        unlock(holder).await;
        scene.assert_no_keys();
    });
}

#[test]
fn waiter_that_is_not_polled_costs_one_turn() {
    scene(async |scene| {
        let (holder, stuck) = (scene.holder().await, Rc::new(RefCell::new(None)));
        let parked = stuck.clone();
        let process = scene.process(ms(0)).await;
        let park = async move |process: Rc<Process>| {
            let mut waiting = Box::pin(process.locks.mutex("a").lock());
            assert!(timeout_at(now().plus(ms(200)), waiting.as_mut()).await.is_none());
            parked.replace(Some(waiting));
        };
        process.run(park).await;
        assert_eq!(scene.places(), 1);
        unlock(holder).await;
        let worker = scene.worker(ms(0), Mode::Exclusive, ms(20)).await;
        sleep(secs(4)).await;
        scene.is_over.set(true);
        let grants = worker.await;
        assert!(grants > 50, "{grants}");
        process.run(async move |_| drop(stuck.take())).await;
    });
}

#[test]
fn place_that_is_written_late_is_deleted_again() {
    scene(async |scene| {
        let (holder, process) = (scene.holder().await, scene.process(ms(0)).await);
        // The session, the claim, a read, and the place.
        network::script(scene.consul.servers()[0], [Delivered, Delivered, Delivered, Late(secs(3))]);
        process
            .run(async |it| {
                assert!(it.locks.mutex("a").lock_for(secs(1)).await.none_if_busy().unwrap().is_none());
            })
            .await;
        scene.until("the place arrives", || scene.places() == 1).await;
        scene.until("it is deleted", || scene.consul.line_keys().is_empty()).await;
        unlock(holder).await;
    });
}

#[test]
fn sweep_deletes_a_line_only_while_its_lock_is_free() {
    scene(async |scene| {
        let holder = scene.holder().await;
        scene.dead_waiters(2).await;
        sleep(secs(250)).await;
        assert_eq!(scene.places(), 2);
        unlock(holder).await;
        let claim = async |it: Rc<Process>| it.locks.mutex("b").lock().await.unwrap().unlock().await.unwrap();
        let process = scene.process(ms(0)).await;
        process.run(claim).await;
        sleep(secs(250)).await;
        scene.assert_no_keys();
    });
}

#[test]
fn free_lock_takes_two_requests() {
    let requests = record(|| scene(async |scene| unlock(scene.holder().await).await));
    let is_about_the_lock =
        |request: &&Request| request.body.contains(".lock") || request.path.contains(".lock");
    assert_eq!(requests.iter().filter(is_about_the_lock).count(), 2);
}
