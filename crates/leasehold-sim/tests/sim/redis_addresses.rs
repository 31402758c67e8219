//! Redis behind names that move or do not resolve, and at addresses that strangers take over.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use leasehold::clock::{now, sleep};
use leasehold::store::{Name, Renewal, Store};
use leasehold::stores::redis::{ClusterConfig, ClusterStore, RedisConfig, RedisStore};
use leasehold::{ErrorKind, Guard, Locks, NoneIfBusy, Released, Result, Status};
use leasehold_sim::backend::Backend;
use leasehold_sim::machine::{Machine, Role};
use leasehold_sim::network::{
    Lookup, connections, cut, set_distance, set_name, silence, swap_addresses, take_down,
};
use leasehold_sim::plan::plan;
use leasehold_sim::random::{ms, secs};
use leasehold_sim::scheduler::{Executor, start};
use leasehold_sim::scripted;
use leasehold_sim::stores::redis::{Cluster, Redis, Sentinel, Server, slot_of};

use crate::claims::{claim, take};

/// Runs a script on a client that connects with URLs of its own.
pub(crate) fn on_client(script: impl Future<Output = ()> + 'static) {
    scripted(async { start(plan().machine(Role::Client), script).await });
}

pub(crate) async fn open(url: &str) -> Result<Arc<dyn Store>> {
    let runtime = Executor::Keeper.runtime();
    if url.starts_with("redis+cluster") {
        return Ok(ClusterStore::connect(ClusterConfig::from_url(url)?, runtime).await?);
    }
    Ok(RedisStore::connect(RedisConfig::from_url(url)?, runtime).await?)
}

/// Connects, and takes the lock `a`.
pub(crate) async fn holding(url: &str) -> (Locks, Guard) {
    let locks = Locks::over(open(url).await.unwrap()).unwrap();
    let guard = locks.mutex("a").lock().await.unwrap();
    sleep(secs(2)).await;
    (locks, guard)
}

/// Points the name `db` at these servers.
fn point_at<'a>(servers: impl IntoIterator<Item = &'a Rc<Server>>) {
    set_name("db", Lookup::Finds(servers.into_iter().map(|server| server.address).collect()));
}

pub(crate) fn has(backend: &dyn Backend, name: &str) -> bool {
    !backend.holds(&Name::new(name).unwrap()).is_empty()
}

/// Takes a lock, and checks which server has it.
pub(crate) async fn assert_granted_by(backend: &dyn Backend, locks: &Locks, name: &str) {
    let guard = locks.mutex(name).try_lock().await.unwrap();
    assert!(has(backend, name), "another server has granted {name}");
    guard.unlock().await.unwrap();
}

fn disconnect(server: &Server) {
    take_down(server.machine, secs(0));
}

#[test]
fn holder_renews_and_releases_while_dns_is_down_but_nothing_is_granted() {
    for lookup in [Lookup::Hangs, Lookup::Fails] {
        on_client(async move {
            let redis = Redis::start();
            point_at([&redis.0]);
            let (locks, guard) = holding("redis://db").await;
            set_name("db", lookup);
            for _ in 0..2 {
                redis.0.machine.pause(secs(6));
                sleep(secs(60)).await;
                assert_eq!(guard.status(), Status::Held);
            }
            let error = locks.mutex("b").try_lock().await.none_if_busy().unwrap_err();
            assert!(error.to_string().contains("DNS lookup of db"), "{error}");
            assert_eq!(guard.unlock().await.unwrap(), Released::Released);
            point_at([&redis.0]);
            sleep(secs(3)).await;
            assert_granted_by(&*redis, &locks, "b").await;
        });
    }
}

#[test]
fn errors_name_the_lookup() {
    on_client(async {
        for lookup in [Lookup::Hangs, Lookup::Fails, Lookup::Unknown] {
            set_name("db", lookup);
            for url in ["redis://db", "redis+sentinel://db/mymaster", "redis+cluster://db"] {
                let error = open(url).await.unwrap_err();
                assert_eq!(error.kind(), ErrorKind::Unavailable);
                assert!(error.to_string().contains("DNS lookup of db"), "{error}");
            }
        }
    });
}

