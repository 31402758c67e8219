//! A node that is down, was down, or gets a request late.

use std::cell::Cell;
use std::iter::repeat_n;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::admin::{Broken, Query};
use leasehold::clock::host::Branch;
use leasehold::clock::sleep;
use leasehold::store::{Acquired, Held, Name, Store as _};
use leasehold::stores::quorum::QuorumStore;
use leasehold::{ErrorKind, Fairness, Mode, NoneIfBusy, Retry};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::machine::elapsed;
use leasehold_sim::network::Direction::Up;
use leasehold_sim::network::Fate::{Delivered, Late, Lost, Slow, SlowReply};
use leasehold_sim::network::{self, script};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::consul::Consul;
use leasehold_sim::stores::redis::Redis;
use leasehold_sim::{checks, scripted};

use crate::claims::{claim, nodes, on, quorum, take};
use crate::default_grace::on_redis;

#[test]
fn waiters_pause_and_give_up_while_the_new_node_of_a_changing_ring_is_down() {
    const TTL: Duration = secs(30);
    let report = scripted(async {
        let [_, new] = nodes();
        on(Layout::ring(Layout::Node(0), Layout::Node(1)), async move |process| {
            let mutex = process.locks.mutex("a").ttl(TTL);
            let guard = mutex.lock().await.unwrap();
            let waiters = join_all([(); 4].map(|()| mutex.lock_for(TTL * 4).map(NoneIfBusy::none_if_busy)));
            let outage = async {
                sleep(secs(1)).await;
                network::take_down(new.machine, TTL * 10);
                guard.unlock().await.unwrap_err();
            };
            for end in Box::pin(join(waiters, outage)).await.0 {
                assert_eq!(end.unwrap_err().kind(), ErrorKind::Unavailable);
            }
            assert!(elapsed() > TTL, "they gave up after {:?}", elapsed());
        })
        .await;
    });
    let rounds = report.branches[&Branch::BackOut];
    assert!(rounds < 1000, "the old node was taken {rounds} times");
}

#[test]
fn failure_that_is_read_late_sets_no_node_of_a_quorum_aside() {
    for is_dropped in [false, true] {
        scripted(async move {
            let nodes = nodes::<3>();
            on(quorum(0), async move |process| {
                let query = Query::One(Name::new("a").unwrap());
                script(nodes[0].machine, [if is_dropped { Slow(secs(60)) } else { Lost }]);
                let mut neglected = process.store.inspect(&query);
                assert!((&mut neglected).now_or_never().is_none());
                sleep(ms(300)).await;
                take(&*process.store, &claim("a", secs(30))).await;
                sleep(ms(300)).await;
                if is_dropped {
                    drop(neglected);
                } else {
                    neglected.await.unwrap();
                }
                sleep(ms(10)).await;
                assert_eq!(process.locks.store::<QuorumStore>().unwrap().set_aside().len(), 0);
            })
            .await;
        });
    }
}

#[test]
fn break_on_a_quorum_removes_a_late_request_from_the_queue() {
    scripted(async {
        let nodes = [(); 3].map(|()| Redis::start());
        let layout = Layout::Quorum(nodes.clone().map(|node| add(node)).into());
        let (holder, straggler) =
            (Process::start(layout.clone()).await, Process::start(Layout::Node(0)).await);
        on(layout, async move |operator| {
            let broken = claim("a", secs(30));
            let token = take(&*holder.store, &broken).await.token.unwrap();
            sleep(ms(20)).await;
            let late_request = async {
                while nodes[0].holds(&broken.name)[0].id == broken.id {
                    sleep(Duration::from_micros(20)).await;
                }
                // It arrives between the revocation and its tombstone.
                let gates = network::connections(operator.machine);
                for gate in &gates {
                    gate.hold(Up);
                }
                let reply = straggler.store.acquire(&broken.clone().with_queue(true)).await;
                assert!(matches!(reply, Ok(Acquired::Queued(_))), "{reply:?}");
                for gate in &gates {
                    gate.open(Up);
                }
            };
            let breaking = operator.locks.break_lock("a", token, "a test", secs(30));
            let outcome = Box::pin(join(breaking, late_request)).await.0.unwrap();
            assert!(matches!(outcome, Broken::Broken { .. }), "{outcome:?}");
            assert_eq!(nodes[0].waiters(&broken.name), []);
        })
        .await;
    });
}

#[test]
fn consul_frees_the_lock_of_a_late_request_whose_tombstone_was_deleted() {
    scripted(async {
        let consul = Consul::with_query("?durable_sessions=no");
        on(add(consul.clone()), async move |process| {
            let holders =
                || consul.holds(&Name::new("a").unwrap()).iter().map(|it| it.id).collect::<Vec<_>>();
            let _keeps_the_session_alive = process.locks.mutex("b").lock().await.unwrap();
            sleep(ms(100)).await;
            script(consul.servers()[0], [Late(secs(3))]);
            let guard = process.locks.mutex("a").lock().await.unwrap();
            let id = guard.claim_id();
            guard.unlock().await.unwrap();
            checks::excuse_leftover(id);
            assert_eq!(consul.delete_tombstones(), 1);
            sleep(secs(4)).await;
            assert_eq!(holders(), [id]);
            sleep(secs(8)).await;
            assert_eq!(holders(), []);
        })
        .await;
    });
}

#[test]
fn consul_extends_a_lock_although_its_idle_session_was_destroyed() {
    scripted(async {
        let consul = Consul::with_query("?durable_sessions=no");
        on(add(consul.clone()), async move |process| {
            let guard = process.locks.mutex("a").lock().await.unwrap();
            let earlier = process.locks.mutex("b").lock().await.unwrap();
            earlier.extend(secs(120)).await.unwrap();
            earlier.unlock().await.unwrap();
            assert_eq!(consul.destroy_idle_sessions(), 1);
            guard.extend(secs(120)).await.unwrap();
            assert!(guard.remaining() > secs(100));
        })
        .await;
    });
}

