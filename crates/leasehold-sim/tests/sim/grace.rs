//! The option `grace` on Redis, with the faults in a fixed order.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use leasehold::clock::host::Branch;
use leasehold::clock::{claim_id, now, sleep};
use leasehold::store::{Acquired, Claim, Held, Name, Renewal};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::{Fairness, Guard, LockOptions, Loss, Mutex, Released, Status};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::network::Direction::{Down, Up};
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::Executor;
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::redis::{Redis, Sentinel, Snapshot};
use leasehold_sim::{network, scripted_with_grace, simulate};

const GRACE: Duration = secs(10);

fn name() -> Name {
    Name::new("a").unwrap()
}

fn mutex(process: &Process) -> Mutex {
    process.locks.mutex("a").ttl(GRACE)
}

/// Returns when every node has the lock.
async fn lock(process: &Process) -> Guard {
    let guard = mutex(process).lock().await.unwrap();
    sleep(ms(20)).await;
    guard
}

/// Runs `script` in a client of one server, of a changing ring of two, or of a quorum.
fn on_nodes<const N: usize>(script: impl AsyncFnOnce([Rc<Redis>; N], Rc<Process>) + 'static) {
    scripted_with_grace(GRACE, async {
        let nodes = [(); N].map(|()| Redis::start());
        let layout = match nodes.clone().map(|node| add(node)).as_slice() {
            [only] => only.clone(),
            [old, new] => Layout::ring(old.clone(), new.clone()),
            all => Layout::Quorum(all.into()),
        };
        Process::start(layout).await.run(async move |process| script(nodes, process).await).await;
    });
}

#[test]
fn seeds_reclaim_and_grant_again() {
    let store = STORES.iter().find(|it| it.name == "redis").unwrap().always_with_grace().unwrap();
    assert!((0..200).any(|seed| {
        let report = simulate(&store, seed);
        assert_eq!(report.failure, None, "scripts/simulate --grace --store redis --from {seed} --trace");
        report.branches.contains_key(&Branch::Reclaim) && report.grants_after_grace > 0
    }));
}

#[test]
fn holder_survives_the_restart_of_a_whole_quorum() {
    on_nodes::<3>(async |nodes, process| {
        let guard = lock(&process).await;
        for node in &nodes {
            node.restart_from(Snapshot::default(), Duration::ZERO);
        }
        sleep(GRACE * 2).await;
        assert_eq!(guard.status(), Status::Held);
        assert!(mutex(&process).try_lock().await.unwrap().is_none());
    });
}

#[test]
fn reclaim_on_a_node_counts_only_within_that_nodes_lease() {
    for (outage, counts) in [(GRACE / 5, true), (GRACE, false)] {
        on_nodes(async move |[restarted, other, _], process| {
            let guard = lock(&process).await;
            restarted.restart_from(Snapshot::default(), outage);
            sleep(outage + GRACE / 2).await;
            assert_eq!(restarted.holds(&name()).len(), usize::from(counts), "reclaimed");
            network::take_down(other.0.machine, GRACE);
            assert_eq!(guard.extend(GRACE).await.is_ok(), counts);
        });
    }
}

#[test]
fn handle_does_not_count_a_node_that_returned_after_its_lease() {
    on_nodes(async |[restarted, other, _], process| {
        let guard = lock(&process).await;
        restarted.restart_from(Snapshot::default(), GRACE);
        sleep(GRACE * 3 / 2).await;
        let handle = guard.hand_over().await.unwrap();
        let heir = Process::start(process.layout.clone()).await;
        network::take_down(other.0.machine, GRACE);
        assert!(heir.run(async move |heir| heir.locks.renew(&handle, GRACE).await).await.is_err());
    });
}

#[test]
fn slow_renewal_reclaims_nothing_after_a_hand_over() {
    on_nodes(async |[flushed, _, _], process| {
        let guard = lock(&process).await;
        flushed.flush();
        network::cut(process.machine, flushed.0.machine, ms(50));
        guard.hand_over().await.unwrap();
        sleep(secs(1)).await;
        assert_eq!(flushed.holds(&name()), []);
    });
}

