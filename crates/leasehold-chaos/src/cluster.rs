//! A real Redis Cluster.

use std::time::{Duration, Instant};

use crate::eventually;
use crate::network::Host;
use crate::proxy::Proxy;
use crate::resp::Reply;
use crate::servers::{Builder, RedisServer, free_port};

/// Hash slots of a cluster.
pub const SLOTS: u16 = 16384;
const MASTERS: u16 = 3;

/// Three masters that share the slots evenly, optionally with one replica each.
#[derive(Debug)]
pub struct Cluster {
    /// The initial masters, followed by their replicas in the same order.
    pub nodes: Vec<RedisServer>,
    /// The proxy that each node announces to clients. Empty unless started behind proxies.
    pub proxies: Vec<Proxy>,
    ids: Vec<String>,
    replicas: bool,
    /// The server whose directory has the TLS certificates.
    authority: Option<RedisServer>,
}

impl Cluster {
    /// Starts three masters with one replica each. Failover takes about a second.
    #[must_use]
    #[track_caller]
    pub fn start() -> Self {
        Self::with_replicas(&[])
    }

    /// The same with extra server arguments.
    #[must_use]
    #[track_caller]
    pub fn with_replicas(arguments: &[&str]) -> Self {
        Self::build(true, false, arguments, &RedisServer::builder(), false)
    }

    /// Like [`start`](Self::start), with these options for each node.
    #[must_use]
    #[track_caller]
    pub fn of(node: &Builder) -> Self {
        Self::build(true, false, &[], node, false)
    }

    /// Starts three masters with extra server arguments.
    #[must_use]
    #[track_caller]
    pub fn without_replicas(arguments: &[&str]) -> Self {
        Self::build(false, false, arguments, &RedisServer::builder(), false)
    }

    /// Starts three [fresh](Builder::fresh) masters.
    #[must_use]
    #[track_caller]
    pub fn fresh() -> Self {
        Self::build(false, false, &[], &RedisServer::builder().fresh(), false)
    }

    /// Starts a node on each of three or six hosts, with default settings apart from `arguments`.
    #[must_use]
    #[track_caller]
    pub fn start_on(hosts: &[Host], arguments: &[&str]) -> Self {
        let builder =
            RedisServer::builder().args(["--cluster-enabled", "yes"]).args(arguments.iter().copied());
        let nodes = hosts.iter().map(|host| (builder.clone().on(host).start(), "16379".to_owned()));
        Self::form(nodes.collect(), Vec::new())
    }

    /// Keeps a stalled node from being marked as failed, for tests that expect no failover.
    #[must_use]
    #[track_caller]
    pub fn without_failover(self) -> Self {
        for node in &self.nodes {
            ok(node, &["CONFIG", "SET", "cluster-node-timeout", "60000"]);
        }
        self
    }

    /// Starts three masters that clients reach only through proxies.
    #[must_use]
    #[track_caller]
    pub fn behind_proxies() -> Self {
        Self::build(false, true, &[], &RedisServer::builder(), false)
    }

    /// Starts three masters that use TLS for clients and on the cluster bus.
    #[must_use]
    #[track_caller]
    pub fn with_tls() -> Self {
        // This server only provides the shared certificates.
        let authority = RedisServer::builder().tls().start();
        let file = |name: &str| authority.folder().join(name).to_string_lossy().into_owned();
        let (certificate, key, ca) = (file("server.crt"), file("server.key"), file("ca.crt"));
        let shared = ["--tls-cert-file", &certificate, "--tls-key-file", &key, "--tls-ca-cert-file", &ca];
        let arguments = [&["--tls-cluster", "yes"], &shared[..]].concat();
        let mut cluster = Self::build(false, false, &arguments, &RedisServer::builder(), true);
        cluster.authority = Some(authority);
        cluster
    }

    /// The TLS URL, including the CA certificate.
    pub fn tls_url(&self) -> String {
        let hosts: Vec<_> = self.nodes.iter().map(|node| format!("127.0.0.1:{}", node.tls_port())).collect();
        let ca = self.authority.as_ref().map_or_default(RedisServer::ca_certificate);
        format!("rediss+cluster://{}?ca={}", hosts.join(","), ca.display())
    }

    /// Starts three masters that require this password for the default user.
    #[must_use]
    #[track_caller]
    pub fn with_password(password: &str) -> Self {
        Self::build(false, false, &[], &RedisServer::builder().requirepass(password), false)
    }

