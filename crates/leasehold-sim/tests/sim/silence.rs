//! Servers and connections that stop answering.

use leasehold::clock::{now, sleep, timeout_at};
use leasehold::store::{Claim, Renewal};
use leasehold::{ErrorKind, Mode, NoneIfBusy, Released, Status};
use leasehold_sim::backend::{Backend as _, Layout, add, backends};
use leasehold_sim::network::Fate::{Delivered, Late, Lost, Refused, Slow};
use leasehold_sim::network::{self, script};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::consul::Consul;
use leasehold_sim::stores::redis::Redis;
use leasehold_sim::{checks, scripted};

use crate::claims::{claim, nodes, on, quorum, take};

#[test]
fn holder_keeps_its_lock_on_every_store_while_its_connections_keep_going_silent() {
    for store in STORES {
        scripted(async {
            on((store.start)(), async |process| {
                let guard = process.locks.mutex("a").lock().await.unwrap();
                for _ in 0..3 {
                    for server in backends().iter().flat_map(|backend| backend.servers()) {
                        network::silence(process.machine, server);
                    }
                    sleep(secs(20)).await;
                    assert_eq!(guard.status(), Status::Held, "{}", store.name);
                }
            })
            .await;
        });
    }
}

#[test]
fn consul_repeats_a_renewal_on_a_new_connection_although_the_pool_is_newer() {
    scripted(async {
        let consul = Consul::start();
        on(add(consul.clone()), async move |process| {
            let guard = process.locks.mutex("a").lock().await.unwrap();
            for _ in 0..200 {
                network::silence(process.machine, consul.servers()[0]);
                sleep(secs(1)).await;
                // Its short TTL makes this call give up the silent connections before a renewal does.
                drop(process.locks.mutex("b").ttl(secs(3)).try_lock().await.none_if_busy());
                assert_eq!(guard.status(), Status::Held);
            }
        })
        .await;
    });
}

#[test]
fn redis_keeps_its_connection_when_a_short_ttl_leaves_no_time_for_the_reply() {
    scripted(async {
        let redis = Redis::start();
        on(add(redis.clone()), async move |process| {
            let (hasty, before) = (claim("a", ms(100)), network::connections(process.machine));
            redis.servers()[0].pause(ms(200));
            for _ in 0..2 {
                assert_eq!(process.store.acquire(&hasty).await.unwrap_err().kind(), ErrorKind::Unknown);
            }
            sleep(secs(3)).await;
            assert_eq!(network::connections(process.machine), before);
        })
        .await;
    });
}

#[test]
fn repeated_release_is_not_confirmed_while_a_majority_has_the_lock() {
    scripted(async {
        let [down, slow, _] = nodes();
        on(quorum(0), async move |process| {
            let held = take(&*process.store, &claim("a", secs(60))).await;
            sleep(ms(20)).await;
            network::take_down(down.machine, secs(2));
            script(slow.machine, [Slow(ms(200)), Refused]);
            assert!(timeout_at(now().plus(ms(50)), process.store.release(&held)).await.is_none());
            assert_eq!(process.store.release(&held).await.unwrap_err().kind(), ErrorKind::Unknown);
            sleep(secs(5)).await;
            checks::nothing_is_left(|_| false);
        })
        .await;
    });
}

#[test]
fn handle_finds_a_later_attempt_although_a_node_of_its_majority_is_down() {
    scripted(async {
        let (nodes, layout) = (nodes::<6>(), Layout::ring(quorum(0), quorum(3)));
        let (first, second) = (Process::start(layout.clone()).await, Process::start(layout).await);
        // The first attempt fails, and the second gets only two nodes.
        script(nodes[1].machine, [Lost]);
        network::take_down(nodes[2].machine, secs(2));
        let handing = first.run(async |it| it.locks.mutex("a").lock().await.unwrap().hand_over().await);
        let handle = handing.await.unwrap();
        sleep(secs(3)).await;
        assert_ne!(nodes[0].holds(handle.name())[0].id, handle.claim_id());
        assert_eq!(nodes[2].holds(handle.name()), []);
        network::take_down(nodes[1].machine, secs(1));
        let using = second.run(async move |it| {
            assert!(!matches!(it.locks.renew(&handle, secs(60)).await, Ok(Renewal::Lost)));
            it.locks.release(&handle).await
        });
        assert_eq!(using.await.unwrap(), Released::Released);
        sleep(secs(4)).await;
        checks::nothing_is_left(|_| false);
    });
}

