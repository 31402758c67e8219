//! The cluster store against a real cluster: routing, failover, login, listing and diagnosis.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::sync::Arc;
use std::time::Duration;

use leasehold::store::Store;
use leasehold::stores::redis::{ClusterConfig, ClusterStore};
use leasehold::{
    Acquired, Claim, ErrorKind, Held, Locks, Loss, Name, Persistence, Query, Released, Renewal, Severity,
    Status, clock,
};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Fault};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::bad_days::{Waiter, acquires, connect, entries, in_line, lock, lock_soon, ms};

const TTL: Duration = Duration::from_secs(30);

fn side_key(name: &str, kind: &str) -> String {
    format!("leasehold:{{{name}}}:{kind}:{name}")
}

/// Connects to every master and loads the common scripts there.
fn warm_up(locks: &Locks, cluster: &Cluster) {
    for master in 0..3 {
        let guard = lock(&locks.mutex(cluster.name_at(master, "warm-up-")));
        block_on(guard.extend(ms(60_000))).unwrap();
        block_on(guard.unlock()).unwrap();
    }
}

fn is_script(command: &Command) -> bool {
    command.is_script()
}

/// No process listens to anything any more, at any node.
#[track_caller]
fn assert_no_subscribers(cluster: &Cluster) {
    eventually("nobody listens any more", || {
        cluster.nodes.iter().filter(|node| node.is_running()).all(|node| {
            node.cli(&["PUBSUB", "CHANNELS"]).is_empty() && node.cli(&["PUBSUB", "SHARDCHANNELS"]).is_empty()
        })
    });
}

async fn store(cluster: &Cluster) -> Arc<ClusterStore> {
    let config = ClusterConfig::from_url(&cluster.url()).unwrap().with_timeout(ms(2_000)).unwrap();
    ClusterStore::connect(config, tokio::runtime::Handle::current()).await.unwrap()
}

fn claim(name: &str) -> Claim {
    Claim::new(Name::new(name).unwrap(), clock::claim_id(), TTL)
}

async fn granted(store: &ClusterStore, claim: &Claim) -> Held {
    match store.acquire(claim).await {
        Ok(Acquired::Granted(grant)) => Held::new(claim, &grant),
        other => panic!("{other:?}"),
    }
}

