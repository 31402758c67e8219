//! The cluster store against a real cluster: routing, failover, login, listing and diagnosis.

use std::time::Duration;

use leasehold::admin::{Query, Severity};
use leasehold::store::{Name, Persistence, Renewal, Store};
use leasehold::{ErrorKind, Locks, Loss, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Fault};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::helpers::{assert_no_subscribers, documented_acl, on_all_nodes, store};
use crate::support::faults::{Waiter, connect, lock, lock_soon, ms, queue_len, unlock};
use crate::support::redis::{acquire_free, serve_in_order};
use crate::support::redis_server::claim;
use crate::support::requests::redis::acquires;

const TTL: Duration = Duration::from_secs(30);

/// Connects to every master and loads the common scripts there.
fn warm_up(locks: &Locks, cluster: &Cluster) {
    for master in 0..3 {
        let guard = lock(&locks.mutex(cluster.name_at(master, "warm-up-")));
        block_on(guard.extend(ms(60_000))).unwrap();
        block_on(guard.unlock()).unwrap();
    }
}

#[test]
fn clock_key_of_a_slot_moves_with_it_and_keeps_tokens_growing() {
    let cluster = Cluster::without_replicas(&[]);
    let (mutex, from) = (connect(&cluster.url()).mutex("a"), cluster.home("a"));
    unlock(lock(&mutex));
    let key = cluster.nodes[from].cli(&["KEYS", "*:clock"]);
    // As if the fence had expired, and the server's clock had then gone back by an hour.
    let last = cluster.nodes[from].cli(&["INCRBY", &key, "3600000000"]).parse::<u64>().unwrap();
    cluster.nodes[from].cli(&["DEL", "leasehold:{a}:fence:a"]);
    cluster.migrate_slot(cluster.slot(b"a"), from, (from + 1) % 3);
    assert!(lock_soon(&mutex).fencing_token().get() > last);
}

