//! Lists and inspects locks and their waiters.

#[cfg(test)]
mod property_tests;

use std::collections::BTreeSet;
use std::time::Duration;

use redis::{Cmd, RedisWrite, Value};

use super::index::read_index;
use super::job_index;
use super::members::members;
use crate::clock::collections::HashMap;
use crate::stores::redis::client::Client;
use crate::stores::redis::client::error;
use crate::stores::redis::format::keys::{Keys, batches_by_slot};
use crate::stores::redis::format::reply;
use crate::stores::redis::format::script::{self, ScriptRef};
use crate::stores::redis::format::values::{LockValue, parse_member, parse_token, parse_waiter};
use crate::stores::redis::state::listing::Names;
use crate::types::{
    ClaimId, Escaped, FencingToken, Holder, LockView, NOTE_PREFIX, Name, Page, Query, Result, Ticket,
};

/// Locks per page.
pub(crate) const MAX_PAGE: usize = 2_500;
/// Locks per command, so that it blocks the server for a few milliseconds at most.
const INSPECT_BATCH: usize = 625;
/// How long a wait is kept after its last announcement.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(30);
/// Waiters listed per lock. All are counted.
pub(crate) const MAX_WAITERS: usize = 1_000;
/// The reply of `inspect.lua` for a group whose members it does not list.
const TOO_MANY: i64 = 0;

/// A lock without its holders, and the holders if the script listed them.
type ParsedView = (LockView, Option<Vec<Holder>>);

/// Which waiters of a lock are listed.
#[derive(Debug, Default)]
pub(crate) struct WaiterFilter {
    /// This many from the front of the queue.
    first: usize,
    /// These claims, at any position.
    claims: HashMap<Name, ClaimId>,
}

impl WaiterFilter {
    pub(crate) fn none() -> Self {
        Self::default()
    }

    pub(crate) fn first() -> Self {
        Self { first: MAX_WAITERS, claims: HashMap::default() }
    }
}

struct Inspected<'a> {
    name: &'a Name,
    keys: Keys<'a>,
    slot: u16,
}

pub(crate) async fn inspect(client: &Client, query: &Query) -> Result<Page<LockView>> {
    let had_slots = client.keyspace.has_slots();
    match inspect_once(client, query).await {
        // The endpoint has just turned out to enforce slots.
        Err(_) if had_slots != client.keyspace.has_slots() => inspect_once(client, query).await,
        page => page,
    }
}

async fn inspect_once(client: &Client, query: &Query) -> Result<Page<LockView>> {
    match query {
        Query::One(name) => {
            let items = views(client, std::slice::from_ref(name), &WaiterFilter::first(), false).await?;
            Ok(Page { items, next: None })
        }
        Query::Waits { owner } => {
            let (names, filter) = announced(client, owner, false).await?;
            let mut items = Vec::with_capacity(names.len());
            for names in names.chunks(MAX_PAGE) {
                items.extend(views(client, names, &filter, false).await?);
            }
            items.retain(|view| waits_for(view, owner));
            Ok(Page { items, next: None })
        }
        Query::Prefix { prefix, after, limit } => {
            let (limit, after) = (page_size(prefix, *limit), after.as_ref());
            let found = match job_index::kind_under(prefix) {
                Some(kind) => job_index::notes(client, kind, prefix, after, limit, false).await?,
                None => indexed(client, client.keyspace.index(), prefix, after, limit).await?,
            };
            let ((names, next), mut items) = (paginate(found, limit), Vec::new());
            for names in names.chunks(MAX_PAGE) {
                items.extend(views(client, names, &WaiterFilter::none(), false).await?);
            }
            items.retain(|view| view.holder.is_some());
            Ok(Page { items, next })
        }
    }
}

/// A page of all notes costs a scan of all keys, so it may have any size.
pub(crate) fn page_size(prefix: &[u8], limit: usize) -> usize {
    if prefix == NOTE_PREFIX { limit.max(1) } else { limit.clamp(1, MAX_PAGE) }
}

