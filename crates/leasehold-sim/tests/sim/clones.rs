//! Processes that are resumed from one memory snapshot. They have drawn the same ids, and their connections are
//! dead, which they learn only by using them.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::Released;
use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::Held;
use leasehold_sim::backend::{Layout, add};
use leasehold_sim::network::Direction::{Down, Up};
use leasehold_sim::network::connections;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::redis::{Cluster, Redis};
use leasehold_sim::{scripted, with_equal_ids};

use crate::claims::{claim, open_direct_socket, take};
use crate::setup::enqueue;

/// Two clones, and another process that holds the lock `a`.
struct Scene {
    clones: [Rc<Process>; 2],
    holder: Rc<Process>,
    held: Held,
}

impl Scene {
    async fn start(layout: Layout) -> Self {
        let holder = Process::start(layout.clone()).await;
        let held = holder.run(async |it| take(&*it.store, &claim("a", secs(60))).await).await;
        let name = held.name.clone();
        let start = async || {
            let (process, name) = (Process::start(layout.clone()).await, name.clone());
            process.run(async move |it| it.store.reconnect(&name).await.unwrap()).await;
            process
        };
        Self { clones: with_equal_ids(join(start(), start())).await.into(), holder, held }
    }

    /// Joins and leaves the queue before the snapshot. The subscription lasts for another second.
    async fn wait_briefly(&self) {
        let claims = [(); 2].map(|()| claim("a", secs(30)).with_queue(true));
        let waits = self.clones.iter().zip(claims).map(|(clone, claim)| {
            clone.run(async move |it| {
                let ticket = enqueue(&*it.store, &claim).await;
                it.store.release(&Held::queued(&claim, ticket.session)).await.unwrap();
            })
        });
        with_equal_ids(async { join_all(waits).await }).await;
    }

    async fn release_after(&self, delay: Duration) {
        sleep(delay).await;
        let held = self.held.clone();
        self.holder.run(async move |it| it.store.release(&held).await.unwrap()).await;
    }

    /// Both clones wait, and each must keep the lock that it is handed.
    async fn take_turns(&self) {
        let turns = join_all(self.clones.iter().map(|clone| clone.run(take_turn)));
        assert_eq!(join(turns, self.release_after(secs(20))).await.0, [Released::Released; 2]);
    }
}

fn resume(clone: &Process) {
    for connection in connections(clone.machine) {
        connection.hold(Up);
        connection.hold(Down);
    }
}

async fn take_turn(process: Rc<Process>) -> Released {
    let guard = process.locks.mutex("a").lock().await.unwrap();
    // Long enough for another clone to reconnect, and to repeat a release.
    sleep(secs(12)).await;
    guard.unlock().await.unwrap()
}

fn take_turns_after_idling(idle: Duration) {
    for name in ["postgres", "redis", "sentinel", "cluster", "redis-quorum"] {
        println!("{name}");
        let store = STORES.iter().find(|store| store.name == name).unwrap();
        scripted(async move {
            let scene = Scene::start((store.start)()).await;
            scene.wait_briefly().await;
            sleep(idle).await;
            scene.clones.iter().for_each(|clone| resume(clone));
            scene.take_turns().await;
        });
    }
}

#[test]
fn idle_clones_exclude_each_other() {
    take_turns_after_idling(secs(3));
}

#[test]
fn clones_whose_first_claim_queues_on_a_dead_connection_exclude_each_other() {
    take_turns_after_idling(Duration::ZERO);
}

#[test]
fn clones_do_not_queue_through_a_new_direct_socket() {
    scripted(async {
        let scene = Scene::start(add(Redis::start())).await;
        for clone in &scene.clones {
            clone.run(async |it| open_direct_socket(&it).await).await;
        }
        // The idle sockets are closed.
        sleep(secs(11)).await;
        scene.wait_briefly().await;
        for clone in &scene.clones {
            resume(clone);
            let ask_for_a_socket = async |it: Rc<Process>| {
                let before = connections(it.machine).len();
                // Stop once it opens, because a cancelled request would make it unusable.
                for _ in (0..16).take_while(|_| connections(it.machine).len() == before) {
                    timeout_at(now().plus(ms(1)), it.store.acquire(&claim("b", secs(30)))).await;
                }
            };
            clone.run(ask_for_a_socket).await;
        }
        sleep(ms(100)).await;
        scene.take_turns().await;
    });
}

#[test]
fn new_listener_of_a_clone_hears_no_grant_of_the_original() {
    scripted(async {
        let scene = Scene::start(add(Cluster::start())).await;
        let [original, clone] = &scene.clones;
        resume(clone);
        // A claim that is sent again subscribes first, which does not use the command connection.
        let resend = clone.run(async |it| {
            let claim = claim("a", secs(30)).with_queue(true);
            for limit in [ms(10), secs(1)] {
                timeout_at(now().plus(limit), it.store.acquire(&claim)).await;
            }
        });
        let others = join(resend, scene.release_after(ms(300)));
        assert_eq!(join(original.run(take_turn), others).await.0, Released::Released);
    });
}
