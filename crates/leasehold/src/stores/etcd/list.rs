//! Inspecting and listing locks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _};

use super::EtcdStore;
use super::connection::Effect;
use super::keys::{holder, token, waiter};
use super::messages::{KeyValue, RANGE, RangeRequest, RangeResponse, TXN, TxnRequest, TxnResponse};
use crate::clock::Instant;
use crate::types::{LockView, Name, Page, Query, Result};

/// Keys per page of a scan. Values are skipped, because those of other programs may be large.
const KEYS: i64 = 1000;
/// Values in one look: a server takes up to 128 operations in a transaction.
const VALUES: usize = 100;

const ASKED_AT_ONCE: usize = 32;

/// The keys of each lock, oldest first.
type Lines = BTreeMap<Name, Vec<KeyValue>>;

impl EtcdStore {
    pub(super) async fn look_at(&self, query: &Query) -> Result<Page<LockView>> {
        match query {
            Query::One(name) => {
                let deadline = self.link.deadline(None);
                let (line, _) = self.line_of(name, deadline).await?;
                let mut view = view(name.clone(), &line, true);
                if let (Some(holder), Some(first)) = (&mut view.holder, line.first()) {
                    holder.remaining = self.left_of(first.lease, deadline).await;
                }
                Ok(Page { items: vec![view], next: None })
            }
            Query::Waits { owner } => Ok(Page { items: self.waits_of(owner).await?, next: None }),
            Query::Prefix { prefix, after, limit } => {
                let limit = (*limit).max(1);
                let mut lines = self.lines(prefix, after.as_ref(), limit.saturating_add(1)).await?;
                let more = lines.len() > limit;
                while lines.len() > limit {
                    lines.pop_last();
                }
                let next = lines.keys().next_back().filter(|_| more).cloned();
                let lines = self.with_values(lines, 1).await?;
                let leases: BTreeSet<i64> =
                    lines.values().filter_map(|line| line.first()).map(|kv| kv.lease).collect();
                let deadline = self.link.deadline(None);
                let asked =
                    leases.into_iter().map(|id| async move { (id, self.left_of(id, deadline).await) });
                let left: BTreeMap<i64, Option<Duration>> =
                    stream::iter(asked).buffer_unordered(ASKED_AT_ONCE).collect().await;
                let items = lines.into_iter().map(|(name, line)| {
                    let mut view = view(name, &line, false);
                    if let (Some(holder), Some(first)) = (&mut view.holder, line.first()) {
                        holder.remaining = left.get(&first.lease).copied().flatten();
                    }
                    view
                });
                Ok(Page { items: items.collect(), next })
            }
        }
    }

    /// The remaining time of a key's lease. ID 0 means that the key has none.
    async fn left_of(&self, lease: i64, deadline: Instant) -> Option<Duration> {
        if lease == 0 { None } else { self.leases.time_to_live(lease, deadline).await }
    }

    /// Returns the keys, without values, of the first `names` locks that start with `prefix` and follow
    /// `after`.
    async fn lines(&self, prefix: &[u8], after: Option<&Name>, names: usize) -> Result<Lines> {
        let (mut from, end) = self.keyspace.span_of_all(prefix);
        let mut lines = Lines::new();
        // In etcdctl's format, key order differs from name order (`a!/1` sorts before `a/1`), so every page
        // of names requires a scan of all keys.
        loop {
            let mut request = RangeRequest { key: from, range_end: end.clone(), ..RangeRequest::default() }
                .without_values();
            request.limit = KEYS;
            let deadline = self.link.deadline(None);
            let answer: RangeResponse = self.link.call(RANGE, request, Effect::Reads, deadline).await?;
            let last = answer.kvs.last().map(|kv| kv.key.clone());
            for kv in answer.kvs {
                let name = self.keyspace.name_of(&kv.key).filter(|name| name.is_listed_under(prefix));
                if let Some(name) = name.filter(|name| after.is_none_or(|after| name > after)) {
                    lines.entry(name).or_default().push(kv);
                }
            }
            while lines.len() > names {
                lines.pop_last();
            }
            match last.filter(|_| answer.more) {
                Some(last) => from = [&*last, b"\0"].concat(),
                None => break,
            }
        }
        for line in lines.values_mut() {
            line.sort_by_key(|kv| kv.create_revision);
        }
        Ok(lines)
    }

    /// Reads the value of each holder's key.
    async fn with_values(&self, mut lines: Lines, each: usize) -> Result<Lines> {
        let mut wanted: Vec<&mut KeyValue> =
            lines.values_mut().flat_map(|line| line.iter_mut().take(each)).collect();
        for batch in wanted.chunks_mut(VALUES) {
            let reads = batch.iter().map(|kv| RangeRequest::one(&kv.key).into()).collect();
            let request = TxnRequest { success: reads, ..TxnRequest::default() };
            let deadline = self.link.deadline(None);
            let answer: TxnResponse = self.link.call(TXN, request, Effect::Reads, deadline).await?;
            for (kv, read) in batch.iter_mut().zip(answer.into_reads()) {
                match read.into_iter().next().filter(|read| read.create_revision == kv.create_revision) {
                    Some(read) => **kv = read,
                    // Deleted in the meantime.
                    None => kv.key.clear(),
                }
            }
        }
        for (name, line) in &mut lines {
            if line.len() > each && line.iter().take(each).any(|kv| kv.key.is_empty()) {
                // The next waiter holds the lock now, and its value has not been read.
                (*line, _) = self.line_of(name, self.link.deadline(None)).await?;
            }
            line.retain(|kv| !kv.key.is_empty());
        }
        lines.retain(|_, line| !line.is_empty());
        Ok(lines)
    }
}

fn view(name: Name, line: &[KeyValue], with_waiters: bool) -> LockView {
    let mut view = LockView::free(name);
    if let Some((first, waiters)) = line.split_first() {
        view.last_token = Some(token(first.create_revision));
        view.holder = Some(holder(first));
        view.waiters = waiters.len() as u64;
        if with_waiters {
            view.queue = waiters.iter().map(waiter).collect();
        }
    }
    view
}
