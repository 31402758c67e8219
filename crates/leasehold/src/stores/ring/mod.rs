//! Spreads load by sharding lock names over independent stores.
//!
//! Names are assigned by rendezvous hashing of the name and each node's identity. Processes with the same
//! nodes, in any order, therefore agree, and adding a node never moves names between existing ones.
//! `docs/reference/stores/ring.md` lists the guarantees and explains how to add and remove nodes while locks are held.

mod forward;
mod inspect;
mod merge;
mod migration;

use std::fmt::Write as _;
use std::sync::Arc;

use crate::store::Store;
use crate::types::{Error, ErrorKind, Name, Reachability, Result, stable_hash};
use migration::{Migrations, Pair};

/// A node of a [`RingStore`].
///
/// ```
/// use std::sync::Arc;
/// use leasehold::stores::{memory::MemoryStore, ring::Node};
/// let node = Node::new(Arc::new(MemoryStore::new())).named("d").adding();
/// ```
#[derive(Clone, Debug)]
pub struct Node {
    store: Arc<dyn Store>,
    /// The string that is hashed to determine the node's share of the names.
    identity: Arc<str>,
    membership: Membership,
}

/// Whether a node belongs to the ring before a change, after it, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Membership {
    Permanent,
    Adding,
    Removing,
}

impl Node {
    /// Creates a permanent node whose identity is the store's location.
    pub fn new(store: Arc<dyn Store>) -> Self {
        Self { identity: store.location(), store, membership: Membership::Permanent }
    }

    /// Sets the identity that determines the node's share of the names. All processes must use the same one.
    #[must_use]
    pub fn named(mut self, identity: impl Into<Arc<str>>) -> Self {
        self.identity = identity.into();
        self
    }

    /// Marks the node as being added. Locks that move to it are taken both there and on their old node.
    #[must_use]
    pub fn adding(mut self) -> Self {
        self.membership = Membership::Adding;
        self
    }

    /// Marks the node as being removed. Its locks are taken both there and on their new node.
    #[must_use]
    pub fn removing(mut self) -> Self {
        self.membership = Membership::Removing;
        self
    }
}

/// A store that shards locks over several others. See the [module documentation](self).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// use std::sync::Arc;
/// use leasehold::stores::{memory::MemoryStore, ring::{Node, RingStore}};
/// let nodes = ["a", "b", "c"].map(|name| Node::new(Arc::new(MemoryStore::new())).named(name));
/// let locks = leasehold::Locks::over(Arc::new(RingStore::new(nodes.into())?))?;
/// let _guard = locks.mutex("bill").lock().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct RingStore {
    nodes: Vec<Node>,
    location: Arc<str>,
    server: Arc<str>,
    migrations: Migrations,
}

/// The nodes responsible for a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Placement {
    At(usize),
    /// The old node and the new one.
    Migrating(usize, usize),
}

impl RingStore {
    /// Creates a ring. The order of the nodes does not matter.
    ///
    /// # Errors
    /// - `Invalid` if the ring is empty before or after the current change, or two nodes have the same
    ///   identity.
    /// - `Unsupported` if a node ties locks to the life of the process, since a ring could only expose one
    ///   [`Store::liveness_file`], or if the ring is changing and a node lacks
    ///   [`Guarantees::takes_ballots`](crate::store::Guarantees::takes_ballots).
    pub fn new(nodes: Vec<Node>) -> Result<Self> {
        if [Membership::Adding, Membership::Removing]
            .iter()
            .any(|other| nodes.iter().all(|node| node.membership == *other))
        {
            return Err(Error::invalid("a ring needs a node both before and after the change")
                .advise("list at least one with node="));
        }
        for (at, node) in nodes.iter().enumerate() {
            if nodes[..at].iter().any(|other| other.identity == node.identity) {
                return Err(Error::invalid("a node is listed twice in the ring").on_store(&node.identity));
            }
            if node.store.liveness_file().is_some() || node.store.guarantees().frees_at_process_death {
                return Err(Error::new(
                    ErrorKind::Unsupported,
                    "a store that ties locks to the life of the process cannot be a node of a ring",
                )
                .on_store(&node.identity));
            }
        }
        if let Some(node) = nodes.iter().find(|node| !node.store.guarantees().takes_ballots)
            && nodes.iter().any(|node| node.membership != Membership::Permanent)
        {
            return Err(Error::new(
                ErrorKind::Unsupported,
                "a store that does not accept proposed tokens cannot be in a ring that changes: \
                 tokens could decrease when a name moves",
            )
            .on_store(&node.identity));
        }
        let location = location(&nodes).into();
        let servers: Vec<_> = nodes.iter().map(|node| node.store.guarantees().server.to_string()).collect();
        let server = format!("ring of {}: {}", nodes.len(), servers.join(", ")).into();
        Ok(Self { nodes, location, server, migrations: Migrations::default() })
    }

