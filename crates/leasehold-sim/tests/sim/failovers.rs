//! Failovers and slot migrations in a fixed order.

use std::rc::Rc;

use leasehold::clock::host::Branch;
use leasehold::clock::{claim_id, now, sleep, timeout_at};
use leasehold::store::{Acquired, Claim, Held, Name, Revoked, Woken};
use leasehold::{ErrorKind, Guard, Mode, NoneIfBusy, Released, Status};
use leasehold_sim::backend::{Backend, Layout, add};
use leasehold_sim::machine::Machine;
use leasehold_sim::network::Direction::Down;
use leasehold_sim::plan::Setting;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::redis::{Cluster, Health, Redis, Sentinel, Shard, slot_of};
use leasehold_sim::{network, scripted};

use crate::setup::{enqueue, holders};

fn name() -> Name {
    Name::new("a").unwrap()
}

async fn lock(process: Rc<Process>) -> Guard {
    process.locks.mutex("a").lock().await.unwrap()
}

async fn take(process: &Rc<Process>, claim: Claim) -> Held {
    let submit = async move |process: Rc<Process>| match process.store.acquire(&claim).await {
        Ok(Acquired::Granted(grant)) => Held::new(&claim, &grant),
        other => panic!("{other:?}"),
    };
    process.run(submit).await
}

/// Starts a process whose claims reach a new master at once, before it has repeated its releases there.
async fn without_grace(layout: Layout) -> Rc<Process> {
    Process::start_with(layout, Setting::Off).await
}

/// Takes a lock, which is replicated, and releases it, which is not.
async fn release_unreplicated(process: &Rc<Process>, shard: &Shard) -> Claim {
    let claim = Claim::new(name(), claim_id(), secs(60));
    let held = take(process, claim.clone()).await;
    sleep(ms(100)).await;
    shard.stall_replication();
    process.run(async move |process| process.store.release(&held).await.map(drop).unwrap()).await;
    claim
}

/// Whether a claim is granted within a few attempts.
async fn is_granted(process: &Rc<Process>, claim: Claim) -> bool {
    let submit = async move |process: Rc<Process>| {
        for _ in 0..5 {
            let grace = match process.store.acquire(&claim).await {
                Ok(Acquired::Granted(_)) => return true,
                other => other.err().and_then(|error| error.grace_left()),
            };
            sleep(grace.unwrap_or_default() + ms(100)).await;
        }
        false
    };
    process.run(submit).await
}

#[test]
fn lost_release_is_repeated_when_the_same_server_is_the_master_again() {
    scripted(async {
        let sentinel = Sentinel::start();
        let process = Process::start(add(sentinel.clone())).await;
        release_unreplicated(&process, &sentinel.shard).await;
        for number in [1, 0] {
            sentinel.promote(number);
            sentinel.demote();
        }
        assert_eq!(sentinel.holds(&name()).len(), 1, "the lock is back");
        sentinel.announce();
        sleep(secs(3)).await;
        assert_eq!(sentinel.holds(&name()), []);
    });
}

#[test]
fn lost_release_is_repeated_when_the_new_master_is_unreachable_at_first() {
    scripted(async {
        let sentinel = Sentinel::start();
        let process = Process::start(add(sentinel.clone())).await;
        release_unreplicated(&process, &sentinel.shard).await;
        sentinel.promote(1);
        network::take_down(sentinel.shard.master().machine, secs(15));
        sentinel.announce();
        sentinel.demote();
        sleep(secs(14)).await;
        assert_eq!(sentinel.holds(&name()).len(), 1, "the lock is back");
        sleep(secs(4)).await;
        assert_eq!(sentinel.holds(&name()), []);
    });
}

/// Ends the master of the lock's shard, and promotes its replica.
async fn replace_dead_master(cluster: &Cluster) {
    let number = cluster.shard_of(slot_of(b"a"));
    network::take_down(cluster.shards[number].master().machine, secs(3600));
    sleep(secs(2)).await;
    cluster.promote(number);
    cluster.announce(number).await;
}