#[test]
fn consul_frees_such_a_lock_also_after_the_claim_has_expired() {
    scripted(async {
        let consul = Consul::with_query("?durable_sessions=no");
        on(add(consul.clone()), async move |process| {
            let (mine, holders) = (claim("a", secs(10)), || consul.holds(&Name::new("a").unwrap()).len());
            let _keeps_the_session_alive = process.locks.mutex("b").ttl(secs(10)).lock().await.unwrap();
            let mine = mine.with_renewals(true);
            checks::excuse_leftover(mine.id);
            sleep(ms(100)).await;
            script(consul.servers()[0], [Late(secs(15))]);
            assert!(process.store.acquire(&mine).await.is_err());
            take(&*process.store, &mine).await;
            sleep(secs(14)).await;
            assert_eq!((holders(), consul.delete_tombstones()), (0, 1));
            sleep(secs(2)).await;
            assert_eq!(holders(), 1);
            sleep(secs(8)).await;
            assert_eq!(holders(), 0);
        })
        .await;
    });
}

#[test]
fn consul_removes_a_late_waiter_whose_tombstone_was_deleted() {
    let has_seen_one = Rc::new(Cell::new(false));
    for earlier_requests in 0..6 {
        let has_seen_one = has_seen_one.clone();
        scripted(async move {
            let consul = Consul::with_query("?durable_sessions=no");
            on(add(consul.clone()), async move |process| {
                let (mutex, name) = (process.locks.mutex("a"), Name::new("a").unwrap());
                let _reader = mutex.clone().mode(Mode::Shared).lock().await.unwrap();
                let writer = claim("a", secs(30)).with_queue(true).with_renewals(true);
                checks::excuse_leftover(writer.id);
                sleep(ms(100)).await;
                let fates = repeat_n(Delivered, earlier_requests).chain([Late(secs(3))]);
                script(consul.servers()[0], fates);
                let _ = process.store.acquire(&writer).await;
                let _ = process.store.release(&Held::unanswered(&writer)).await;
                consul.delete_tombstones();
                sleep(secs(4)).await;
                has_seen_one.set(has_seen_one.get() || !consul.waiters(&name).is_empty());
                sleep(secs(8)).await;
                assert_eq!(consul.waiters(&name), []);
            })
            .await;
        });
    }
    assert!(has_seen_one.get());
}

#[test]
fn lease_that_has_aged_on_one_node_is_renewed_before_the_guard_is_returned() {
    for is_broken_meanwhile in [false, true] {
        scripted(async move {
            let [old, new] = nodes();
            script(new.machine, [SlowReply(ms(1600))]);
            on(Layout::ring(Layout::Node(0), Layout::Node(1)), async move |process| {
                let (mutex, name) = (process.locks.mutex("a").ttl(secs(2)), Name::new("a").unwrap());
                let meanwhile = async {
                    sleep(secs(1)).await;
                    let mut first = claim("a", secs(2));
                    first.id = old.holds(&name)[0].id;
                    if is_broken_meanwhile {
                        old.release(&Held::unanswered(&first)).await.unwrap();
                    }
                };
                let guard = join(mutex.lock(), meanwhile).await.0.unwrap();
                assert!(guard.remaining() > ms(1800), "{:?}", guard.remaining());
                guard.extend(secs(2)).await.unwrap();
            })
            .await;
        });
    }
}

#[test]
fn first_local_waiter_does_not_keep_a_free_lock_from_others_after_an_outage() {
    crate::setup::on_memory(async |memory, process| {
        let mutex = process.locks.mutex("a").fairness(Fairness::LocalFirst { max: 9 }).wait_for_store(true);
        network::take_down(memory.machine, ms(200));
        let slow = async { drop(mutex.clone().retry(Retry::constant(secs(30))).lock().await.unwrap()) };
        let other = async {
            sleep(secs(2)).await;
            assert!(mutex.lock_for(ms(500)).await.none_if_busy().unwrap().is_some());
        };
        Box::pin(join(slow, other)).await;
    });
}

#[test]
fn local_waiter_with_slow_retries_does_not_keep_a_free_lock_from_others_after_an_outage() {
    crate::setup::on_memory(async |memory, process| {
        let mutex = process.locks.mutex("a").fairness(Fairness::LocalFirst { max: 9 });
        let first = mutex.lock().await.unwrap();
        let slow = async { drop(mutex.clone().retry(Retry::constant(secs(5))).lock().await.unwrap()) };
        let others = async {
            sleep(ms(10)).await;
            network::take_down(memory.machine, ms(200));
            // After a failed renewal, the lock is released instead of being passed on.
            first.extend(secs(30)).await.unwrap_err();
            drop(first);
            sleep(secs(1)).await;
            assert!(mutex.lock_for(ms(500)).await.none_if_busy().unwrap().is_some());
        };
        Box::pin(join(slow, others)).await;
    });
}

#[test]
fn old_failure_to_connect_says_nothing_about_a_new_attempt() {
    on_redis(async |redis, process| {
        let mutex = process.locks.mutex("a");
        network::take_down(redis.0.machine, secs(1));
        sleep(ms(5)).await;
        mutex.lock().await.unwrap_err();
        sleep(secs(60)).await;
        network::set_distance(process.machine, redis.0.machine, ms(50));
        let error = mutex.lock_for(ms(20)).await.unwrap_err();
        assert!(error.to_string().contains("could not connect before the deadline"), "{error}");
    });
}
