//! The option `grace` on Redis, with the faults in a fixed order.

use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all};
use leasehold::admin::Query;
use leasehold::clock::host::Branch;
use leasehold::clock::{claim_id, now, sleep, timeout_at};
use leasehold::keyed::KeyedLocks;
use leasehold::once::{Begun, DAY, Schedule};
use leasehold::store::{Acquired, Claim, Held, Name, Renewal};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::{ErrorKind, Fairness, Guard, LockOptions, Loss, Mutex, NoneIfBusy, Released, Status};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::network::Direction::{Down, Up};
use leasehold_sim::plan::plan;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::Executor;
use leasehold_sim::stores::STORES;
use leasehold_sim::stores::redis::{Cluster, Redis, Sentinel, Snapshot, slot_of};
use leasehold_sim::{network, scripted_with_grace, simulate};

pub(crate) const GRACE: Duration = secs(10);

fn name() -> Name {
    Name::new("a").unwrap()
}

pub(crate) fn mutex(process: &Process) -> Mutex {
    process.locks.mutex("a").ttl(GRACE)
}

/// Returns when every node has the lock.
pub(crate) async fn lock(process: &Process) -> Guard {
    let guard = mutex(process).lock().await.unwrap();
    sleep(ms(20)).await;
    guard
}

/// Returns when the grace that its first request starts is over.
pub(crate) async fn start(layout: Layout) -> Rc<Process> {
    let process = Process::start(layout).await;
    sleep(GRACE + secs(1)).await;
    process
}

/// Runs `script` in a client of one server, of a changing ring of two, or of a quorum.
pub(crate) fn on_nodes<const N: usize>(script: impl AsyncFnOnce([Rc<Redis>; N], Rc<Process>) + 'static) {
    scripted_with_grace(GRACE, async {
        let nodes = [(); N].map(|()| Redis::start());
        let layout = match nodes.clone().map(|node| add(node)).as_slice() {
            [only] => only.clone(),
            [old, new] => Layout::ring(old.clone(), new.clone()),
            all => Layout::Quorum(all.into()),
        };
        start(layout).await.run(async move |process| script(nodes, process).await).await;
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
        assert!(mutex(&process).try_lock().await.none_if_busy().unwrap().is_none());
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
        assert_eq!(timeout_at(now().plus(GRACE), guard.lost()).await, Some(Loss::Removed));
        assert_eq!(first.holds(&name()), []);
    });
}

