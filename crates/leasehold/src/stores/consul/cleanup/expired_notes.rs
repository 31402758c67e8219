//! Deletes the notes that are past their deadline, which Consul does not do.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::stores::consul::client::connection::{Client, MAX_TXN_OPS};
use crate::stores::consul::format::keys::{Keyspace, note_deadline};
use crate::stores::consul::format::messages::{Entry, Op, Txn};
use crate::types::{NOTE_PREFIX, Result};

/// How long a note stays after its deadline, for the hosts whose clocks are behind.
const MARGIN: Duration = Duration::from_secs(24 * 3600);
/// How often a prefix is swept, by all its processes together.
const INTERVAL: Duration = Duration::from_secs(3600);
/// How long a writer waits for the sweep. A short command ends too soon to leave all of it to the background.
const MAX_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct Sweeper {
    client: Arc<Client>,
    keyspace: Keyspace,
    /// When this process next looks whether a sweep is due.
    next_look: Mutex<Instant>,
}

impl Sweeper {
    pub(crate) fn new(client: Arc<Client>, keyspace: Keyspace) -> Arc<Self> {
        Arc::new(Self { client, keyspace, next_look: Mutex::new(clock::now()) })
    }

    pub(crate) async fn sweep_if_due(self: &Arc<Self>) {
        let now = clock::now();
        {
            let mut next_look = locked(&self.next_look);
            if now < *next_look {
                return;
            }
            *next_look = now.plus(INTERVAL);
        }
        let sweeper = self.clone();
        let sweep = spawn_boxed(&self.client.runtime, async move {
            if let Err(error) = sweeper.sweep().await {
                tracing::debug!(%error, "expired notes were not deleted");
            }
        });
        clock::timeout_at(now.plus(MAX_WAIT), sweep).await;
    }

    async fn sweep(&self) -> Result<()> {
        let Some(cutoff) = self.take_turn().await? else { return Ok(()) };
        let keys = self.client.keys(&self.keyspace.key_prefix(NOTE_PREFIX)).await?;
        let mut names = self.keyspace.names(&keys, NOTE_PREFIX);
        // Sweeps that are cut short must not all stop before the same keys.
        let random = usize::from(clock::claim_id().as_bytes()[0]);
        let start = names.len() * random / 256;
        names.rotate_left(start);
        for names in names.chunks(MAX_TXN_OPS) {
            let keys: Vec<_> = names.iter().map(|name| self.keyspace.key(name)).collect();
            let entries = self.client.entries(&keys, self.client.timeout).await?;
            let mut expired: Vec<Entry> = entries.into_iter().filter_map(|entry| entry.ok()?).collect();
            expired.retain(|entry| note_deadline(entry).is_some_and(|end| end <= cutoff));
            // A job may write one of these keys meanwhile. The others then stay until the next sweep.
            self.client.delete_unchanged(&expired, self.client.timeout).await?;
        }
        Ok(())
    }

    /// Stores the time of this sweep, if one is due. Returns the latest deadline that it may delete.
    async fn take_turn(&self) -> Result<Option<Duration>> {
        let key = self.keyspace.last_sweep();
        let entry = self.client.entry(&key, self.client.timeout).await?;
        let (now, last) = (clock::wall(), entry.as_ref().and_then(time_in));
        // A time that is far ahead must not put off all sweeps.
        if last.is_some_and(|last| now < last + INTERVAL && last < now + MARGIN) {
            return Ok(None);
        }
        let ops =
            [Op::unchanged(&key, entry.as_ref()), Op::new("set", &key).with(&now.as_millis().to_string(), 0)];
        if let Txn::Conflict(_) = self.client.write(&ops, self.client.timeout).await? {
            return Ok(None);
        }
        // The last sweeper's clock must agree, or one run on a clock that is years ahead would delete every note.
        Ok(last.map(|last| last.min(now).saturating_sub(MARGIN)))
    }
}

fn time_in(entry: &Entry) -> Option<Duration> {
    std::str::from_utf8(&entry.value).ok()?.parse().ok().map(Duration::from_millis)
}
