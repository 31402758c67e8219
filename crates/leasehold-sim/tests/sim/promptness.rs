//! How soon waiters and holders react. Virtual time can tell a push message from the next refresh, three
//! seconds later, however slow the machine is.

use std::fmt::Write as _;
use std::rc::Rc;
use std::time::Duration;

use leasehold::clock::sleep;
use leasehold::store::Name;
use leasehold::{Guard, Loss};
use leasehold_sim::backend::{Layout, add};
use leasehold_sim::machine::elapsed;
use leasehold_sim::process::Process;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::consul::Consul;
use leasehold_sim::stores::etcd::Etcd;
use leasehold_sim::stores::redis::{Cluster, Redis, Sentinel, slot_of};
use leasehold_sim::{network, scripted};

use crate::setup::scripted_without_grace;

const TTL: Duration = Duration::from_secs(9);
/// Several round trips.
const AT_ONCE: Duration = Duration::from_millis(100);

async fn lock(process: Rc<Process>) -> Guard {
    process.locks.mutex("a").ttl(TTL).lock().await.unwrap()
}

/// Takes the lock in a new process. The returned future releases it.
async fn holder(layout: &Layout) -> impl Future<Output = ()> + use<> {
    let process = Process::start(layout.clone()).await;
    let guard = process.run(lock).await;
    async move { process.run(async |_| guard.unlock().await.map(drop).unwrap()).await }
}

/// Queues a new process. The returned future ends when that has had the lock.
async fn waiter(layout: &Layout) -> (Rc<Process>, impl Future<Output = ()> + use<>) {
    let process = Process::start(layout.clone()).await;
    let served = process.run(async |process| lock(process).await.unlock().await.map(drop).unwrap());
    sleep(AT_ONCE).await;
    (process, served)
}

async fn time(work: impl Future<Output = ()>) -> Duration {
    let start = elapsed();
    work.await;
    elapsed().saturating_sub(start)
}

#[track_caller]
fn assert_about(took: Duration, expected: Duration) {
    assert!(took.abs_diff(expected) < AT_ONCE, "{took:?} instead of {expected:?}");
}

/// Sends a command as another library would.
async fn send(redis: &Redis, command: &str) {
    let mut request = format!("*{}\r\n", command.split(' ').count());
    for word in command.split(' ') {
        write!(request, "${}\r\n{word}\r\n", word.len()).unwrap();
    }
    let connection = network::dial(redis.0.address).await.unwrap();
    connection.send(request.as_bytes());
    sleep(ms(10)).await;
}

#[test]
fn release_passes_over_killed_waiters_at_once() {
    for killed in [0, 3] {
        scripted(async move {
            let layout = add(Redis::start());
            let release = holder(&layout).await;
            for _ in 0..killed {
                network::crash(waiter(&layout).await.0.machine);
            }
            let (_process, served) = waiter(&layout).await;
            release.await;
            assert_about(time(served).await, Duration::ZERO);
        });
    }
}

#[test]
fn waiter_that_dies_with_the_grant_costs_one_lease() {
    scripted(async {
        let redis = Redis::start();
        let layout = add(redis.clone());
        let release = holder(&layout).await;
        let ((first, _), (_second, served)) = (waiter(&layout).await, waiter(&layout).await);
        network::cut(first.machine, redis.0.machine, secs(60));
        release.await;
        network::crash(first.machine);
        assert_about(time(served).await, TTL);
    });
}

#[test]
fn lock_is_passed_on_when_its_lease_ends() {
    scripted(async {
        let layout = add(Redis::start());
        let process = Process::start(layout.clone()).await;
        let mutex = process.locks.mutex("a").ttl(ms(1_500)).renew(false);
        let guard = process.run(async move |_| mutex.lock().await.unwrap()).await;
        assert_about(time(async { waiter(&layout).await.1.await }).await, ms(1_500));
        process.run(async |_| drop(guard)).await;
    });
}

#[test]
fn foreign_lock_is_passed_on_when_it_expires() {
    scripted(async {
        let redis = Redis::start();
        let layout = add(redis.clone());
        send(&redis, "SET a somebody PX 1500").await;
        assert_about(time(async { waiter(&layout).await.1.await }).await, ms(1_500));
    });
}

#[test]
fn deleted_foreign_lock_is_found_within_half_a_second() {
    for held in [secs(10), secs(11), secs(12)] {
        scripted(async move {
            let redis = Redis::start();
            let layout = add(redis.clone());
            send(&redis, "SET a somebody PX 600000").await;
            let (_process, served) = waiter(&layout).await;
            sleep(held).await;
            send(&redis, "DEL a").await;
            let took = time(served).await;
            assert!(!took.is_zero() && took < ms(500) + AT_ONCE, "{took:?}");
        });
    }
}

#[test]
fn deleted_lock_is_found_at_the_first_refresh() {
    scripted(async {
        let redis = Redis::start();
        let layout = add(redis.clone());
        let release = holder(&layout).await;
        let (_process, served) = waiter(&layout).await;
        send(&redis, "DEL a").await;
        let took = time(served).await;
        assert!(took < secs(3) + AT_ONCE, "{took:?}");
        release.await;
    });
}

