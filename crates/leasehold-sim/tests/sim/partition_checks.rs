//! The checks for a master that is cut off, in clients with unusual settings or histories.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join;
use leasehold::clock::{now, sleep};
use leasehold::store::Name;
use leasehold::{Locks, NoneIfBusy, Status};
use leasehold_sim::backend::{Backend as _, Layout, add};
use leasehold_sim::machine::Machine;
use leasehold_sim::network::{connections, cut, set_distance, silence, take_down};
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::redis::{Cluster, Health, Redis, Sentinel, slot_of};

use crate::default_grace::{active, remotely, restart_empty};
use crate::redis_addresses::{holding, hosts, on_client, open};

const FOREVER: Duration = secs(3600);

fn url(site: &Sentinel, options: &str) -> String {
    format!("redis+sentinel://{}/mymaster{options}", hosts(&site.sentinels))
}

/// Cuts off this client, with the first sentinel and this many servers.
fn isolate(site: &Sentinel, servers: usize, span: Duration) {
    let (near, far) = site.shard.servers.split_at(servers);
    for one in near.iter().chain(&site.sentinels[..1]).map(|it| it.machine).chain([Machine::current()]) {
        far.iter().chain(&site.sentinels[1..]).for_each(|other| cut(one, other.machine, span));
    }
}

/// Freezes all hosts but the master's.
fn freeze_most(site: &Sentinel) {
    site.shard.servers[1..].iter().chain(&site.sentinels[1..]).for_each(|it| it.machine.pause(FOREVER));
}

fn open_sockets() -> usize {
    connections(Machine::current()).into_iter().filter(|gate| gate.is_open()).count()
}

/// A successor grants the lock after `down-after` and its grace period.
async fn assert_new_lock_is_lost_in_time(site: &Sentinel, locks: &Locks) {
    isolate(site, 1, FOREVER);
    let newer = locks.mutex("b").lock().await.unwrap();
    sleep(secs(8)).await;
    assert_eq!(newer.status(), Status::Lost);
}

#[test]
fn check_of_a_frozen_master_delays_no_grant_on_its_successor() {
    on_client(async {
        let site = Sentinel::start();
        let (locks, _guard) = holding(&url(&site, "?timeout=10m")).await;
        site.shard.master().machine.pause(FOREVER);
        sleep(secs(6)).await;
        site.promote(1);
        site.announce();
        sleep(secs(8)).await;
        let asked = now();
        assert!(locks.mutex("b").try_lock().await.none_if_busy().unwrap().is_some());
        assert!(now().since(asked) < secs(1));
    });
}

#[test]
fn long_timeout_does_not_delay_the_loss() {
    on_client(async {
        let site = Sentinel::start();
        let (locks, _older) = holding(&url(&site, "?timeout=10m")).await;
        assert_new_lock_is_lost_in_time(&site, &locks).await;
    });
}

#[test]
fn slow_connect_does_not_delay_the_loss() {
    on_client(async {
        let site = Sentinel::start();
        site.shard.master().machine.pause(ms(4500));
        let (locks, _older) = holding(&url(&site, "")).await;
        sleep(secs(5)).await;
        assert_new_lock_is_lost_in_time(&site, &locks).await;
    });
}

#[test]
fn master_that_resumes_at_any_moment_of_a_check_grants_nothing() {
    for step in 0..25 {
        on_client(async move {
            let site = Sentinel::start();
            // A renewal that timed out would replace the connection.
            let (locks, older) = holding(&url(&site, "")).await;
            older.unlock().await.unwrap();
            // So would the end of its subscription for a flush.
            sleep(ms(20)).await;
            let (master, pause) = (site.shard.master().machine, secs(10) + ms(250) * step);
            master.pause(pause);
            site.sentinels[0].machine.pause(pause);
            isolate(&site, 1, FOREVER);
            sleep(secs(6)).await;
            site.promote(2);
            sleep(pause.saturating_sub(secs(6)) + ms(20)).await;
            assert!(locks.mutex("b").try_lock().await.none_if_busy().is_err(), "step {step}");
        });
    }
}

#[test]
fn new_client_gets_no_lock_from_an_isolated_master_that_has_the_awaited_replica() {
    on_client(async {
        let site = Sentinel::start();
        let url = url(&site, "?grace=30s&replicas=1");
        drop(holding(&url).await);
        isolate(&site, 2, FOREVER);
        sleep(secs(10)).await;
        let error = Locks::over(open(&url).await.unwrap())
            .unwrap()
            .mutex("b")
            .try_lock()
            .await
            .none_if_busy()
            .unwrap_err();
        assert!(error.to_string().contains("may have been replaced"), "{error}");
    });
}

#[test]
fn checks_leave_few_sockets_and_end_with_their_store() {
    on_client(async {
        let site = Sentinel::start();
        freeze_most(&site);
        sleep(secs(10)).await;
        let locks = Locks::over(open(&url(&site, "?timeout=1m")).await.unwrap()).unwrap();
        sleep(secs(300)).await;
        assert!(locks.mutex("a").try_lock().await.none_if_busy().is_err());
        assert!(open_sockets() < 30, "{}", open_sockets());
        drop(locks);
        sleep(secs(300)).await;
        assert_eq!(open_sockets(), 0);
    });
}

