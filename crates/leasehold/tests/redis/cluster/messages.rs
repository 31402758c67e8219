//! How waiters of a cluster are called: by messages that stay in the shard, over a connection that may break, in a slot that may
//! move, and by plain ones where there are no others.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use leasehold::{Guard, Locks, Released, Severity, Status, clock};
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::proxy::{Command, PushFault};
use leasehold_chaos::resp::Client;
use leasehold_chaos::{PATIENCE, eventually};
use pollster::block_on;

use crate::support::bad_days::{Waiter, connect, entries, in_line, lock, ms};

const TTL: Duration = Duration::from_secs(30);
/// The last slot of the first of three masters: its waiters are called there.
const HOME: u16 = 5460;

/// The channels of the shard by which processes are called at a node.
fn channels(cluster: &Cluster, node: usize) -> Vec<String> {
    let channels = cluster.nodes[node].cli(&["PUBSUB", "SHARDCHANNELS", "leasehold:shard:*"]);
    channels.lines().map(str::to_owned).collect()
}

/// Whether all in line for the lock at that node are called by a channel that somebody listens to there.
fn all_can_be_called(cluster: &Cluster, node: usize, name: &str, count: usize) -> bool {
    let channels = channels(cluster, node);
    let entries = entries(&cluster.nodes[node], name);
    let is_known = |entry: &String| channels.iter().any(|channel| entry.contains(channel));
    entries.len() == count && entries.iter().all(is_known)
}

/// A name whose slot is of the first master, and far from those in which its waiters are called.
fn name_apart(cluster: &Cluster, beginning: &str) -> String {
    let names = (0..).map(|number| cluster.name_at(0, &format!("{beginning}{number}-")));
    names.into_iter().find(|name| cluster.slot(name.as_bytes()) + 200 < HOME).unwrap()
}

/// Each gets the lock in turn, and gives it back.
#[track_caller]
fn pass_on(holder: Guard, waiters: impl IntoIterator<Item = Waiter>) {
    let mut last = holder.fencing_token();
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    for waiter in waiters {
        let guard = waiter.guard();
        assert!(guard.fencing_token() > last, "in the order of arrival");
        last = guard.fencing_token();
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    }
}

#[track_caller]
fn assert_nobody_listens(cluster: &Cluster) {
    eventually("nobody listens any more", || {
        cluster.nodes.iter().filter(|node| node.is_running()).all(|node| {
            node.cli(&["PUBSUB", "CHANNELS"]).is_empty() && node.cli(&["PUBSUB", "SHARDCHANNELS"]).is_empty()
        })
    });
}

#[test]
fn a_hand_over_sends_nothing_over_the_bus_but_to_the_replica() {
    let cluster = Cluster::start();
    let name = cluster.name_at(1, "quiet-");
    let locks = [connect(&cluster.url()), connect(&cluster.url())];
    let mut holder = lock(&locks[0].mutex(&name).ttl(TTL));
    let waiter = Waiter::start(&locks[1].mutex(&name).ttl(TTL));
    eventually("what it tried before it waited has arrived", || {
        cluster.bus("publishshard") == cluster.calls(1, "spublish")
    });
    let (plain, of_shard, calls) =
        (cluster.bus("publish"), cluster.bus("publishshard"), cluster.calls(1, "spublish"));
    assert_eq!(plain, 0);
    let mut next = waiter;
    for number in 0..20 {
        block_on(holder.unlock()).unwrap();
        holder = next.guard();
        next = Waiter::start(&locks[number % 2].mutex(&name).ttl(TTL));
    }
    // One more for each of the two processes, which tries it before the first wait.
    let called = cluster.calls(1, "spublish") - calls;
    assert!((20..=22).contains(&called), "{called}");
    eventually("each to the one replica", || cluster.bus("publishshard") - of_shard == called);
    assert_eq!(cluster.bus("publish"), 0, "nothing to all nodes");
    pass_on(holder, [next]);
    assert_nobody_listens(&cluster);
}