    /// The identity of the node responsible for `name`. For a migrating name, this is the new node.
    pub fn node_of(&self, name: &Name) -> &str {
        let (Placement::At(node) | Placement::Migrating(_, node)) = self.placement(name);
        &self.nodes[node].identity
    }

    fn placement(&self, name: &Name) -> Placement {
        let (mut from, mut to) = (None, None);
        for (at, node) in self.nodes.iter().enumerate() {
            let rank = (stable_hash(node.identity.as_bytes(), name.as_bytes()), &*node.identity);
            if node.membership != Membership::Adding && from.is_none_or(|(best, _)| best < rank) {
                from = Some((rank, at));
            }
            if node.membership != Membership::Removing && to.is_none_or(|(best, _)| best < rank) {
                to = Some((rank, at));
            }
        }
        match (from, to) {
            (Some((_, from)), Some((_, to))) if from != to => Placement::Migrating(from, to),
            (Some((_, at)), _) | (None, Some((_, at))) => Placement::At(at),
            // `new` rejects an empty ring.
            (None, None) => Placement::At(0),
        }
    }

    /// Returns the node whose outage stops a claim. A claim on a migrating name needs the new node only once
    /// it has the old one. The new node therefore counts only while it is silent: any other failure may be
    /// long over.
    fn first_obstacle(&self, name: &Name) -> &dyn Store {
        let store = |node: usize| &*self.nodes[node].store;
        match self.placement(name) {
            Placement::Migrating(_, to)
                if matches!(store(to).reachability(name), Reachability::Silent(_)) =>
            {
                store(to)
            }
            Placement::At(node) | Placement::Migrating(node, _) => store(node),
        }
    }

    fn pair(&self, from: usize, to: usize) -> Pair<'_> {
        Pair { old: &*self.nodes[from].store, new: &*self.nodes[to].store }
    }

    fn lives_at(&self, name: &Name, node: usize) -> bool {
        match self.placement(name) {
            Placement::At(at) => at == node,
            Placement::Migrating(from, to) => from == node || to == node,
        }
    }

    fn is_changing(&self) -> bool {
        self.nodes.iter().any(|node| node.membership != Membership::Permanent)
    }

    /// Checks every node, so that the result does not depend on where a name is placed.
    fn require_all_modes(&self, name: &Name) -> Result<()> {
        let lacking = self.nodes.iter().find(|node| !node.store.guarantees().all_modes);
        lacking.map_or(Ok(()), |node| Err(Error::only_exclusive().for_name(name).on_store(&node.identity)))
    }
}

