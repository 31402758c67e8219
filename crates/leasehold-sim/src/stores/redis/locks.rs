//! Reads holders and waiters from a server's keys, as `docs/protocol.md` describes them.

use std::time::Duration;

use leasehold::store::{ClaimId, Name};

use super::keyspace::Data;
use super::reply::{Bytes, lossy};
use super::server::Server;
use crate::backend::Hold;

fn side_key(name: &Name, kind: &str) -> Bytes {
    format!("leasehold:{{{name}}}:{kind}:{name}").into()
}

/// The first claim id in a value, a member of a group or an entry of a queue.
fn claim_in(text: &[u8]) -> Option<ClaimId> {
    text.split(|byte| !byte.is_ascii_hexdigit()).find_map(|word| ClaimId::parse(&lossy(word)))
}

pub(super) fn holds(server: &Server, name: &Name) -> Vec<Hold> {
    let (keyspace, micros) = (server.keyspace.borrow(), server.micros());
    let Some((Data::Text(value), end)) = keyspace.get(name.as_bytes(), micros) else { return Vec::new() };
    let end = end.unwrap_or(i64::MAX / 2000);
    let hold = |text: &[u8], end: i64| {
        let left = Duration::from_micros((end * 1000 + 999 - micros).try_into().ok()?);
        Some(Hold { id: claim_in(text)?, until: server.machine.after(left), is_stale: false })
    };
    if !lossy(value).contains(r#""lh-mode":"group""#) {
        return Vec::from_iter(hold(value, end));
    }
    let Some((Data::Sorted(leases), _)) = keyspace.get(&side_key(name, "leases"), micros) else {
        return Vec::new();
    };
    leases.iter().filter_map(|(grant, own_end)| hold(grant, end.min(*own_end))).collect()
}

pub(super) fn waiters(server: &Server, name: &Name) -> Vec<ClaimId> {
    let keyspace = server.keyspace.borrow();
    let entries = |kind| match keyspace.get(&side_key(name, kind), server.micros()) {
        Some((Data::List(entries), _)) => entries.clone(),
        Some((Data::Sorted(entries), _)) => entries.keys().cloned().collect(),
        _ => Vec::new(),
    };
    [entries("queue"), entries("order")].iter().flatten().filter_map(|entry| claim_in(entry)).collect()
}