#[test]
fn old_master_grants_nothing_after_a_failover_while_dns_is_down() {
    on_client(async {
        let (old, new) = (Redis::start(), Redis::start());
        point_at([&old.0]);
        let store = open("redis://db").await.unwrap();
        let guard = Locks::over(store.clone()).unwrap().mutex("a").lock().await.unwrap();
        set_name("db", Lookup::Hangs);
        disconnect(&old.0);
        sleep(secs(40)).await;
        assert_eq!(guard.status(), Status::Held);
        store.acquire(&claim("b", secs(30))).await.unwrap_err();
        assert!(!has(&*old, "b"));
        point_at([&new.0]);
        sleep(secs(5)).await;
        assert_eq!(guard.status(), Status::Lost, "it follows DNS as soon as that answers");
    });
}

/// Takes a lock on a master with replicas, lets `change` happen, and renews on a new connection while DNS is down.
async fn renewal_without_dns(change: impl AsyncFnOnce(&Sentinel, &dyn Store)) -> Result<Renewal> {
    let servers = Sentinel::start();
    let master = servers.shard.master().clone();
    point_at([&master]);
    let store = open("redis://db").await.unwrap();
    let held = take(&*store, &claim("a", secs(30))).await;
    sleep(secs(2)).await;
    set_name("db", Lookup::Fails);
    change(&servers, &*store).await;
    set_name("db", Lookup::Fails);
    disconnect(&master);
    sleep(ms(100)).await;
    store.renew(&[held]).await.remove(0)
}

#[test]
fn last_address_is_used_only_for_the_same_server() {
    on_client(async {
        assert!(matches!(renewal_without_dns(async |_, _| ()).await, Ok(Renewal::Renewed(_))));
        let renewal = renewal_without_dns(async |servers, _| {
            // This server has a copy of the lock, and would renew it.
            servers.promote(1);
            swap_addresses(servers.shard.servers[0].address, servers.shard.servers[1].address);
        });
        renewal.await.unwrap_err();
    });
}

#[test]
fn last_address_is_not_used_after_a_refusal_to_write() {
    on_client(async {
        let renewal = renewal_without_dns(async |servers, store| {
            fail_over(servers, 1);
            store.acquire(&claim("b", secs(30))).await.unwrap_err();
            servers.promote(0);
        });
        renewal.await.unwrap_err();
    });
}

#[test]
fn last_address_is_not_used_after_dns_has_disagreed() {
    on_client(async {
        for lookup in [Lookup::Unknown, Lookup::Finds(vec![SocketAddr::from(([127, 0, 0, 2], 1))])] {
            let renewal = renewal_without_dns(async |servers, store| {
                set_name("db", lookup);
                disconnect(servers.shard.master());
                sleep(ms(100)).await;
                store.acquire(&claim("b", secs(30))).await.unwrap_err();
            });
            renewal.await.unwrap_err();
        }
    });
}

#[test]
fn proxy_is_reached_only_by_name() {
    on_client(async {
        let proxy = Redis::start();
        proxy.0.product.set("envoy-redis-proxy");
        point_at([&proxy.0]);
        let (_locks, guard) = holding("redis://db").await;
        set_name("db", Lookup::Fails);
        disconnect(&proxy.0);
        sleep(secs(10)).await;
        assert_eq!(guard.status(), Status::Unsure);
        point_at([&proxy.0]);
        sleep(secs(30)).await;
        assert_eq!(guard.status(), Status::Held);
    });
}