#[test]
fn a_hand_over_in_a_cluster_costs_two_commands_and_no_others_while_somebody_waits() {
    let cluster = Cluster::behind_links();
    let name = cluster.name_at(0, "counted-");
    let locks = [connect(&cluster.url()), connect(&cluster.url())];
    let mut holder = lock(&locks[0].mutex(&name).ttl(TTL).renew(false));
    let mut waiter = Waiter::start(&locks[1].mutex(&name).ttl(TTL).renew(false));
    // Both have waited once, so that both can be called.
    for locks in &locks {
        block_on(holder.unlock()).unwrap();
        holder = waiter.guard();
        waiter = Waiter::start(&locks.mutex(&name).ttl(TTL).renew(false));
    }
    let link = &cluster.links[0];
    link.forget();
    for number in 0..20 {
        block_on(holder.unlock()).unwrap();
        holder = waiter.guard();
        waiter = Waiter::start(&locks[number % 2].mutex(&name).ttl(TTL).renew(false));
    }
    let (scripts, all) = (link.count(Command::is_script), link.count(|_| true));
    // A refresh every three seconds, and a question to the connection for messages, if it takes that long.
    assert!((40..=48).contains(&scripts), "{scripts}");
    assert!(all <= scripts + 8, "{all} commands, {scripts} of them scripts");
    assert_eq!(link.messages().len(), 20, "each of one claim");
    pass_on(holder, [waiter]);
}

#[test]
fn the_slot_in_which_waiters_are_called_moves_and_they_are_called_in_another() {
    let cluster = Cluster::without_replicas(&[]);
    let name = name_apart(&cluster, "recalled-");
    let new = || connect(&cluster.url()).mutex(&name).ttl(TTL);
    let holder = lock(&new());
    let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    // On a busy machine one may begin before its connection for messages is there.
    eventually("all can be called", || all_can_be_called(&cluster, 0, &name, 3));
    let before = channels(&cluster, 0);
    assert!(before.iter().all(|channel| cluster.slot(channel.as_bytes()) == HOME), "{before:?}");
    cluster.give(HOME, 0, 1);
    // Nobody asks for anything: that the subscription ended is enough.
    eventually("they are called in another slot", || all_can_be_called(&cluster, 0, &name, 3));
    let after = channels(&cluster, 0);
    assert!(after.iter().all(|channel| cluster.slot(channel.as_bytes()) == HOME - 1), "{after:?}");
    let called = cluster.calls(0, "spublish");
    pass_on(holder, waiters);
    assert_eq!(cluster.calls(0, "spublish") - called, 3, "each was called");
    assert_nobody_listens(&cluster);
}

#[test]
fn slots_of_channels_that_were_moved_before_anybody_waited_fail_no_lock_whose_own_slot_stayed() {
    const GONE: u16 = 8;
    let cluster = Cluster::without_replicas(&[]);
    let everywhere =
        |command: &[&str]| cluster.nodes.iter().for_each(|node| assert_eq!(node.cli(command), "OK"));
    everywhere(&["ACL", "SETUSER", "mapless", "on", ">pw", "~*", "&*", "+@all"]);
    let url = format!("redis+cluster://mapless:pw@{}", cluster.url().split_once("://").unwrap().1);
    let name = name_apart(&cluster, "stayed-");
    let (one, two) = (connect(&url), connect(&url));
    let holder = lock(&one.mutex(&name).ttl(TTL));
    // Nobody can be asked for the map from now on: each slot is found gone by itself.
    everywhere(&["ACL", "SETUSER", "mapless", "-cluster|slots"]);
    (HOME + 1 - GONE..=HOME).for_each(|slot| cluster.give(slot, 0, 1));
    let waiter = Waiter::start(&two.mutex(&name).ttl(TTL));
    eventually("it can be called", || channels(&cluster, 0).len() == 1);
    let channels = channels(&cluster, 0);
    assert!(channels.len() == 1 && cluster.slot(channels[0].as_bytes()) == HOME - GONE, "{channels:?}");
    pass_on(holder, [waiter]);
}

#[test]
fn waiters_are_called_in_the_only_slot_of_a_node_and_where_it_goes() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "only-");
    let slot = cluster.slot(name.as_bytes());
    // The first node has the lock's slot and no other.
    let others = (0..=HOME).filter(|other| *other != slot).map(|other| other.to_string());
    let others: Vec<_> = others.collect();
    let with = |verb: &'static str| -> Vec<&str> {
        ["CLUSTER", verb].into_iter().chain(others.iter().map(String::as_str)).collect()
    };
    cluster.nodes.iter().for_each(|node| assert_eq!(node.cli(&with("DELSLOTS")), "OK"));
    assert_eq!(cluster.nodes[2].cli(&with("ADDSLOTS")), "OK");
    let owned =
        || cluster.nodes.iter().all(|node| node.cli(&["CLUSTER", "INFO"]).contains("cluster_slots_ok:16384"));
    eventually("all know who has them", owned);
    cluster.wait_until_ok();
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(6_000));
    let holder = lock(&new());
    let waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    assert!(all_can_be_called(&cluster, 0, &name, 3));
    assert!(channels(&cluster, 0).iter().all(|channel| cluster.slot(channel.as_bytes()) == slot));
    // The first node has none then, and becomes a replica by itself.
    cluster.begin_move(slot, 0, 1);
    cluster.move_keys(slot, 0, 1, |_| true);
    let id = cluster.nodes[1].cli(&["CLUSTER", "MYID"]);
    for node in [1, 2] {
        assert_eq!(cluster.nodes[node].cli(&["CLUSTER", "SETSLOT", &slot.to_string(), "NODE", &id]), "OK");
    }
    eventually("they can be called at the other node", || all_can_be_called(&cluster, 1, &name, 3));
    assert_eq!(in_line(&cluster.nodes[1], &name), 3, "nobody stands in line twice");
    pass_on(holder, waiters);
    assert_nobody_listens(&cluster);
}