#[test]
fn consul_wakes_a_waiter_whose_unanswered_request_has_taken_the_permits() {
    scripted(async {
        let consul = Consul::start();
        let layout = add(consul.clone());
        let (holder, waiter) = (Process::start(layout.clone()).await, Process::start(layout).await);
        let guard = holder.run(async |it| it.locks.mutex("a").lock().await.unwrap()).await;
        // Two sessions and the claim. Then it is resent and queues, but marks the lock only after its release.
        let fates = [&[Delivered; 2][..], &[Late(ms(600))], &[Delivered; 5], &[Slow(secs(1))]];
        script(consul.servers()[0], fates.concat());
        let permits = Mode::Permit { count: 2, of: 3 };
        let waiting = waiter.run(async move |it| it.locks.mutex("a").mode(permits).lock().await.unwrap());
        sleep(ms(300)).await;
        holder.run(async |_| guard.unlock().await.unwrap()).await;
        assert!(timeout_at(now().plus(secs(5)), waiting).await.is_some());
    });
}

#[test]
fn consul_asks_for_its_first_session_again_on_a_new_connection() {
    scripted(async {
        let consul = Consul::start();
        on(add(consul.clone()), async move |process| {
            network::silence(process.machine, consul.servers()[0]);
            assert!(process.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_some());
        })
        .await;
    });
}

#[test]
fn consul_keeps_a_late_request_from_queueing_a_claim_that_was_handed_over() {
    for late in 0..10 {
        scripted(async move {
            let consul = Consul::start();
            let layout = add(consul.clone());
            let (reader, writer) = (Process::start(layout.clone()).await, Process::start(layout).await);
            let guard =
                reader.run(async |it| it.locks.mutex("a").mode(Mode::Shared).lock().await.unwrap()).await;
            script(consul.servers()[0], [vec![Delivered; late], vec![Late(ms(700))]].concat());
            let handle = writer.run(async |it| {
                let guard = it.locks.mutex("a").wait_for_store(true).lock().await.unwrap();
                guard.hand_over().await.unwrap()
            });
            sleep(ms(500)).await;
            reader.run(async |_| drop(guard)).await;
            let handle = handle.await;
            for _ in 0..20 {
                assert_eq!(consul.waiters(handle.name()), [], "request {late} was late");
                sleep(ms(50)).await;
            }
        });
    }
}

#[test]
fn release_by_handle_removes_what_a_late_request_has_queued() {
    scripted(async {
        let redis = Redis::start();
        let layout = add(redis.clone());
        let (first, second) = (Process::start(layout.clone()).await, Process::start(layout).await);
        // The claim has to be resent.
        network::silence(first.machine, redis.0.machine);
        let hand_over = first.run(async |it| it.locks.mutex("a").lock().await.unwrap().hand_over().await);
        let handle = hand_over.await.unwrap();
        let late = Claim::new(handle.name().clone(), handle.claim_id(), secs(30)).with_queue(true);
        let script = second.run(async move |it| {
            let _guard = it.locks.mutex("a").take_over(&handle).await.unwrap();
            first.run(async move |it| it.store.acquire(&late).await.map(drop).unwrap()).await;
            assert_eq!(redis.waiters(handle.name()), [handle.claim_id()]);
            it.locks.release(&handle).await.map(drop).unwrap();
            assert_eq!(redis.waiters(handle.name()), []);
        });
        script.await;
    });
}

#[test]
fn http_clients_give_up_their_whole_pool_after_one_silent_connection() {
    for store in STORES.iter().filter(|store| ["consul", "kubernetes"].contains(&store.name)) {
        scripted(async {
            on((store.start)(), async |process| {
                // Only about every other pool has more than one connection.
                for _ in 0..20 {
                    network::silence(process.machine, backends()[0].servers()[0]);
                    process.locks.mutex("a").lock().await.unwrap().unlock().await.unwrap();
                    sleep(secs(1)).await;
                }
            })
            .await;
        });
    }
}