#[test]
fn release_that_a_cluster_has_lost_delays_no_waiter_beyond_the_grace_period() {
    scripted(async {
        let cluster = Cluster::start();
        let process = Process::start(add(cluster.clone())).await;
        release_unreplicated(&process, &cluster.shards[cluster.shard_of(slot_of(b"a"))]).await;
        replace_dead_master(&cluster).await;
        assert_eq!(cluster.holds(&name()).len(), 1, "the lock is back");
        // By then the process has found the new master, whose period of 6 s begins with the first claim.
        sleep(ms(1100)).await;
        let guard = timeout_at(now().plus(ms(6500)), process.run(lock)).await.expect("the lock is free");
        process.run(async move |_| guard.unlock().await.map(drop).unwrap()).await;
    });
}

#[test]
fn idle_process_repeats_a_lost_release_once_the_cluster_is_up() {
    scripted(async {
        let cluster = Cluster::start();
        let process = Process::start(add(cluster.clone())).await;
        let shard = &cluster.shards[cluster.shard_of(slot_of(b"a"))];
        release_unreplicated(&process, shard).await;
        replace_dead_master(&cluster).await;
        shard.master().set_health(Health::Down);
        sleep(secs(3)).await;
        assert_eq!(cluster.holds(&name()).len(), 1, "the lock is back");
        shard.master().set_health(Health::Up);
        sleep(secs(2)).await;
        assert_eq!(cluster.holds(&name()), []);
    });
}

#[test]
fn every_process_hears_of_a_failover_at_once() {
    let report = scripted(async {
        let sentinel = Sentinel::start();
        let (layout, mut processes) = (add(sentinel.clone()), Vec::new());
        for _ in 0..8 {
            processes.push(Process::start(layout.clone()).await);
        }
        sentinel.promote(1);
        sentinel.announce();
        sleep(secs(1) / 25).await;
    });
    assert_eq!(report.branches.get(&Branch::MasterReplaced), Some(&8));
}

#[test]
fn tombstone_that_a_failover_loses_is_written_again() {
    scripted(async {
        let sentinel = Sentinel::start();
        let layout = add(sentinel.clone());
        let (process, other) = (Process::start(layout.clone()).await, Process::start(layout).await);
        let claim = Claim::new(name(), claim_id(), secs(60));
        let held = Held::unanswered(&claim);
        sentinel.shard.stall_replication();
        process.run(async move |process| process.store.release(&held).await.map(drop).unwrap()).await;
        sentinel.promote(1);
        sentinel.demote();
        sentinel.announce();
        sleep(secs(1)).await;
        // The other process stands for a request that arrives late.
        assert!(!is_granted(&other, claim).await);
    });
}

#[test]
fn reused_claim_does_not_get_its_released_grant_back_from_a_new_master() {
    let report = scripted(async {
        let sentinel = Sentinel::start();
        let process = without_grace(add(sentinel.clone())).await;
        let claim = release_unreplicated(&process, &sentinel.shard).await;
        sentinel.promote(1);
        sentinel.demote();
        sentinel.announce();
        assert!(!is_granted(&process, claim).await);
    });
    assert!(report.branches.contains_key(&Branch::RevivedGrant));
}

#[test]
fn reused_claim_does_not_get_back_a_grant_that_it_never_heard_of() {
    scripted(async {
        let sentinel = Sentinel::start();
        let layout = add(sentinel.clone());
        let (process, other) = (without_grace(layout.clone()).await, Process::start(layout).await);
        let claim = Claim::new(name(), claim_id(), secs(60));
        let held = take(&process, claim.clone()).await;
        let release = async move |process: Rc<Process>| process.store.release(&held).await.map(drop).unwrap();
        process.run(release.clone()).await;
        // The other process stands for a request that arrives late, and gets a larger token.
        take(&other, claim.clone()).await;
        sleep(ms(100)).await;
        sentinel.shard.stall_replication();
        process.run(release).await;
        sentinel.promote(1);
        sentinel.demote();
        sentinel.announce();
        assert!(!is_granted(&process, claim.clone()).await);
        let victim = Held::unanswered(&Claim::new(name(), claim_id(), secs(60)));
        let revoked = process.run(async move |process| process.store.revoke(&victim, &claim).await).await;
        assert!(revoked.unwrap_err().needs_new_claim());
    });
}