#[test]
fn a_connection_for_messages_that_breaks_is_made_anew_and_no_waiter_is_lost() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "broken-");
    let new = || connect(&cluster.url()).mutex(&name).ttl(TTL);
    let mut holder = lock(&new());
    let mut waiters: Vec<_> = (0..3).map(|_| Waiter::start(&new())).collect();
    let before = channels(&cluster, 0);
    assert_eq!(cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "pubsub"]), "3");
    eventually("all can be called again", || all_can_be_called(&cluster, 0, &name, 3));
    let sorted = |mut channels: Vec<String>| {
        channels.sort();
        channels
    };
    assert_eq!(
        sorted(channels(&cluster, 0)),
        sorted(before),
        "by the same channels: nobody had to join anew"
    );
    assert_eq!(holder.status(), Status::Held, "who holds has nothing to do with it");
    // Just after it is handed over, and just before: who cannot be called at that moment is passed over, and keeps its place.
    while !waiters.is_empty() {
        assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
        cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
        let next = || waiters.iter().position(Waiter::has_ended);
        eventually("one of them has it", || next().is_some());
        let at = next().unwrap();
        holder = waiters.swap_remove(at).guard();
        cluster.nodes[0].cli(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    }
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    assert_nobody_listens(&cluster);
}

#[test]
fn a_grant_whose_message_comes_late_over_its_own_connection_is_not_given_back() {
    let cluster = Cluster::behind_links();
    let name = cluster.name_at(0, "late-");
    let new = || connect(&cluster.url()).mutex(&name).ttl(ms(3_000));
    let holder = lock(&new());
    let waiter = Waiter::start(&new());
    let held = cluster.links[0].inject_push(PushFault::Hold, |_| true);
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    held.wait();
    // The next look, a second later at most, tells it; the answer overtakes the message.
    let guard = waiter.guard();
    let value = cluster.nodes[0].cli(&["GET", &name]);
    held.release();
    eventually("the message has gone through", || cluster.links[0].messages().len() == 1);
    // Three renewals later it is still held by the same grant.
    cluster.links[0].forget();
    let renews =
        |command: &Command| command.is_script() && command.args.iter().any(|arg| arg.starts_with(b"lh1:"));
    cluster.links[0].wait_for(3, renews);
    assert_eq!(guard.status(), Status::Held);
    assert_eq!(cluster.nodes[0].cli(&["GET", &name]), value);
    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
}

struct Over<'a>(&'a AtomicBool);

impl Drop for Over<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Passes a lock on among processes while `trouble` goes on, for six seconds and until it says that it was enough; the longest
/// that one waited.
fn passed_through(cluster: &Cluster, name: &str, mut trouble: impl FnMut() -> bool) -> Duration {
    const PROCESSES: usize = 4;
    /// How often it is passed on from one trouble to the next.
    const BETWEEN: u64 = 20;
    let over = AtomicBool::new(false);
    let (inside, longest, done) = (AtomicU64::new(0), AtomicU64::new(0), AtomicU64::new(0));
    std::thread::scope(|scope| {
        for _ in 0..PROCESSES {
            let locks: Locks = connect(&cluster.url());
            let (over, inside, longest, done) = (&over, &inside, &longest, &done);
            scope.spawn(move || {
                let mutex = locks.mutex(name).ttl(TTL);
                while !over.load(Ordering::Relaxed) {
                    let began = clock::now();
                    let guard = block_on(mutex.lock()).unwrap();
                    let waited = u64::try_from(clock::now().since(began).as_millis()).unwrap();
                    longest.fetch_max(waited, Ordering::Relaxed);
                    assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two are inside");
                    done.fetch_add(1, Ordering::Relaxed);
                    assert_eq!(inside.fetch_sub(1, Ordering::SeqCst), 1);
                    assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
                }
            });
        }
        // Also if it fails: the others must not go on for ever.
        let _over = Over(&over);
        let (began, mut limit) = (clock::now(), PATIENCE);
        while clock::now().since(began) < limit {
            let before = done.load(Ordering::Relaxed);
            if trouble() {
                limit = ms(6_000);
            }
            eventually("it goes on", || done.load(Ordering::Relaxed) > before + BETWEEN);
        }
    });
    let longest = Duration::from_millis(longest.into_inner());
    println!("passed on {} times, longest wait {longest:?}", done.into_inner());
    longest
}