#[test]
fn guard_that_took_a_lock_over_does_not_reclaim_on_a_quorum() {
    on_nodes(async |[first, second, _], process| {
        let handle = lock(&process).await.hand_over().await.unwrap();
        let guard = mutex(&process).take_over(&handle).await.unwrap();
        first.flush();
        second.flush();
        assert_eq!(guard.lost().await, Loss::Removed);
        assert_eq!(first.holds(&name()), []);
    });
}

#[test]
fn split_vote_beside_a_node_in_its_grace_is_not_busy() {
    on_nodes(async |[_, _, flushed], process| {
        let rival = Process::start(Layout::Node(0)).await;
        let _part = rival.run(async |rival| lock(&rival).await).await;
        flushed.flush();
        assert!(mutex(&process).try_lock().await.unwrap_err().grace_left().is_some());
    });
}

#[test]
fn changing_ring_keeps_the_other_node_of_a_forgotten_lease() {
    on_nodes(async |[old, new], process| {
        let claim = Claim::new(name(), claim_id(), GRACE);
        let Ok(Acquired::Granted(grant)) = process.store.acquire(&claim).await else { panic!("it is free") };
        let held = [Held::new(&claim, &grant)];
        old.flush();
        assert!(matches!(process.store.renew(&held).await[..], [Ok(Renewal::Lost)]));
        assert_eq!(new.holds(&name()).len(), 1);
        process.store.release(&held[0]).await.unwrap();
        assert_eq!(new.holds(&name()), []);
    });
}

#[test]
fn rivals_on_a_changing_ring_do_not_find_each_other_busy_while_the_new_node_is_in_its_grace() {
    on_nodes(async |[old, new], process| {
        new.flush();
        let mutexes = [(); 4].map(|()| mutex(&process));
        let tries = join_all(mutexes.iter().map(Mutex::try_lock)).await;
        let waits = join_all(mutexes.iter().map(|mutex| mutex.lock_for(secs(2)))).await;
        for outcome in tries.into_iter().chain(waits) {
            assert!(outcome.unwrap_err().grace_left().is_some());
        }
        sleep(ms(100)).await;
        assert_eq!((old.holds(&name()), old.waiters(&name())), (vec![], vec![]));
    });
}

#[test]
fn release_before_the_reclaim_is_no_loss() {
    on_nodes(async |[redis], process| {
        let guard = lock(&process).await;
        redis.flush();
        assert_eq!(guard.unlock().await.unwrap(), Released::Released);
        sleep(GRACE / 2).await;
        assert_eq!(redis.holds(&name()), []);
    });
}

#[test]
fn reclaim_that_arrives_after_its_release_is_stopped_by_the_tombstone() {
    for loses_tombstone in [false, true] {
        on_nodes(async move |[redis], process| {
            let guard = lock(&process).await;
            // This loads the scripts.
            redis.flush();
            guard.extend(GRACE).await.unwrap();
            redis.flush();
            // The next renewal finds nothing, and the reclaim that follows it is held up.
            let gates = network::connections(process.machine);
            for gate in &gates {
                gate.hold(Down);
            }
            sleep(ms(1200)).await;
            for gate in &gates {
                gate.hold(Up);
                gate.open(Down);
            }
            // The client moves to a new connection.
            sleep(secs(4)).await;
            assert_eq!(guard.unlock().await.unwrap(), Released::Released);
            if loses_tombstone {
                redis.flush();
            }
            for gate in &gates {
                gate.open(Up);
            }
            sleep(ms(100)).await;
            assert_eq!(redis.holds(&name()).len(), usize::from(loses_tombstone));
        });
    }
}

#[test]
fn lock_is_lost_if_the_server_has_taken_another_length() {
    on_nodes(async |[redis], process| {
        let guard = lock(&process).await;
        redis.flush();
        let config = RedisConfig::from_url(&format!("redis://{}?grace=1s", redis.0.address)).unwrap();
        RedisStore::connect(config, Executor::Keeper.runtime()).await.unwrap();
        assert_eq!(guard.lost().await, Loss::Removed);
    });
}