#[test]
fn client_that_is_isolated_alone_keeps_a_lock_that_it_has_just_got() {
    on_client(async {
        let site = Sentinel::start();
        let (locks, _older) = holding(&url(&site, "")).await;
        let newer = locks.mutex("b").lock().await.unwrap();
        site.servers().into_iter().for_each(|server| cut(Machine::current(), server, secs(15)));
        sleep(secs(40)).await;
        assert_eq!(newer.status(), Status::Held);
    });
}

#[test]
fn user_without_info_needs_no_sentinel_to_go_on() {
    on_client(async {
        let site = Sentinel::start();
        let locks = Locks::over(open(&url(&site, "")).await.unwrap()).unwrap();
        // A client that connects without the permission is refused.
        site.shard.master().forbid_info();
        let guard = locks.mutex("a").lock().await.unwrap();
        sleep(secs(2)).await;
        site.sentinels.iter().for_each(|it| take_down(it.machine, FOREVER));
        sleep(secs(60)).await;
        assert!(
            guard.status() == Status::Held
                && locks.mutex("b").try_lock().await.none_if_busy().unwrap().is_some()
        );
    });
}

#[test]
fn holder_of_a_long_lease_hears_of_a_minority_that_still_serves_reads() {
    remotely(async {
        let cluster = Cluster::start();
        let process = active(add(cluster.clone())).await;
        let script = process.run(async move |process| {
            let shard = &cluster.shards[cluster.shard_of(slot_of(b"a"))];
            shard.master().allow_reads_when_down();
            shard.stall_replication();
            let guard = process.locks.mutex("a").ttl(secs(3600)).lock().await.unwrap();
            sleep(secs(5)).await;
            shard.master().set_health(Health::InMinority);
            sleep(secs(4)).await;
            assert_eq!(guard.status(), Status::Lost);
        });
        script.await;
    });
}

#[test]
fn quorum_still_reclaims_after_one_of_its_nodes_was_cut_off() {
    remotely(async {
        let (site, nodes): (Rc<Sentinel>, _) = (Sentinel::start(), [(); 2].map(|()| Redis::start()));
        let layouts = [add(site.clone()), add(nodes[0].clone()), add(nodes[1].clone())];
        let process = active(Layout::Quorum(layouts.into())).await;
        let script = process.run(async move |process| {
            isolate(&site, 1, secs(15));
            let (guard, ()) = join(process.locks.mutex("a").lock(), sleep(secs(30))).await;
            restart_empty(&nodes[0]).await;
            sleep(secs(2)).await;
            assert_eq!(nodes[0].holds(&Name::new("a").unwrap()).len(), 1);
            assert_eq!(guard.unwrap().status(), Status::Held);
        });
        script.await;
    });
}

/// Moves the sentinels away, so that a round trip to them takes this long.
fn move_sentinels(site: &Sentinel, round_trip: Duration) {
    site.sentinels.iter().for_each(|it| set_distance(Machine::current(), it.machine, round_trip / 2));
}

#[test]
fn holder_outlasts_a_missing_replica_with_distant_sentinels() {
    for step in 0..12 {
        on_client(async move {
            let site = Sentinel::start();
            take_down(site.shard.servers[1].machine, FOREVER);
            move_sentinels(&site, ms(900));
            sleep(secs(5) + ms(370) * step).await;
            let (_locks, guard) = holding(&url(&site, "")).await;
            sleep(secs(30)).await;
            assert_eq!(guard.status(), Status::Held, "step {step}");
        });
    }
}

#[test]
fn holder_outlasts_a_missing_replica_although_every_poll_is_late() {
    for step in 0..12 {
        on_client(async move {
            let site = Sentinel::start();
            let (locks, _older) = holding(&url(&site, "")).await;
            move_sentinels(&site, ms(1100));
            sleep(secs(15) + ms(370) * step).await;
            take_down(site.shard.servers[1].machine, FOREVER);
            let newer = locks.mutex("b").lock().await.unwrap();
            sleep(secs(30)).await;
            assert_eq!(newer.status(), Status::Held, "step {step}");
        });
    }
}

#[test]
fn dead_connections_to_the_sentinels_are_replaced() {
    on_client(async {
        let site = Sentinel::start();
        let (locks, _older) = holding(&url(&site, "")).await;
        let sockets = open_sockets();
        site.sentinels.iter().for_each(|it| silence(Machine::current(), it.machine));
        // By then a poll has timed out, but a reply to it would still be welcome.
        sleep(secs(5)).await;
        take_down(site.shard.servers[1].machine, FOREVER);
        let newer = locks.mutex("b").lock().await.unwrap();
        sleep(secs(30)).await;
        assert_eq!(newer.status(), Status::Held);
        assert_eq!(open_sockets(), sockets);
    });
}

#[test]
fn late_replies_do_not_delay_the_loss() {
    for step in 0..12 {
        on_client(async move {
            let site = Sentinel::start();
            let (locks, _older) = holding(&url(&site, "")).await;
            move_sentinels(&site, ms(2500));
            sleep(secs(15) + ms(370) * step).await;
            assert_new_lock_is_lost_in_time(&site, &locks).await;
        });
    }
}
