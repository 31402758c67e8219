//! Calls the nodes, and tracks which of them are down or slow.

pub(super) mod guarantees;
pub(super) mod lag;
pub(super) mod leftovers;
pub(super) mod node;
pub(super) mod outcomes;
pub(super) mod race;
