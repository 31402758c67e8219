//! Reads an index, and updates that for `ls`: for waiters, and where slots keep a renewal itself from doing so.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use redis::RedisWrite;

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::stores::redis::client::Client;
use crate::stores::redis::client::error;
use crate::stores::redis::format::script::{self, ScriptRef};
use crate::stores::redis::state::waiting::unlisted::LISTED_FOR;
use crate::types::{Held, Name, Result};

/// Locks in one command.
const BATCH: usize = 100;
/// How long a renewal waits for its index update. Short leases wait less.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// How long the renewal of `held` may wait for its index update.
pub(crate) fn max_index_wait(held: &[Held]) -> Duration {
    held.iter().filter_map(|held| held.extend).fold(MAX_WAIT, |wait, ttl| wait.min(ttl / 20))
}

/// A renewed lock, for an index.
#[derive(Debug)]
pub(crate) struct IndexEntry {
    name: Name,
    left: Duration,
}

/// Merges the readers or permit holders of each lock into one entry.
pub(crate) fn index_entries<'a>(renewed: impl Iterator<Item = (Duration, &'a Held)>) -> Vec<IndexEntry> {
    let (mut entries, mut shared) = (Vec::new(), HashMap::default());
    for (left, held) in renewed {
        if held.mode.is_exclusive() {
            entries.push(IndexEntry { name: held.name.clone(), left });
        } else {
            let longest = shared.entry(&held.name).or_insert(left);
            *longest = left.max(*longest);
        }
    }
    entries.extend(shared.into_iter().map(|(name, left)| IndexEntry { name: name.clone(), left }));
    entries
}

/// Where one server's index is.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// For a master of a cluster, its first slot.
    slot: Mutex<Option<u16>>,
}

impl Index {
    pub(crate) fn set_slot(&self, slot: Option<u16>) {
        *locked(&self.slot) = slot;
    }

    /// Adds locks that this process waits for, or has waited for.
    pub(crate) async fn add_contended(self: Arc<Self>, client: Arc<Client>, names: Vec<Name>) {
        let slot = *locked(&self.slot);
        let index = match slot {
            Some(slot) => client.keyspace.index_in(slot),
            // The node is no longer a master.
            None if client.context.shared.is_cluster => return,
            None => client.keyspace.index().to_vec(),
        };
        let entry = |name| IndexEntry { name, left: LISTED_FOR };
        update_index(&client, &index, &names.into_iter().map(entry).collect::<Vec<_>>()).await;
    }
}

/// Adds renewed locks to an index. It only serves listings, so errors do not fail the renewal.
pub(crate) async fn update_index(client: &Client, index: &[u8], renewed: &[IndexEntry]) {
    let is_watched = client.connector.current().is_some_and(|connection| connection.can_hear_of_flush());
    for renewed in renewed.chunks(BATCH) {
        let bytes = renewed.iter().map(|entry| entry.name.as_bytes().len() + 32).sum::<usize>() + index.len();
        let call = |by: ScriptRef| {
            let mut call = script::INDEX.call(by, 1, 2 * renewed.len() + 1, bytes);
            call.write_arg(index);
            for IndexEntry { name, left } in renewed {
                call.write_arg_fmt(left.as_millis());
                call.write_arg(name.as_bytes());
            }
            if is_watched {
                call.write_arg(client.keyspace.prefix());
            }
            call
        };
        if let Err(error) = client.run(false, call).await {
            // In a cluster, the next renewal retries with a fresh map.
            client.context.shared.map_stale.notify_one();
            return tracing::debug!(%error, "could not update the index for `ls`");
        }
    }
}

/// The entries of an index that have not expired.
pub(crate) async fn read_index(client: &Client, index: &[u8], asking: bool) -> Result<Vec<Vec<u8>>> {
    let read = |is_read_only| {
        client.run(asking, move |by| {
            let mut call = script::LIST.call_as(is_read_only, by, 1, 0, index.len());
            call.write_arg(index);
            if index == client.keyspace.jobs() {
                // `job_index.lua` needs them to find their notes.
                call.write_arg(b"keep");
            }
            call
        })
    };
    let reply = client.reading(read).await?;
    redis::from_redis_value_ref(&reply).map_err(|_| error::unexpected(&reply))
}
