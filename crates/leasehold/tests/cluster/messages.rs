//! Push messages in a cluster: sharded Pub/Sub, broken connections, channels whose slot moves, and the
//! fallback to plain Pub/Sub.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use leasehold::admin::Severity;
use leasehold::{Locks, Status, clock};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::proxy::{Command, PushFault};
use leasehold_chaos::resp::Client;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use pollster::block_on;

use crate::helpers::{assert_no_subscribers, documented_acl, on_all_nodes};
use crate::support::faults::{Waiter, connect, entries, lock, ms, queue_len, unlock};
use crate::support::redis::{next_guard, serve_in_order};

const TTL: Duration = Duration::from_secs(30);
/// The first master's last slot, which holds the channels of its waiters.
const CHANNEL_SLOT: u16 = 5460;

/// The shard channels with subscribers at `node`.
fn channels(cluster: &Cluster, node: usize) -> Vec<String> {
    let channels = cluster.nodes[node].cli(&["PUBSUB", "SHARDCHANNELS", "leasehold:shard:*"]);
    channels.lines().map(str::to_owned).collect()
}

/// Whether the lock has `count` waiters at `node`, each subscribed to its channel there.
fn all_subscribed(cluster: &Cluster, node: usize, name: &str, count: usize) -> bool {
    let channels = channels(cluster, node);
    let entries = entries(&cluster.nodes[node], name);
    let is_known = |entry: &String| channels.iter().any(|channel| entry.contains(channel));
    entries.len() == count && entries.iter().all(is_known)
}

/// A lock name on the first master whose slot is far from those used for channels.
fn name_apart(cluster: &Cluster, prefix: &str) -> String {
    let names = (0..).map(|number| cluster.name_at(0, &format!("{prefix}{number}-")));
    names.into_iter().find(|name| cluster.slot(name.as_bytes()) + 200 < CHANNEL_SLOT).unwrap()
}

#[test]
fn hand_off_message_stays_within_the_shard() {
    let cluster = Cluster::start();
    let name = cluster.name_at(1, "quiet-");
    let locks = [connect(&cluster.url()), connect(&cluster.url())];
    let mut holder = lock(&locks[0].mutex(&name).ttl(TTL));
    let waiter = Waiter::start(&locks[1].mutex(&name).ttl(TTL));
    eventually("the waiter's probe message has arrived", || {
        cluster.bus("publishshard") == cluster.calls(1, "spublish")
    });
    let (plain, sharded, calls) =
        (cluster.bus("publish"), cluster.bus("publishshard"), cluster.calls(1, "spublish"));
    assert_eq!(plain, 0);
    let mut next = waiter;
    for number in 0..20 {
        block_on(holder.unlock()).unwrap();
        holder = next.guard();
        next = Waiter::start(&locks[number % 2].mutex(&name).ttl(TTL));
    }
    // Each process may also send one probe before its first wait.
    let published = cluster.calls(1, "spublish") - calls;
    assert!((20..=22).contains(&published), "{published}");
    eventually("each message goes to one replica", || cluster.bus("publishshard") - sharded == published);
    assert_eq!(cluster.bus("publish"), 0, "nothing is broadcast");
    serve_in_order(holder, [next]);
    assert_no_subscribers(&cluster);
}

#[test]
fn contended_lock_in_a_cluster_costs_two_commands() {
    let cluster = Cluster::behind_proxies();
    let name = cluster.name_at(0, "counted-");
    let locks = [connect(&cluster.url()), connect(&cluster.url())];
    let mut holder = lock(&locks[0].mutex(&name).ttl(TTL).renew(false));
    let mut waiter = Waiter::start(&locks[1].mutex(&name).ttl(TTL).renew(false));
    // Let each process wait once, so that both are subscribed.
    for locks in &locks {
        block_on(holder.unlock()).unwrap();
        holder = waiter.guard();
        waiter = Waiter::start(&locks.mutex(&name).ttl(TTL).renew(false));
    }
    let proxy = &cluster.proxies[0];
    proxy.forget();
    for number in 0..20 {
        block_on(holder.unlock()).unwrap();
        holder = waiter.guard();
        waiter = Waiter::start(&locks[number % 2].mutex(&name).ttl(TTL).renew(false));
    }
    let (scripts, all) = (proxy.count(Command::is_script), proxy.count(|_| true));
    // A slow run adds a refresh every three seconds and health checks of the message connection.
    assert!((40..=48).contains(&scripts), "{scripts}");
    assert!(all <= scripts + 8, "{all} commands, {scripts} of them scripts");
    assert_eq!(proxy.messages().len(), 20, "one message per hand-off");
    serve_in_order(holder, [waiter]);
}

