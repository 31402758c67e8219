//! Listings and views, gathered from the nodes.

use crate::clock::task::join_all;
use crate::stores::ring::migration::holder::correct_token;
use crate::stores::ring::migration::notes;
use crate::stores::ring::{Placement, RingStore, merge, migration};
use crate::types::{LockView, Page, Query, Result};

impl RingStore {
    pub(crate) async fn inspect_query(&self, query: &Query) -> Result<Page<LockView>> {
        match query {
            Query::One(name) => match self.placement(name) {
                Placement::At(node) => self.nodes[node].store.inspect(query).await,
                Placement::Migrating(from, to) if name.is_note() => {
                    // The next read tries again, and a listing reports the failure.
                    let (view, _copied) = notes::read_and_copy(self.pair(from, to), name).await?;
                    Ok(Page { items: vec![view], next: None })
                }
                Placement::Migrating(from, to) => migration::view(self.pair(from, to), query).await,
            },
            Query::Prefix { limit, .. } => self.listing(query, (*limit).max(1)).await,
            Query::Waits { .. } => self.waits(query).await,
        }
    }

    async fn inspect_all(&self, query: &Query) -> Vec<Result<Page<LockView>>> {
        join_all(self.nodes.iter().map(|node| node.store.inspect(query)).collect()).await
    }

    async fn listing(&self, query: &Query, limit: usize) -> Result<Page<LockView>> {
        let mut pages = Vec::with_capacity(self.nodes.len());
        for (at, page) in self.inspect_all(query).await.into_iter().enumerate() {
            let mut page = page?;
            page.items.retain(|view| self.lives_at(&view.name, at));
            pages.push(page);
        }
        let page = merge::pages(pages, limit);
        for view in page.items.iter().filter(|view| view.name.is_note()) {
            if let Placement::Migrating(from, to) = self.placement(&view.name) {
                notes::ensure_copied(self.pair(from, to), &view.name).await?;
            }
        }
        Ok(page)
    }

    async fn waits(&self, query: &Query) -> Result<Page<LockView>> {
        let (mut items, mut failed) = (Vec::new(), None);
        for (at, page) in self.inspect_all(query).await.into_iter().enumerate() {
            match page {
                Ok(page) => items.extend(page.items.into_iter().filter(|view| self.lives_at(&view.name, at))),
                Err(error) => failed = Some(error),
            }
        }
        // Skip unreachable nodes, so that deadlocks among the others are still detected.
        match failed {
            Some(error) if items.is_empty() => Err(error),
            _ => {
                LockView::sort_by_name(&mut items);
                let mut items = merge::dedup(items);
                for view in &mut items {
                    if let (Placement::Migrating(from, to), Some(holder)) =
                        (self.placement(&view.name), &mut view.holder)
                    {
                        // This view comes from the waiter's node only, whose token may be outdated.
                        let pair = self.pair(from, to);
                        correct_token(&[pair.old, pair.new], &view.name, holder).await;
                    }
                }
                Ok(Page { items, next: None })
            }
        }
    }
}