/// Up to `limit + 1` matching names.
pub(crate) async fn indexed(
    client: &Client,
    index: &[u8],
    prefix: &[u8],
    after: Option<&Name>,
    limit: usize,
) -> Result<BTreeSet<Name>> {
    // Any program can write to the index, so its entries are checked.
    let matching = |found: Vec<Vec<u8>>| -> BTreeSet<Name> {
        let names = found.into_iter().filter_map(Name::stored);
        names.filter(|name| name.is_listed_under(prefix) && after.is_none_or(|after| after < name)).collect()
    };
    if prefix.starts_with(NOTE_PREFIX) {
        return Ok(matching(scan_notes(client).await?).into_iter().take(limit.saturating_add(1)).collect());
    }
    let names = match client.listing.resume(index, prefix, after) {
        Some(names) => names,
        None => Names::new(index, prefix, after, matching(read_index(client, index, false).await?)),
    };
    Ok(client.listing.page(names, limit))
}

/// The names of all notes on this server. Notes are never renewed, so the index does not have them.
async fn scan_notes(client: &Client) -> Result<Vec<Vec<u8>>> {
    let connection = client.connector.connection(client.deadline(None)).await?;
    let prefix = client.keyspace.prefix();
    let escaped: Vec<u8> = prefix.iter().flat_map(|byte| [b'\\', *byte]).collect();
    let pattern = [&escaped, NOTE_PREFIX, b"*"].concat();
    let (mut names, mut cursor) = (Vec::new(), 0);
    loop {
        let mut scan = redis::cmd("SCAN");
        scan.arg(cursor).arg("MATCH").arg(&pattern).arg("COUNT").arg(MAX_PAGE);
        let reply = connection.send(&scan, client.deadline(None)).await?;
        if let Some(error) = error::refused_scan(&reply, client.context.user().as_deref()) {
            return Err(error.on_store(&client.context.location));
        }
        let reply = client.check_reply(reply)?;
        // Envoy returns a cursor and keys for each shard, but accepts only one cursor for all of them.
        if reply.as_sequence().is_some_and(|parts| parts.len() > 2) {
            return Err(error::sharded_scan());
        }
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
pub(crate) async fn announce(client: &Client, ticket: &Ticket, owner: &str, asking: bool) -> Result<()> {
    let (key, name) = (client.keyspace.owner(owner), ticket.name.as_bytes());
    let call = |by| {
        let mut call = script::ANNOUNCE.call(by, 1, 3, key.len() + name.len() + 34);
        call.write_arg(&key);
        call.write_arg(name);
        call.write_arg_fmt(ticket.id);
        call.write_arg_fmt(ANNOUNCEMENT_TTL.as_secs());
        call
    };
    client.run(asking, call).await.map(drop)
}

/// The locks that an owner has announced it waits for, and a filter that finds its claims.
pub(crate) async fn announced(
    client: &Client,
    owner: &str,
    asking: bool,
) -> Result<(Vec<Name>, WaiterFilter)> {
    let deadline = client.deadline(None);
    let connection = client.connector.connection(deadline).await?;
    let key = client.keyspace.owner(owner);
    let mut call = redis::cmd("HKEYS");
    call.arg(&key);
    let replies = connection.send_calls(vec![call], asking, deadline).await?;
    let reply = client.check_reply(replies.into_iter().next().unwrap_or_default())?;
    let Value::Array(found) = reply else { return Err(error::unexpected(&reply)) };
    let name = |value: Value| match value {
        Value::BulkString(bytes) => Name::new(bytes).ok(),
        _ => None,
    };
    let names: Vec<_> = found.into_iter().filter_map(name).collect();
    if names.is_empty() {
        return Ok((names, WaiterFilter::none()));
    }
    let reads =
        names.iter().map(|name| redis::cmd("HGET").arg(&key).arg(name.as_bytes()).to_owned()).collect();
    let values = connection.send_calls(reads, asking, deadline).await?;
    let claims: HashMap<_, _> = names
        .iter()
        .zip(values)
        .filter_map(|(name, value)| {
            Some((name.clone(), ClaimId::parse(reply::text(&value)?.split(' ').next()?)?))
        })
        .collect();
    Ok((names, WaiterFilter { first: 0, claims }))
}

/// Inspects locks in one round trip, plus a few per large group. The result is ordered by slot, then by
/// input order.
pub(crate) async fn views(
    client: &Client,
    names: &[Name],
    filter: &WaiterFilter,
    asking: bool,
) -> Result<Vec<LockView>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let mut locks = Vec::with_capacity(names.len());
    for name in names {
        let keys = client.keyspace.keys(name)?;
        locks.push(Inspected { name, slot: client.keyspace.slot_of(&keys), keys });
    }
    locks.sort_by_key(|lock| lock.slot);
    let deadline = client.deadline(None);
    let connection = client.connector.connection(deadline).await?;
    let size = if connection.can_batch { INSPECT_BATCH } else { 1 };
    let batches = batches_by_slot(&locks, size, |lock| lock.slot);
    let (connection, batches) = (&connection, &batches);
    let read = |is_read_only| async move {
        let call = |batch: &&[Inspected<'_>], by| inspect_call(batch, filter, is_read_only, by);
        let replies = connection.eval_all(batches, asking, deadline, call).await?;
        replies.into_iter().map(|reply| client.check_reply(reply)).collect::<Result<Vec<_>>>()
    };
    let replies = client.reading(read).await?;
    let mut views = Vec::with_capacity(names.len());
    for (batch, reply) in batches.iter().zip(replies) {
        for (view, holders) in parse_views(batch, &reply).ok_or_else(|| error::unexpected(&reply))? {
            let holders = match holders {
                Some(holders) => holders,
                None => members(client, &view.name, asking).await?,
            };
            views.push(with_dated_holders(view, holders));
        }
    }
    Ok(views)
}

/// Whether the owner is still queued; announcements can be stale.
pub(crate) fn waits_for(view: &LockView, owner: &str) -> bool {
    view.queue.iter().any(|waiter| waiter.belongs_to(owner))
}

/// The first `limit` names, and the cursor of the next page if there are more.
pub(crate) fn paginate(found: BTreeSet<Name>, limit: usize) -> (Vec<Name>, Option<Name>) {
    let has_more = found.len() > limit;
    let names: Vec<_> = found.into_iter().take(limit).collect();
    let next = names.last().filter(|_| has_more).cloned();
    (names, next)
}

fn inspect_call(batch: &[Inspected<'_>], filter: &WaiterFilter, is_read_only: bool, by: ScriptRef) -> Cmd {
    let bytes = batch.iter().map(|lock| 2 * lock.keys.max_len() + 34).sum();
    let mut call = script::INSPECT.call_as(is_read_only, by, 2 * batch.len(), 1 + batch.len(), bytes);
    for lock in batch {
        lock.keys.add_lock_and_fence(&mut call);
    }
    if batch.iter().all(|lock| lock.name.is_note()) {
        call.write_arg(b"");
    } else {
        call.write_arg_fmt(filter.first);
    }
    if !filter.claims.is_empty() {
        for lock in batch {
            match filter.claims.get(lock.name) {
                Some(claim) => call.write_arg_fmt(claim),
                None => call.write_arg(b""),
            }
        }
    }
    call
}

fn parse_views(batch: &[Inspected<'_>], reply: &Value) -> Option<Vec<ParsedView>> {
    let Value::Array(parts) = reply else { return None };
    let (Value::Int(now), rest) = parts.split_first()? else { return None };
    if rest.len() != 5 * batch.len() {
        return None;
    }
    batch
        .iter()
        .zip(rest.as_chunks::<5>().0)
        .map(|(lock, parts)| parse_view(lock.name, parts, *now))
        .collect()
}

pub(crate) fn parse_view(name: &Name, parts: &[Value], now: i64) -> Option<ParsedView> {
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
    let holders = match value {
        Value::Nil => Vec::new(),
        Value::Int(TOO_MANY) => return Some((view, None)),
        Value::BulkString(value) => vec![LockValue::parse(value).into_holder(*left)],
        Value::Array(items) => match items.first().and_then(reply::text) {
            // For a key of another type, the script returns the type's name in a list.
            Some(kind) => {
                let foreign = Some(format!("a key of type {}", Escaped(kind.as_bytes())));
                vec![Holder { remaining: reply::remaining(*left), foreign, ..Holder::default() }]
            }
            None => items.iter().map(parse_member).collect::<Option<_>>()?,
        },
        _ => return None,
    };
    Some((view, Some(holders)))
}

fn with_dated_holders(view: LockView, mut holders: Vec<Holder>) -> LockView {
    for holder in &mut holders {
        // A token is the server's time of the grant, unless that clock had stepped back.
        holder.since_unix_micros =
            holder.token.map(FencingToken::get).filter(|micros| Some(*micros) <= view.now_unix_micros);
        if holder.remaining.is_none() && view.name.is_note() {
            let now = Duration::from_micros(view.now_unix_micros.unwrap_or_default());
            holder.remaining =
                holder.record.as_ref().and_then(|it| Some(it.kept_until()?.saturating_sub(now)));
        }
    }
    view.with_holders(holders)
}
