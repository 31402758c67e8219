//! Inspecting and listing locks.

use futures_util::future::join_all;

use crate::stores::consul::ConsulStore;
use crate::stores::consul::client::connection::MAX_TXN_OPS;
use crate::stores::consul::format::keys::{LOCK_FLAGS, Occupant, has_queue, note_deadline, orphan_kind};
use crate::stores::consul::format::messages::Entry;
use crate::stores::consul::group::editor::read_snapshot;
use crate::stores::consul::group::snapshot::Document;
use crate::stores::consul::lock::notes;
use crate::types::{FencingToken, LockView, NOTE_PREFIX, Name, Page, Query, Result, Waiter};

impl ConsulStore {
    pub(crate) async fn query(&self, query: &Query) -> Result<Page<LockView>> {
        match query {
            Query::One(name) => {
                let key = self.keyspace.key(name);
                let entry = self.client.entry(&key, self.client.timeout).await?;
                Ok(Page { items: vec![self.view(name, entry).await?], next: None })
            }
            // Not all waiters are recorded in Consul.
            Query::Waits { .. } => Ok(Page { items: Vec::new(), next: None }),
            Query::Prefix { prefix, after, limit } => self.list(prefix, after.as_ref(), *limit).await,
        }
    }

    /// Reads the lock's other keys if `entry` shows a group or a queue.
    async fn view(&self, name: &Name, entry: Option<Entry>) -> Result<LockView> {
        if name.is_note() {
            return Ok(LockView {
                holder: entry.as_ref().and_then(notes::holder),
                ..LockView::free(name.clone())
            });
        }
        let Some(entry) = entry.as_ref().filter(|entry| has_queue(entry) || Document::of(entry).is_some())
        else {
            return Ok(self.view_of_key(name, entry.as_ref()));
        };
        let snapshot = read_snapshot(&self.client, &entry.key, self.client.timeout).await?;
        let holders: Vec<_> = snapshot.holders().map(|holder| self.with_remaining(name, holder)).collect();
        let waiters = snapshot.queue().map(|waiter| &waiter.value);
        let queue: Vec<_> =
            waiters.map(|it| Waiter::new(it.id, None, it.record.clone()).with_mode(it.mode)).collect();
        let last_token = holders.iter().filter_map(|holder| holder.token).max();
        let view =
            LockView { last_token, waiters: queue.len() as u64, queue, ..LockView::free(name.clone()) };
        Ok(view.with_holders(holders))
    }

    fn view_of_key(&self, name: &Name, entry: Option<&Entry>) -> LockView {
        let occupant = Occupant::of(entry);
        let (token, remaining) = match &occupant {
            Occupant::Claim { value, token } => (Some(*token), self.claims.remaining(name, value.id)),
            _ => (None, None),
        };
        let released = entry
            .filter(|entry| entry.flags == LOCK_FLAGS && orphan_kind(entry).is_none())
            .map(|entry| entry.modify_index);
        LockView {
            holder: occupant.into_holder(remaining),
            last_token: token.or(released.map(FencingToken::new)),
            ..LockView::free(name.clone())
        }
    }

    /// Lists all keys without their values, then reads the values for one page.
    async fn list(&self, prefix: &[u8], after: Option<&Name>, limit: usize) -> Result<Page<LockView>> {
        let limit = limit.max(1);
        let keys = self.client.keys(&self.keyspace.key_prefix(prefix)).await?;
        let mut names = self.keyspace.names(&keys, prefix);
        names.retain(|name| after.is_none_or(|after| name > after));
        names.sort_unstable();
        let mut items = Vec::new();
        for names in names.chunks(MAX_TXN_OPS) {
            let keys: Vec<String> = names.iter().map(|name| self.keyspace.key(name)).collect();
            let entries = self.client.entries(&keys, self.client.timeout).await?;
            // Skip keys that are unreadable or not held.
            let held = |entry: &Entry| {
                let is_note = prefix.starts_with(NOTE_PREFIX) && note_deadline(entry).is_some();
                entry.session().is_some() || Document::of(entry).is_some() || is_note
            };
            let entries = entries.into_iter().map(|entry| entry.ok().flatten().filter(held));
            let views: Vec<_> =
                names.iter().zip(entries).map(|(name, entry)| self.view(name, entry)).collect();
            for view in join_all(views).await {
                let view = LockView { queue: Vec::new(), ..view? };
                if view.holder.is_some() {
                    items.push(view);
                }
            }
            if items.len() > limit {
                break;
            }
        }
        Ok(Page::first(items, limit, None))
    }
}
