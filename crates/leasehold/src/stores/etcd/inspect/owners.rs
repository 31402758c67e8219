//! An index of the locks that each owner waits for, so that deadlock detection need not read every queue.
//! Each waiting claim has a key under its owner, attached to the claim's lease.

use std::collections::{BTreeMap, btree_map};
use std::sync::Arc;

use crate::clock::Instant;
use crate::clock::task::spawn_boxed;
use crate::stores::common::shared_lease::Life;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::connection::MAX_BATCH;
use crate::stores::etcd::client::error::CallError;
use crate::stores::etcd::format::keys::{Position, Value, Wait, holder, mode_of, token, waiter};
use crate::stores::etcd::format::messages::{Compare, KeyValue, RangeRequest, RequestOp, TxnRequest};
use crate::stores::etcd::state::claims::{Entry, WaitKey};
use crate::types::{LockView, Name, Record, Result, Ticket};

/// How many waits of one owner are read; it normally has one. Must fit in a transaction (128 operations).
const MAX_WAITS: i64 = 100;

impl EtcdStore {
    /// Writes the claim's wait key, unless it has been written already.
    pub(crate) async fn announce_wait(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        let entry = self.claims.get(&ticket.name, ticket.id);
        match entry.and_then(|entry| self.announcement(&entry, owner)) {
            Some(announcement) => announcement.await,
            None => Ok(()),
        }
    }

    /// Writes the wait key in the background if the claim's record names an owner.
    pub(crate) fn announce_owner(&self, entry: &Arc<Entry>) {
        if let Value::Claim { record: Some(Record { owner: Some(owner), .. }), .. } =
            Value::read(&entry.value)
            && let Some(announcement) = self.announcement(entry, &owner)
        {
            spawn_boxed(&self.client.runtime, async move {
                // This claim's next deadlock check retries.
                if let Err(error) = announcement.await {
                    tracing::debug!(%error, "could not record that an owner is waiting");
                }
            });
        }
    }

    /// Returns a future that writes the wait key, or `None` if there is nothing to write.
    fn announcement(
        &self,
        entry: &Arc<Entry>,
        owner: &str,
    ) -> Option<impl Future<Output = Result<()>> + Send + use<>> {
        let queue = entry.queue(&self.queues);
        let key = self.keyspace.wait(owner, entry.id);
        let (position, lease) = {
            let mut progress = entry.progress();
            let (position, lease) = (progress.position()?, progress.lease()?.clone());
            let wait_key =
                Some(WaitKey { key: key.clone(), created: Some(position.created), lease: lease.id });
            if progress.life == Life::Over || progress.wait_key == wait_key {
                return None;
            }
            // Recorded before sending, so that a release deletes the key.
            progress.wait_key = wait_key;
            (position, lease)
        };
        let holder = queue.last().and_then(|queue| queue.first());
        let value = Wait { name: entry.name.clone(), position, holder }.encode();
        let is_queued = Compare::created_at(&self.keyspace.key_at(&entry.name, position), position.created);
        let request = TxnRequest::guarded(is_queued, RequestOp::put(key, value, lease.id));
        let (client, entry) = (self.client.clone(), entry.clone());
        Some(async move {
            let deadline = client.deadline(Some(lease.ttl()));
            let written = client.write(request, deadline).await;
            match (&written, &mut entry.progress().wait_key) {
                // The key was not written, and a release that tried to delete it would be denied too.
                (Err(CallError::Denied(_)), wait_key) => *wait_key = None,
                (Err(_), Some(wait_key)) => wait_key.created = None,
                _ => {}
            }
            Ok(written.map(drop)?)
        })
    }

    /// The locks that `owner` waits for, each with its holders and the owner's waiting claims.
    pub(crate) async fn waits_of(&self, owner: &str) -> Result<Vec<LockView>> {
        let deadline = self.client.deadline(None);
        // A wait key stays until its claim is released, so the older ones belong to locks that the owner holds.
        let request = RangeRequest::newest_first(self.keyspace.waits(owner)).at_most(MAX_WAITS);
        let reply = self.client.read(request, deadline).await?;
        let is_own = |kv: &KeyValue| self.keyspace.waiting_claim(owner, &kv.key).is_some();
        let waits: Vec<Wait> =
            reply.kvs.iter().filter(|kv| is_own(kv)).filter_map(|kv| Wait::decode(&kv.value)).collect();
        if waits.is_empty() {
            return Ok(Vec::new());
        }
        let reads = waits
            .iter()
            .map(|wait| RangeRequest::one(&self.keyspace.key_at(&wait.name, wait.position)).into())
            .collect();
        let reply = self.client.read_all(reads, deadline).await?;
        let mut views: BTreeMap<Name, LockView> = BTreeMap::new();
        for (wait, found) in waits.iter().zip(reply.into_reads()) {
            let Some(own) = found.filter(|own| own.create_revision == wait.position.created) else {
                continue;
            };
            let view = match views.entry(wait.name.clone()) {
                btree_map::Entry::Occupied(view) => view.into_mut(),
                btree_map::Entry::Vacant(slot) => {
                    let holders = self.holders_of(&wait.name, wait.holder, deadline).await?;
                    let mut view =
                        LockView::free(wait.name.clone()).with_holders(holders.iter().map(holder).collect());
                    view.last_token = holders.last().map(|kv| token(kv.create_revision));
                    slot.insert(view)
                }
            };
            // The claim may have been granted in the meantime.
            if view.last_token < Some(token(own.create_revision)) {
                view.queue.push(waiter(&own));
                view.waiters += 1;
            }
        }
        Ok(views.into_values().filter(|view| !view.queue.is_empty()).collect())
    }

    /// The keys that hold a lock, oldest first. `held` is an earlier head of the queue, which is tried first.
    async fn holders_of(
        &self,
        name: &Name,
        held: Option<Position>,
        deadline: Instant,
    ) -> Result<Vec<KeyValue>> {
        let cache = self.queues.of(name);
        let last = cache.last().and_then(|queue| queue.first());
        let queue = match self.known_holder(name, last.max(held), deadline).await? {
            (Some(first), _) if mode_of(&first.key).is_exclusive() => return Ok(vec![first]),
            (_, revision) => self.queue_at(&cache, revision, deadline).await?,
        };
        let mut holders = Vec::from_iter(queue.holder.clone());
        for batch in queue.holders().get(1..).unwrap_or_default().chunks(MAX_BATCH) {
            let reads =
                batch.iter().map(|key| RangeRequest::one(&self.keyspace.key_at(name, *key)).into()).collect();
            let found = self.client.read_all(reads, deadline).await?.into_reads().zip(batch);
            holders.extend(found.filter_map(|(kv, key)| kv.filter(|kv| kv.create_revision == key.created)));
        }
        Ok(holders)
    }
}