#[test]
fn reused_claim_does_not_get_its_released_grant_back_in_a_cluster() {
    let report = scripted(async {
        let cluster = Cluster::start();
        let (process, number) = (without_grace(add(cluster.clone())).await, cluster.shard_of(slot_of(b"a")));
        let claim = release_unreplicated(&process, &cluster.shards[number]).await;
        cluster.promote(number);
        cluster.demote(number);
        cluster.announce(number).await;
        assert!(!is_granted(&process, claim).await);
    });
    assert!(report.branches.contains_key(&Branch::RevivedGrant));
}

#[test]
fn claim_withdrawn_during_a_migration_stays_withdrawn() {
    scripted(async {
        let cluster = Cluster::start();
        let layout = add(cluster.clone());
        let (process, other) = (Process::start(layout.clone()).await, Process::start(layout).await);
        // This leaves the last token on the old node.
        let cycle = async |it: Rc<Process>| drop(it.locks.mutex("a").lock().await.unwrap().unlock().await);
        process.run(cycle).await;
        let (migration, claim) =
            (cluster.begin_move(slot_of(b"a"), 1), Claim::new(name(), claim_id(), secs(60)));
        let held = Held::unanswered(&claim);
        let release = process.run(async move |process| process.store.release(&held).await.map(drop));
        sleep(ms(200)).await;
        cluster.move_keys(migration, |_| true);
        cluster.end_move(migration).await;
        release.await.unwrap();
        // The other process stands for a request that arrives late.
        assert!(!is_granted(&other, claim).await);
    });
}

#[test]
fn held_lock_survives_a_migration_and_a_replicated_failover() {
    scripted(async {
        let cluster = Cluster::start();
        let process = Process::start(add(cluster.clone())).await;
        let guard = process.run(async |it| it.locks.mutex("a").ttl(secs(3)).lock().await.unwrap()).await;
        let migration = cluster.begin_move(slot_of(b"a"), 1);
        cluster.move_keys(migration, |key| key == "a");
        sleep(secs(5)).await;
        cluster.move_keys(migration, |_| true);
        cluster.end_move(migration).await;
        cluster.shards[1].synchronise();
        cluster.promote(1);
        let stale: Vec<_> = cluster.holds(&name()).iter().map(|hold| hold.is_stale).collect();
        assert_eq!(stale, [false], "the old master's copy is no excuse");
        cluster.demote(1);
        cluster.announce(1).await;
        sleep(secs(5)).await;
        assert_eq!(process.run(async move |_| guard.status()).await, Status::Held);
    });
}

#[test]
fn lock_with_a_waiter_is_released_before_its_keys_have_moved() {
    scripted(async {
        let cluster = Cluster::start();
        let process = Process::start(add(cluster.clone())).await;
        let (guard, waiter) = (process.run(lock).await, process.run(lock));
        sleep(ms(100)).await;
        assert_eq!(cluster.waiters(&name()).len(), 1);
        let migration = cluster.begin_move(slot_of(b"a"), 1);
        process.run(async move |_| guard.unlock().await.map(drop).unwrap()).await;
        assert_eq!(cluster.holds(&name()), []);
        cluster.move_keys(migration, |_| true);
        cluster.end_move(migration).await;
        let guard = waiter.await;
        process.run(async move |_| guard.unlock().await.map(drop).unwrap()).await;
    });
}

