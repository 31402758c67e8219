//! Formats the nodes' results for an error message.

use std::sync::Arc;

/// Lists each outcome once, after the locations of the nodes that had it.
pub(crate) fn grouped<'a>(outcomes: impl IntoIterator<Item = (&'a Arc<str>, String)>) -> String {
    let mut groups: Vec<(Vec<&str>, String)> = Vec::new();
    for (node, outcome) in outcomes {
        match groups.iter_mut().find(|(_, other)| *other == outcome) {
            Some((nodes, _)) => nodes.push(node),
            None => groups.push((vec![node], outcome)),
        }
    }
    let groups: Vec<String> =
        groups.iter().map(|(nodes, outcome)| format!("{}: {outcome}", nodes.join(", "))).collect();
    groups.join("; ")
}