#[test]
fn stale_answer_moves_no_connected_client_and_a_restarted_server_is_found_by_name() {
    on_client(async {
        let [redis, stranger] = [(); 2].map(|()| Redis::start());
        point_at([&redis.0]);
        let (locks, guard) = holding("redis://db").await;
        point_at([&stranger.0]);
        sleep(secs(60)).await;
        assert_granted_by(&*redis, &locks, "b").await;
        take_down(stranger.0.machine, secs(600));
        point_at([&stranger.0, &redis.0]);
        redis.restart_from(redis.snapshot(), secs(1));
        sleep(secs(60)).await;
        assert_eq!(guard.status(), Status::Held);
    });
}

fn fail_over(servers: &Sentinel, number: usize) {
    servers.promote(number);
    servers.demote();
    servers.announce();
}

#[test]
fn first_call_of_an_idle_client_follows_a_managed_failover() {
    on_client(async {
        let servers = Sentinel::start();
        point_at([servers.shard.master()]);
        let store = open("redis://db").await.unwrap();
        let move_to = async |number| {
            sleep(secs(2)).await;
            fail_over(&servers, number);
            point_at([servers.shard.master()]);
        };
        move_to(1).await;
        // Only the new master can say how long its grace period lasts.
        let refusal = store.acquire(&claim("a", secs(30))).await.unwrap_err();
        sleep(refusal.grace_left().unwrap() + ms(10)).await;
        let held = take(&*store, &claim("a", secs(30))).await;
        move_to(2).await;
        assert!(matches!(store.renew(std::slice::from_ref(&held)).await[..], [Ok(Renewal::Renewed(_))]));
        move_to(0).await;
        assert_eq!(store.release(&held).await.unwrap(), Released::Released);

        // While the name stays, the second refusal is final.
        sleep(secs(2)).await;
        fail_over(&servers, 1);
        let before = connections(Machine::current()).len();
        let error = store.acquire(&claim("a", secs(30))).await.unwrap_err();
        assert!(error.to_string().contains("read-only replica"), "{error}");
        assert_eq!(connections(Machine::current()).len(), before + 1);
    });
}

#[test]
fn refusal_does_not_settle_an_earlier_unknown_outcome() {
    on_client(async {
        let servers = Sentinel::start();
        point_at([servers.shard.master()]);
        let locks = Locks::over(open("redis://db").await.unwrap()).unwrap();
        silence(Machine::current(), servers.shard.master().machine);
        fail_over(&servers, 1);
        assert_eq!(locks.mutex("a").try_lock().await.none_if_busy().unwrap_err().kind(), ErrorKind::Unknown);
    });
}

pub(crate) fn hosts<'a>(servers: impl IntoIterator<Item = &'a Rc<Server>>) -> String {
    servers.into_iter().map(|server| server.address.to_string()).collect::<Vec<_>>().join(",")
}

/// A deployment that has had one failover, and a holder on it.
async fn after_a_failover() -> (Rc<Sentinel>, Locks, Guard) {
    let servers = Sentinel::start();
    fail_over(&servers, 1);
    let (locks, guard) = holding(&format!("redis+sentinel://{}/mymaster", hosts(&servers.sentinels))).await;
    (servers, locks, guard)
}

/// Takes a lock, and checks that it survives the demotion of a replaced master.
async fn assert_granted_by_the_new_master(servers: &Sentinel, locks: &Locks) {
    let _guard = locks.mutex("b").lock().await.unwrap();
    servers.demote();
    assert!(has(servers, "b"), "the old master has granted it");
}

#[test]
fn failover_after_a_reset_of_the_epoch_is_followed_at_once() {
    on_client(async {
        let (servers, locks, _guard) = after_a_failover().await;
        servers.reset_epoch();
        sleep(secs(25)).await;
        servers.promote(2);
        servers.announce();
        sleep(ms(200)).await;
        assert_granted_by_the_new_master(&servers, &locks).await;
    });
}