#[test]
fn waiters_do_not_queue_twice_while_their_queue_is_on_two_nodes() {
    for late in [&[":order:", ":waiter:"][..], &[":queue:"]] {
        scripted(async move {
            let cluster = Cluster::start();
            let process = Process::start(add(cluster.clone())).await;
            let mut guard = process.run(lock).await;
            let mut waiters = Vec::new();
            for _ in 0..3 {
                waiters.push(process.run(lock));
                sleep(ms(100)).await;
            }
            let migration = cluster.begin_move(slot_of(b"a"), 1);
            cluster.move_keys(migration, |key| !late.iter().any(|kind| key.contains(kind)));
            sleep(secs(10)).await;
            assert_eq!(cluster.waiters(&name()).len(), 3, "{late:?}");
            cluster.move_keys(migration, |_| true);
            cluster.end_move(migration).await;
            sleep(secs(3)).await;
            for waiter in waiters {
                process.run(async move |_| guard.unlock().await.map(drop).unwrap()).await;
                guard = timeout_at(now().plus(ms(100)), waiter).await.expect("it has kept its position");
            }
            assert_eq!(cluster.waiters(&name()), []);
        });
    }
}

#[test]
fn waiters_create_no_key_that_is_still_on_the_old_node() {
    for late in [":heard:", ":alive:", ":waiter:", ":order:", ":queue:"] {
        scripted(async move {
            let (cluster, slot) = (Cluster::start(), slot_of(b"a"));
            let (process, home) = (Process::start(add(cluster.clone())).await, cluster.shard_of(slot));
            take(&process, Claim::new(name(), claim_id(), secs(60))).await;
            let claims = [(); 3].map(|()| Claim::new(name(), claim_id(), secs(60)).with_queue(true));
            let submit =
                |claim: Claim| process.run(async move |it| enqueue(&*it.store, &claim).await.ahead());
            for claim in &claims {
                submit(claim.clone()).await;
            }
            // The slot comes back while it still has the heartbeat of the process's channel at its first node.
            cluster.reshard(slot, 1).await;
            for claim in &claims {
                submit(claim.clone()).await;
            }
            let migration = cluster.begin_move(slot, home);
            cluster.move_keys(migration, |key| !key.contains(late));
            let positions = claims.map(submit);
            sleep(ms(300)).await;
            assert_eq!(cluster.duplicate_keys(migration), [""; 0]);
            cluster.move_keys(migration, |_| true);
            for (expected, position) in (0..).zip(positions) {
                assert_eq!(position.await, Some(expected), "{late}");
            }
            cluster.end_move(migration).await;
        });
    }
}

#[test]
fn new_waiters_queue_for_a_lock_that_has_moved_while_its_slot_is_open() {
    for earlier in 0..3 {
        scripted(async move {
            let cluster = Cluster::start();
            let process = Process::start(add(cluster.clone())).await;
            let mut guard = process.run(lock).await;
            let mut waiters = Vec::new();
            let mut add_waiters = async |count| {
                for _ in 0..count {
                    waiters.push(process.run(lock));
                    sleep(ms(100)).await;
                }
            };
            add_waiters(earlier).await;
            let migration = cluster.begin_move(slot_of(b"a"), 1);
            cluster.move_keys(migration, |_| true);
            add_waiters(3 - earlier).await;
            sleep(secs(100)).await;
            assert_eq!(cluster.waiters(&name()).len(), 3, "{earlier} came before the migration");
            cluster.end_move(migration).await;
            sleep(secs(3)).await;
            for waiter in waiters {
                process.run(async move |_| guard.unlock().await.map(drop).unwrap()).await;
                guard = timeout_at(now().plus(ms(100)), waiter).await.expect("it is served in order");
            }
        });
    }
}

#[test]
fn waiters_outlast_a_long_migration_once_their_keys_have_moved() {
    for count in [1, 3] {
        scripted(async move {
            let cluster = Cluster::start();
            let process = Process::start(add(cluster.clone())).await;
            let mut guard = process.run(lock).await;
            let mut waiters = Vec::new();
            for _ in 0..count {
                waiters.push(process.run(lock));
                sleep(ms(100)).await;
            }
            let migration = cluster.begin_move(slot_of(b"a"), 1);
            cluster.move_keys(migration, |_| true);
            let queue = cluster.waiters(&name());
            assert_eq!(queue.len(), count);
            for _ in 0..300 {
                sleep(secs(1)).await;
                assert_eq!(cluster.waiters(&name()), queue);
            }
            cluster.end_move(migration).await;
            sleep(secs(3)).await;
            for waiter in waiters {
                process.run(async move |_| guard.unlock().await.map(drop).unwrap()).await;
                guard = timeout_at(now().plus(ms(100)), waiter).await.expect("it has kept its position");
            }
        });
    }
}