#[test]
fn lock_costs_two_commands_at_the_right_node() {
    let cluster = Cluster::behind_links();
    let locks = connect(&cluster.url());
    warm_up(&locks, &cluster);
    cluster.links.iter().for_each(leasehold_chaos::proxy::Proxy::forget);
    for number in 0..30 {
        // Renewals would add to the count.
        let mutex = locks.mutex(format!("steady-{number}")).ttl(ms(10_000)).renew(false);
        block_on(lock(&mutex).unlock()).unwrap();
    }
    let counts: Vec<_> = cluster.links.iter().map(|proxy| proxy.count(is_script)).collect();
    assert_eq!(counts.iter().sum::<usize>(), 60, "{counts:?}");
    assert!(counts.iter().all(|count| *count > 0), "every node is used: {counts:?}");
    assert_eq!(cluster.links.iter().map(|proxy| proxy.count(|_| true)).sum::<usize>(), 60, "only scripts are sent");
    for code in ["MOVED", "ASK", "CROSSSLOT"] {
        assert_eq!(cluster.errors(code), 0, "{code}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_for_one_node_are_pipelined() {
    let cluster = Cluster::behind_links();
    let store = store(&cluster).await;
    let mut held = Vec::new();
    for number in 0..300 {
        held.push(granted(&store, &claim(&cluster.name_at(0, &format!("many-{number}-")))).await);
    }
    let _ = store.renew(&held[..1]).await;
    let proxy = &cluster.links[0];
    // Excludes the script that writes the index, which carries no claim.
    let renews =
        |command: &Command| command.is_script() && command.args.iter().any(|arg| arg.starts_with(b"lh1:"));
    let slots: std::collections::BTreeSet<_> =
        held.iter().map(|held| cluster.slot(held.name.as_bytes())).collect();
    assert!(slots.len() > 250, "{}", slots.len());
    proxy.forget();
    let first = proxy.inject(Fault::HoldReply, renews);
    let renewing = tokio::spawn({
        let (store, held) = (store.clone(), held.clone());
        async move { store.renew(&held).await }
    });
    // All requests arrive while the first reply is still held back.
    proxy.wait_for(slots.len(), renews);
    first.release();
    let replies = renewing.await.unwrap();
    assert!(replies.iter().all(|reply| matches!(reply, Ok(Renewal::Renewed(left)) if *left == TTL)));
    assert_eq!(proxy.count(renews), slots.len(), "one call for each slot");
    assert_eq!(cluster.errors("CROSSSLOT") + cluster.errors("MOVED"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_claims_are_batched_only_within_a_slot() {
    let cluster = Cluster::behind_links();
    let store = store(&cluster).await;
    let of = |prefix: &str| {
        let names: Vec<_> = (0..200).map(|number| format!("{prefix}{number}")).collect();
        async {
            let mut tasks = tokio::task::JoinSet::new();
            for name in names {
                let store = store.clone();
                tasks.spawn(async move {
                    let held = granted(&store, &claim(&name)).await;
                    assert_eq!(store.release(&held).await.unwrap(), Released::Released);
                });
            }
            while let Some(done) = tasks.join_next().await {
                done.unwrap();
            }
        }
    };
    tokio::join!(of("spread"), of("{together}"));
    let is_same_slot = |command: &Command| {
        command.is_script() && command.args.iter().any(|arg| arg.starts_with(b"{together}"))
    };
    let sent: usize = cluster.links.iter().map(|proxy| proxy.count(is_same_slot)).sum();
    assert!(sent < 300, "400 claims and releases of one slot took {sent} commands");
    assert_eq!(cluster.errors("CROSSSLOT"), 0);
}

#[test]
fn moved_slots_are_found_with_one_slot_map_refresh() {
    let cluster = Cluster::without_replicas(&[]);
    let locks = connect(&cluster.url());
    let names: Vec<_> = (0..20).map(|number| cluster.name_at(0, &format!("given-{number}-"))).collect();
    // A renewal would discover the move too early.
    let guards: Vec<_> =
        names.iter().map(|name| lock(&locks.mutex(name).ttl(ms(10_000)).renew(false))).collect();
    for name in &names {
        cluster.give(cluster.slot(name.as_bytes()), 0, 1);
    }
    let map_requests = || -> u64 {
        let of = |node: &RedisServer| {
            let stats = node.cli(&["INFO", "commandstats"]);
            let line = stats
                .lines()
                .find_map(|line| line.strip_prefix("cmdstat_cluster|slots:calls=")?.split(',').next());
            line.map_or(0, |count| count.parse().unwrap())
        };
        cluster.nodes.iter().map(of).sum()
    };
    let before = map_requests();
    let (mut guards, mut moved) = (guards.into_iter(), 0);
    assert_eq!(block_on(guards.next().unwrap().unlock()).unwrap(), Released::Released);
    eventually("the slot map is requested", || map_requests() > before);
    for guard in guards {
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
        moved += 1;
    }
    assert_eq!(moved, 19);
    // The first release is redirected, as are any sent before the new map is applied.
    assert!((1..=10).contains(&cluster.errors("MOVED")), "{}", cluster.errors("MOVED"));
    let so_far = cluster.errors("MOVED");
    for name in &names {
        block_on(lock(&locks.mutex(name)).unlock()).unwrap();
    }
    assert_eq!(cluster.errors("MOVED"), so_far, "the slot map is up to date");
}

#[test]
fn lock_in_a_migrating_slot_stays_exclusive_and_can_be_released() {
    let cluster = Cluster::without_replicas(&[]);
    let (locks, others) = (connect(&cluster.url()), connect(&cluster.url()));
    let name = cluster.name_at(0, "moving-");
    let slot = cluster.slot(name.as_bytes());
    let guard = lock(&locks.mutex(&name));
    cluster.begin_move(slot, 0, 2);
    // Nothing has moved yet.
    block_on(guard.extend(TTL)).unwrap();
    assert!(block_on(others.mutex(&name).try_lock()).unwrap().is_none());
    assert!(cluster.move_keys(slot, 0, 2, |_| true) >= 2);
    block_on(guard.extend(TTL)).unwrap();
    assert!(block_on(others.mutex(&name).try_lock()).unwrap().is_none());
    assert!(cluster.errors("ASK") >= 2, "requests were redirected");
    assert_eq!(cluster.errors("MOVED"), 0, "ASK does not change the slot map");
    let token = guard.fencing_token();
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    cluster.end_move(slot, 2);
    let next = lock_soon(&others.mutex(&name));
    assert!(next.fencing_token() > token);
    assert_eq!(cluster.nodes[2].cli(&["EXISTS", &name]), "1");
}

#[test]
fn partly_migrated_lock_is_retried_and_then_unavailable() {
    let cluster = Cluster::without_replicas(&[]);
    let (locks, others) = (connect(&cluster.url()), connect(&cluster.url()));
    let name = cluster.name_at(0, "parted-");
    let slot = cluster.slot(name.as_bytes());
    let guard = lock(&locks.mutex(&name));
    cluster.begin_move(slot, 0, 1);
    let fence = side_key(&name, "fence");
    assert_eq!(cluster.move_keys(slot, 0, 1, |key| key == fence), 1);
    let error = block_on(others.mutex(&name).try_lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("moving") && error.to_string().contains(&name), "{error}");
    let tried = cluster.errors("TRYAGAIN");
    assert!(tried >= 3, "the request was retried: {tried}");
    // A held lock can still be renewed and released, which needs only one key at a time.
    block_on(guard.extend(TTL)).unwrap();
    let trying = std::thread::spawn({
        let mutex = connect(&format!("{}?timeout=20s", cluster.url())).mutex(&name);
        move || block_on(mutex.try_lock())
    });
    eventually("the claim is retried", || cluster.errors("TRYAGAIN") > tried + 3);
    cluster.move_keys(slot, 0, 1, |_| true);
    cluster.end_move(slot, 1);
    assert!(trying.join().unwrap().unwrap().is_none(), "the lock is busy once all keys have moved");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}

#[test]
fn waiters_keep_their_positions_when_the_slot_moves() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "line-");
    let slot = cluster.slot(name.as_bytes());
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(6_000));
    let holder = lock(&new());
    let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    cluster.give(slot, 0, 1);
    assert_eq!(in_line(&cluster.nodes[1], &name), 3);
    // The waiters discover the move unprompted.
    eventually("the waiters subscribe at the new node", || {
        let channels = cluster.nodes[1].cli(&["PUBSUB", "SHARDCHANNELS", "leasehold:shard:*"]);
        channels.lines().count() == 3
    });
    eventually("the queue entries name the new channels", || {
        let line = entries(&cluster.nodes[1], &name).join("\n");
        let channels = cluster.nodes[1].cli(&["PUBSUB", "SHARDCHANNELS"]);
        channels.lines().all(|channel| line.contains(channel))
    });
    assert_eq!(in_line(&cluster.nodes[1], &name), 3, "no waiter is queued twice");
    let mut last = holder.fencing_token();
    let started = clock::now();
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    for waiter in waiters {
        let guard = waiter.guard();
        assert!(guard.fencing_token() > last, "in the order of arrival");
        last = guard.fencing_token();
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    }
    // Hand-offs arrive by push message. A refresh would take two seconds.
    assert!(clock::now().since(started) < ms(1_800), "{:?}", clock::now().since(started));
    eventually("nothing is left", || {
        cluster.nodes[1].cli(&["EXISTS", &name, &side_key(&name, "queue"), &side_key(&name, "alive")]) == "0"
    });
    assert_no_subscribers(&cluster);
}

#[test]
fn waiter_subscribed_at_the_old_node_is_not_handed_the_lock() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "elsewhere-");
    let slot = cluster.slot(name.as_bytes());
    let holder = lock(&connect(&cluster.url()).mutex(&name).ttl(TTL));
    // The waiter stays subscribed at the old node until its next refresh, in three seconds.
    let waiter = Waiter::start(&connect(&cluster.url()).mutex(&name).ttl(TTL));
    cluster.begin_move(slot, 0, 1);
    cluster.move_keys(slot, 0, 1, |_| true);
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    cluster.end_move(slot, 1);
    // The new node sees no subscriber, although a message could still reach the waiter through the old node.
    let other = connect(&cluster.url());
    let guard = block_on(other.mutex(&name).try_lock()).unwrap().expect("no waiter is reachable yet");
    let token = guard.fencing_token();
    eventually("the waiter subscribes at the new node", || {
        !cluster.nodes[1].cli(&["PUBSUB", "SHARDCHANNELS"]).is_empty()
    });
    assert!(!waiter.has_ended(), "two holders");
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    assert!(waiter.guard().fencing_token() > token);
}

