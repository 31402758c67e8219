//! Lists and inspects locks and their waiters.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use redis::{RedisWrite, Value};

use super::connection::Connection;
use super::error::{self, wrote};
use super::format::{LockValue, parse_token, parse_waiter};
use super::keys::Keys;
use super::reply;
use super::script::{self, ScriptRef};
use super::store::RedisStore;
use crate::clock::Instant;
use crate::types::{ClaimId, Holder, LockView, NOTES, Name, Page, Query, Result, Ticket, Waiter};

/// Locks per page. Each page reads the whole index, so large pages are cheaper.
pub(super) const MAX_PAGE: usize = 2_500;
/// Locks per command, so that it blocks the server for a few milliseconds at most.
pub(super) const INSPECT_BATCH: usize = 625;
/// How long an owner's announced waits are kept.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(30);
/// Waiters listed per lock. All are counted.
pub(super) const MAX_WAITERS: usize = 1_000;

/// Which waiters of a lock are listed.
#[derive(Debug, Default)]
pub(super) struct WaiterFilter {
    /// This many from the front of the queue.
    first: usize,
    /// These claims, at any position.
    claims: HashMap<Name, ClaimId>,
}

impl WaiterFilter {
    pub(super) fn none() -> Self {
        Self::default()
    }

    pub(super) fn first() -> Self {
        Self { first: MAX_WAITERS, claims: HashMap::new() }
    }

    /// The waiters that an owner [announced](RedisStore::announced). Release 1 announces no claim ids, so its
    /// waiters are searched for at the front.
    pub(super) fn of_owner(announced: &[(Name, Option<ClaimId>)]) -> Self {
        let is_known = announced.iter().all(|(_, claim)| claim.is_some());
        let claims = announced.iter().filter_map(|(name, claim)| Some((name.clone(), (*claim)?)));
        Self { first: if is_known { 0 } else { MAX_WAITERS }, claims: claims.collect() }
    }
}

impl RedisStore {
    pub(super) async fn inspect_query(&self, query: &Query) -> Result<Page<LockView>> {
        let deadline = self.deadline(None);
        let connection = self.connector.connection(deadline).await?;
        match query {
            Query::One(name) => {
                let items = self
                    .view_all(&connection, std::slice::from_ref(name), &WaiterFilter::first(), deadline)
                    .await?;
                Ok(Page { items, next: None })
            }
            Query::Waits { owner } => {
                let announced = self.announced(&connection, owner, false, deadline).await?;
                let filter = WaiterFilter::of_owner(&announced);
                let names: Vec<_> = announced.into_iter().map(|(name, _)| name).collect();
                let mut items = Vec::with_capacity(names.len());
                for names in names.chunks(MAX_PAGE) {
                    items.extend(self.view_all(&connection, names, &filter, deadline).await?);
                }
                items.retain(|view| waits_for(view, owner));
                Ok(Page { items, next: None })
            }
            Query::Prefix { prefix, after, limit } => {
                let limit = (*limit).clamp(1, MAX_PAGE);
                let index = self.keyspace.index().unwrap_or_default();
                let names = self.indexed(&connection, index, prefix, after.as_ref(), limit, deadline).await?;
                let names: Vec<_> = names.into_iter().collect();
                let next = names.get(limit - 1).filter(|_| names.len() > limit).cloned();
                let names = &names[..names.len().min(limit)];
                let mut items =
                    self.view_all(&connection, names, &WaiterFilter::none(), self.deadline(None)).await?;
                items.retain(|view| view.holder.is_some());
                Ok(Page { items, next })
            }
        }
    }

    /// Up to `limit + 1` matching names.
    pub(super) async fn indexed(
        &self,
        connection: &Arc<Connection>,
        index: &[u8],
        prefix: &[u8],
        after: Option<&Name>,
        limit: usize,
        deadline: Instant,
    ) -> Result<BTreeSet<Name>> {
        let found = if prefix.starts_with(NOTES) {
            self.scan_notes(connection).await?
        } else {
            let call = |by| {
                let mut call = script::LIST.call(by, 1, 0, index.len());
                call.write_arg(index);
                Ok(call)
            };
            let reply = self.run(connection, deadline, call).await?;
            redis::from_redis_value_ref(&reply).map_err(|_| error::unexpected(&reply))?
        };
        let mut names = BTreeSet::new();
        // Any program can write to the index, so its entries are checked.
        for name in found.into_iter().filter_map(Name::stored) {
            if name.is_listed_under(prefix) && after.is_none_or(|after| *after < name) {
                names.insert(name);
                if names.len() > limit + 1 {
                    names.pop_last();
                }
            }
        }
        Ok(names)
    }