#[test]
fn wait_that_ends_in_a_grace_is_an_error_even_after_an_outage() {
    for has_outage in [false, true] {
        on_nodes(async move |[redis], process| {
            let (plain, local) = (mutex(&process), mutex(&process).fairness(Fairness::LocalFirst { max: 3 }));
            let set = process.locks.all(["a", "b"]).options(LockOptions::new().ttl(GRACE));
            redis.flush();
            let waits = async {
                // The first local waiter has the turn, the second never gets it, and the third inherits it.
                let waits = [(&plain, 4), (&local, 2), (&local, 1), (&local, 4)];
                let waits = waits.map(|(mutex, limit)| mutex.lock_for(secs(limit)));
                let (single, set) = join(join_all(waits), set.lock_for(secs(4))).await;
                for error in single.into_iter().map(Result::unwrap_err).chain([set.unwrap_err()]) {
                    assert!(has_outage || error.grace_left().is_some(), "{error}");
                }
            };
            let outage = async {
                sleep(ms(2500)).await;
                if has_outage {
                    network::take_down(redis.0.machine, GRACE);
                }
            };
            Box::pin(join(waits, outage)).await;
        });
    }
}

#[test]
fn replaced_master_renews_nothing_if_all_replicas_must_acknowledge() {
    scripted_with_grace(GRACE, async {
        let sentinel = Sentinel::start();
        sentinel.awaits_replicas.set(true);
        let process = Process::start(add(sentinel.clone())).await;
        let script = process.run(async move |process| {
            let guard = lock(&process).await;
            sentinel.promote(1);
            let promoted = now();
            assert_eq!(guard.lost().await, Loss::Expired);
            assert!(now() < promoted.plus(GRACE));
        });
        script.await;
    });
}

#[test]
fn rivals_do_not_find_each_other_busy_while_a_replica_is_missing() {
    scripted_with_grace(GRACE, async {
        let sentinel = Sentinel::start();
        sentinel.awaits_replicas.set(true);
        let process = Process::start(add(sentinel.clone())).await;
        let script = process.run(async move |process| {
            sentinel.shard.stall_replication();
            let mutexes = [(); 3].map(|()| mutex(&process).wait_for_store(true));
            let tries = join_all(mutexes.iter().map(Mutex::try_lock)).await;
            let waits = join_all(mutexes.iter().map(|mutex| mutex.lock_for(GRACE * 2))).await;
            for outcome in tries.into_iter().chain(waits) {
                assert!(outcome.unwrap_err().to_string().contains("replicas did not confirm"));
            }
        });
        script.await;
    });
}

#[test]
fn release_hands_nothing_off_during_the_grace() {
    on_nodes(async |[redis], process| {
        let guard = lock(&process).await;
        let release = async {
            sleep(ms(100)).await;
            redis.restart_from(redis.snapshot(), Duration::ZERO);
            sleep(secs(1)).await;
            assert_eq!(redis.waiters(&name()).len(), 1);
            guard.unlock().await.unwrap();
            assert_eq!(redis.holds(&name()), []);
        };
        let (next, ()) = join(lock(&process), release).await;
        assert_eq!(next.status(), Status::Held);
    });
}

#[test]
fn failover_and_back_starts_a_grace() {
    scripted_with_grace(GRACE, async {
        let group = Sentinel::start();
        group.awaits_replicas.set(false);
        let process = Process::start(add(group.clone())).await;
        let script = process.run(async move |process| {
            lock(&process).await.unlock().await.unwrap();
            group.shard.synchronise();
            group.shard.stall_replication();
            let guard = lock(&process).await;
            for number in [1, 0] {
                group.promote(number);
                group.demote();
            }
            assert_eq!(group.holds(&name()), []);
            assert!(mutex(&process).try_lock().await.unwrap_err().grace_left().is_some());
            guard.extend(GRACE).await.unwrap();
        });
        script.await;
    });
}

#[test]
fn break_on_a_quorum_reports_the_grace() {
    on_nodes::<3>(async |nodes, process| {
        let guard = lock(&process).await;
        for node in &nodes {
            node.flush();
        }
        sleep(GRACE / 2).await;
        let error = process.locks.break_lock("a", guard.fencing_token(), "a test", GRACE).await.unwrap_err();
        assert!(error.grace_left().is_some(), "{error}");
        guard.extend(GRACE).await.unwrap();
    });
}
