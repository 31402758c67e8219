//! Keeps a claim from queueing on the new node of a migrating slot while the old node has a key that it may write.
//!
//! A script on the new node cannot tell a key that is yet to move from one that does not exist. If it created such
//! a key, `MIGRATE` would answer `BUSYKEY`, which stops a reshard, and the claim could be queued on both nodes.
//! The old node can tell, and its answer lasts, because it creates no keys while the slot migrates.

use super::nodes::Nodes;
use crate::clock::Instant;
use crate::stores::redis::client::error::Rejection;
use crate::stores::redis::store::RedisStore;
use crate::types::{Claim, Result};

/// Fails with `TRYAGAIN` unless the owner of `slot` has none of the keys that `claim` may write when it queues on
/// `target`.
pub(super) async fn check_queue_has_left(
    nodes: &Nodes,
    slot: u16,
    target: &RedisStore,
    claim: &Claim,
    deadline: Instant,
) -> Result<()> {
    let source = nodes.owner(slot)?.store;
    // Each key has its own command, because Redis 6 answers `ASK` if any key of a command is missing.
    let mut reads = redis::Pipeline::new();
    for key in source.client.keyspace.keys(&claim.name)?.of_waiter(claim.id, &target.waiters().channel()) {
        reads.cmd("EXISTS").arg(key);
    }
    let replies =
        async { source.client.connector.connection(deadline).await?.send_all(&reads, deadline).await };
    let has_left = |reply| Rejection::matches(reply, |rejection| rejection.code == "ASK");
    // The claim has not been sent, so a failure here must not count as an unknown outcome. The retry starts at the
    // same node, and reports it.
    let detail = match &replies.await {
        Ok(replies) if replies.iter().all(has_left) => return Ok(()),
        Ok(_) => "The lock's queue may still have keys on the old node",
        Err(_) => "The old node did not say whether it has keys of the lock's queue",
    };
    Err(Rejection { code: "TRYAGAIN".into(), detail: detail.into() }.into_error(None))
}
