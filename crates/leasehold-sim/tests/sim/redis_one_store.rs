//! Sentinels that report different masters, and changes to a cluster that redirect none of a client's requests.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use leasehold::admin::{Finding, Query};
use leasehold::clock::{now, sleep};
use leasehold::{Connector, Locks, Status};
use leasehold_sim::machine::Machine;
use leasehold_sim::network::{connections, cut, set_distance, swap_addresses, take_down};
use leasehold_sim::random::{ms, secs};
use leasehold_sim::stores::redis::{Cluster, Redis, Sentinel, Server, slot_of};

use crate::redis_addresses::{assert_granted_by, has, on_client};

/// How long a client waits for the other sentinels, at most.
const PATIENCE: Duration = ms(500);
/// By then, a client has rechecked its slot map once, and not twice.
const RECHECKED: Duration = secs(31);

struct Client {
    locks: Locks,
    warnings: Receiver<Finding>,
    connected_in: Duration,
}

impl Client {
    async fn of(servers: &Sentinel) -> Self {
        let hosts: Vec<_> = servers.sentinels.iter().map(|it| it.address.to_string()).collect();
        let connector = Connector::new(format!("redis+sentinel://{}/mymaster", hosts.join(",")));
        let (started, (sender, warnings)) = (now(), channel());
        let locks = connector.setup_warnings(sender).connect().await.unwrap();
        Self { locks, warnings, connected_in: now().since(started) }
    }

    fn warnings(&self) -> Vec<String> {
        self.warnings.try_iter().map(|warning| warning.found).collect()
    }
}

/// Three sentinels, each with its own idea of the master.
fn watching(masters: [&Rc<Server>; 3]) -> Rc<Sentinel> {
    let servers = Sentinel::start();
    for (number, master) in masters.into_iter().enumerate() {
        servers.monitor(number, master, master.address);
    }
    servers
}

fn make_distant<'a>(servers: impl IntoIterator<Item = &'a Rc<Server>>) {
    servers.into_iter().for_each(|server| set_distance(Machine::current(), server.machine, ms(20)));
}

fn make_silent<'a>(servers: impl IntoIterator<Item = &'a Rc<Server>>) {
    servers.into_iter().for_each(|server| cut(Machine::current(), server.machine, secs(600)));
}

#[test]
fn nearest_stray_loses_to_the_majority_and_is_reported_once() {
    on_client(async {
        let (master, stray) = (Redis::start(), Redis::start());
        let servers = watching([&stray.0, &master.0, &master.0]);
        make_distant(&servers.sentinels[1..]);
        let client = Client::of(&servers).await;
        let guard = client.locks.mutex("a").lock().await.unwrap();
        assert!(has(&*master, "a"));
        // The next discovery hears the stray before it reaches the master.
        make_distant([&master.0]);
        take_down(master.0.machine, secs(0));
        sleep(secs(60)).await;
        assert_granted_by(&*master, &client.locks, "b").await;
        assert_eq!(guard.status(), Status::Held);
        let (used, other) = (master.0.address, stray.0.address);
        assert_eq!(
            client.warnings(),
            [format!("the sentinels report two masters; using {used}, not {other}")]
        );
    });
}

#[test]
fn stray_with_a_replica_waits_once_a_sentinel_has_reported_a_rival() {
    on_client(async {
        let (master, strays) = (Redis::start(), Sentinel::start());
        let stray = strays.shard.master();
        let servers = watching([stray, &master.0, &master.0]);
        make_distant([stray]);
        set_distance(Machine::current(), master.0.machine, ms(40));
        assert_granted_by(&*master, &Client::of(&servers).await.locks, "a").await;
    });
}

#[test]
fn votes_for_two_addresses_of_one_server_add_up() {
    on_client(async {
        let (master, stray) = (Redis::start(), Redis::start());
        let servers = watching([&stray.0, &master.0, &master.0]);
        servers.monitor(2, &master.0, master.0.add_address());
        assert_granted_by(&*master, &Client::of(&servers).await.locks, "a").await;
    });
}

#[test]
fn tie_goes_to_the_master_with_a_replica() {
    on_client(async {
        let (servers, stray) = (Sentinel::start(), Redis::start());
        servers.monitor(0, &stray.0, stray.0.address);
        make_distant(&servers.sentinels[1..2]);
        take_down(servers.sentinels[2].machine, secs(600));
        assert_granted_by(&*servers, &Client::of(&servers).await.locks, "a").await;
    });
}

#[test]
fn other_ties_go_to_the_first_sentinel_in_the_url() {
    for distant in 0..2 {
        on_client(async move {
            let (first, second) = (Redis::start(), Redis::start());
            let servers = watching([&first.0, &second.0, &second.0]);
            make_distant([&servers.sentinels[distant]]);
            take_down(servers.sentinels[2].machine, secs(600));
            assert_granted_by(&*first, &Client::of(&servers).await.locks, "a").await;
        });
    }
}

#[test]
fn silent_majority_delays_only_a_new_master_without_a_replica_and_only_briefly() {
    on_client(async {
        let servers = Sentinel::start();
        make_silent(&servers.sentinels[1..]);
        assert!(Client::of(&servers).await.connected_in < PATIENCE / 5);

        let alone = Redis::start();
        servers.monitor(0, &alone.0, alone.0.address);
        let client = Client::of(&servers).await;
        assert!((PATIENCE..PATIENCE * 6 / 5).contains(&client.connected_in), "{:?}", client.connected_in);

        take_down(alone.0.machine, secs(0));
        sleep(ms(10)).await;
        let started = now();
        assert_granted_by(&*alone, &client.locks, "a").await;
        assert!(now().since(started) < PATIENCE / 5, "it has used that server before");
    });
}

