//! Inspecting and listing locks.

use reqwest::{Method, StatusCode};

use super::ConsulStore;
use super::connection::TXN_OPS;
use super::error::Effect;
use super::keys::{LOCK_FLAGS, Occupant};
use super::messages::Entry;
use crate::types::{FencingToken, LockView, Name, Page, Query, Result};

impl ConsulStore {
    pub(super) async fn look_at(&self, query: &Query) -> Result<Page<LockView>> {
        match query {
            Query::One(name) => {
                let key = self.keyspace.key(name);
                let entry = self.api.entry(&key, self.api.within(None)).await?;
                Ok(Page { items: vec![self.view(name, entry.as_ref())], next: None })
            }
            // Waiters are not recorded in Consul.
            Query::Waits { .. } => Ok(Page { items: Vec::new(), next: None }),
            Query::Prefix { prefix, after, limit } => self.listing(prefix, after.as_ref(), *limit).await,
        }
    }

    fn view(&self, name: &Name, entry: Option<&Entry>) -> LockView {
        let occupant = Occupant::of(entry);
        let (token, left) = match &occupant {
            Occupant::Claim { value, token } => (Some(*token), self.claims.left(name, value.id)),
            _ => (None, None),
        };
        let released = entry.filter(|entry| entry.flags == LOCK_FLAGS).map(|entry| entry.modify_index);
        LockView {
            holder: occupant.into_holder(left),
            last_token: token.or(released.map(FencingToken::new)),
            ..LockView::free(name.clone())
        }
    }

    /// Lists all keys without their values, then reads the values for one page.
    async fn listing(&self, prefix: &[u8], after: Option<&Name>, limit: usize) -> Result<Page<LockView>> {
        let limit = limit.max(1);
        let how = (Effect::Reads, self.api.within(None));
        let beginning = self.keyspace.beginning(prefix);
        let answer = self.api.call(Method::GET, &["kv", &beginning], &[("keys", "")], None, how).await?;
        let keys: Vec<String> = match answer.status {
            StatusCode::NOT_FOUND => Vec::new(),
            _ if answer.refuses_path() => self.api.tree(&beginning, how.1).await?,
            _ => answer.json()?,
        };
        let mut names: Vec<Name> = keys
            .iter()
            .filter_map(|key| self.keyspace.name(key))
            .filter(|name| name.is_listed_under(prefix) && after.is_none_or(|after| name > after))
            .collect();
        names.sort_unstable();
        let mut items = Vec::new();
        for names in names.chunks(TXN_OPS) {
            let keys: Vec<String> = names.iter().map(|name| self.keyspace.key(name)).collect();
            let asked: Vec<&str> = keys.iter().map(String::as_str).collect();
            let entries = self.api.entries(&asked, self.api.within(None)).await?;
            // Skip keys that are unreadable or not held.
            let held = |entry: &Entry| entry.session().is_some();
            let entries = entries.into_iter().map(|entry| entry.ok().flatten().filter(held));
            let views = names.iter().zip(entries).map(|(name, entry)| self.view(name, entry.as_ref()));
            items.extend(views.filter(|view| view.holder.is_some()));
            if items.len() > limit {
                break;
            }
        }
        let is_more = items.len() > limit;
        items.truncate(limit);
        let next = items.last().filter(|_| is_more).map(|view: &LockView| view.name.clone());
        Ok(Page { items, next })
    }
}