#[test]
fn lock_costs_two_commands_at_the_right_node() {
    let cluster = Cluster::behind_proxies();
    let locks = connect(&cluster.url());
    warm_up(&locks, &cluster);
    cluster.proxies.iter().for_each(leasehold_chaos::proxy::Proxy::forget);
    for number in 0..30 {
        // Renewals would add to the count.
        let mutex = locks.mutex(format!("steady-{number}")).ttl(ms(10_000)).renew(false);
        block_on(lock(&mutex).unlock()).unwrap();
    }
    let counts: Vec<_> = cluster.proxies.iter().map(|proxy| proxy.count(Command::is_script)).collect();
    assert_eq!(counts.iter().sum::<usize>(), 60, "{counts:?}");
    assert!(counts.iter().all(|count| *count > 0), "every node is used: {counts:?}");
    assert_eq!(
        cluster.proxies.iter().map(|proxy| proxy.count(|_| true)).sum::<usize>(),
        60,
        "only scripts are sent"
    );
    for code in ["MOVED", "ASK", "CROSSSLOT"] {
        assert_eq!(cluster.errors(code), 0, "{code}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renewals_for_one_node_are_pipelined() {
    let cluster = Cluster::behind_proxies();
    let store = store(&cluster).await;
    let mut held = Vec::new();
    for number in 0..300 {
        held.push(acquire_free(&*store, &claim(cluster.name_at(0, &format!("many-{number}-")))).await);
    }
    let _ = store.renew(&held[..1]).await;
    let proxy = &cluster.proxies[0];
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
    let cluster = Cluster::behind_proxies();
    let store = store(&cluster).await;
    let of = |prefix: &str| {
        let names: Vec<_> = (0..200).map(|number| format!("{prefix}{number}")).collect();
        async {
            let mut tasks = tokio::task::JoinSet::new();
            for name in names {
                let store = store.clone();
                tasks.spawn(async move {
                    let held = acquire_free(&*store, &claim(&name)).await;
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
    let sent: usize = cluster.proxies.iter().map(|proxy| proxy.count(is_same_slot)).sum();
    assert!(sent < 300, "400 claims and releases of one slot took {sent} commands");
    assert_eq!(cluster.errors("CROSSSLOT"), 0);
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
    assert!(block_on(connect(&cluster.url()).mutex(&name).try_lock()).none_if_busy().unwrap().is_none());
    unlock(guard);
    assert_eq!(cluster.nodes[3].cli(&["EXISTS", &name]), "0");
}

#[test]
fn unreplicated_lock_is_reported_lost_after_failover() {
    let mut cluster = Cluster::start();
    let name = cluster.name_at(0, "lost-");
    let locks = connect(&(cluster.url() + "?grace=off"));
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

/// Asserts that waiters follow the lock to the replica after `fault` on its master, and keep their order.
fn waiters_move_to_the_new_master(fault: fn(&mut RedisServer)) {
    let mut cluster = Cluster::start();
    let name = cluster.name_at(1, "order-");
    // After a TTL of failed refreshes, waiters resubmit anyway.
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(3_600_000));
    let holder = lock(&new());
    let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    wait_for_replica(&cluster, 1);
    fault(&mut cluster.nodes[1]);
    eventually("the waiters subscribe at the new master", || {
        cluster.nodes[4].cli(&["PUBSUB", "SHARDCHANNELS", "leasehold:shard:*"]).lines().count() == 3
    });
    cluster.nodes[1].kill9();
    cluster.wait_until_ok();
    assert_eq!(queue_len(&cluster.nodes[4], &name), 3, "no waiter is queued twice");
    eventually("the holder's lock is confirmed", || block_on(holder.extend(ms(3_600_000))).is_ok());
    serve_in_order(holder, waiters);
    assert_no_subscribers(&cluster);
}

#[test]
fn waiters_keep_their_order_after_failover() {
    waiters_move_to_the_new_master(RedisServer::kill9);
}

#[test]
fn waiters_leave_a_frozen_master_after_failover() {
    waiters_move_to_the_new_master(|master| master.pause());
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
    assert_eq!(queue_len(&cluster.nodes[5], &name), 2);
    serve_in_order(holder, waiters);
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
        unlock(guard);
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
    let error = block_on(locks.mutex(&there).try_lock()).none_if_busy().unwrap_err();
    assert!(error.is_transient(), "{error}");
    eventually("the other nodes detect the failure", || {
        cluster.nodes[0].cli(&["CLUSTER", "INFO"]).contains("cluster_state:fail")
    });
    let error = block_on(locks.mutex(&here).try_lock()).none_if_busy().unwrap_err();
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
    unlock(guard);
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
    let error =
        block_on(leasehold::connect(&format!("redis+cluster://127.0.0.1:{unused_port}"))).unwrap_err();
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
    let error = block_on(locks.mutex(node.name_at(1, "x")).try_lock()).none_if_busy().unwrap_err();
    assert!(error.to_string().contains("redis+cluster://"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listing_covers_all_nodes_even_after_slots_move() {
    let cluster = Cluster::without_replicas(&[]);
    let store = store(&cluster).await;
    let names: Vec<_> = (0..3).map(|master| cluster.name_at(master, "listed-")).collect();
    let mut held = Vec::new();
    for name in &names {
        held.push(acquire_free(&*store, &claim(name)).await);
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
        let deadline = clock::now().plus(leasehold_chaos::WAIT_TIMEOUT);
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
    cluster.migrate_slot(0, 0, 1);
    cluster.migrate_slot(cluster.slot(names[0].as_bytes()), 0, 2);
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
    let cluster = Cluster::without_replicas(&[]);
    on_all_nodes(&cluster, &documented_acl());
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
    unlock(holder);
    unlock(waiter.guard());
    let missing = || -> Vec<_> {
        let findings = block_on(locks.diagnose()).into_iter();
        findings.filter(|found| found.severity == Severity::Failure).map(|found| found.found).collect()
    };
    assert_eq!(missing(), [""; 0]);
    for permission in ["lset", "asking", "pubsub|numsub", "cluster|info", "publish", "hget"] {
        on_all_nodes(&cluster, &format!("ACL SETUSER locks -{permission}"));
        let shown = permission.replace('|', " ").to_uppercase();
        let found = missing();
        assert!(
            found.len() >= 3 && found.iter().all(|found| found.contains(&shown)),
            "{permission}: {found:?}"
        );
        on_all_nodes(&cluster, &format!("ACL SETUSER locks +{permission}"));
    }
}

#[test]
fn cluster_acquire_with_a_lost_reply_is_resent_and_granted_once() {
    let cluster = Cluster::behind_proxies();
    let locks = connect(&cluster.url());
    warm_up(&locks, &cluster);
    let name: &'static str = cluster.name_at(1, "cut-").leak();
    let cut = cluster.proxies[1].inject(Fault::CutBeforeReply, acquires(name));
    let guard = lock(&locks.mutex(name));
    cut.wait();
    assert_eq!(cluster.proxies[1].count(acquires(name)), 2, "the claim is resent once");
    assert_eq!(guard.status(), Status::Held);
    unlock(guard);
    assert_eq!(cluster.nodes[1].cli(&["EXISTS", name]), "0");
}
