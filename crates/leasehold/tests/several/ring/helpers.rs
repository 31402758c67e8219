//! Helpers shared by the ring tests: URLs, and names that map to a given node.

use std::sync::Arc;

use leasehold::Result;
use leasehold::store::{Held, Name, Renewal, Store};
use leasehold::stores::memory::MemoryStore;
use leasehold::stores::ring::{Node, RingStore};

use crate::support::hooked::Hooks;

pub(super) fn url(nodes: &[String]) -> String {
    format!("ring:?{}", nodes.iter().map(|node| format!("node={node}")).collect::<Vec<_>>().join("&"))
}

/// The URLs before, while and after `c` is added to `a` and `b`.
pub(super) fn phases(a: &str, b: &str, c: &str) -> [String; 3] {
    [
        format!("ring:?node={a}&node={b}"),
        format!("ring:?node={a}&node={b}&adding={c}"),
        format!("ring:?node={a}&node={b}&node={c}"),
    ]
}

/// A ring used only to compute placements.
fn map(nodes: &[&str]) -> RingStore {
    let node = |name: &&str| Node::new(Arc::new(MemoryStore::new())).named(*name);
    RingStore::new(nodes.iter().map(node).collect()).unwrap()
}

/// Names that map to `node`.
pub(super) fn names_at(nodes: &[&str], node: &str, count: usize) -> Vec<String> {
    let ring = map(nodes);
    let names = (0..).map(|n| format!("name-{n}"));
    names.filter(|name| ring.node_of(&Name::new(name).unwrap()) == node).take(count).collect()
}

/// Names that map to different nodes in the two rings.
pub(super) fn migrating_names(before: &[&str], after: &[&str], count: usize) -> Vec<String> {
    let (before, after) = (map(before), map(after));
    let names = (0..).map(|n| format!("name-{n}"));
    let moves = |text: &String| {
        let name = Name::new(text).unwrap();
        before.node_of(&name) != after.node_of(&name)
    };
    names.filter(moves).take(count).collect()
}

/// A store that never replies to a renewal.
#[derive(Debug, Default)]
pub(super) struct Silent(MemoryStore);

#[async_trait::async_trait]
impl Hooks for Silent {
    fn inner(&self) -> &dyn Store {
        &self.0
    }
    async fn renew(&self, _: &[Held]) -> Vec<Result<Renewal>> {
        std::future::pending().await
    }
}