/// The ring's URL: `ring:?node=URL&node=URL`.
fn location(nodes: &[Node]) -> String {
    let mut url = String::from("ring:");
    for (at, node) in nodes.iter().enumerate() {
        let key = match node.membership {
            Membership::Permanent => "node",
            Membership::Adding => "adding",
            Membership::Removing => "removing",
        };
        url.push(if at == 0 { '?' } else { '&' });
        let _ = write!(url, "{key}=");
        for c in node.identity.chars() {
            match c {
                '%' | '&' | '#' | '?' => drop(write!(url, "%{:02X}", u32::from(c))),
                c => url.push(c),
            }
        }
    }
    url
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stores::memory::MemoryStore;

    fn node(identity: &str) -> Node {
        Node::new(Arc::new(MemoryStore::new())).named(identity)
    }

    fn ring(identities: &[&str]) -> RingStore {
        RingStore::new(identities.iter().map(|identity| node(identity)).collect()).unwrap()
    }

    fn name(text: impl AsRef<[u8]>) -> Name {
        Name::new(text).unwrap()
    }

    #[test]
    fn placement_is_stable_across_versions() {
        let ring = ring(&["redis://a:6379", "redis://b:6379", "rediss://c:6380/2"]);
        // The first five were cross-checked with python-xxhash.
        let names = ["a", "tenant:123:report", "nightly-backup", "é", "x", "y", "z", "m"];
        let found: String =
            names.iter().map(|text| &ring.node_of(&name(text))[..10]).collect::<Vec<_>>().join(" ");
        let golden =
            "rediss://c redis://b: redis://b: redis://b: rediss://c redis://a: redis://a: rediss://c";
        assert_eq!(found, golden, "processes of two versions would both hold a lock");
    }

    #[test]
    fn node_order_does_not_matter() {
        let (one, other) = (ring(&["a", "b", "c"]), ring(&["c", "a", "b"]));
        assert!(
            (0..1000).map(|n| name(format!("n{n}"))).all(|name| one.node_of(&name) == other.node_of(&name))
        );
    }

    #[test]
    fn new_node_takes_its_share_without_moving_other_names() {
        const NAMES: u32 = 20_000;
        let mut nodes: Vec<String> = (1..=3).map(|n| format!("redis://node-{n}:6379")).collect();
        while nodes.len() < 9 {
            let before = ring(&nodes.iter().map(String::as_str).collect::<Vec<_>>());
            nodes.push(format!("redis://node-{}:6379", nodes.len() + 1));
            let after = ring(&nodes.iter().map(String::as_str).collect::<Vec<_>>());
            let mut moved = 0;
            for n in 0..NAMES {
                let name = name(format!("tenant:{n}:report"));
                if before.node_of(&name) != after.node_of(&name) {
                    assert_eq!(
                        after.node_of(&name),
                        nodes[nodes.len() - 1],
                        "{name} moved between the others"
                    );
                    moved += 1;
                }
            }
            let count = u32::try_from(nodes.len()).unwrap();
            let (share, ideal) = (f64::from(moved) / f64::from(NAMES), 1.0 / f64::from(count));
            println!(
                "{} nodes: the new one took {:.2} % of the names, its share is {:.2} %",
                nodes.len(),
                share * 100.0,
                ideal * 100.0
            );
            assert!((share / ideal - 1.0).abs() < 0.1, "{share} of {ideal}");
        }
    }

    #[test]
    fn changing_ring_maps_names_to_their_old_and_new_nodes() {
        let before = ring(&["a", "b"]);
        let after = ring(&["b", "c"]);
        let during = RingStore::new(vec![node("a").removing(), node("b"), node("c").adding()]).unwrap();
        for n in 0..1000 {
            let name = name(format!("n{n}"));
            let (from, to) = match during.placement(&name) {
                Placement::At(at) => (at, at),
                Placement::Migrating(from, to) => (from, to),
            };
            assert_eq!(&*during.nodes[from].identity, before.node_of(&name));
            assert_eq!(&*during.nodes[to].identity, after.node_of(&name));
        }
        assert_eq!(&*during.location(), "ring:?removing=a&node=b&adding=c");
        assert_eq!(&*ring(&["redis+unix:///s?db=2"]).location(), "ring:?node=redis+unix:///s%3Fdb=2");
    }

    #[test]
    fn empty_ring_and_duplicate_nodes_are_rejected() {
        let error = |nodes: Vec<Node>| RingStore::new(nodes).unwrap_err();
        assert!(error(vec![]).to_string().contains("needs a node"));
        assert!(error(vec![node("a").adding()]).to_string().contains("needs a node"));
        assert!(error(vec![node("a").removing()]).to_string().contains("needs a node"));
        assert!(error(vec![node("a"), node("a").adding()]).to_string().contains("twice"));
    }
}