#[test]
fn waiters_get_a_lock_released_during_migration() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "on-its-way-");
    let slot = cluster.slot(name.as_bytes());
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(3_000));
    let holder = lock(&new());
    let (first, second) = (Waiter::start(&new()), Waiter::start(&new()));
    cluster.begin_move(slot, 0, 2);
    cluster.move_keys(slot, 0, 2, |_| true);
    let token = holder.fencing_token();
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    // A free lock is not granted during migration, because its last token could be on either node.
    let tried = cluster.errors("TRYAGAIN");
    eventually("the waiters retry", || cluster.errors("TRYAGAIN") > tried + 2);
    assert!(!first.has_ended() && !second.has_ended());
    cluster.end_move(slot, 2);
    // The order is undefined: the first waiter to reach the new node wins.
    let (mut waiters, mut last) = (vec![first, second], token);
    while !waiters.is_empty() {
        let next = || waiters.iter().position(Waiter::has_ended);
        eventually("one of them has it", || next().is_some());
        let at = next().unwrap();
        let guard = waiters.swap_remove(at).guard();
        assert!(guard.fencing_token() > last && !waiters.iter().any(Waiter::has_ended));
        last = guard.fencing_token();
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    }
    assert_no_subscribers(&cluster);
}

/// Waits until the replica of `master` has caught up.
fn wait_for_replica(cluster: &Cluster, master: usize) {
    let offset = |node: &RedisServer, key: &str| {
        let info = node.cli(&["INFO", "replication"]);
        info.lines().find_map(|line| line.strip_prefix(key)?.trim().parse::<u64>().ok()).unwrap_or(0)
    };
    let sent = offset(&cluster.nodes[master], "master_repl_offset:");
    eventually("the replica catches up", || offset(&cluster.nodes[master + 3], "slave_repl_offset:") >= sent);
}