#[test]
fn error_says_why_a_master_of_an_earlier_epoch_is_not_dialled() {
    for is_silent in [false, true] {
        on_client(async move {
            let (servers, locks, guard) = after_a_failover().await;
            let old = servers.shard.master().machine;
            servers.promote(0);
            servers.demote();
            servers.reset_epoch();
            if is_silent {
                cut(Machine::current(), old, secs(600));
            }
            sleep(secs(7)).await;
            let error = locks.mutex("b").try_lock().await.none_if_busy().unwrap_err();
            assert!(error.to_string().contains("from before epoch 1"), "{error}");
            sleep(secs(30)).await;
            assert_eq!(guard.status(), Status::Held);
        });
    }
}

#[test]
fn holder_follows_the_manuals_promotion_by_hand_in_time() {
    for step in 0..4 {
        on_client(async move {
            let (servers, locks, _older) = after_a_failover().await;
            sleep(secs(10) + ms(800) * step).await;
            servers.shard.stall_replication();
            let guard = locks.mutex("b").ttl(secs(60)).lock().await.unwrap();
            take_down(servers.shard.master().machine, secs(600));
            let replica = &servers.shard.servers[2];
            (0..3).for_each(|number| servers.monitor(number, replica, replica.address));
            sleep(secs(15)).await;
            servers.shard.promote(2);
            let url = format!("redis+sentinel://{}/mymaster", hosts(&servers.sentinels));
            let rival = Locks::over(open(&url).await.unwrap()).unwrap();
            assert!(rival.mutex("b").try_lock().await.none_if_busy().unwrap().is_none());
            assert_eq!(guard.status(), Status::Held);
        });
    }
}

#[test]
fn one_lagging_sentinel_behind_a_service_does_not_lead_back_to_the_old_master() {
    on_client(async {
        let servers = Sentinel::start();
        servers.promote(1);
        servers.announce_to(0);
        point_at([&servers.sentinels[0]]);
        let (locks, _guard) = holding("redis+sentinel://db/mymaster").await;
        point_at([&servers.sentinels[1]]);
        disconnect(&servers.sentinels[0]);
        sleep(secs(8)).await;
        disconnect(servers.shard.master());
        sleep(secs(1)).await;
        assert_granted_by_the_new_master(&servers, &locks).await;
    });
}

#[test]
fn stale_answer_leads_no_connected_client_to_other_sentinels() {
    on_client(async {
        let (servers, strangers) = (Sentinel::start(), Sentinel::start());
        fail_over(&strangers, 1);
        point_at(&servers.sentinels);
        let (locks, guard) = holding("redis+sentinel://db/mymaster").await;
        point_at(&strangers.sentinels);
        sleep(secs(60)).await;
        assert_eq!(guard.status(), Status::Held);
        assert_granted_by(&*servers, &locks, "b").await;
    });
}

#[test]
fn stranger_at_the_masters_address_needs_the_word_of_a_sentinel() {
    on_client(async {
        let (servers, locks, guard) = after_a_failover().await;
        let (master, stranger) = (servers.shard.master(), Redis::start());
        for sentinel in &servers.sentinels {
            take_down(sentinel.machine, secs(10));
        }
        disconnect(master);
        sleep(secs(1)).await;
        assert_granted_by(&*servers, &locks, "b").await;
        swap_addresses(master.address, stranger.0.address);
        disconnect(master);
        sleep(secs(1)).await;
        locks.mutex("b").try_lock().await.none_if_busy().unwrap_err();
        fail_over(&servers, 2);
        sleep(secs(40)).await;
        assert_eq!(guard.status(), Status::Held);
    });
}

fn nodes(cluster: &Cluster) -> impl Iterator<Item = &Rc<Server>> {
    cluster.shards.iter().flat_map(|shard| &shard.servers)
}

#[test]
fn name_of_a_seed_costs_no_round_trip() {
    on_client(async {
        let cluster = Cluster::start();
        nodes(&cluster).for_each(|node| set_distance(Machine::current(), node.machine, ms(50)));
        let seed = cluster.shards[0].master();
        point_at([seed]);
        let mut times = Vec::new();
        for host in [seed.address.to_string(), "db".into()] {
            let started = now();
            open(&format!("redis+cluster://{host}")).await.unwrap();
            times.push(now().since(started));
        }
        assert!(times[1] < times[0] + ms(50), "{times:?}");
    });
}