#[test]
fn slots_of_channels_that_move_again_and_again_delay_nobody_by_more_than_a_look() {
    let cluster = Cluster::without_replicas(&[]);
    let name = name_apart(&cluster, "churned-");
    let mut gone = Vec::new();
    let longest = passed_through(&cluster, &name, || {
        // Whichever it is that somebody is called in goes away.
        let slot = channels(&cluster, 0).first().map(|channel| cluster.slot(channel.as_bytes()));
        if let Some(slot) = slot.filter(|slot| !gone.contains(slot)) {
            cluster.give(slot, 0, 1);
            gone.push(slot);
        }
        gone.len() > 3
    });
    assert!(gone.len() > 3, "{gone:?}");
    // At most two refreshes, three seconds apart. A waiter that gets no messages leaves the queue after 7.5 seconds.
    assert!(longest < ms(6_500), "{longest:?}");
    assert_nobody_listens(&cluster);
}

#[test]
fn connections_for_messages_that_break_again_and_again_delay_nobody_by_more_than_a_look() {
    let cluster = Cluster::without_replicas(&[]);
    let name = cluster.name_at(0, "cut-");
    let longest = passed_through(&cluster, &name, || {
        // Not the connection for commands, which also receives messages while there is no other: an acquire fails after three broken connections.
        for client in cluster.nodes[0].cli(&["CLIENT", "LIST", "TYPE", "pubsub"]).lines() {
            let value = |key: &str| client.split(' ').find_map(|field| field.strip_prefix(key)).unwrap();
            if value("ssub=") != "0" {
                cluster.nodes[0].cli(&["CLIENT", "KILL", "ID", value("id=")]);
            }
        }
        true
    });
    assert!(longest < ms(6_500), "{longest:?}");
    assert_nobody_listens(&cluster);
}

#[test]
fn who_may_not_use_messages_of_a_shard_is_called_by_plain_ones_and_doctor_says_why() {
    let page = include_str!("../../../../../docs/stores/cluster.md");
    let line = page.lines().find(|line| line.starts_with("ACL SETUSER ")).unwrap().replace("PASSWORD", "pw");
    let cluster = Cluster::without_replicas(&[]);
    let everywhere = |command: &str| {
        let words: Vec<_> = command.split(' ').collect();
        cluster.nodes.iter().for_each(|node| assert_eq!(node.cli(&words), "OK", "{command}"));
    };
    everywhere(&line);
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
    assert!(found.len() == 3 && found.iter().all(|(_, found)| found == "messages of the shard"), "{found:?}");
    for right in ["ssubscribe", "spublish", "pubsub|shardnumsub"] {
        // The processes of the round before may not have left yet.
        assert_nobody_listens(&cluster);
        everywhere(&format!("ACL SETUSER locks -{right}"));
        let (locks, other) = (connect(&url), connect(&url));
        assert!(locks.guarantees().fifo);
        let holder = lock(&locks.mutex("a").ttl(TTL));
        let waiters = [Waiter::start(&other.mutex("a").ttl(TTL)), Waiter::start(&locks.mutex("a").ttl(TTL))];
        let home = &cluster.nodes[cluster.home("lock:a")];
        assert_eq!(
            home.cli(&["PUBSUB", "CHANNELS", "leasehold:node:*"]).lines().count(),
            2,
            "without {right}"
        );
        assert!(home.cli(&["PUBSUB", "SHARDCHANNELS"]).is_empty(), "without {right}");
        let before = cluster.bus("publish");
        pass_on(holder, waiters);
        eventually("two messages, to two other nodes each", || cluster.bus("publish") - before == 4);
        let found = calls(&locks);
        let is_told = |(severity, found): &(Severity, String)| {
            *severity == Severity::Note && found.contains("plain") && found.contains("NOPERM")
        };
        assert!(found.len() == 3 && found.iter().all(is_told), "{right}: {found:?}");
        everywhere(&format!("ACL SETUSER locks +{right}"));
    }
    // Without this one they are messages of the shard all the same.
    everywhere("ACL SETUSER locks -sunsubscribe");
    let locks = [connect(&url), connect(&url)];
    let holder = lock(&locks[0].mutex("a").ttl(TTL));
    let waiter = Waiter::start(&locks[1].mutex("a").ttl(TTL));
    assert_eq!(channels(&cluster, cluster.home("lock:a")).len(), 1);
    pass_on(holder, [waiter]);
    let found = calls(&locks[0]);
    let is_told = |(_, found): &(Severity, String)| {
        found.starts_with("messages of the shard, whose end cannot be asked for") && found.contains("NOPERM")
    };
    assert!(found.len() == 3 && found.iter().all(is_told), "{found:?}");
    everywhere("ACL SETUSER locks +sunsubscribe");
    // And the other way round.
    everywhere("ACL SETUSER locks -subscribe");
    let (locks, other) = (connect(&url), connect(&url));
    assert!(locks.guarantees().fifo, "it can be called all the same");
    let holder = lock(&locks.mutex("a").ttl(TTL));
    pass_on(holder, [Waiter::start(&other.mutex("a").ttl(TTL))]);
}