    /// The names of all notes on this server. Notes are never renewed, so the index does not have them.
    async fn scan_notes(&self, connection: &Arc<Connection>) -> Result<Vec<Vec<u8>>> {
        let prefix = self.keyspace.prefix();
        let escaped: Vec<u8> = prefix.iter().flat_map(|byte| [b'\\', *byte]).collect();
        let pattern = [&escaped, NOTES, b"*"].concat();
        let (mut names, mut cursor) = (Vec::new(), 0);
        loop {
            let mut scan = redis::cmd("SCAN");
            scan.arg(cursor).arg("MATCH").arg(&pattern).arg("COUNT").arg(MAX_PAGE);
            let reply = self.check_reply(connection.send(&scan, self.deadline(None)).await?)?;
            let (next, keys): (u64, Vec<Vec<u8>>) =
                redis::from_redis_value_ref(&reply).map_err(|_| error::unexpected(&reply))?;
            names.extend(keys.iter().filter_map(|key| Some(key.strip_prefix(prefix)?.to_vec())));
            if next == 0 {
                return Ok(names);
            }
            cursor = next;
        }
    }

    /// Records that `owner` waits for a lock, since queues cannot be searched by owner.
    pub(super) async fn announce_wait(&self, ticket: &Ticket, owner: &str, asking: bool) -> Result<()> {
        let deadline = self.deadline(None);
        let connection = self.connector.connection(deadline).await?;
        let key = self.keyspace.owner(owner);
        let (mut set, mut expire) = (redis::cmd("HSET"), redis::cmd("PEXPIRE"));
        set.arg(&key).arg(ticket.name.as_bytes()).arg(ticket.id.to_string());
        expire.arg(&key).arg(u64::try_from(ANNOUNCEMENT_TTL.as_millis()).unwrap_or(u64::MAX));
        for reply in connection.send_calls(vec![set, expire], asking, deadline).await? {
            self.check_reply(reply)?;
        }
        Ok(())
    }

    /// The locks that an owner has announced it waits for, with its claims.
    pub(super) async fn announced(
        &self,
        connection: &Arc<Connection>,
        owner: &str,
        asking: bool,
        deadline: Instant,
    ) -> Result<Vec<(Name, Option<ClaimId>)>> {
        let key = self.keyspace.owner(owner);
        let mut call = redis::cmd("HKEYS");
        call.arg(&key);
        let replies = connection.send_calls(vec![call], asking, deadline).await?;
        let reply = self.check_reply(replies.into_iter().next().unwrap_or_default())?;
        let Value::Array(found) = reply else { return Err(error::unexpected(&reply)) };
        let name = |value: Value| match value {
            Value::BulkString(bytes) => Name::new(bytes).ok(),
            _ => None,
        };
        let names: Vec<_> = found.into_iter().filter_map(name).collect();
        if names.is_empty() {
            return Ok(Vec::new());
        }
        let claim = |name: &Name| {
            let mut call = redis::cmd("HGET");
            call.arg(&key).arg(name.as_bytes());
            call
        };
        let claims = connection.send_calls(names.iter().map(claim).collect(), asking, deadline);
        let claims = claims.await?.into_iter();
        let claims = claims.map(|reply| ClaimId::parse(&reply::text(&reply)?));
        Ok(names.into_iter().zip(claims).collect())
    }

    /// One view for each name, in one round trip.
    async fn view_all(
        &self,
        connection: &Arc<Connection>,
        names: &[Name],
        filter: &WaiterFilter,
        deadline: Instant,
    ) -> Result<Vec<LockView>> {
        let batches: Vec<_> = names.chunks(INSPECT_BATCH).collect();
        self.views(connection, &batches, filter, false, deadline).await
    }