#[test]
fn split_vote_beside_a_node_in_its_grace_is_not_busy() {
    on_nodes(async |[_, _, flushed], process| {
        let rival = Process::start(Layout::Node(0)).await;
        let _part = rival.run(async |rival| lock(&rival).await).await;
        flushed.flush();
        assert!(mutex(&process).try_lock().await.none_if_busy().unwrap_err().grace_left().is_some());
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
fn holder_prolongs_a_grace_that_a_shorter_length_has_started() {
    on_nodes(async |[redis], process| {
        let guard = lock(&process).await;
        redis.flush();
        let config = RedisConfig::from_url(&format!("redis://{}?grace=2s", redis.0.address)).unwrap();
        RedisStore::connect(config, Executor::Keeper.runtime()).await.unwrap();
        sleep(GRACE / 2).await;
        assert!(mutex(&process).try_lock().await.none_if_busy().unwrap_err().grace_left().is_some());
        sleep(GRACE * 2).await;
        assert_eq!(guard.status(), Status::Held);
    });
}

#[test]
fn refusal_that_is_read_late_does_not_prolong_a_grace() {
    on_nodes(async |[redis], process| {
        let local = mutex(&process).fairness(Fairness::LocalFirst { max: 3 });
        redis.flush();
        let mut neglected = Box::pin(process.locks.mutex("b").lock());
        assert!(timeout_at(now().plus(secs(1)), &mut neglected).await.is_none());
        // Its next attempt is due, and leaves with this poll.
        sleep(secs(2)).await;
        assert!((&mut neglected).now_or_never().is_none());
        // The server's clock gains a little, so the grace ends earlier than that reply says.
        sleep(secs(1)).await;
        redis.servers()[0].set_skew(ms(20));
        let _guard = local.lock().await.unwrap();
        assert!((&mut neglected).now_or_never().is_none());
        assert!(local.lock_for(ms(10)).await.none_if_busy().unwrap().is_none());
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
                    assert_ne!(error.kind(), ErrorKind::Busy);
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
        let process = start(add(sentinel.clone())).await;
        let script = process.run(async move |process| {
            let guard = lock(&process).await;
            sentinel.promote(1);
            let promoted = now();
            assert_eq!(timeout_at(promoted.plus(GRACE), guard.lost()).await, Some(Loss::Expired));
            assert!(now() < promoted.plus(GRACE));
        });
        script.await;
    });
}

#[test]
fn lease_that_one_replica_lacks_does_not_count() {
    scripted_with_grace(GRACE, async {
        let sentinel = Sentinel::start();
        sentinel.awaits_replicas.set(true);
        let process = start(add(sentinel.clone())).await;
        let script = process.run(async move |process| {
            let guard = lock(&process).await;
            network::cut(sentinel.shard.master().machine, sentinel.shard.servers[1].machine, GRACE * 2);
            assert_eq!(timeout_at(now().plus(GRACE), guard.lost()).await, Some(Loss::Expired));
        });
        script.await;
    });
}

#[test]
fn rivals_do_not_find_each_other_busy_while_a_replica_is_missing() {
    scripted_with_grace(GRACE, async {
        let sentinel = Sentinel::start();
        sentinel.awaits_replicas.set(true);
        let process = start(add(sentinel.clone())).await;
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
        let process = start(add(group.clone())).await;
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
            assert!(mutex(&process).try_lock().await.none_if_busy().unwrap_err().grace_left().is_some());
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

#[test]
fn handle_outlasts_a_clean_restart_while_it_is_taken_over() {
    fn check<const N: usize>(restarted: usize) {
        on_nodes::<N>(async move |nodes, process| {
            let handle = lock(&process).await.hand_over().await.unwrap();
            for node in &nodes[..restarted] {
                node.restart_from(node.snapshot(), secs(1));
            }
            sleep(GRACE / 2).await;
            let (heir, rival) =
                join(mutex(&process).take_over(&handle), mutex(&process).lock_for(GRACE * 2)).await;
            assert!(heir.unwrap().status() == Status::Held && rival.none_if_busy().unwrap().is_none());
        });
    }
    check::<1>(1);
    (1..=3).for_each(check::<3>);
}

#[test]
fn handle_keeps_every_node_while_a_majority_is_in_a_grace() {
    on_nodes::<3>(async |nodes, process| {
        let handle = lock(&process).await.hand_over().await.unwrap();
        for node in &nodes[..2] {
            node.restart_from(node.snapshot(), secs(1));
        }
        sleep(GRACE / 2).await;
        let look = async {
            sleep(secs(2)).await;
            nodes[2].holds(handle.name()).iter().any(|hold| hold.id == handle.claim_id())
        };
        let (heir, was_kept) = join(mutex(&process).take_over(&handle), look).await;
        assert!(was_kept && heir.unwrap().status() == Status::Held);
    });
}

#[test]
fn forgotten_handle_is_lost_without_a_wait() {
    on_nodes(async |[redis], process| {
        let (handle, began) = (lock(&process).await.hand_over().await.unwrap(), now());
        redis.flush();
        assert_eq!(mutex(&process).take_over(&handle).await.unwrap_err().kind(), ErrorKind::Lost);
        assert!(now().since(began) < secs(1));
    });
}

#[test]
fn holder_outlasts_the_reboots_of_a_quorum_only_with_a_grace_and_a_ttl_in_between() {
    for (pause, status) in [(GRACE, Status::Lost), (GRACE * 2, Status::Held)] {
        on_nodes::<3>(async move |nodes, process| {
            let guard = lock(&process).await;
            for node in &nodes {
                node.restart_from(node.snapshot(), GRACE * 2);
                sleep(GRACE * 2 + pause).await;
            }
            assert_eq!(guard.status(), status);
        });
    }
}

#[test]
fn job_waits_out_a_grace_and_keeps_its_whole_wait() {
    // The second host waits for the first one's run.
    for (wait, busy) in [(secs(0), 1), (secs(4), 0), (GRACE + secs(1), 0)] {
        on_nodes(async move |[redis], process| {
            redis.flush();
            let job = process.locks.mutex("a").max_wait(wait);
            let work = async |_: &Guard| {
                sleep(secs(3)).await;
                Ok::<_, ()>(())
            };
            let runs = join_all([(); 2].map(|()| job.run_recorded(work))).await;
            let errors: Vec<_> = runs.into_iter().filter_map(|run| Some(run.err()?.kind())).collect();
            assert_eq!(errors, vec![ErrorKind::Busy; busy]);
            redis.flush();
            assert!(matches!(job.begin_once(&Schedule::every(DAY).unwrap()).await, Ok(Begun::Due(..))));
        });
    }
}

#[test]
fn job_gives_up_on_a_server_that_keeps_forgetting() {
    on_nodes(async |[redis], process| {
        let flushes = async {
            for _ in 0..6 {
                redis.flush();
                sleep(GRACE / 2).await;
            }
        };
        let ((), job) = join(flushes, Box::pin(mutex(&process).max_wait(secs(0)).lock_for_job())).await;
        assert!(job.unwrap_err().grace_left().is_some());
    });
}

#[test]
fn key_stays_locked_for_its_default_ttl_or_its_extension_and_no_longer() {
    for (extension, rest) in [(None, 10), (Some(5), 10), (Some(100), 100)] {
        on_nodes(async move |[redis], process| {
            let keys = KeyedLocks::new(&process.locks);
            keys.acquire("a").await.unwrap();
            redis.flush();
            sleep(secs(50)).await;
            if let Some(extension) = extension {
                keys.extend("a", secs(extension)).await.unwrap();
            }
            sleep(secs(rest - 2)).await;
            assert_eq!((keys.len(), redis.holds(&name()).len()), (1, 1));
            sleep(secs(3)).await;
            assert_eq!((keys.len(), redis.holds(&name()).len()), (0, 0));
        });
    }
}

/// Runs `script` with the number of the shard that has the locks.
pub(crate) fn on_cluster(script: impl AsyncFnOnce(Rc<Cluster>, usize, Rc<Process>) + 'static) {
    scripted_with_grace(GRACE, async {
        let cluster = Cluster::start();
        let (home, process) = (cluster.shard_of(slot_of(b"a")), start(add(cluster.clone())).await);
        let script = process.run(async move |process| {
            lock(&process).await.unlock().await.unwrap();
            script(cluster, home, process).await;
        });
        script.await;
    });
}

pub(crate) async fn move_locks(cluster: &Cluster, to: usize) {
    let migration = cluster.begin_move(slot_of(b"a"), to);
    cluster.move_keys(migration, |_| true);
    cluster.end_move(migration).await;
}

#[test]
fn slot_that_loses_a_lock_elsewhere_and_returns_with_its_old_record_starts_a_grace() {
    on_cluster(async |cluster, home, process| {
        let away = (home + 1) % 3;
        move_locks(&cluster, away).await;
        cluster.shards[away].stall_replication();
        let guard = lock(&process).await;
        cluster.promote(away);
        cluster.demote(away);
        cluster.announce(away).await;
        move_locks(&cluster, home).await;
        assert_eq!(cluster.holds(&name()), []);
        assert!(mutex(&process).try_lock().await.none_if_busy().unwrap_err().grace_left().is_some());
        sleep(GRACE * 2).await;
        assert_eq!(guard.status(), Status::Held);
    });
}

#[test]
fn migrating_slot_renews_but_gets_no_second_record() {
    on_cluster(async |cluster, home, process| {
        let (guard, away) = (lock(&process).await, (home + 1) % 3);
        let migration = cluster.begin_move(slot_of(b"a"), away);
        cluster.move_keys(migration, |key| !key.ends_with(":grace"));
        sleep(GRACE * 2).await;
        assert!(mutex(&process).try_lock().await.none_if_busy().unwrap_err().is_transient());
        cluster.move_keys(migration, |_| true);
        cluster.end_move(migration).await;
        assert!(mutex(&process).try_lock().await.none_if_busy().unwrap_err().grace_left().is_some());
        assert_eq!(guard.unlock().await.unwrap(), Released::Released);
    });
}

#[test]
fn grace_at_the_end_of_a_jobs_wait_adds_only_its_own_length() {
    on_nodes(async |[redis], process| {
        let (_guard, began, job) = (lock(&process).await, now(), mutex(&process).max_wait(secs(60)));
        let flush = async {
            sleep(secs(55)).await;
            redis.flush();
        };
        assert_eq!(join(flush, Box::pin(job.lock_for_job())).await.1.unwrap_err().kind(), ErrorKind::Busy);
        assert!((secs(65)..secs(72)).contains(&now().since(began)));
    });
}

#[test]
fn handle_is_not_called_lost_while_a_node_of_its_majority_is_down() {
    on_nodes(async |[taken, down, _], process| {
        let rival = Process::start(Layout::Node(0)).await;
        let _part = rival.run(async |rival| lock(&rival).await).await;
        let handle = lock(&process).await.hand_over().await.unwrap();
        assert_ne!(taken.holds(&name())[0].id, handle.claim_id());
        network::take_down(down.0.machine, secs(1));
        assert_eq!(mutex(&process).take_over(&handle).await.unwrap_err().kind(), ErrorKind::Unavailable);
        sleep(secs(4)).await;
        assert_eq!(mutex(&process).take_over(&handle).await.unwrap().status(), Status::Held);
    });
}

#[test]
fn take_over_waits_for_a_grace_that_ends_after_the_handles_lease() {
    on_nodes(async |[redis], process| {
        let handle = lock(&process).await.hand_over().await.unwrap();
        sleep(GRACE / 2).await;
        redis.restart_from(redis.snapshot(), Duration::ZERO);
        sleep(secs(1)).await;
        assert_eq!(mutex(&process).take_over(&handle).await.unwrap().status(), Status::Held);
    });
}

/// Returns a lock that the first node got late, with a larger token.
async fn lock_with_two_tokens(process: &Process) -> Guard {
    let rival = Process::start(Layout::Node(0)).await;
    let part = rival.run(async |rival| lock(&rival).await).await;
    let guard = lock(process).await;
    let hold_again = async |rival: Rc<Process>| {
        // It queues first, because the new holder takes the node as soon as that is free.
        let unlock = async {
            sleep(ms(50)).await;
            part.unlock().await.unwrap();
        };
        join(mutex(&rival).lock(), unlock).await.0.unwrap().unlock().await.unwrap();
    };
    rival.run(hold_again).await;
    sleep(GRACE / 2).await;
    guard
}

#[test]
fn handle_counts_a_node_that_got_the_lock_late_if_it_needs_it() {
    for is_needed in [false, true] {
        on_nodes(async move |[_, down, _], process| {
            let heir = Process::start(process.layout.clone()).await;
            let guard = lock_with_two_tokens(&process).await;
            let token = guard.fencing_token();
            if is_needed {
                network::take_down(down.0.machine, GRACE);
            }
            let handle = guard.hand_over().await.unwrap();
            let page = process.locks.inspect(&Query::One(name())).await.unwrap();
            let shown = page.items[0].holder.as_ref().unwrap().token;
            assert_eq!((Some(handle.fencing_token()), shown > Some(token)), (shown, is_needed));
            assert!(matches!(process.locks.renew(&handle, GRACE).await, Ok(Renewal::Renewed(_))));
            let inherit = async move |heir: Rc<Process>| {
                assert!(matches!(heir.locks.renew(&handle, GRACE).await, Ok(Renewal::Renewed(_))));
                assert!(Some(mutex(&heir).take_over(&handle).await.unwrap().fencing_token()) > shown);
            };
            heir.run(inherit).await;
        });
    }
}

#[test]
fn take_over_that_cannot_be_confirmed_does_not_call_the_handle_lost() {
    on_nodes(async |[in_grace, down, _], process| {
        let handle = lock(&process).await.hand_over().await.unwrap();
        in_grace.flush();
        let fail_after_the_revocation = async {
            while down.holds(&name())[0].id == handle.claim_id() {
                sleep(Duration::from_micros(10)).await;
            }
            sleep(plan().latency).await;
            network::take_down(down.0.machine, secs(1));
        };
        let both = join(mutex(&process).take_over(&handle), fail_after_the_revocation);
        let error = timeout_at(now().plus(GRACE * 2), both).await.unwrap().0.unwrap_err();
        assert!(error.kind() == ErrorKind::Unknown && error.to_string().contains("taken over"), "{error}");
    });
}

#[test]
fn node_that_missed_the_raise_for_a_handle_catches_up() {
    on_nodes(async |[_, late, other], process| {
        let guard = lock_with_two_tokens(&process).await;
        network::take_down(late.0.machine, secs(1));
        let handle = guard.hand_over().await.unwrap();
        sleep(GRACE / 2).await;
        assert!(matches!(process.locks.renew(&handle, GRACE).await, Ok(Renewal::Renewed(_))));
        network::take_down(other.0.machine, GRACE);
        assert!(matches!(process.locks.renew(&handle, GRACE).await, Ok(Renewal::Renewed(_))));
    });
}

#[test]
fn hand_over_reclaims_before_it_compares_tokens() {
    on_nodes(async |[_, second, third], process| {
        let guard = lock_with_two_tokens(&process).await;
        let token = guard.fencing_token();
        second.flush();
        third.flush();
        assert_eq!(guard.hand_over().await.unwrap().fencing_token(), token);
    });
}

#[test]
fn lost_guard_with_two_tokens_is_not_handed_over() {
    on_nodes::<3>(async |nodes, process| {
        let guard = lock_with_two_tokens(&process).await;
        for node in nodes {
            network::take_down(node.0.machine, GRACE * 2);
        }
        sleep(GRACE).await;
        assert_eq!(guard.hand_over().await.unwrap_err().kind(), ErrorKind::Lost);
    });
}

#[test]
fn top_up_that_arrives_after_a_rivals_hold_does_not_revive_a_handle() {
    on_nodes::<3>(async |_, process| {
        let [first, last] = [Process::start(Layout::Node(0)).await, Process::start(Layout::Node(2)).await];
        let handle = lock(&process).await.hand_over().await.unwrap();
        let (copy, top_up) = (handle.clone(), Claim::new(name(), handle.claim_id(), GRACE));
        sleep(GRACE / 2).await;
        let partial = first.run(async move |it| it.locks.renew(&copy, GRACE).await).await;
        assert!(matches!(partial, Ok(Renewal::Renewed(_))));
        sleep(GRACE * 3 / 5).await;
        lock(&process).await.unlock().await.unwrap();
        let late = last.run(async move |it| it.store.acquire(&top_up).await).await;
        assert!(matches!(late, Ok(Acquired::Granted(_))));
        assert_eq!(mutex(&process).take_over(&handle).await.unwrap_err().kind(), ErrorKind::Lost);
    });
}