#[test]
fn elected_master_waits_for_no_majority() {
    on_client(async {
        let servers = Sentinel::start();
        servers.promote(1);
        servers.shard.servers[2].stop_following();
        servers.announce_to(0);
        make_silent(&servers.sentinels[1..]);
        assert!(Client::of(&servers).await.connected_in < PATIENCE / 5);
    });
}

#[test]
fn server_is_used_although_most_sentinels_report_a_dead_master() {
    on_client(async {
        let (dead, promoted) = (Redis::start(), Redis::start());
        let servers = watching([&dead.0, &dead.0, &promoted.0]);
        take_down(dead.0.machine, secs(600));
        make_distant([&promoted.0]);
        let client = Client::of(&servers).await;
        assert_granted_by(&*promoted, &client.locks, "a").await;
        assert_eq!(client.warnings(), [""; 0], "no sentinel is in contact with another master");
    });
}

#[test]
fn other_redis_at_the_masters_loopback_address_is_used_with_a_warning() {
    on_client(async {
        let (servers, local) = (Sentinel::start(), Redis::start());
        swap_addresses(servers.shard.master().address, local.0.address);
        let client = Client::of(&servers).await;
        assert_granted_by(&*local, &client.locks, "a").await;
        let warnings = client.warnings();
        assert!(matches!(&warnings[..], [only] if only.contains("another Redis")), "{warnings:?}");
    });
}

async fn connect(cluster: &Cluster) -> Locks {
    leasehold::connect(&format!("redis+cluster://{}", cluster.shards[2].master().address)).await.unwrap()
}

/// Each asks a random master first, so some will meet the odd one.
async fn many_clients(cluster: &Cluster) -> Vec<Locks> {
    let mut clients = Vec::new();
    for _ in 0..20 {
        clients.push(connect(cluster).await);
    }
    clients
}

/// A hash tag whose slot is on this shard.
fn tag_on(cluster: &Cluster, shard: usize) -> String {
    (0..100)
        .map(|it| format!("{{{it}}}"))
        .find(|tag| cluster.shard_of(slot_of(tag.as_bytes())) == shard)
        .unwrap()
}

/// Each of many clients holds a lock on the last shard, whose index `change` moves to slot 0.
fn assert_locks_are_listed_after(change: impl AsyncFnOnce(&Cluster) + 'static) {
    on_client(async move {
        let cluster = Cluster::start();
        let (tag, clients, mut guards) = (tag_on(&cluster, 2), many_clients(&cluster).await, Vec::new());
        for (number, locks) in clients.iter().enumerate() {
            guards.push(locks.mutex(format!("{tag}{number}")).ttl(secs(10)).lock().await.unwrap());
        }
        change(&cluster).await;
        sleep(secs(3)).await;
        let listed = connect(&cluster)
            .await
            .inspect(&Query::Prefix { prefix: Vec::new(), after: None, limit: 100 })
            .await
            .unwrap();
        assert_eq!(listed.items.len(), guards.len());
        assert!(guards.iter().all(|guard| guard.status() == Status::Held));
    });
}

#[test]
fn held_locks_are_listed_again_after_a_reshard_that_redirects_nobody() {
    assert_locks_are_listed_after(async |cluster| {
        cluster.reshard(0, 2).await;
        sleep(RECHECKED).await;
    });
}

#[test]
fn recheck_passes_over_a_node_that_is_cut_off() {
    assert_locks_are_listed_after(async |cluster| cluster.reshard_without(1, 0, 2, RECHECKED).await);
}

#[test]
fn idle_client_leaves_a_removed_node_that_has_joined_another_cluster() {
    on_client(async {
        let (ours, theirs) = (Cluster::start(), Cluster::start());
        let (clients, removed) = (many_clients(&ours).await, ours.shards[0].master().clone());
        ours.switch_over(0).await;
        theirs.adopt(0, &removed);
        sleep(RECHECKED).await;
        for locks in &clients {
            assert_granted_by(&*ours, locks, &tag_on(&ours, 0)).await;
        }
    });
}

#[test]
fn recheck_passes_over_a_node_that_reports_its_old_address() {
    on_client(async {
        let cluster = Cluster::start();
        let clients = many_clients(&cluster).await;
        cluster.misreport_address(0, SocketAddr::from(([127, 0, 0, 1], 999)));
        sleep(RECHECKED).await;
        let before = connections(Machine::current()).len();
        for locks in &clients {
            assert_granted_by(&*cluster, locks, &tag_on(&cluster, 0)).await;
        }
        assert_eq!(connections(Machine::current()).len(), before);
    });
}

#[test]
fn idle_client_sends_at_most_six_commands_a_minute_and_opens_no_connection() {
    on_client(async {
        let cluster = Cluster::start();
        let _locks = connect(&cluster).await;
        let nodes = || cluster.shards.iter().flat_map(|shard| &shard.servers);
        let commands = || nodes().map(|node| node.commands.get()).sum::<u64>();
        let opened = connections(Machine::current()).len();
        for _ in 0..30 {
            let before = commands();
            sleep(secs(60)).await;
            assert!((2..=6).contains(&(commands() - before)), "{}", commands() - before);
        }
        assert_eq!(connections(Machine::current()).len(), opened);
    });
}