#[test]
fn waiter_subscribes_again_before_its_next_refresh() {
    scripted(async {
        let redis = Redis::start();
        let layout = add(redis.clone());
        let release = holder(&layout).await;
        let (_process, served) = waiter(&layout).await;
        network::take_down(redis.0.machine, Duration::ZERO);
        sleep(ms(500)).await;
        release.await;
        assert_about(time(served).await, Duration::ZERO);
    });
}

#[test]
fn hand_off_is_pushed_after_the_slot_has_moved() {
    scripted(async {
        let cluster = Cluster::start();
        let layout = add(cluster.clone());
        let release = holder(&layout).await;
        let (_process, served) = waiter(&layout).await;
        let slot = slot_of(b"a");
        let migration = cluster.begin_move(slot, (cluster.shard_of(slot) + 1) % 3);
        cluster.move_keys(migration, |_| true);
        cluster.end_move(migration).await;
        sleep(secs(4)).await;
        release.await;
        assert_about(time(served).await, Duration::ZERO);
    });
}

/// Releases a lock in a cluster at various times after `fault`, which strikes twice.
fn assert_delays_by_at_most_one_refresh(fault: impl AsyncFn(&Cluster, u16) + Copy + 'static) {
    for gap in [0, 1, 5, 20, 300, 3_000].map(ms) {
        scripted(async move {
            let cluster = Cluster::start();
            let layout = add(cluster.clone());
            let release = holder(&layout).await;
            let (_process, served) = waiter(&layout).await;
            for earlier_faults in 0..2 {
                fault(&cluster, earlier_faults).await;
                sleep(gap).await;
            }
            release.await;
            let took = time(served).await;
            assert!(took < secs(3) + AT_ONCE, "{took:?} after {gap:?}");
        });
    }
}

#[test]
fn moving_channel_slots_delay_a_waiter_by_at_most_one_refresh() {
    assert_delays_by_at_most_one_refresh(async |cluster, moved| {
        // Channels are in the last slot of the lock's shard, which is the last shard.
        assert_eq!(cluster.shard_of(slot_of(b"a")), cluster.shard_of(16_383 - moved));
        cluster.end_move(cluster.begin_move(16_383 - moved, 0)).await;
    });
}

#[test]
fn broken_connections_delay_a_waiter_in_a_cluster_by_at_most_one_refresh() {
    assert_delays_by_at_most_one_refresh(async |cluster, _| {
        network::take_down(cluster.shards[cluster.shard_of(slot_of(b"a"))].master().machine, Duration::ZERO);
    });
}

#[test]
fn announced_failover_reveals_a_loss_at_once_although_the_old_master_is_silent() {
    scripted_without_grace(async {
        let sentinel = Sentinel::start();
        let process = Process::start(add(sentinel.clone())).await;
        sentinel.shard.stall_replication();
        let mutex = process.locks.mutex("a").ttl(secs(3_600));
        let guard = process.run(async move |_| mutex.lock().await.unwrap()).await;
        sleep(ms(4_500)).await;
        network::cut(process.machine, sentinel.shard.master().machine, secs(60));
        sentinel.promote(1);
        sentinel.announce();
        let recovered = process.run(async move |process| {
            assert_eq!(guard.lost().await, Loss::Removed);
            process.locks.mutex("b").lock().await.unwrap().unlock().await.map(drop).unwrap();
        });
        assert_about(time(recovered).await, Duration::ZERO);
    });
}

#[test]
fn waiter_is_served_at_once_by_a_promoted_replica() {
    scripted_without_grace(async {
        let sentinel = Sentinel::start();
        let layout = add(sentinel.clone());
        let release = holder(&layout).await;
        let (_process, served) = waiter(&layout).await;
        network::take_down(sentinel.shard.master().machine, secs(60));
        sentinel.promote(1);
        sentinel.announce();
        sleep(ms(500)).await;
        release.await;
        assert_about(time(served).await, Duration::ZERO);
    });
}

/// The waiter retries after 1, 3 and 7 s, and when a lock-delay as long as its own TTL ends.
#[test]
fn waiter_on_consul_finds_the_end_of_a_lock_delay() {
    for (delay, retry) in [(secs(2), secs(3)), (secs(5), secs(7)), (TTL, TTL)] {
        scripted(async move {
            let consul = Consul::with_query("?durable_sessions=no");
            let layout = add(consul.clone());
            let process = Process::start(layout.clone()).await;
            let _guard =
                process.run(async move |it| it.locks.mutex("a").ttl(delay).lock().await.unwrap()).await;
            let (_process, served) = waiter(&layout).await;
            consul.destroy_holder(&Name::new("a").unwrap());
            let took = time(served).await;
            assert!((retry..retry + AT_ONCE * 4).contains(&took), "{took:?} for {delay:?}");
        });
    }
}

#[test]
fn waiter_on_etcd_polls_within_eight_seconds_if_its_event_is_lost() {
    for (is_lost, expected) in [(false, Duration::ZERO..AT_ONCE), (true, secs(3)..secs(8) + AT_ONCE)] {
        scripted(async move {
            let etcd = Etcd::with_members(1);
            let layout = add(etcd.clone());
            let release = holder(&layout).await;
            let (_process, served) = waiter(&layout).await;
            sleep(ms(500)).await;
            if is_lost {
                etcd.mute_watches();
            }
            release.await;
            let took = time(served).await;
            assert!(expected.contains(&took), "{took:?}");
        });
    }
}