    /// Inspects locks in one round trip, with one command per batch.
    pub(super) async fn views(
        &self,
        connection: &Arc<Connection>,
        batches: &[&[Name]],
        filter: &WaiterFilter,
        asking: bool,
        deadline: Instant,
    ) -> Result<Vec<LockView>> {
        if batches.is_empty() {
            return Ok(Vec::new());
        }
        let mut by = ScriptRef::Digest;
        let replies = loop {
            let calls = batches.iter().map(|names| {
                let keys = names.iter().map(|name| self.keyspace.keys(name)).collect::<Result<Vec<_>>>()?;
                inspect_call(&keys, names, filter, by)
            });
            let calls = calls.collect::<Result<Vec<_>>>()?;
            let replies = connection.send_calls(calls, asking, deadline).await?;
            if !replies.iter().any(error::is_unknown_script) || by == ScriptRef::Text {
                break replies;
            }
            by = ScriptRef::Text;
        };
        let mut views = Vec::new();
        for (batch, reply) in batches.iter().zip(replies) {
            let reply = self.check_reply(reply)?;
            views.extend(parse_views(batch, &reply).ok_or_else(|| error::unexpected(&reply))?);
        }
        Ok(views)
    }
}

/// Whether the owner is still queued; announcements can be stale.
pub(super) fn waits_for(view: &LockView, owner: &str) -> bool {
    let of =
        |waiter: &Waiter| waiter.record.as_ref().is_some_and(|record| record.owner.as_deref() == Some(owner));
    view.queue.iter().any(of)
}

fn inspect_call(
    batch: &[Keys<'_>],
    names: &[Name],
    filter: &WaiterFilter,
    by: ScriptRef,
) -> Result<redis::Cmd> {
    let bytes = batch.iter().map(|keys| 2 * keys.max_len() + 34).sum();
    let mut call = script::INSPECT.call(by, 2 * batch.len(), 1 + names.len(), bytes);
    for keys in batch {
        wrote(keys.write_lock(&mut call.writer_for_next_arg()))?;
        wrote(keys.write_fence(&mut call.writer_for_next_arg()))?;
    }
    call.write_arg_fmt(filter.first);
    for name in names.iter().take(if filter.claims.is_empty() { 0 } else { names.len() }) {
        match filter.claims.get(name) {
            Some(claim) => call.write_arg_fmt(claim),
            None => call.write_arg(b""),
        }
    }
    Ok(call)
}

fn parse_views(names: &[Name], reply: &Value) -> Option<Vec<LockView>> {
    let Value::Array(parts) = reply else { return None };
    let (Value::Int(now), rest) = parts.split_first()? else { return None };
    if rest.len() != 5 * names.len() {
        return None;
    }
    names.iter().zip(rest.chunks_exact(5)).map(|(name, parts)| parse_view(name, parts, *now)).collect()
}

fn parse_view(name: &Name, parts: &[Value], now: i64) -> Option<LockView> {
    let [value, Value::Int(left), fence, Value::Int(waiters), Value::Array(queue)] = parts else {
        return None;
    };
    let mut view = LockView::free(name.clone());
    view.now_unix_micros = u64::try_from(now).ok();
    if let Value::BulkString(text) = fence {
        view.last_token = parse_token(text);
    }
    view.waiters = u64::try_from(*waiters).unwrap_or(0);
    view.queue = queue.iter().filter_map(parse_waiter).collect();
    view.holder = match value {
        Value::Nil => None,
        Value::BulkString(value) => Some(LockValue::parse(value).into_holder(*left)),
        // For a key of another type, the script returns the type's name in a list.
        Value::Array(kind) => {
            let kind = kind.first().and_then(reply::text).unwrap_or_default();
            let mut holder = Holder { remaining: reply::remaining(*left), ..Holder::default() };
            holder.foreign = Some(format!("a key of type {kind}"));
            Some(holder)
        }
        _ => return None,
    };
    if let Some(holder) = &mut view.holder {
        // A token is the server's time of the grant, unless that clock had stepped back.
        holder.since_unix_micros = holder
            .token
            .map(crate::types::FencingToken::get)
            .filter(|micros| i64::try_from(*micros).is_ok_and(|at| at <= now));
    }
    Some(view)
}
