//! Lists and inspects locks across the nodes of a cluster.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::map::{Redirect, not_routed};
use super::{ClusterStore, MAX_HOPS};
use crate::clock::collections::HashMap;
use crate::stores::redis::config::address::Endpoint;
use crate::stores::redis::format::keys;
use crate::stores::redis::inspect::job_index;
use crate::stores::redis::inspect::list::{self, MAX_PAGE, WaiterFilter, paginate, waits_for};
use crate::stores::redis::store::RedisStore;
use crate::types::{Claim, LockView, Name, Page, Query, Result};

impl ClusterStore {
    pub(super) async fn inspect_query(&self, query: &Query) -> Result<Page<LockView>> {
        match query {
            Query::One(name) => {
                Ok(Page { items: vec![self.view(name, &WaiterFilter::first()).await?], next: None })
            }
            Query::Waits { owner } => {
                let announced = |store: Arc<RedisStore>, asking| async move {
                    list::announced(&store.client, owner, asking).await
                };
                let slot = keys::slot(&self.keyspace.owner(owner));
                let (names, filter) = self.routed(slot, self.deadline(None), announced).await?;
                let mut items = self.views(&names, &filter).await?;
                items.retain(|view| waits_for(view, owner));
                Ok(Page { items, next: None })
            }
            Query::Prefix { prefix, after, limit } => {
                let (limit, after) = (list::page_size(prefix, *limit), after.as_ref());
                let found = match job_index::kind_under(prefix) {
                    Some(kind) => {
                        let read = |store: Arc<RedisStore>, asking| async move {
                            job_index::notes(&store.client, kind, prefix, after, limit, asking).await
                        };
                        self.routed(keys::slot(&self.keyspace.jobs()), self.deadline(None), read).await?
                    }
                    None => self.indexed(prefix, after, limit).await?,
                };
                let ((names, next), mut items) = (paginate(found, limit), Vec::new());
                for names in names.chunks(MAX_PAGE) {
                    items.extend(self.views(names, &WaiterFilter::none()).await?);
                }
                items.retain(|view| view.holder.is_some());
                Ok(Page { items, next })
            }
        }
    }

    pub(super) async fn index_job(&self, job: &Name, note: &Claim) -> Result<()> {
        let add = |store: Arc<RedisStore>, asking| async move {
            job_index::add(&store.client, job, note, asking).await
        };
        self.routed(keys::slot(&self.keyspace.jobs()), self.deadline(None), add).await
    }

    /// Up to `limit + 1` names from each master's index.
    async fn indexed(&self, prefix: &[u8], after: Option<&Name>, limit: usize) -> Result<BTreeSet<Name>> {
        let mut tries = 0;
        'restart: loop {
            tries += 1;
            let mut found = BTreeSet::new();
            for (node, first) in self.nodes.masters() {
                let index = self.keyspace.index_in(first);
                match list::indexed(&node.store.client, &index, prefix, after, limit).await {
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
        let inspect = |store: Arc<RedisStore>, asking| async move {
            let views = list::views(&store.client, std::slice::from_ref(name), filter, asking).await?;
            Ok(views.into_iter().next().unwrap_or_else(|| LockView::free(name.clone())))
        };
        self.routed(self.slot(name)?, self.deadline(None), inspect).await
    }

    /// Inspects locks with one round trip per node. The result is sorted by name.
    async fn views(&self, names: &[Name], filter: &WaiterFilter) -> Result<Vec<LockView>> {
        let mut by_node: HashMap<Endpoint, Vec<Name>> = HashMap::default();
        for name in names {
            let slot = self.slot(name)?;
            by_node.entry(self.nodes.owner(slot)?.endpoint).or_default().push(name.clone());
        }
        let mut views = Vec::with_capacity(names.len());
        for (endpoint, names) in by_node {
            match list::views(&self.nodes.at(&endpoint).store.client, &names, filter, false).await {
                Ok(found) => views.extend(found),
                // A slot has moved or is migrating, so route each name separately.
                Err(_) => {
                    for name in &names {
                        views.push(self.view(name, filter).await?);
                    }
                }
            }
        }
        LockView::sort_by_name(&mut views);
        Ok(views)
    }
}