#[test]
fn waiters_resubscribe_when_their_channel_slot_moves() {
    let cluster = Cluster::without_replicas(&[]);
    let name = name_apart(&cluster, "recalled-");
    let new = || connect(&cluster.url()).mutex(&name).ttl(TTL);
    let holder = lock(&new());
    let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    // On a busy machine, a waiter may join before its message connection is ready.
    eventually("the waiters are subscribed", || all_subscribed(&cluster, 0, &name, 3));
    let before = channels(&cluster, 0);
    assert!(before.iter().all(|channel| cluster.slot(channel.as_bytes()) == CHANNEL_SLOT), "{before:?}");
    cluster.migrate_slot(CHANNEL_SLOT, 0, 1);
    // The end of the subscription alone triggers this.
    eventually("the waiters subscribe in another slot", || all_subscribed(&cluster, 0, &name, 3));
    let after = channels(&cluster, 0);
    assert!(after.iter().all(|channel| cluster.slot(channel.as_bytes()) == CHANNEL_SLOT - 1), "{after:?}");
    let published = cluster.calls(0, "spublish");
    serve_in_order(holder, waiters);
    assert_eq!(cluster.calls(0, "spublish") - published, 3, "one message per waiter");
    assert_no_subscribers(&cluster);
}

#[test]
fn waiting_works_when_channel_slots_moved_beforehand() {
    const GONE: u16 = 8;
    let cluster = Cluster::without_replicas(&[]);
    on_all_nodes(&cluster, "ACL SETUSER mapless on >pw ~* &* +@all");
    let url = format!("redis+cluster://mapless:pw@{}", cluster.url().split_once("://").unwrap().1);
    let name = name_apart(&cluster, "stayed-");
    let (one, two) = (connect(&url), connect(&url));
    let holder = lock(&one.mutex(&name).ttl(TTL));
    // Without the slot map, the client must discover each moved slot separately.
    on_all_nodes(&cluster, "ACL SETUSER mapless -cluster|slots");
    (CHANNEL_SLOT + 1 - GONE..=CHANNEL_SLOT).for_each(|slot| cluster.migrate_slot(slot, 0, 1));
    let waiter = Waiter::start(&two.mutex(&name).ttl(TTL));
    eventually("the waiter is subscribed", || channels(&cluster, 0).len() == 1);
    let channels = channels(&cluster, 0);
    assert!(
        channels.len() == 1 && cluster.slot(channels[0].as_bytes()) == CHANNEL_SLOT - GONE,
        "{channels:?}"
    );
    serve_in_order(holder, [waiter]);
}

#[test]
fn waiters_follow_the_only_slot_of_a_node() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "only-");
    let slot = cluster.slot(name.as_bytes());
    // The first node has the lock's slot and no other.
    let others = (0..=CHANNEL_SLOT).filter(|other| *other != slot).map(|other| other.to_string());
    let others: Vec<_> = others.collect();
    let with = |verb: &'static str| -> Vec<&str> {
        ["CLUSTER", verb].into_iter().chain(others.iter().map(String::as_str)).collect()
    };
    cluster.nodes.iter().for_each(|node| assert_eq!(node.cli(&with("DELSLOTS")), "OK"));
    assert_eq!(cluster.nodes[2].cli(&with("ADDSLOTS")), "OK");
    let owned =
        || cluster.nodes.iter().all(|node| node.cli(&["CLUSTER", "INFO"]).contains("cluster_slots_ok:16384"));
    eventually("all nodes know the new owner", owned);
    cluster.wait_until_ok();
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(6_000));
    let holder = lock(&new());
    let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    assert!(all_subscribed(&cluster, 0, &name, 3));
    assert!(channels(&cluster, 0).iter().all(|channel| cluster.slot(channel.as_bytes()) == slot));
    // Left without slots, the first node turns itself into a replica.
    cluster.begin_move(slot, 0, 1);
    cluster.move_keys(slot, 0, 1, |_| true);
    let id = cluster.nodes[1].cli(&["CLUSTER", "MYID"]);
    for node in [1, 2] {
        assert_eq!(cluster.nodes[node].cli(&["CLUSTER", "SETSLOT", &slot.to_string(), "NODE", &id]), "OK");
    }
    eventually("the waiters subscribe at the new node", || all_subscribed(&cluster, 1, &name, 3));
    assert_eq!(queue_len(&cluster.nodes[1], &name), 3, "no waiter is queued twice");
    serve_in_order(holder, waiters);
    assert_no_subscribers(&cluster);
}

