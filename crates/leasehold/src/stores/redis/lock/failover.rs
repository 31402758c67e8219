//! Repeats recent releases on a new master.
//!
//! Replication is asynchronous, so it may have missed them and would keep those locks until they expire. It may
//! also lack their tombstones, and would grant a late request from an earlier time as master.

use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::Value;

use super::release::send_release;
use crate::clock;
use crate::clock::host::{self, Branch};
use crate::clock::task::{join_all, spawn_boxed};
use crate::stores::redis::client::Client;
use crate::stores::redis::format::limits::MIN_TTL;
use crate::stores::redis::format::values::LockValue;
use crate::stores::redis::inspect::members::members;
use crate::types::{Claim, ClaimId, Error, ErrorKind, Held, Name, Result};

/// Locks read per pipeline.
const BATCH: usize = 100;
/// Backoff while the master is unreachable, or still has a released lock.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Starts the task that checks each new master for recently released claims.
pub(crate) fn spawn_cleanup(client: &Arc<Client>) {
    let (mut terms, weak) = (client.connector.terms(), Arc::downgrade(client));
    spawn_boxed(&client.context.runtime, async move {
        while terms.changed().await.is_ok() {
            let mut pause = MIN_PAUSE;
            // This ends at the latest when the releases are forgotten. A new term cuts a pause short.
            while needs_another_round(&weak, |_| true).await {
                let _ = clock::timeout_at(clock::now().plus(pause), terms.changed()).await;
                pause = (pause * 2).min(MAX_PAUSE);
            }
        }
    });
}

/// Checks a cluster's replica, which has just been promoted, for the recently released claims in the slots that it `owns`.
pub(crate) fn spawn_cleanup_of_node(
    client: &Arc<Client>,
    owns: impl Fn(u16) -> bool + Send + Sync + 'static,
) {
    let weak = Arc::downgrade(client);
    spawn_boxed(&client.context.runtime, async move {
        let mut pause = MIN_PAUSE;
        while needs_another_round(&weak, &owns).await {
            clock::sleep(pause).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    });
}

/// Releases every lock that the master still attributes to a released claim. Returns false once it has none.
async fn needs_another_round(client: &Weak<Client>, owns: impl Fn(u16) -> bool) -> bool {
    let Some(client) = client.upgrade() else { return false };
    let is_here =
        |name: &Name| client.keyspace.keys(name).is_ok_and(|keys| owns(client.keyspace.slot_of(&keys)));
    let mut has_leftovers = false;
    let mut suspects = client.context.shared.recent_releases.suspects();
    suspects.retain(|(name, _)| is_here(name));
    for suspects in suspects.chunks(BATCH) {
        let repeats = suspects.iter().map(|(name, id)| repeat_tombstone(&client, name, *id));
        has_leftovers |= join_all(repeats.collect()).await.contains(&false);
    }
    let mut names = client.context.shared.recent_releases.names();
    names.retain(is_here);
    for names in names.chunks(BATCH) {
        match release_leftovers(&client, names).await {
            Ok(has_some) => has_leftovers |= has_some,
            Err(error) => {
                tracing::debug!(%error, "could not check the new master for recently released locks");
                if error.is_transient() {
                    return true;
                }
            }
        }
    }
    has_leftovers
}

/// Releases a claim again, with a tombstone. Returns false if that must be tried later.
async fn repeat_tombstone(client: &Client, name: &Name, id: ClaimId) -> bool {
    let (shared, mut is_allowed) = (&client.context.shared, false);
    let is_released = shared.recent_releases.if_released(id, || is_allowed = shared.ledger.reap(id, false));
    if !is_allowed {
        return !is_released;
    }
    let held = Held { suspect: true, ..Held::queued(&Claim::new(name.clone(), id, MIN_TTL), 0) };
    let error = send_release(client, &held, true, false).await.err();
    shared.ledger.reaped(id, error.as_ref().is_none_or(|error| error.kind() != ErrorKind::Unknown));
    !error.as_ref().is_some_and(Error::is_transient)
}

/// Returns whether there were any.
async fn release_leftovers(client: &Client, names: &[Name]) -> Result<bool> {
    let deadline = client.deadline(None);
    let connection = client.connector.connection(deadline).await?;
    let mut reads = redis::Pipeline::with_capacity(names.len());
    for name in names {
        reads.cmd("GET").arg(client.keyspace.keys(name)?.lock());
    }
    let replies = connection.send_all(&reads, deadline).await?;
    let mut has_leftovers = false;
    for (name, reply) in names.iter().zip(replies) {
        let value = match client.check_reply(reply) {
            Ok(Value::BulkString(value)) => value,
            // A cluster may still be down just after the promotion.
            Err(error) if error.is_transient() => return Err(error),
            _ => continue,
        };
        match LockValue::parse(&value) {
            LockValue::Claim { id, .. } => has_leftovers |= release_if_leftover(client, name, id),
            LockValue::Group => {
                for id in members(client, name, false).await?.iter().filter_map(|member| member.id) {
                    has_leftovers |= release_if_leftover(client, name, id);
                }
            }
            LockValue::Newer(_) | LockValue::Foreign(_) => {}
        }
    }
    Ok(has_leftovers)
}

/// Schedules a release if `id`, seen holding the lock, was already released by this store. Returns whether
/// it was.
pub(crate) fn release_if_leftover(client: &Client, name: &Name, id: ClaimId) -> bool {
    client.context.shared.recent_releases.if_released(id, || {
        host::reached(Branch::LostRelease);
        client.context.waiting.orphaned(name, id);
    })
}