/// Waits until no node lists the dead master. A new client may fetch the slot map from any node, and fails
/// fast if the map names a dead master.
fn wait_until_forgotten(cluster: &Cluster, master: usize) {
    let dead = format!("127.0.0.1\n{}", cluster.nodes[master].port());
    eventually("no node lists the dead master", || {
        let mut running = cluster.nodes.iter().filter(|node| node.is_running());
        running.all(|node| !node.cli(&["CLUSTER", "SLOTS"]).contains(&dead))
    });
}

#[test]
fn replicated_lock_survives_failover() {
    let mut cluster = Cluster::start();
    let name = cluster.name_at(0, "kept-");
    let locks = connect(&cluster.url());
    // After the first renewal, the next is due in six minutes.
    let guard = lock(&locks.mutex(&name).ttl(ms(3_600_000)));
    block_on(guard.extend(ms(3_600_000))).unwrap();
    wait_for_replica(&cluster, 0);
    // Delay the failover until `Unsure` has been observed.
    assert_eq!(cluster.nodes[3].cli(&["CONFIG", "SET", "cluster-replica-no-failover", "yes"]), "OK");
    cluster.nodes[0].kill9();
    // The broken connection alone triggers revalidation.
    eventually("the guard is unsure", || guard.status() == Status::Unsure);
    assert_eq!(cluster.nodes[3].cli(&["CONFIG", "SET", "cluster-replica-no-failover", "no"]), "OK");
    eventually("the new master confirms the lock", || guard.status() == Status::Held);
    wait_until_forgotten(&cluster, 0);
    assert!(block_on(connect(&cluster.url()).mutex(&name).try_lock()).unwrap().is_none());
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    assert_eq!(cluster.nodes[3].cli(&["EXISTS", &name]), "0");
}

