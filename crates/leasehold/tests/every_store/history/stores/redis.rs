//! Independent Redis servers: one alone, a quorum, and rings. They keep their data when they are killed.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use leasehold::store::Name;
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::ring::{Node, RingStore};
use leasehold_chaos::checker::boot_nanos;
use leasehold_chaos::eventually;
use leasehold_chaos::history::Caller;
use leasehold_chaos::servers::{Builder, RedisServer};

use crate::history::network::{Link, Network};
use crate::history::schedule::Fault::{Client, Network as Cut, NextStage, Server};
use crate::history::schedule::NetworkFault::{LateRequests, LostReplies, Partition, Reset, SlowReplies};
use crate::history::schedule::ServerFault::{Freeze, Kill, LoseData};
use crate::history::schedule::{CLIENTS, ClientFault, Fault, Faults, Scope, ServerFault};
use crate::history::setup::{Exception, LOCKS, Meanwhile, Servers, Setup};
use crate::support::contest::url_of;
use crate::support::redis::call_count;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Single,
    Quorum,
    /// Lock `n` is on node `n`.
    Ring,
    /// The last node is added and removed again and again, and all locks move to it. Clients are in this
    /// stage or the next.
    Changing(usize),
}

struct Nodes {
    shape: Shape,
    servers: Vec<RedisServer>,
    network: Rc<Network>,
}

pub(crate) fn single() -> Setup {
    alone(RedisServer::builder())
}

pub(crate) fn rented() -> Setup {
    alone(RedisServer::builder().rented(""))
}

fn alone(server: Builder) -> Setup {
    let faults = Faults::new(
        &[Kill, Freeze, LoseData],
        &[Scope::Clients],
        &[Client(ClientFault::Kill), Server(LoseData), Cut(LateRequests, Scope::Clients)],
    );
    Setup {
        patience: Duration::from_secs(20),
        ..Nodes::start_like(server, Shape::Single, 1, 2).setup(faults)
    }
}

pub(crate) fn quorum() -> Setup {
    let faults = Faults::new(
        &[Kill, Freeze, LoseData],
        &[Scope::Clients, Scope::Servers],
        &[Server(Kill), Server(Freeze), Cut(Partition, Scope::Servers), Cut(SlowReplies, Scope::Servers)],
    );
    // Waiters have no order, so one can be unlucky many times.
    Setup { patience: Duration::from_secs(60), ..Nodes::start(Shape::Quorum, 5, 2).setup(faults) }
}

/// A ring has one side, because all its clients must spell the nodes alike.
pub(crate) fn ring() -> Setup {
    let nodes = Nodes::start(Shape::Ring, LOCKS, 1);
    let names = std::array::from_fn(|lock| names_at(&nodes.urls(0), lock, lock).next().unwrap());
    Setup {
        names,
        ..nodes.setup(Faults::new(
            &[Kill, Freeze, LoseData],
            &[Scope::Servers],
            &[Server(Kill), Cut(Reset, Scope::Servers)],
        ))
    }
}

pub(crate) fn changing_ring() -> Setup {
    let nodes = Nodes::start(Shape::Changing(0), 3, 1);
    let urls = nodes.urls(0);
    let names = std::array::from_fn(|lock| {
        let was_at = |name: &String| node_of(&urls[..2], name) == lock % 2;
        names_at(&urls, 2, lock).find(was_at).unwrap()
    });
    let mut faults = Faults::new(
        &[Kill, Freeze],
        &[Scope::Servers],
        &[NextStage, NextStage, Cut(LostReplies, Scope::Servers)],
    );
    faults.all.extend([NextStage; 4]);
    Setup { names, ..nodes.setup(faults) }
}

fn node_of(urls: &[String], name: &str) -> usize {
    let nodes = urls.iter().map(|url| Node::new(Arc::new(MemoryStore::new())).named(url.as_str()));
    let ring = RingStore::new(nodes.collect()).unwrap();
    urls.iter().position(|url| ring.node_of(&Name::new(name).unwrap()) == url.as_str()).unwrap()
}

/// Names for `lock` that a ring of these URLs puts on `node`.
fn names_at(urls: &[String], node: usize, lock: usize) -> impl Iterator<Item = String> {
    let names = (0..10_000).map(move |number| format!("lock-{lock}-{number}"));
    names.filter(move |name| node_of(urls, name) == node)
}