#[test]
fn release_that_follows_a_stale_ask_still_frees_the_lock() {
    scripted(async {
        let (cluster, slot) = (Cluster::start(), slot_of(b"a"));
        let process = Process::start(add(cluster.clone())).await;
        let guard = process.run(lock).await;
        let first = cluster.begin_move(slot, 1);
        cluster.move_keys(first, |_| true);
        let gates = network::connections(process.machine);
        for gate in &gates {
            gate.hold(Down);
        }
        let unlock = process.run(async move |_| guard.unlock().await.map(drop));
        sleep(ms(50)).await;
        cluster.end_move(first).await;
        let second = cluster.begin_move(slot, 0);
        cluster.move_keys(second, |_| true);
        cluster.end_move(second).await;
        let third = cluster.begin_move(slot, 1);
        for gate in &gates {
            gate.open(Down);
        }
        unlock.await.unwrap();
        cluster.move_keys(third, |_| true);
        cluster.end_move(third).await;
        assert_eq!(cluster.holds(&name()), []);
    });
}

/// Leaves the client only this node to ask for a map, for a second.
fn isolate(cluster: &Cluster, node: Machine) {
    for other in cluster.servers().into_iter().filter(|other| *other != node) {
        network::take_down(other, secs(1));
    }
}

#[test]
fn release_that_a_replaced_master_answers_still_frees_the_lock() {
    for is_resent in [false, true] {
        scripted(async move {
            let cluster = Cluster::start();
            let (process, number) =
                (without_grace(add(cluster.clone())).await, cluster.shard_of(slot_of(b"a")));
            cluster.promote(number);
            isolate(&cluster, cluster.shards[number].master().machine);
            sleep(ms(500)).await;
            let claim = Claim::new(name(), claim_id(), secs(60));
            let held = take(&process, claim.clone()).await;
            // The other nodes return, and name the old master.
            sleep(secs(5)).await;
            if is_resent {
                take(&process, claim).await;
            }
            let released = process.run(async move |it| it.store.release(&held).await.unwrap()).await;
            assert_eq!(released, if is_resent { Released::Released } else { Released::NotHeld });
            sleep(secs(10)).await;
            assert_eq!(cluster.holds(&name()).len(), 1);
            cluster.demote(number);
            cluster.announce(number).await;
            sleep(secs(4)).await;
            assert_eq!(cluster.holds(&name()), []);
        });
    }
}

#[test]
fn release_is_not_repeated_on_a_replaced_master() {
    scripted(async {
        let cluster = Cluster::start();
        let (process, number) = (Process::start(add(cluster.clone())).await, cluster.shard_of(slot_of(b"a")));
        cluster.shards[number].stall_replication();
        let held = take(&process, Claim::new(name(), claim_id(), secs(60))).await;
        let old = Redis(cluster.shards[number].master().clone());
        cluster.promote(number);
        cluster.announce(number).await;
        isolate(&cluster, cluster.shards[number].master().machine);
        sleep(secs(5)).await;
        let released = process.run(async move |it| it.store.release(&held).await.unwrap()).await;
        assert_eq!(released, Released::NotHeld);
        sleep(secs(10)).await;
        assert_eq!(old.holds(&name()).len(), 1, "the old master would hand the lock on");
    });
}