#[test]
fn processes_that_are_called_in_different_ways_stand_in_one_line() {
    let cluster = Cluster::without_replicas(&[]);
    let everywhere =
        |command: &[&str]| cluster.nodes.iter().for_each(|node| assert_eq!(node.cli(command), "OK"));
    everywhere(&["ACL", "SETUSER", "old", "on", ">pw", "~*", "&*", "+@all", "-ssubscribe"]);
    let old = format!("redis+cluster://old:pw@{}", cluster.url().split_once("://").unwrap().1);
    let name = cluster.name_at(2, "mixed-");
    let own = cluster.url();
    let new = |is_old: bool| connect(if is_old { &old } else { &own }).mutex(&name).ttl(TTL);
    let holder = lock(&new(true));
    let waiters: Vec<_> =
        [false, true, false, true].into_iter().map(|is_old| Waiter::start(&new(is_old))).collect();
    assert_eq!(in_line(&cluster.nodes[2], &name), 4);
    eventually("each can be called", || channels(&cluster, 2).len() == 2);
    let (plain, of_shard) = (cluster.calls(2, "publish"), cluster.calls(2, "spublish"));
    pass_on(holder, waiters);
    assert_eq!((cluster.calls(2, "publish") - plain, cluster.calls(2, "spublish") - of_shard), (2, 2));
    assert_nobody_listens(&cluster);
}

#[test]
fn a_node_without_room_for_a_second_connection_calls_by_plain_messages_until_there_is_some() {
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
    // Those of the bus count, too: two to each of the others.
    assert_eq!(ask(&["CONFIG", "SET", "maxclients", &(clients + 4).to_string()]), "OK");
    let began = clock::now();
    let waiter = Waiter::start(&two.mutex(&name).ttl(TTL));
    assert!(ask(&["PUBSUB", "CHANNELS"]).starts_with("leasehold:node:"), "it waits in line all the same");
    // Whoever waits next, when nobody has for a while, is not kept by another try.
    let turned_away = |stats: String| {
        let count =
            stats.lines().find_map(|line| line.strip_prefix("rejected_connections:")?.trim().parse().ok());
        count.unwrap_or(0_u64)
    };
    let before = turned_away(ask(&["INFO", "stats"]));
    assert!(before > 0);
    pass_on(holder, [waiter]);
    eventually("nobody waits any more", || ask(&["PUBSUB", "CHANNELS"]).is_empty());
    let holder = lock(&one.mutex(&name).ttl(TTL));
    let waiter = Waiter::start(&two.mutex(&name).ttl(TTL));
    let after = turned_away(ask(&["INFO", "stats"]));
    assert!(clock::now().since(began) < ms(10_000), "too slow to tell");
    assert_eq!(after, before, "no second connection was tried");
    assert_eq!(ask(&["CONFIG", "SET", "maxclients", "10000"]), "OK");
    eventually("it is called as others are", || all_can_be_called(&cluster, 0, &name, 1));
    pass_on(holder, [waiter]);
    assert_nobody_listens(&cluster);
}