#[test]
fn broken_message_connection_is_replaced_without_losing_waiters() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "broken-");
    let new = || connect(&cluster.url()).mutex(&name).ttl(TTL);
    let mut holder = lock(&new());
    let mut waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    let before = channels(&cluster, 0);
    assert_eq!(cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "pubsub"]), "3");
    eventually("the waiters resubscribe", || all_subscribed(&cluster, 0, &name, 3));
    let sorted = |mut channels: Vec<String>| {
        channels.sort();
        channels
    };
    assert_eq!(
        sorted(channels(&cluster, 0)),
        sorted(before),
        "the channels are unchanged, so no waiter had to rejoin"
    );
    assert_eq!(holder.status(), Status::Held, "the holder is unaffected");
    // Disconnect just before and after each hand-off. An unreachable waiter is skipped but keeps its
    // position.
    while !waiters.is_empty() {
        unlock(holder);
        cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        holder = next_guard(&mut waiters);
        cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    }
    unlock(holder);
    assert_no_subscribers(&cluster);
}

#[test]
fn late_hand_off_message_does_not_release_the_grant() {
    let cluster = Cluster::behind_proxies();
    let name = cluster.name_at(0, "late-");
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(3_000));
    let holder = lock(&new());
    let waiter = Waiter::start(&new());
    let held = cluster.proxies[0].inject_push(PushFault::Hold, |_| true);
    unlock(holder);
    held.wait();
    // The next refresh, within a second, reports the grant before the message arrives.
    let guard = waiter.guard();
    let value = cluster.nodes[0].cli(&["GET", &name]);
    held.release();
    eventually("the message is delivered", || cluster.proxies[0].messages().len() == 1);
    // Three renewals later it is still held by the same grant.
    cluster.proxies[0].forget();
    let renews =
        |command: &Command| command.is_script() && command.args.iter().any(|arg| arg.starts_with(b"lh1:"));
    cluster.proxies[0].wait_for(3, renews);
    assert_eq!(guard.status(), Status::Held);
    assert_eq!(cluster.nodes[0].cli(&["GET", &name]), value);
    unlock(guard);
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Passes a lock between processes while calling `inject_fault` repeatedly, for at least six seconds and until it
/// returns `true`. The simulator's `promptness` tests say how long such a fault may delay a waiter.
fn contend_during(cluster: &Cluster, name: &str, mut inject_fault: impl FnMut() -> bool) {
    const PROCESSES: usize = 4;
    /// The number of hand-offs between faults.
    const BETWEEN: u64 = 20;
    let stop = AtomicBool::new(false);
    let (inside, done) = (AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..PROCESSES {
            let locks: Locks = connect(&cluster.url());
            let (stop, inside, done) = (&stop, &inside, &done);
            scope.spawn(move || {
                let mutex = locks.mutex(name).ttl(TTL);
                while !stop.load(Ordering::Relaxed) {
                    let guard = block_on(mutex.lock_for(WAIT_TIMEOUT)).expect("no waiter starves");
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two holders");
                    done.fetch_add(1, Ordering::Relaxed);
                    assert_eq!(inside.fetch_sub(1, Ordering::SeqCst), 1);
                    unlock(guard);
                }
            });
        }
        // Stops the workers even after a panic.
        let _stop = StopOnDrop(&stop);
        let (started, mut limit) = (clock::now(), WAIT_TIMEOUT);
        while clock::now().since(started) < limit {
            let before = done.load(Ordering::Relaxed);
            if inject_fault() {
                limit = ms(6_000);
            }
            eventually("the workers make progress", || done.load(Ordering::Relaxed) > before + BETWEEN);
        }
    });
}