#[test]
fn unreplicated_lock_is_reported_lost_after_failover() {
    let mut cluster = Cluster::start();
    let name = cluster.name_at(0, "lost-");
    let locks = connect(&cluster.url());
    // A wrong password stops replication.
    cluster.nodes[3].cli(&["CONFIG", "SET", "masterauth", "nonsense"]);
    cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "replica"]);
    eventually("the replica is behind", || {
        cluster.nodes[3].cli(&["INFO", "replication"]).contains("master_link_status:down")
    });
    let guard = lock(&locks.mutex(&name).ttl(ms(3_600_000)));
    let token = guard.fencing_token();
    cluster.nodes[0].kill9();
    assert_eq!(block_on(guard.lost()), Loss::Removed);
    wait_until_forgotten(&cluster, 0);
    let next = lock_soon(&connect(&cluster.url()).mutex(&name));
    assert!(next.fencing_token() > token, "tokens grow even though the counter was lost");
    assert!(locks.guarantees().lost_at_failover);
}

#[test]
fn waiters_keep_their_order_after_failover() {
    let mut cluster = Cluster::start();
    let name = cluster.name_at(1, "order-");
    let new = || connect(&cluster.url()).mutex(&name);
    let holder = lock(&new());
    let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    wait_for_replica(&cluster, 1);
    cluster.nodes[1].kill9();
    eventually("the replica is master", || cluster.nodes[4].cli(&["ROLE"]).starts_with("master"));
    cluster.wait_until_ok();
    eventually("the waiters subscribe at the new master", || {
        cluster.nodes[4].cli(&["PUBSUB", "SHARDCHANNELS", "leasehold:shard:*"]).lines().count() == 3
    });
    assert_eq!(in_line(&cluster.nodes[4], &name), 3, "no waiter is queued twice");
    eventually("the holder's lock is confirmed", || holder.status() == Status::Held);
    let mut last = holder.fencing_token();
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    for waiter in waiters {
        let guard = waiter.guard();
        assert!(guard.fencing_token() > last);
        last = guard.fencing_token();
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    }
    assert_no_subscribers(&cluster);
}

#[test]
fn manual_failover_keeps_the_lock_and_the_queue() {
    let cluster = Cluster::start();
    let name = cluster.name_at(2, "gives-way-");
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(6_000));
    let holder = lock(&new());
    let waiters: Vec<_> = (0..2).map(|_| Waiter::start(&new())).collect();
    // The old master becomes a replica without closing any connection.
    assert_eq!(cluster.nodes[5].cli(&["CLUSTER", "FAILOVER"]), "OK");
    eventually("the replica is master", || cluster.nodes[5].cli(&["ROLE"]).starts_with("master"));
    eventually("the waiters subscribe at the new master", || {
        cluster.nodes[5].cli(&["PUBSUB", "SHARDCHANNELS", "leasehold:shard:*"]).lines().count() == 2
    });
    block_on(holder.extend(ms(6_000))).unwrap();
    assert_eq!(in_line(&cluster.nodes[5], &name), 2);
    let mut last = holder.fencing_token();
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    for waiter in waiters {
        let guard = waiter.guard();
        assert!(guard.fencing_token() > last);
        last = guard.fencing_token();
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    }
    assert_no_subscribers(&cluster);
}

#[test]
fn tls_is_used_for_every_node() {
    let cluster = Cluster::with_tls();
    let locks = connect(&cluster.tls_url());
    for master in 0..3 {
        let name = cluster.name_at(master, "tls-");
        let guard = lock(&locks.mutex(&name));
        assert_eq!(cluster.nodes[master].cli(&["EXISTS", &name]), "1");
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    }
    let untrusted = cluster.tls_url().split_once('?').unwrap().0.to_owned();
    assert!(block_on(leasehold::connect(&untrusted)).is_err(), "the certificate is verified");
}

