//! Reads that search the queue for a claim's rivals, in order to [prove](crate::stores::etcd::queue::proof) that it holds the lock.

use tokio::sync::oneshot;

use super::claims::{Basis, Entry};
use crate::clock::task::{locked, spawn_boxed};
use crate::store::connect::flight::runtime_shut_down;
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::connection::MAX_BATCH;
use crate::stores::etcd::format::keys::Position;
use crate::stores::etcd::format::messages::{RangeRequest, RequestOp};
use crate::stores::etcd::queue::cache::{ProofRequest, QueueCache};
use crate::stores::etcd::queue::proof::{Evidence, Proof};
use crate::types::{Mode, Name, Result};

impl EtcdStore {
    /// The operations that read every key that can block a claim of this mode, whose key was created at `newest` or
    /// before. Readers skip the other readers.
    pub(crate) fn rival_reads(&self, name: &Name, mode: Mode, newest: i64) -> Vec<RequestOp> {
        let spans = if mode == Mode::Shared {
            self.keyspace.partition(name, mode).1.to_vec()
        } else {
            vec![self.keyspace.span(name)]
        };
        let read = |span| RangeRequest::all(span).without_values().created_up_to(newest).into();
        spans.into_iter().map(read).collect()
    }

    /// Reads the proof for a claim that seems to hold the lock. Returns `None` if its key waits or is gone.
    ///
    /// The read begins after this call does. Claims that are admitted together share one read, because each
    /// read searches the queue.
    pub(crate) async fn prove(&self, entry: &Entry, own: Position, basis: &Basis) -> Result<Option<Proof>> {
        let store = self.this.upgrade().ok_or_else(runtime_shut_down)?;
        let (cache, (reply, proof)) = (entry.queue(&self.queues), oneshot::channel());
        locked(&cache.unproved).push(ProofRequest { own, ttl: basis.lease.ttl(), reply });
        // The read runs in its own task, because other claims wait for it even if this caller is no longer
        // polled.
        spawn_boxed(&self.client.runtime, async move { store.prove_batch(&cache).await });
        proof.await.map_err(|_| runtime_shut_down())?
    }

    async fn prove_batch(&self, cache: &QueueCache) {
        let _turn = cache.proving.acquire().await;
        let mut batch: Vec<_> = {
            let mut unproved = locked(&cache.unproved);
            let count = unproved.len().min(MAX_BATCH);
            unproved.drain(..count).collect()
        };
        batch.retain(|request| !request.reply.is_closed());
        let Some(ttl) = batch.iter().map(|request| request.ttl).max() else { return };
        let name = &cache.name;
        let claims: Vec<_> = batch.iter().map(|request| request.own).collect();
        let own_reads = claims.iter().map(|own| RangeRequest::one(&self.keyspace.key_at(name, *own)).into());
        let newest = claims.iter().map(|own| own.created).max().unwrap_or_default();
        let mode =
            claims.iter().map(|own| own.mode()).find(|mode| *mode != Mode::Shared).unwrap_or(Mode::Shared);
        let reads = own_reads.chain(self.rival_reads(name, mode, newest)).collect();
        let reply = self.client.read_all(reads, self.client.deadline(Some(ttl))).await;
        let evidence = reply.map(|reply| {
            let revision = reply.revision();
            Evidence::new(&self.keyspace, name, reply.into_keys(), revision)
        });
        for ProofRequest { own, reply, .. } in batch {
            let proof = evidence.as_ref().map(|evidence| evidence.prove(own));
            let _ = reply.send(proof.map_err(|error| error.clone().into()));
        }
    }
}