#[test]
fn readers_keep_writers_out_after_moving_to_a_node_whose_clock_is_behind() {
    scripted(async {
        let cluster = Cluster::start();
        cluster.shards[cluster.shard_of(slot_of(b"a"))].master().machine.set_skew(secs(20));
        let process = Process::start(add(cluster.clone())).await;
        let read = async |it: Rc<Process>| it.locks.mutex("a").mode(Mode::Shared).ttl(secs(3)).lock().await;
        let readers = [process.run(read).await.unwrap(), process.run(read).await.unwrap()];
        let migration = cluster.begin_move(slot_of(b"a"), 1);
        cluster.move_keys(migration, |_| true);
        cluster.end_move(migration).await;
        process
            .run(async move |process| {
                for _ in 0..50 {
                    sleep(ms(200)).await;
                    assert!(process.locks.mutex("a").try_lock().await.none_if_busy().unwrap().is_none());
                    assert!(readers.iter().all(|reader| reader.status() == Status::Held));
                }
            })
            .await;
    });
}

#[test]
fn demoted_master_confirms_no_lease() {
    for (mode, holders) in [(Mode::Exclusive, 1), (Mode::Shared, 1), (Mode::Shared, 2)] {
        for resends in [false, true] {
            scripted(async move {
                let sentinel = Sentinel::start();
                let process = Process::start(add(sentinel.clone())).await;
                let ask = async move |process: Rc<Process>| {
                    let mut last = None;
                    for _ in 0..holders {
                        let mut claim = Claim::new(name(), claim_id(), secs(60));
                        claim.mode = mode;
                        let Ok(Acquired::Granted(grant)) = process.store.acquire(&claim).await else {
                            panic!()
                        };
                        last = Some((Held::new(&claim, &grant), claim));
                    }
                    last.unwrap()
                };
                let (mut held, claim) = process.run(ask).await;
                sleep(ms(100)).await;
                // No sentinel says so, and the connection stays open.
                sentinel.promote(1);
                sentinel.demote();
                // More is left than this asks for, so nothing needs to be written.
                held.extend = Some(secs(1));
                let ask = async move |process: Rc<Process>| {
                    if resends {
                        process.store.acquire(&claim).await.map(drop)
                    } else {
                        process.store.renew(&[held]).await.remove(0).map(drop)
                    }
                };
                assert_eq!(process.run(ask).await.unwrap_err().kind(), ErrorKind::Unavailable);
            });
        }
    }
}

#[test]
fn reader_that_left_after_its_lease_is_not_revived_by_a_clock_that_is_behind() {
    scripted(async {
        let cluster = Cluster::start();
        let process = Process::start(add(cluster.clone())).await;
        let reader = |ttl| Claim::new(name(), claim_id(), secs(ttl)).with_mode(Mode::Shared);
        cluster.shards[cluster.shard_of(slot_of(b"a"))].master().machine.set_skew(secs(20));
        let (stays, leaves) = (take(&process, reader(60)).await, take(&process, reader(1)).await);
        sleep(secs(2)).await;
        process.run(async move |process| process.store.release(&leaves).await.map(drop).unwrap()).await;
        let migration = cluster.begin_move(slot_of(b"a"), 1);
        cluster.move_keys(migration, |_| true);
        cluster.end_move(migration).await;
        assert_eq!(cluster.holds(&name()).iter().map(|hold| hold.id).collect::<Vec<_>>(), [stays.id]);
    });
}

#[test]
fn reader_whose_lease_a_migration_has_ended_is_not_told_that_it_holds() {
    scripted(async {
        let cluster = Cluster::start();
        let process = Process::start(add(cluster.clone())).await;
        let reader = |ttl| Claim::new(name(), claim_id(), secs(ttl)).with_mode(Mode::Shared).with_queue(true);
        // A waiter keeps the process subscribed on the new node.
        let (first, writer) = (reader(5), reader(5).with_mode(Mode::Exclusive));
        take(&process, first.clone()).await;
        take(&process, reader(10)).await;
        cluster.shards[1].master().machine.set_skew(secs(20));
        let migration = cluster.begin_move(slot_of(b"a"), 1);
        cluster.move_keys(migration, |_| true);
        cluster.end_move(migration).await;
        assert!(!is_granted(&process, writer).await && !is_granted(&process, first).await);
    });
}