#[test]
fn cluster_down_is_reported_and_locking_resumes_after_recovery() {
    let mut cluster = Cluster::without_replicas(&[]);
    let locks = connect(&cluster.url());
    let (here, there) = (cluster.name_at(0, "here-"), cluster.name_at(1, "there-"));
    let guard = lock(&locks.mutex(&here));
    cluster.nodes[1].kill9();
    let error = block_on(locks.mutex(&there).try_lock()).unwrap_err();
    assert!(error.is_transient(), "{error}");
    eventually("the other nodes detect the failure", || {
        cluster.nodes[0].cli(&["CLUSTER", "INFO"]).contains("cluster_state:fail")
    });
    let error = block_on(locks.mutex(&here).try_lock()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(
        error.to_string().contains("the cluster is down") && error.to_string().contains(&here),
        "{error}"
    );
    let findings = block_on(locks.diagnose());
    let failures: Vec<_> = findings.iter().filter(|found| found.severity == Severity::Failure).collect();
    assert!(failures.iter().any(|found| found.check == "cluster state"), "{findings:?}");
    assert!(failures.iter().any(|found| found.check.starts_with("node 127.0.0.1:")), "{findings:?}");
    cluster.nodes[1].restart();
    cluster.wait_until_ok();
    block_on(lock_soon(&locks.mutex(&there)).unlock()).unwrap();
    eventually("the held lock is confirmed", || guard.status() == Status::Held);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}

#[test]
fn one_reachable_seed_node_is_enough() {
    let cluster = Cluster::without_replicas(&[]);
    let last = cluster.url().rsplit_once(',').unwrap().1.to_owned();
    let unused_port = leasehold_chaos::servers::free_port();
    let locks = connect(&format!("redis+cluster://127.0.0.1:{unused_port},{last}?prefix=app:"));
    for master in 0..3 {
        let name = cluster.name_at(master, "se{}eded}-");
        block_on(lock(&locks.mutex(name)).unlock()).unwrap();
    }
    let error = block_on(leasehold::connect(&format!("redis+cluster://127.0.0.1:{unused_port}"))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

#[test]
fn wrong_password_or_url_scheme_gives_a_clear_error() {
    let cluster = Cluster::with_password("s3cret");
    let hosts = cluster.url().split_once("://").unwrap().1.to_owned();
    let error = block_on(leasehold::connect(&format!("redis+cluster://:hunter2@{hosts}"))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected);
    assert!(!format!("{error} {error:?}").contains("hunter2"), "{error}");
    let locks = connect(&format!("redis+cluster://:s3cret@{hosts}"));
    block_on(lock(&locks.mutex("a")).unlock()).unwrap();
    assert!(!format!("{locks:?} {}", locks.location()).contains("s3cret"));

    let single = RedisServer::start();
    let error =
        block_on(leasehold::connect(&format!("redis+cluster://127.0.0.1:{}", single.port()))).unwrap_err();
    assert!(error.to_string().contains("use redis://"), "{error}");
    let node = Cluster::without_replicas(&[]);
    let locks = connect(&node.nodes[0].url());
    let error = block_on(locks.mutex(node.name_at(1, "x")).try_lock()).unwrap_err();
    assert!(error.to_string().contains("redis+cluster://"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_covers_all_nodes_even_after_slots_move() {
    let cluster = Cluster::without_replicas(&[]);
    let store = store(&cluster).await;
    let names: Vec<_> = (0..3).map(|master| cluster.name_at(master, "listed-")).collect();
    let mut held = Vec::new();
    for name in &names {
        held.push(granted(&store, &claim(name)).await);
    }
    let list = |limit, after: Option<&str>| {
        let after = after.map(|name| Name::new(name).unwrap());
        let query = Query::Prefix { prefix: b"listed-".to_vec(), after, limit };
        let store = store.clone();
        async move {
            let page = store.inspect(&query).await.unwrap();
            let names: Vec<_> = page.items.iter().map(|view| view.name.to_string()).collect();
            (names, page.next.map(|name| name.to_string()))
        }
    };
    let listed = async || {
        let deadline = clock::now().plus(leasehold_chaos::PATIENCE);
        // The index is written shortly after the renewal returns.
        loop {
            let _ = store.renew(&held).await;
            let (found, _) = list(10, None).await;
            if found.len() == 3 || clock::now() > deadline {
                return found;
            }
        }
    };
    let mut sorted = names.clone();
    sorted.sort();
    assert_eq!(listed().await, sorted);
    let (page, next) = list(2, None).await;
    assert_eq!((&page[..], next.as_deref()), (&sorted[..2], Some(&*sorted[1])));
    assert_eq!(list(2, Some(&sorted[1])).await, (sorted[2..].to_vec(), None));
    // A node's index lives in its first slot, so this moves the index too.
    cluster.give(0, 0, 1);
    cluster.give(cluster.slot(names[0].as_bytes()), 0, 2);
    // Listing works despite the stale map. A node whose first slot changed starts a new index.
    assert_eq!(list(10, None).await.0, names[..1]);
    assert_eq!(listed().await, sorted);
    for held in &held {
        assert_eq!(store.release(held).await.unwrap(), Released::Released);
    }
    assert_eq!(list(10, None).await.0, [""; 0]);
}

#[test]
fn guarantees_are_the_weakest_of_all_masters_and_doctor_names_each() {
    let cluster = Cluster::start();
    let locks = connect(&cluster.url());
    let plain = locks.guarantees();
    assert_eq!((plain.persistence, plain.may_evict, plain.fifo), (Persistence::None, false, true));
    assert!(plain.lost_at_failover && plain.server.contains("3 masters"), "{}", plain.server);
    let findings = block_on(locks.diagnose());
    let of = |check: &str| findings.iter().filter(|found| found.check.starts_with(check)).count();
    assert_eq!((of("cluster state"), of("slots"), of("role of 127.0.0.1:"), of("rights of")), (1, 1, 3, 3));
    for found in &findings {
        assert_eq!(found.severity > Severity::Note, found.check.starts_with("persistence"), "{found:?}");
    }

    for node in &cluster.nodes[..3] {
        node.cli(&["CONFIG", "SET", "appendonly", "yes"]);
    }
    assert_eq!(connect(&cluster.url()).guarantees().persistence, Persistence::Log);
    cluster.nodes[1].cli(&["CONFIG", "SET", "appendonly", "no"]);
    cluster.nodes[2].cli(&["CONFIG", "SET", "maxmemory", "100mb"]);
    cluster.nodes[2].cli(&["CONFIG", "SET", "maxmemory-policy", "volatile-ttl"]);
    let weakest = connect(&cluster.url()).guarantees();
    assert_eq!((weakest.persistence, weakest.may_evict), (Persistence::None, true));
    let findings = block_on(locks.diagnose());
    let warned = findings.iter().filter(|found| found.severity == Severity::Warning);
    let (volatile, warned): (Vec<_>, Vec<_>) =
        warned.partition(|found| found.check.starts_with("persistence"));
    assert_eq!(volatile.len(), 1, "{volatile:?}");
    let check = format!("eviction policy of 127.0.0.1:{}", cluster.nodes[2].port());
    assert!(matches!(warned[..], [found] if found.check == check), "{warned:?}");
}

#[test]
fn documented_cluster_permissions_are_sufficient_and_necessary() {
    let page = include_str!("../../../../../docs/stores/cluster.md");
    let line = page.lines().find(|line| line.starts_with("ACL SETUSER ")).unwrap().replace("PASSWORD", "pw");
    let cluster = Cluster::without_replicas(&[]);
    let everywhere = |command: &str| {
        let words: Vec<_> = command.split(' ').collect();
        cluster.nodes.iter().for_each(|node| assert_eq!(node.cli(&words), "OK", "{command}"));
    };
    everywhere(&line);
    let hosts = cluster.url().split_once("://").unwrap().1.to_owned();
    let locks = connect(&format!("redis+cluster://locks:pw@{hosts}?prefix=lock:"));
    assert!(locks.guarantees().fifo);
    let holder = lock(&locks.mutex("a"));
    block_on(holder.extend(TTL)).unwrap();
    let waiter = Waiter::start(&locks.mutex("a"));
    // Migration needs additional permissions.
    let slot = cluster.slot(b"lock:a");
    let from = cluster.home("lock:a");
    cluster.begin_move(slot, from, (from + 1) % 3);
    cluster.move_keys(slot, from, (from + 1) % 3, |_| true);
    block_on(holder.extend(TTL)).unwrap();
    cluster.end_move(slot, (from + 1) % 3);
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    assert_eq!(block_on(waiter.guard().unlock()).unwrap(), Released::Released);
    let missing = || -> Vec<_> {
        let findings = block_on(locks.diagnose()).into_iter();
        findings.filter(|found| found.severity == Severity::Failure).map(|found| found.found).collect()
    };
    assert_eq!(missing(), [""; 0]);
    for permission in ["lset", "asking", "pubsub|numsub", "cluster|info", "publish", "hget"] {
        everywhere(&format!("ACL SETUSER locks -{permission}"));
        let shown = permission.replace('|', " ").to_uppercase();
        let found = missing();
        assert!(found.len() >= 3 && found.iter().all(|found| found.contains(&shown)), "{permission}: {found:?}");
        everywhere(&format!("ACL SETUSER locks +{permission}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_and_migrated_waits_leave_no_state() {
    let cluster = Cluster::without_replicas(&[]);
    let store = store(&cluster).await;
    let name = cluster.name_at(0, "given-up-");
    let held = granted(&store, &claim(&name)).await;
    let waiters: Vec<_> = (0..20).map(|_| claim(&name).with_queue(true)).collect();
    for waiter in &waiters {
        assert!(matches!(store.acquire(waiter).await.unwrap(), Acquired::Queued(_)));
    }
    let slot = cluster.slot(name.as_bytes());
    cluster.begin_move(slot, 0, 1);
    let fence = side_key(&name, "fence");
    assert_eq!(cluster.move_keys(slot, 0, 1, |key| key == fence), 1);
    // A claim resubmitted during the migration fails but stays queued.
    let error = store.acquire(&waiters[0]).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    cluster.move_keys(slot, 0, 1, |_| true);
    cluster.end_move(slot, 1);
    for (position, waiter) in waiters.iter().enumerate() {
        let Acquired::Queued(ticket) = store.acquire(waiter).await.unwrap() else { panic!("not queued") };
        assert_eq!(ticket.ahead(), Some(position as u64), "the position is unchanged");
    }
    assert_eq!(in_line(&cluster.nodes[1], &name), 20);
    for waiter in &waiters {
        assert_eq!(store.release(&Held::queued(waiter, 0)).await.unwrap(), Released::HeldByOther);
    }
    assert_eq!(in_line(&cluster.nodes[1], &name), 0);
    assert_eq!(store.release(&held).await.unwrap(), Released::Released);
    tokio::task::block_in_place(|| {
        eventually("no state is left", || store.remembered() == 0);
        assert_no_subscribers(&cluster);
    });
}

#[test]
fn cluster_acquire_with_a_lost_reply_is_resent_and_granted_once() {
    let cluster = Cluster::behind_links();
    let locks = connect(&cluster.url());
    warm_up(&locks, &cluster);
    let name: &'static str = cluster.name_at(1, "cut-").leak();
    let cut = cluster.links[1].inject(Fault::CutBeforeReply, acquires(name));
    let guard = lock(&locks.mutex(name));
    cut.wait();
    assert_eq!(cluster.links[1].count(acquires(name)), 2, "the claim is resent once");
    assert_eq!(guard.status(), Status::Held);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    assert_eq!(cluster.nodes[1].cli(&["EXISTS", name]), "0");
}
