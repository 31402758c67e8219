//! Inspecting and listing locks.

use reqwest::StatusCode;

use super::ConsulStore;
use super::connection::MAX_TXN_OPS;
use super::keys::{LOCK_FLAGS, Occupant};
use super::messages::Entry;
use crate::types::{FencingToken, LockView, Name, Page, Query, Result};

impl ConsulStore {
    pub(super) async fn query(&self, query: &Query) -> Result<Page<LockView>> {
        match query {
            Query::One(name) => {
                let key = self.keyspace.key(name);
                let entry = self.client.entry(&key, self.client.timeout).await?;
                Ok(Page { items: vec![self.view(name, entry.as_ref())], next: None })
            }
            // Waiters are not recorded in Consul.
            Query::Waits { .. } => Ok(Page { items: Vec::new(), next: None }),
            Query::Prefix { prefix, after, limit } => self.list(prefix, after.as_ref(), *limit).await,
        }
    }

    fn view(&self, name: &Name, entry: Option<&Entry>) -> LockView {
        let occupant = Occupant::of(entry);
        let (token, remaining) = match &occupant {
            Occupant::Claim { value, token } => (Some(*token), self.claims.remaining(name, value.id)),
            _ => (None, None),
        };
        let released = entry.filter(|entry| entry.flags == LOCK_FLAGS).map(|entry| entry.modify_index);
        LockView {
            holder: occupant.into_holder(remaining),
            last_token: token.or(released.map(FencingToken::new)),
            ..LockView::free(name.clone())
        }
    }

    /// Lists all keys without their values, then reads the values for one page.
    async fn list(&self, prefix: &[u8], after: Option<&Name>, limit: usize) -> Result<Page<LockView>> {
        let limit = limit.max(1);
        let key_prefix = self.keyspace.key_prefix(prefix);
        let reply = self.client.get(&["kv", &key_prefix], &[("keys", "")]).await?;
        let keys: Vec<String> = match reply.status {
            StatusCode::NOT_FOUND => Vec::new(),
            _ if reply.is_path_rejected() => self.client.list_keys(&key_prefix, self.client.timeout).await?,
            _ => reply.json()?,
        };
        let mut names: Vec<Name> = keys
            .iter()
            .filter_map(|key| self.keyspace.name(key))
            .filter(|name| name.is_listed_under(prefix) && after.is_none_or(|after| name > after))
            .collect();
        names.sort_unstable();
        let mut items = Vec::new();
        for names in names.chunks(MAX_TXN_OPS) {
            let keys: Vec<String> = names.iter().map(|name| self.keyspace.key(name)).collect();
            let entries = self.client.entries(&keys, self.client.timeout).await?;
            // Skip keys that are unreadable or not held.
            let held = |entry: &Entry| entry.session().is_some();
            let entries = entries.into_iter().map(|entry| entry.ok().flatten().filter(held));
            let views = names.iter().zip(entries).map(|(name, entry)| self.view(name, entry.as_ref()));
            items.extend(views.filter(|view| view.holder.is_some()));
            if items.len() > limit {
                break;
            }
        }
        let has_more = items.len() > limit;
        items.truncate(limit);
        let next = items.last().filter(|_| has_more).map(|view: &LockView| view.name.clone());
        Ok(Page { items, next })
    }
}