#[test]
fn waiter_that_queued_again_after_a_missed_grant_leaves_the_queue() {
    scripted(async {
        let cluster = Cluster::start();
        let layout = add(cluster.clone());
        let (other, process) = (Process::start(layout.clone()).await, Process::start(layout).await);
        let claim = || Claim::new(name(), claim_id(), secs(60)).with_queue(true);
        let (first, mine) = (take(&other, claim()).await, claim());
        assert!(!is_granted(&process, mine.clone()).await);
        let missed = Held::queued(&mine, 0);
        let pass_on = async move |other: Rc<Process>| {
            other.store.release(&first).await.unwrap();
            assert!(matches!(other.store.revoke(&missed, &claim()).await, Ok(Revoked::Revoked(_))));
            sleep(ms(10)).await;
        };
        other.run(pass_on).await;
        let resend = async move |process: Rc<Process>| {
            let Ok(Acquired::Queued(ticket)) = process.store.acquire(&mine).await else {
                panic!("not queued")
            };
            let Woken::Granted { grant, .. } = process.store.wait_for_grant(&ticket).await else {
                panic!("no news")
            };
            process.store.release(&Held::new(&mine, &grant)).await.unwrap()
        };
        assert_eq!(process.run(resend).await, Released::HeldByOther);
        assert_eq!(cluster.waiters(&name()), []);
    });
}

#[test]
fn demoted_master_does_not_judge_a_lock_that_it_has_not_received() {
    for call in ["renew", "release", "take over"] {
        scripted(async move {
            let sentinel = Sentinel::start();
            let layout = add(sentinel.clone());
            let stale = Process::start(layout.clone()).await;
            sleep(ms(100)).await;
            // It does not hear of the failover.
            for server in sentinel.servers().into_iter().skip(1) {
                network::cut(stale.machine, server, secs(100));
            }
            sentinel.promote(1);
            sentinel.demote();
            sentinel.announce();
            sentinel.shard.stall_replication();
            sleep(ms(500)).await;
            let fresh = Process::start(layout).await;
            let handle = fresh.run(async |it| lock(it).await.hand_over().await.unwrap()).await;
            let ask = async move |it: Rc<Process>| match call {
                "renew" => it.locks.renew(&handle, secs(60)).await.map(drop),
                "release" => it.locks.release(&handle).await.map(drop),
                _ => it.locks.mutex("a").take_over(&handle).await.map(drop),
            };
            assert_eq!(stale.run(ask).await.unwrap_err().kind(), ErrorKind::Unavailable, "{call}");
        });
    }
}

#[test]
fn waiter_at_a_demoted_master_hears_of_no_grant_that_was_taken_back() {
    scripted(async {
        let sentinel = Sentinel::start();
        let layout = add(sentinel.clone());
        for server in &sentinel.shard.servers {
            server.forbids_pubsub.set(true);
        }
        let (stale, fresh) = (Process::start(layout.clone()).await, without_grace(layout).await);
        let claim = || Claim::new(name(), claim_id(), secs(60)).with_queue(true);
        let (first, mine) = (take(&fresh, claim()).await, claim());
        let ticket = stale.run(async move |it| enqueue(&*it.store, &mine).await).await;
        sleep(ms(100)).await;
        // The waiter does not hear of the failover, and stays subscribed at the old master.
        for server in sentinel.servers().into_iter().skip(1) {
            network::cut(stale.machine, server, secs(100));
        }
        sentinel.promote(1);
        sentinel.demote();
        sentinel.announce();
        sleep(ms(500)).await;
        fresh.run(async move |it| it.store.release(&first).await.map(drop).unwrap()).await;
        let next = take(&fresh, claim()).await;
        let wait = async move |it: Rc<Process>| {
            timeout_at(now().plus(ms(500)), it.store.wait_for_grant(&ticket)).await
        };
        let woken = stale.run(wait).await;
        assert_eq!(holders(&*sentinel, &name()), [next.id]);
        assert!(!matches!(woken, Some(Woken::Granted { .. })), "{woken:?}");
    });
}