/// Keys other than last tokens, tombstones, the index and the clock keys, others that never expire, and subscriptions.
pub(super) fn leftovers(server: &RedisServer) -> Vec<String> {
    let (keys, channels) = (server.cli(&["KEYS", "*"]), server.cli(&["PUBSUB", "CHANNELS", "leasehold*"]));
    let may_stay = |key: &str| {
        key.ends_with(":clock")
            || key == leasehold_chaos::default_grace::RECORD
            // A cluster's record gets its TTL only when a client has removed the period's times.
            || key.ends_with(":restart") && server.cli(&["-c", "GET", key]).contains(' ')
            || [":fence:", ":gone:", ":index:", ":restart", ":flushed"].iter().any(|kind| key.contains(kind))
                && server.cli(&["PTTL", key]) != "-1"
    };
    keys.lines().filter(|key| !may_stay(key)).chain(channels.lines()).map(String::from).collect()
}

impl Nodes {
    fn start(shape: Shape, count: usize, sides: usize) -> Self {
        Self::start_like(RedisServer::builder(), shape, count, sides)
    }

    fn start_like(server: Builder, shape: Shape, count: usize, sides: usize) -> Self {
        // Only processes are killed, so what they have written survives without a sync.
        let durable = server.args(["--appendonly", "yes", "--appendfsync", "no"]);
        let servers: Vec<_> = (0..count).map(|_| durable.clone().start()).collect();
        let ports: Vec<_> = servers.iter().map(RedisServer::port).collect();
        Self { shape, servers, network: Network::start(sides, &ports, Link::redis) }
    }

    fn setup(self, faults: Faults) -> Setup {
        let network = Rc::clone(&self.network);
        Setup::new(self, network, faults)
    }

    fn urls(&self, client: usize) -> Vec<String> {
        let ports = self.network.ports(client);
        self.servers.iter().zip(ports).map(|(it, port)| it.url_at(&format!("127.0.0.1:{port}"))).collect()
    }

    /// Whether a lock works without the minority.
    fn works_without(&self, pick: usize, lock: usize) -> bool {
        self.shape == Shape::Quorum || self.shape == Shape::Ring && !self.minority(pick).contains(&lock)
    }
}

impl Servers for Nodes {
    fn url(&self, client: usize) -> String {
        let urls = self.urls(client);
        let last = match self.shape {
            Shape::Single => return urls[0].clone(),
            Shape::Quorum => return url_of(&urls),
            Shape::Ring => Some("node"),
            Shape::Changing(stage) => {
                [None, Some("adding"), Some("node"), Some("removing")][(stage + (stage + client) % 2) % 4]
            }
        };
        let last = last.map_or(String::new(), |role| format!("&{role}={}", urls[2]));
        format!("ring:?node={}&node={}{last}", urls[0], urls[1])
    }

    fn suffer(&mut self, fault: ServerFault, pick: usize, meanwhile: Meanwhile<'_>) -> Option<Exception> {
        let victims = self.minority(pick);
        for victim in &victims {
            let server = &mut self.servers[*victim];
            if fault == Freeze { server.pause() } else { server.kill9() }
        }
        let until = boot_nanos();
        meanwhile(&|caller| self.works_without(pick, caller.lock));
        let from = boot_nanos();
        for victim in &victims {
            let server = &mut self.servers[*victim];
            if fault == LoseData {
                std::fs::remove_dir_all(server.folder().join("appendonlydir")).unwrap();
            }
            if fault == Freeze {
                server.resume();
            } else {
                server.restart();
            }
            if self.shape == Shape::Quorum {
                let before = call_count(server, "set");
                eventually("the node is used again", || call_count(server, "set") > before + 16);
            }
        }
        let locks = if self.shape == Shape::Ring { victims } else { (0..LOCKS).collect() };
        (fault == LoseData).then_some(Exception { locks, from, until })
    }

    fn patient_url(&self) -> Option<String> {
        (self.shape == Shape::Single).then(|| format!("{}?timeout=30s", self.servers[0].url()))
    }

    fn minority(&self, pick: usize) -> Vec<usize> {
        let size = if self.shape == Shape::Quorum { 2 } else { 1 };
        (0..size).map(|number| (pick + 2 * number) % self.servers.len()).collect()
    }

    fn spares(&self, fault: Fault, pick: usize, caller: Caller) -> bool {
        !matches!(fault, Cut(_, Scope::Servers)) || self.works_without(pick, caller.lock)
    }

    fn next_stage(&mut self) -> Vec<usize> {
        let Shape::Changing(stage) = self.shape else { unreachable!("only a changing ring has stages") };
        self.shape = Shape::Changing(stage + 1);
        (0..CLIENTS).filter(|client| client % 2 == stage % 2).collect()
    }

    fn leftovers(&self) -> Vec<String> {
        self.servers.iter().flat_map(leftovers).collect()
    }
}
