//! Lists and inspects locks across the nodes of a cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::map::{Endpoint, Redirect, not_routed};
use super::nodes::Node;
use super::{ClusterStore, MAX_HOPS};
use crate::stores::redis::keys;
use crate::stores::redis::list::{INSPECT_BATCH, MAX_PAGE, WaiterFilter, waits_for};
use crate::types::{LockView, Name, Page, Query, Result};

impl ClusterStore {
    pub(super) async fn inspect_query(&self, query: &Query) -> Result<Page<LockView>> {
        match query {
            Query::One(name) => {
                Ok(Page { items: vec![self.view(name, &WaiterFilter::first()).await?], next: None })
            }
            Query::Waits { owner } => {
                let announced = |node: Node, asking| async move {
                    let deadline = node.store.deadline(None);
                    let connection = node.store.connector.connection(deadline).await?;
                    node.store.announced(&connection, owner, asking, deadline).await
                };
                let slot = keys::slot(&self.keyspace.owner(owner));
                let announced = self.routed(slot, self.deadline(None), announced).await?;
                let filter = WaiterFilter::of_owner(&announced);
                let names: Vec<_> = announced.into_iter().map(|(name, _)| name).collect();
                let mut items = self.views(&names, &filter).await?;
                items.retain(|view| waits_for(view, owner));
                Ok(Page { items, next: None })
            }
            Query::Prefix { prefix, after, limit } => {
                let limit = (*limit).clamp(1, MAX_PAGE);
                let found = self.indexed(prefix, after.as_ref(), limit).await?;
                let names: Vec<_> = found.into_iter().collect();
                let next = names.get(limit - 1).filter(|_| names.len() > limit).cloned();
                let mut items = self.views(&names[..names.len().min(limit)], &WaiterFilter::none()).await?;
                items.retain(|view| view.holder.is_some());
                Ok(Page { items, next })
            }
        }
    }

    /// Up to `limit + 1` names from each master's index.
    async fn indexed(&self, prefix: &[u8], after: Option<&Name>, limit: usize) -> Result<BTreeSet<Name>> {
        let mut tries = 0;
        'restart: loop {
            tries += 1;
            let mut found = BTreeSet::new();
            for (node, first) in self.nodes.masters() {
                let deadline = node.store.deadline(None);
                let connection = node.store.connector.connection(deadline).await?;
                let index = self.keyspace.index_in(first);
                match node.store.indexed(&connection, &index, prefix, after, limit, deadline).await {
                    Ok(names) => found.extend(names),
                    Err(error) if Redirect::of(&error, &node.endpoint).is_none() => return Err(error),
                    Err(error) if tries >= MAX_HOPS => return Err(not_routed(error)),
                    // The node's first slot has changed.
                    Err(_) => {
                        self.nodes.refresh().await?;
                        continue 'restart;
                    }
                }
            }
            return Ok(found);
        }
    }

    async fn view(&self, name: &Name, filter: &WaiterFilter) -> Result<LockView> {
        let inspect = |node: Node, asking| async move {
            let deadline = node.store.deadline(None);
            let connection = node.store.connector.connection(deadline).await?;
            let names = std::slice::from_ref(name);
            let views = node.store.views(&connection, &[names], filter, asking, deadline).await?;
            Ok(views.into_iter().next().unwrap_or_else(|| LockView::free(name.clone())))
        };
        self.routed(self.slot(name)?, self.deadline(None), inspect).await
    }

    /// Inspects locks with one round trip per node. The result is sorted by name.
    async fn views(&self, names: &[Name], filter: &WaiterFilter) -> Result<Vec<LockView>> {
        let mut by_node: BTreeMap<Endpoint, Vec<(u16, Name)>> = BTreeMap::new();
        for name in names {
            let slot = self.slot(name)?;
            by_node.entry(self.nodes.owner(slot)?.endpoint).or_default().push((slot, name.clone()));
        }
        let mut views = Vec::with_capacity(names.len());
        for (endpoint, mut at_node) in by_node {
            at_node.sort_by_key(|(slot, _)| *slot);
            let slots: Vec<_> = at_node.iter().map(|(slot, _)| *slot).collect();
            let names: Vec<_> = at_node.into_iter().map(|(_, name)| name).collect();
            let (mut batches, mut rest) = (Vec::new(), &names[..]);
            for same in slots.chunk_by(|one, other| one == other) {
                let (batch, others) = rest.split_at(same.len());
                batches.extend(batch.chunks(INSPECT_BATCH));
                rest = others;
            }
            let store = self.nodes.at(&endpoint).store;
            let deadline = store.deadline(None);
            let connection = store.connector.connection(deadline).await?;
            match store.views(&connection, &batches, filter, false, deadline).await {
                Ok(found) => views.extend(found),
                // A slot has moved or is migrating, so route each name separately.
                Err(_) => {
                    for name in &names {
                        views.push(self.view(name, filter).await?);
                    }
                }
            }
        }
        views.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        Ok(views)
    }
}
