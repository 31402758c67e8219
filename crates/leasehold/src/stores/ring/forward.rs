//! Forwards each call to the node of its lock, or to [`migration`](super::migration) if the lock has two.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::{join, select_all};

use super::migration::renew::{Legs, merge_renewals};
use super::migration::revoke;
use super::{Placement, RingStore, merge};
use crate::clock::task::join_all;
use crate::store::{Store, Woken, explain_on_node};
use crate::types::{
    Acquired, Claim, ClaimId, Error, ErrorKind, FencingToken, Finding, Guarantees, Held, LockView, Name,
    Page, Query, Reachability, Released, Renewal, Replication, Result, Revoked, Ticket, Withdrawal,
};

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Store for RingStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        if !claim.mode.is_exclusive() {
            self.require_all_modes(&claim.name)?;
        }
        let claim = &Claim { on_node: true, ..claim.clone() };
        match self.placement(&claim.name) {
            Placement::At(node) => self.nodes[node].store.acquire(claim).await,
            Placement::Migrating(from, to) => self.migrations.acquire(self.pair(from, to), claim).await,
        }
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        match self.placement(&ticket.name) {
            Placement::At(node) => self.nodes[node].store.wait_for_grant(ticket).await,
            Placement::Migrating(from, to) => {
                self.migrations.wait_for_grant(self.pair(from, to), ticket).await
            }
        }
    }

    async fn announce(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        let store = match self.placement(&ticket.name) {
            Placement::At(node) => &*self.nodes[node].store,
            Placement::Migrating(from, to) => self.migrations.waits_at(self.pair(from, to), ticket.id),
        };
        store.announce(ticket, owner).await
    }

    fn needs_prompt_polls(&self, name: &Name) -> bool {
        match self.placement(name) {
            Placement::At(node) => self.nodes[node].store.needs_prompt_polls(name),
            Placement::Migrating(..) => true,
        }
    }

    fn keeps_order(&self, name: &Name, record_bytes: usize) -> bool {
        match self.placement(name) {
            Placement::At(node) => self.nodes[node].store.keeps_order(name, record_bytes),
            Placement::Migrating(..) => false,
        }
    }

    fn renewal_group(&self, name: &Name) -> u64 {
        match self.placement(name) {
            Placement::At(node) => node as u64,
            Placement::Migrating(from, to) => (from as u64 + 1) << 32 | to as u64,
        }
    }

    fn reachability(&self, name: &Name) -> Reachability {
        self.first_obstacle(name).reachability(name)
    }

    async fn reconnect(&self, name: &Name) -> Result<()> {
        self.first_obstacle(name).reconnect(name).await
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let mut batches: Vec<Vec<(usize, Held)>> = vec![Vec::new(); self.nodes.len()];
        let mut replies: Vec<Vec<Result<Renewal>>> = vec![Vec::new(); held.len()];
        for (at, item) in held.iter().enumerate() {
            match self.placement(&item.name) {
                Placement::At(node) => batches[node].push((at, item.clone())),
                Placement::Migrating(from, to) => match self.migrations.legs(self.pair(from, to), item).await
                {
                    Err(error) => replies[at].push(Err(error)),
                    Ok(Legs::Gone) => replies[at].push(Ok(Renewal::Lost)),
                    Ok(Legs::Both(old, new)) => {
                        batches[from].push((at, old));
                        batches[to].push((at, new));
                    }
                },
            }
        }
        let calls = batches.into_iter().zip(&self.nodes).filter(|(items, _)| !items.is_empty());
        let calls = calls.map(|(items, node)| async move {
            let (positions, items): (Vec<usize>, Vec<Held>) = items.into_iter().unzip();
            (positions, node.store.renew(&items).await)
        });
        for (positions, renewals) in join_all(calls.collect()).await {
            for (at, renewal) in positions.into_iter().zip(renewals) {
                replies[at].push(renewal);
            }
        }
        let (mut all, mut lost) = (Vec::with_capacity(held.len()), Vec::new());
        for (item, replies) in held.iter().zip(replies) {
            let reply = merge_renewals(replies);
            if matches!(self.placement(&item.name), Placement::Migrating(..))
                && self.migrations.renewed(item, &reply)
                && !item.is_relied_on
            {
                lost.push(item);
            }
            all.push(reply);
        }
        join_all(lost.into_iter().map(|held| self.release_lost(held)).collect()).await;
        all
    }

    async fn release_lost(&self, held: &Held) {
        match self.placement(&held.name) {
            Placement::At(node) => self.nodes[node].store.release_lost(held).await,
            // Release nothing: a grace protects a lease that one node has forgotten until the lease ends, and
            // the holder relies on the other node too.
            Placement::Migrating(..) if self.guarantees().has_grace_length() => {}
            Placement::Migrating(from, to) => {
                if let Err(error) = self.migrations.release(self.pair(from, to), held).await {
                    tracing::debug!(%error, "could not release the rest of a lost lock; it will expire");
                }
            }
        }
    }

    async fn replicate(&self, held: &Held, replication: &Replication) -> Result<u32> {
        match self.placement(&held.name) {
            Placement::At(node) => self.nodes[node].store.replicate(held, replication).await,
            Placement::Migrating(from, to) => match self.migrations.legs(self.pair(from, to), held).await? {
                Legs::Gone => Err(Error::new(ErrorKind::Lost, "the lock was lost").for_name(&held.name)),
                Legs::Both(old, new) => {
                    let pair = self.pair(from, to);
                    let (old, new) =
                        join(pair.old.replicate(&old, replication), pair.new.replicate(&new, replication))
                            .await;
                    Ok(old?.min(new?))
                }
            },
        }
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        match self.placement(&held.name) {
            Placement::At(node) => self.nodes[node].store.release(held).await,
            Placement::Migrating(from, to) => self.migrations.release(self.pair(from, to), held).await,
        }
    }

    async fn token_for_handle(&self, held: &Held) -> Result<Option<FencingToken>> {
        match self.placement(&held.name) {
            Placement::At(node) => self.nodes[node].store.token_for_handle(held).await,
            Placement::Migrating(..) => Ok(held.token),
        }
    }

    fn shown_id(&self, held: &Held) -> ClaimId {
        match self.placement(&held.name) {
            Placement::At(node) => self.nodes[node].store.shown_id(held),
            Placement::Migrating(..) => held.id,
        }
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        match self.placement(&held.name) {
            Placement::At(node) => self.nodes[node].store.withdraw(held).await,
            Placement::Migrating(from, to) => self.migrations.leave_queue(self.pair(from, to), held).await,
        }
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        let by = &Claim { on_node: true, ..by.clone() };
        match self.placement(&held.name) {
            Placement::At(node) => self.nodes[node].store.revoke(held, by).await,
            // The nodes do not agree on a revoker's token, so the next holder's could be smaller.
            Placement::Migrating(..) if by.renewed => {
                let what = "a lock cannot be taken over while it migrates to another node of the ring";
                Err(Error::new(ErrorKind::Unsupported, what).advise("finish the change of the ring first"))
            }
            Placement::Migrating(from, to) => revoke::revoke(self.pair(from, to), held, by).await,
        }
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.inspect_query(query).await
    }

    async fn flush_releases(&self) {
        join_all(self.nodes.iter().map(|node| node.store.flush_releases()).collect()).await;
    }

    async fn revalidation_needed(&self) {
        select_all(self.nodes.iter().map(|node| node.store.revalidation_needed())).await;
    }

    fn guarantees(&self) -> Guarantees {
        merge::weakest(self.server.clone(), self.nodes.iter().map(|node| node.store.guarantees()))
    }

    fn outage_group(&self, name: &Name) -> u64 {
        self.renewal_group(name)
    }

    async fn explain_removal(&self, name: &Name, ttl: Duration) -> Option<String> {
        explain_on_node(self.first_obstacle(name), name, ttl).await
    }

    fn location(&self) -> Arc<str> {
        self.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.findings().await
    }

    fn opened(&self) -> Option<Arc<dyn Store>> {
        None
    }

    fn is_connected(&self) -> bool {
        true
    }

    /// No single file stands for all nodes.
    fn liveness_file(&self) -> Option<Arc<File>> {
        None
    }
}