    #[track_caller]
    fn build(replicas: bool, proxied: bool, arguments: &[&str], node: &Builder, tls: bool) -> Self {
        let count = if replicas { 2 * MASTERS } else { MASTERS };
        let nodes: Vec<_> = (0..count)
            .map(|_| {
                // The node timeout tolerates a busy machine but allows failover within two seconds.
                let bus = free_port().to_string();
                let own =
                    ["--cluster-enabled", "yes", "--cluster-node-timeout", "1000", "--cluster-port", &bus];
                let more = ["--cluster-replica-validity-factor", "0", "--repl-ping-replica-period", "1"];
                let builder = node.clone().args(own).args(more);
                let builder = builder.args(arguments.iter().copied());
                ((if tls { builder.tls() } else { builder }).start(), bus)
            })
            .collect();
        let proxies: Vec<_> =
            nodes.iter().filter(|_| proxied).map(|(node, _)| Proxy::start(node.port())).collect();
        for ((node, _), proxy) in nodes.iter().zip(&proxies) {
            ok(node, &["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()]);
        }
        let cluster = Self::form(nodes, proxies);
        if !replicas {
            // Without replicas, marking a briefly stalled node as failed would take the cluster down.
            for node in &cluster.nodes {
                ok(node, &["CONFIG", "SET", "cluster-node-timeout", "3000"]);
            }
        }
        cluster
    }

    /// Forms a cluster of these nodes, each with the port of its bus.
    fn form(nodes: Vec<(RedisServer, String)>, proxies: Vec<Proxy>) -> Self {
        let replicas = nodes.len() > usize::from(MASTERS);
        for (number, (node, _)) in (0_u16..).zip(&nodes) {
            ok(node, &["CLUSTER", "SET-CONFIG-EPOCH", &(number + 1).to_string()]);
            if number < MASTERS {
                let (first, last) = slot_range(number);
                ok(node, &["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &last.to_string()]);
            }
        }
        let (nodes, buses): (Vec<_>, Vec<_>) = nodes.into_iter().unzip();
        let ids = nodes.iter().map(|node| node.cli(&["CLUSTER", "MYID"])).collect();
        let cluster = Self { nodes, proxies, ids, replicas, authority: None };
        cluster.settle(&buses);
        cluster
    }

    /// Joins the nodes, assigns the replicas, and waits until all nodes agree on the layout.
    fn settle(&self, buses: &[String]) {
        let all = format!("cluster_known_nodes:{}", self.nodes.len());
        let mut started = None;
        eventually("the nodes know each other", || {
            // Repeat the handshake, which times out after a second on a busy machine.
            if started.is_none_or(|started: Instant| started.elapsed() > Duration::from_secs(1)) {
                started = Some(Instant::now());
                for (node, bus) in self.nodes.iter().zip(buses).skip(1) {
                    ok(&self.nodes[0], &["CLUSTER", "MEET", &node.ip(), &node.port().to_string(), bus]);
                }
            }
            self.nodes.iter().all(|node| {
                // A node that is still in its handshake has no slots and no master.
                node.cli(&["CLUSTER", "INFO"]).contains(&all)
                    && !node.cli(&["CLUSTER", "NODES"]).contains("handshake")
            })
        });
        if self.replicas {
            let masters = usize::from(MASTERS);
            for (replica, master) in self.nodes[masters..].iter().zip(&self.ids) {
                eventually("the replica is assigned", || {
                    replica.cli(&["CLUSTER", "REPLICATE", master]) == "OK"
                });
            }
            eventually("the replicas are in sync", || {
                let is_up =
                    |node: &RedisServer| node.cli(&["INFO", "replication"]).contains("master_link_status:up");
                self.nodes[masters..].iter().all(is_up)
            });
        }
        self.wait_until_ok();
        let shares = usize::from(MASTERS);
        eventually("all nodes know the slot map", || {
            let lists = |node: &RedisServer| node.cli(&["CLUSTER", "NODES"]);
            let known = |list: &str| {
                list.lines()
                    .filter(|line| {
                        line.contains("master") && line.contains('-') && line.split(' ').count() > 8
                    })
                    .count()
                    == shares
                    && (!self.replicas
                        || list.lines().filter(|line| line.contains("slave")).count() == shares)
            };
            self.nodes.iter().all(|node| known(&lists(node)))
        });
    }

    /// Waits until every running node reports `cluster_state:ok`.
    pub fn wait_until_ok(&self) {
        eventually("the cluster is healthy", || {
            let is_ok = |node: &RedisServer| node.cli(&["CLUSTER", "INFO"]).contains("cluster_state:ok");
            self.nodes.iter().filter(|node| node.is_running()).all(is_ok)
        });
    }

    /// The URL of the initial masters, without a password.
    pub fn url(&self) -> String {
        let ports = self.nodes[..usize::from(MASTERS)]
            .iter()
            .enumerate()
            .map(|(number, node)| (node.ip(), self.proxies.get(number).map_or(node.port(), Proxy::port)));
        let hosts: Vec<_> = ports.map(|(ip, port)| format!("{ip}:{port}")).collect();
        format!("redis+cluster://{}", hosts.join(","))
    }

    /// The slot of a key, according to the server.
    pub fn slot(&self, key: &[u8]) -> u16 {
        let running = self.nodes.iter().find(|node| node.is_running()).expect("a node runs");
        match running.command(&[b"CLUSTER".as_slice(), b"KEYSLOT", key]) {
            Reply::Int(slot) => u16::try_from(slot).expect("a slot"),
            other => panic!("CLUSTER KEYSLOT: {other:?}"),
        }
    }

    /// The index of the master that initially owned the key's slot.
    pub fn home(&self, key: &str) -> usize {
        let slot = self.slot(key.as_bytes());
        usize::from(
            (0..MASTERS).find(|number| slot <= slot_range(*number).1).expect("every slot has a master"),
        )
    }

    /// A name with this prefix whose slot initially belonged to `master`.
    pub fn name_at(&self, master: usize, prefix: &str) -> String {
        (0..10_000)
            .map(|number| format!("{prefix}{number}"))
            .find(|name| self.home(name) == master)
            .expect("a matching name exists unless the prefix has a hash tag")
    }

    /// Records on this master that the grace period of the prefix `{0}` is over, so that a test need not wait.
    #[track_caller]
    pub fn end_grace(&self, master: usize, length: Duration) {
        self.nodes[master].end_grace_of_slot(length);
    }

    /// Starts migrating a slot. Existing keys stay; requests for missing keys are redirected.
    pub fn begin_move(&self, slot: u16, from: usize, to: usize) {
        let slot = slot.to_string();
        ok(&self.nodes[to], &["CLUSTER", "SETSLOT", &slot, "IMPORTING", &self.ids[from]]);
        ok(&self.nodes[from], &["CLUSTER", "SETSLOT", &slot, "MIGRATING", &self.ids[to]]);
    }

    /// Migrates the slot's keys that match `which`, and returns their number.
    pub fn move_keys(&self, slot: u16, from: usize, to: usize, which: impl Fn(&str) -> bool) -> usize {
        let found = self.nodes[from].command(&["CLUSTER", "GETKEYSINSLOT", &slot.to_string(), "10000"]);
        let Reply::Array(Some(keys)) = found else { panic!("CLUSTER GETKEYSINSLOT: {found:?}") };
        let keys: Vec<_> = keys.iter().map(ToString::to_string).filter(|key| which(key)).collect();
        let port = self.nodes[to].port().to_string();
        for key in &keys {
            let reply = self.nodes[from].cli(&["MIGRATE", &self.nodes[to].ip(), &port, key, "0", "5000"]);
            // A key may have expired since it was listed.
            assert!(reply == "OK" || reply == "NOKEY", "MIGRATE {key}: {reply}");
        }
        keys.len()
    }

    /// Finishes a migration by announcing the new owner to all masters.
    pub fn end_move(&self, slot: u16, to: usize) {
        let slot = slot.to_string();
        ok(&self.nodes[to], &["CLUSTER", "SETSLOT", &slot, "NODE", &self.ids[to]]);
        for node in self.nodes[..usize::from(MASTERS)].iter().filter(|node| node.is_running()) {
            ok(node, &["CLUSTER", "SETSLOT", &slot, "NODE", &self.ids[to]]);
        }
    }

    /// Migrates a slot with all its keys.
    pub fn migrate_slot(&self, slot: u16, from: usize, to: usize) {
        self.begin_move(slot, from, to);
        self.move_keys(slot, from, to, |_| true);
        self.end_move(slot, to);
    }

    /// The number of cluster bus messages of a kind, such as `publish`, received by the running nodes.
    pub fn bus(&self, kind: &str) -> u64 {
        let key = format!("cluster_stats_messages_{kind}_received:");
        let of = |node: &RedisServer| {
            let info = node.cli(&["CLUSTER", "INFO"]);
            info.lines().find_map(|line| line.trim().strip_prefix(&key)?.parse().ok()).unwrap_or(0)
        };
        self.nodes.iter().filter(|node| node.is_running()).map(of).sum()
    }

    /// How often a node has run a command, named as in `INFO commandstats`.
    pub fn calls(&self, node: usize, command: &str) -> u64 {
        let key = format!("cmdstat_{command}:calls=");
        let stats = self.nodes[node].cli(&["INFO", "commandstats"]);
        let line = stats.lines().find_map(|line| line.strip_prefix(&key)?.split(',').next());
        line.map_or(0, |count| count.parse().expect("a number"))
    }

    /// The number of error replies with this code from the running nodes.
    pub fn errors(&self, code: &str) -> u64 {
        let key = format!("errorstat_{code}:count=");
        let of = |node: &RedisServer| {
            let stats = node.cli(&["INFO", "errorstats"]);
            let count = stats.lines().find_map(|line| line.trim().strip_prefix(&key)?.parse().ok());
            count.unwrap_or(0)
        };
        self.nodes.iter().filter(|node| node.is_running()).map(of).sum()
    }
}

/// The first and the last slot of a master.
fn slot_range(number: u16) -> (u16, u16) {
    let each = SLOTS / MASTERS;
    let last = if number + 1 == MASTERS { SLOTS - 1 } else { (number + 1) * each - 1 };
    (number * each, last)
}

#[track_caller]
fn ok(node: &RedisServer, command: &[&str]) {
    let reply = node.cli(command);
    assert_eq!(reply, "OK", "{command:?}");
}