#[test]
fn stranger_at_the_address_of_a_clusters_master_is_not_used() {
    for kind in ["master", "replica", "single"] {
        on_client(async move {
            let (ours, theirs, single) = (Cluster::start(), Cluster::start(), Redis::start());
            point_at(nodes(&ours));
            let (locks, guard) = holding("redis+cluster://db").await;
            let number = ours.shard_of(slot_of(b"a"));
            let (master, others) = (ours.shards[number].master(), &theirs.shards[number].servers);
            let stranger = if kind == "single" { &single.0 } else { &others[usize::from(kind == "replica")] };
            swap_addresses(master.address, stranger.address);
            point_at(nodes(&theirs));
            disconnect(master);
            sleep(secs(5)).await;
            let error = locks.mutex("{a}2").try_lock().await.none_if_busy().unwrap_err();
            assert!(error.to_string().contains("does not belong to the cluster"), "{error}");
            ours.switch_over(number).await;
            sleep(secs(40)).await;
            assert_eq!(guard.status(), Status::Held);
            assert_granted_by(&*ours, &locks, "{a}2").await;
        });
    }
}

#[test]
fn redirect_to_a_stranger_is_not_followed() {
    on_client(async {
        let (ours, theirs) = (Cluster::start(), Cluster::start());
        point_at(nodes(&ours));
        let store = open("redis+cluster://db").await.unwrap();
        let number = ours.shard_of(slot_of(b"a"));
        ours.switch_over(number).await;
        swap_addresses(ours.shards[number].master().address, theirs.shards[number].master().address);
        store.acquire(&claim("a", secs(30))).await.unwrap_err();
        assert!(!has(&*theirs, "a"));
    });
}

#[test]
fn one_stale_seed_does_not_win_over_a_client_that_is_cut_off() {
    for is_refused in [false, true] {
        on_client(async move {
            let (ours, theirs) = (Cluster::start(), Cluster::start());
            point_at(nodes(&ours));
            let (locks, guard) = holding("redis+cluster://db").await;
            point_at(nodes(&theirs).take(1).chain(nodes(&ours).skip(1)));
            for node in nodes(&ours) {
                if is_refused {
                    take_down(node.machine, secs(18));
                } else {
                    cut(Machine::current(), node.machine, secs(18));
                }
            }
            sleep(secs(40)).await;
            assert_eq!(guard.status(), Status::Held);
            assert_granted_by(&*ours, &locks, "b").await;
        });
    }
}

#[test]
fn one_stale_seed_does_not_win_while_the_other_names_are_gone() {
    on_client(async {
        let (ours, theirs) = (Cluster::start(), Cluster::start());
        point_at(nodes(&ours));
        set_name("other", Lookup::Unknown);
        let (locks, guard) = holding("redis+cluster://db,other").await;
        point_at(nodes(&theirs).take(1));
        nodes(&ours).for_each(|node| take_down(node.machine, secs(18)));
        sleep(secs(40)).await;
        assert_eq!(guard.status(), Status::Held);
        assert_granted_by(&*ours, &locks, "b").await;
    });
}

#[test]
fn rebuilt_cluster_is_found_through_the_seeds() {
    for is_silent in [false, true] {
        on_client(async move {
            let [old, new, stranger] = [(); 3].map(|()| Cluster::start());
            point_at(nodes(&old));
            let (locks, guard) = holding("redis+cluster://db").await;
            for node in nodes(&old) {
                take_down(node.machine, secs(600));
                cut(Machine::current(), node.machine, secs(if is_silent { 600 } else { 0 }));
            }
            sleep(secs(5)).await;
            point_at(nodes(&stranger).take(1).chain(nodes(&new)));
            sleep(secs(5)).await;
            assert_granted_by(&*new, &locks, "b").await;
            sleep(secs(3)).await;
            assert_eq!(guard.status(), Status::Lost);
        });
    }
}