#[test]
fn every_waiter_is_served_while_channel_slots_keep_moving() {
    let cluster = Cluster::without_replicas(&[]);
    let name = name_apart(&cluster, "churned-");
    let mut gone = Vec::new();
    contend_during(&cluster, &name, || {
        // Move whichever slot currently holds a channel.
        let slot = channels(&cluster, 0).first().map(|channel| cluster.slot(channel.as_bytes()));
        if let Some(slot) = slot.filter(|slot| !gone.contains(slot)) {
            cluster.migrate_slot(slot, 0, 1);
            gone.push(slot);
        }
        gone.len() > 3
    });
    assert!(gone.len() > 3, "{gone:?}");
    assert_no_subscribers(&cluster);
}

#[test]
fn every_waiter_is_served_while_message_connections_keep_breaking() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "cut-");
    contend_during(&cluster, &name, || {
        // Spare the command connection, which receives messages as a fallback: an acquire fails after three
        // broken connections.
        for client in cluster.nodes[0].cli(&["CLIENT", "LIST", "TYPE", "pubsub"]).lines() {
            let value = |key: &str| client.split(' ').find_map(|field| field.strip_prefix(key)).unwrap();
            if value("ssub=") != "0" {
                cluster.nodes[0].cli(&["CLIENT", "KILL", "ID", value("id=")]);
            }
        }
        true
    });
    assert_no_subscribers(&cluster);
}

#[test]
fn missing_shard_permissions_fall_back_to_plain_messages_and_doctor_says_why() {
    let cluster = Cluster::without_replicas(&[]);
    on_all_nodes(&cluster, &documented_acl());
    let url = format!("redis+cluster://locks:pw@{}?prefix=lock:", cluster.url().split_once("://").unwrap().1);
    let calls = |locks: &Locks| -> Vec<_> {
        let findings = block_on(locks.diagnose()).into_iter();
        findings
            .filter(|found| found.check.starts_with("calls of "))
            .map(|found| (found.severity, found.found))
            .collect()
    };
    let locks = connect(&url);
    let found = calls(&locks);
    assert!(found.len() == 3 && found.iter().all(|(_, found)| found == "sharded messages"), "{found:?}");
    for permission in ["ssubscribe", "spublish", "pubsub|shardnumsub"] {
        // The previous round's processes may still be subscribed.
        assert_no_subscribers(&cluster);
        on_all_nodes(&cluster, &format!("ACL SETUSER locks -{permission}"));
        let (locks, other) = (connect(&url), connect(&url));
        assert!(locks.guarantees().fifo);
        let holder = lock(&locks.mutex("a").ttl(TTL));
        let waiters = [Waiter::start(&other.mutex("a").ttl(TTL)), Waiter::start(&locks.mutex("a").ttl(TTL))];
        let home = &cluster.nodes[cluster.home("lock:a")];
        assert_eq!(
            home.cli(&["PUBSUB", "CHANNELS", "leasehold:node:*"]).lines().count(),
            2,
            "without {permission}"
        );
        assert!(home.cli(&["PUBSUB", "SHARDCHANNELS"]).is_empty(), "without {permission}");
        let before = cluster.bus("publish");
        serve_in_order(holder, waiters);
        eventually("two messages, to two other nodes each", || cluster.bus("publish") - before == 4);
        let found = calls(&locks);
        let is_reported = |(severity, found): &(Severity, String)| {
            *severity == Severity::Note && found.contains("plain") && found.contains("NOPERM")
        };
        assert!(found.len() == 3 && found.iter().all(is_reported), "{permission}: {found:?}");
        on_all_nodes(&cluster, &format!("ACL SETUSER locks +{permission}"));
    }
    // Sharded messages work without SUNSUBSCRIBE.
    on_all_nodes(&cluster, "ACL SETUSER locks -sunsubscribe");
    let locks = [connect(&url), connect(&url)];
    let holder = lock(&locks[0].mutex("a").ttl(TTL));
    let waiter = Waiter::start(&locks[1].mutex("a").ttl(TTL));
    assert_eq!(channels(&cluster, cluster.home("lock:a")).len(), 1);
    serve_in_order(holder, [waiter]);
    let found = calls(&locks[0]);
    let is_reported = |(_, found): &(Severity, String)| {
        found.starts_with("sharded messages, but unsubscribing fails") && found.contains("NOPERM")
    };
    assert!(found.len() == 3 && found.iter().all(is_reported), "{found:?}");
    let count_advice = |advice: &str| {
        block_on(locks[0].diagnose()).iter().filter(|found| format!("{found:?}").contains(advice)).count()
    };
    assert_eq!(count_advice("next: grant SUNSUBSCRIBE"), 3);
    on_all_nodes(&cluster, "ACL SETUSER locks +sunsubscribe -ping");
    assert_eq!(count_advice("next: grant PING"), 3);
    on_all_nodes(&cluster, "ACL SETUSER locks +ping");
    // They also work without plain SUBSCRIBE.
    on_all_nodes(&cluster, "ACL SETUSER locks -subscribe");
    let (locks, other) = (connect(&url), connect(&url));
    assert!(locks.guarantees().fifo, "the queue is still used");
    let holder = lock(&locks.mutex("a").ttl(TTL));
    serve_in_order(holder, [Waiter::start(&other.mutex("a").ttl(TTL))]);
}

#[test]
fn sharded_and_plain_subscribers_share_one_queue() {
    let cluster = Cluster::without_replicas(&[]);
    on_all_nodes(&cluster, "ACL SETUSER old on >pw ~* &* +@all -ssubscribe");
    let old = format!("redis+cluster://old:pw@{}", cluster.url().split_once("://").unwrap().1);
    let name = cluster.name_at(2, "mixed-");
    let own = cluster.url();
    let new = |is_old: bool| connect(if is_old { &old } else { &own }).mutex(&name).ttl(TTL);
    let holder = lock(&new(true));
    let waiters: Vec<_> =
        [false, true, false, true].into_iter().map(|is_old| Waiter::start(&new(is_old))).collect();
    assert_eq!(queue_len(&cluster.nodes[2], &name), 4);
    eventually("the waiters are subscribed", || channels(&cluster, 2).len() == 2);
    let (plain, sharded) = (cluster.calls(2, "publish"), cluster.calls(2, "spublish"));
    serve_in_order(holder, waiters);
    assert_eq!((cluster.calls(2, "publish") - plain, cluster.calls(2, "spublish") - sharded), (2, 2));
    assert_no_subscribers(&cluster);
}

#[test]
fn node_at_maxclients_uses_plain_messages_until_it_has_capacity() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "full-");
    let (one, two) = (connect(&cluster.url()), connect(&cluster.url()));
    let holder = lock(&one.mutex(&name).ttl(TTL));
    let mut admin = Client::connect(("127.0.0.1", cluster.nodes[0].port())).unwrap();
    let mut ask = move |words: &[&str]| admin.call(words).unwrap().to_string();
    let clients = ask(&["INFO", "clients"]);
    let clients: u32 = clients
        .lines()
        .find_map(|line| line.strip_prefix("connected_clients:")?.trim().parse().ok())
        .unwrap();
    // Cluster bus connections count too: two per other node.
    assert_eq!(ask(&["CONFIG", "SET", "maxclients", &(clients + 4).to_string()]), "OK");
    let started = clock::now();
    let waiter = Waiter::start(&two.mutex(&name).ttl(TTL));
    assert!(ask(&["PUBSUB", "CHANNELS"]).starts_with("leasehold:node:"), "the waiter uses a plain channel");
    // The next waiter after an idle period is not delayed by another connection attempt.
    let rejected = |stats: String| {
        let count =
            stats.lines().find_map(|line| line.strip_prefix("rejected_connections:")?.trim().parse().ok());
        count.unwrap_or(0_u64)
    };
    let before = rejected(ask(&["INFO", "stats"]));
    assert!(before > 0);
    serve_in_order(holder, [waiter]);
    eventually("no subscribers are left", || ask(&["PUBSUB", "CHANNELS"]).is_empty());
    let holder = lock(&one.mutex(&name).ttl(TTL));
    let waiter = Waiter::start(&two.mutex(&name).ttl(TTL));
    let after = rejected(ask(&["INFO", "stats"]));
    // A failed connection is tried again after ten seconds.
    let retries = clock::now().since(started).as_secs() / 10;
    assert!(after <= before * (1 + retries), "{after} connections were rejected, {before} of them at first");
    assert_eq!(ask(&["CONFIG", "SET", "maxclients", "10000"]), "OK");
    eventually("the waiter switches to a shard channel", || all_subscribed(&cluster, 0, &name, 1));
    serve_in_order(holder, [waiter]);
    assert_no_subscribers(&cluster);
}
