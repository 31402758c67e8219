//! Lists and inspects locks and their waiters.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use redis::{RedisWrite, Value};

use super::connection::Link;
use super::keys::Keys;
use super::reply::{self, Occupant};
use super::script::{By, INSPECT, LIST};
use super::{RedisStore, wrote};
use crate::clock::Instant;
use crate::types::{ClaimId, Holder, LockView, NOTES, Name, Page, Query, Record, Result, Ticket, Waiter};

/// Locks per page. Each page reads the whole index, so large pages are cheaper.
pub(super) const PAGE: usize = 2_500;
/// Locks per command, so that it blocks the server for a few milliseconds at most.
pub(super) const BATCH: usize = 625;
/// How long an owner's announced waits are kept.
const ANNOUNCED: Duration = Duration::from_secs(30);
/// Waiters listed per lock. All are counted.
pub(super) const MOST_WAITERS: usize = 1_000;

/// Which waiters of a lock are listed.
#[derive(Debug, Default)]
pub(super) struct Listed {
    /// This many from the front of the queue.
    first: usize,
    /// These claims, at any position.
    claims: HashMap<Name, ClaimId>,
}

impl Listed {
    pub(super) fn none() -> Self {
        Self::default()
    }

    pub(super) fn first() -> Self {
        Self { first: MOST_WAITERS, claims: HashMap::new() }
    }

    /// The waiters that an owner [announced](RedisStore::announced). Release 1 announces no claim ids, so its
    /// waiters are searched for at the front.
    pub(super) fn of_owner(announced: &[(Name, Option<ClaimId>)]) -> Self {
        let is_known = announced.iter().all(|(_, claim)| claim.is_some());
        let claims = announced.iter().filter_map(|(name, claim)| Some((name.clone(), (*claim)?)));
        Self { first: if is_known { 0 } else { MOST_WAITERS }, claims: claims.collect() }
    }
}

impl RedisStore {
    pub(super) async fn look_at(&self, query: &Query) -> Result<Page<LockView>> {
        let deadline = self.deadline(None);
        let link = self.connector.link(deadline).await?;
        match query {
            Query::One(name) => {
                let items =
                    self.view_all(&link, std::slice::from_ref(name), &Listed::first(), deadline).await?;
                Ok(Page { items, next: None })
            }
            Query::Waits { owner } => {
                let announced = self.announced(&link, owner, false, deadline).await?;
                let listed = Listed::of_owner(&announced);
                let names: Vec<_> = announced.into_iter().map(|(name, _)| name).collect();
                let mut items = Vec::with_capacity(names.len());
                for names in names.chunks(PAGE) {
                    items.extend(self.view_all(&link, names, &listed, deadline).await?);
                }
                items.retain(|view| waits_for(view, owner));
                Ok(Page { items, next: None })
            }
            Query::Prefix { prefix, after, limit } => {
                let limit = (*limit).clamp(1, PAGE);
                let index = self.keyspace.index().unwrap_or_default();
                let names = self.indexed(&link, index, prefix, after.as_ref(), limit, deadline).await?;
                let names: Vec<_> = names.into_iter().collect();
                let next = names.get(limit - 1).filter(|_| names.len() > limit).cloned();
                let names = &names[..names.len().min(limit)];
                let mut items = self.view_all(&link, names, &Listed::none(), self.deadline(None)).await?;
                items.retain(|view| view.holder.is_some());
                Ok(Page { items, next })
            }
        }
    }

    /// Up to `limit + 1` matching names.
    pub(super) async fn indexed(
        &self,
        link: &Arc<Link>,
        index: &[u8],
        prefix: &[u8],
        after: Option<&Name>,
        limit: usize,
        deadline: Instant,
    ) -> Result<BTreeSet<Name>> {
        let found = if prefix.starts_with(NOTES) {
            self.scan_notes(link).await?
        } else {
            let call = |by| {
                let mut call = LIST.call(by, 1, 0, index.len());
                call.write_arg(index);
                Ok(call)
            };
            let answer = self.run(link, deadline, call).await?;
            redis::from_redis_value_ref(&answer).map_err(|_| reply::unexpected(&answer))?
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
    async fn scan_notes(&self, link: &Arc<Link>) -> Result<Vec<Vec<u8>>> {
        let prefix = self.keyspace.prefix();
        let escaped: Vec<u8> = prefix.iter().flat_map(|byte| [b'\\', *byte]).collect();
        let pattern = [&escaped, NOTES, b"*"].concat();
        let (mut names, mut cursor) = (Vec::new(), 0);
        loop {
            let mut scan = redis::cmd("SCAN");
            scan.arg(cursor).arg("MATCH").arg(&pattern).arg("COUNT").arg(PAGE);
            let answer = self.accepted(self.connector.send(link, &scan, self.deadline(None)).await?)?;
            let (next, keys): (u64, Vec<Vec<u8>>) =
                redis::from_redis_value_ref(&answer).map_err(|_| reply::unexpected(&answer))?;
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
        let link = self.connector.link(deadline).await?;
        let key = self.keyspace.owner(owner);
        let (mut note, mut end) = (redis::cmd("HSET"), redis::cmd("PEXPIRE"));
        note.arg(&key).arg(ticket.name.as_bytes()).arg(ticket.id.to_string());
        end.arg(&key).arg(u64::try_from(ANNOUNCED.as_millis()).unwrap_or(u64::MAX));
        for answer in self.connector.send_calls(&link, vec![note, end], asking, deadline).await? {
            self.accepted(answer)?;
        }
        Ok(())
    }

    /// The locks that an owner has announced it waits for, with its claims.
    pub(super) async fn announced(
        &self,
        link: &Arc<Link>,
        owner: &str,
        asking: bool,
        deadline: Instant,
    ) -> Result<Vec<(Name, Option<ClaimId>)>> {
        let key = self.keyspace.owner(owner);
        let mut call = redis::cmd("HKEYS");
        call.arg(&key);
        let answers = self.connector.send_calls(link, vec![call], asking, deadline).await?;
        let answer = self.accepted(answers.into_iter().next().unwrap_or_default())?;
        let Value::Array(found) = answer else { return Err(reply::unexpected(&answer)) };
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
        let claims = self.connector.send_calls(link, names.iter().map(claim).collect(), asking, deadline);
        let claims = claims.await?.into_iter();
        let claims = claims.map(|answer| ClaimId::parse(&reply::text(&answer)?));
        Ok(names.into_iter().zip(claims).collect())
    }

    /// One view for each name, in one round trip.
    async fn view_all(
        &self,
        link: &Arc<Link>,
        names: &[Name],
        listed: &Listed,
        deadline: Instant,
    ) -> Result<Vec<LockView>> {
        let batches: Vec<_> = names.chunks(BATCH).collect();
        self.views(link, &batches, listed, false, deadline).await
    }

    /// Inspects locks in one round trip, with one command per batch.
    pub(super) async fn views(
        &self,
        link: &Arc<Link>,
        batches: &[&[Name]],
        listed: &Listed,
        asking: bool,
        deadline: Instant,
    ) -> Result<Vec<LockView>> {
        if batches.is_empty() {
            return Ok(Vec::new());
        }
        let mut by = By::Digest;
        let answers = loop {
            let calls = batches.iter().map(|names| {
                let keys = names.iter().map(|name| self.keyspace.keys(name)).collect::<Result<Vec<_>>>()?;
                inspect_call(&keys, names, listed, by)
            });
            let calls = calls.collect::<Result<Vec<_>>>()?;
            let answers = self.connector.send_calls(link, calls, asking, deadline).await?;
            if !answers.iter().any(reply::is_unknown_script) || by == By::Text {
                break answers;
            }
            by = By::Text;
        };
        let mut views = Vec::new();
        for (batch, answer) in batches.iter().zip(answers) {
            let answer = self.accepted(answer)?;
            views.extend(read_views(batch, &answer).ok_or_else(|| reply::unexpected(&answer))?);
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

fn inspect_call(batch: &[Keys<'_>], names: &[Name], listed: &Listed, by: By) -> Result<redis::Cmd> {
    let bytes = batch.iter().map(|keys| 2 * keys.bound() + 34).sum();
    let mut call = INSPECT.call(by, 2 * batch.len(), 1 + names.len(), bytes);
    for keys in batch {
        wrote(keys.write_lock(&mut call.writer_for_next_arg()))?;
        wrote(keys.write_fence(&mut call.writer_for_next_arg()))?;
    }
    call.write_arg_fmt(listed.first);
    for name in names.iter().take(if listed.claims.is_empty() { 0 } else { names.len() }) {
        match listed.claims.get(name) {
            Some(claim) => call.write_arg_fmt(claim),
            None => call.write_arg(b""),
        }
    }
    Ok(call)
}

fn read_views(names: &[Name], answer: &Value) -> Option<Vec<LockView>> {
    let Value::Array(parts) = answer else { return None };
    let (Value::Int(now), rest) = parts.split_first()? else { return None };
    if rest.len() != 5 * names.len() {
        return None;
    }
    names.iter().zip(rest.chunks_exact(5)).map(|(name, parts)| read_view(name, parts, *now)).collect()
}

/// Parses a queue entry: `1 <claim> <process> <ttl ms> <tokens> <since us> <record>`.
pub(super) fn read_waiter(entry: &Value) -> Option<Waiter> {
    let Value::BulkString(entry) = entry else { return None };
    let mut parts = entry.splitn(7, |byte| *byte == b' ');
    let mut text = |skip| std::str::from_utf8(parts.nth(skip)?).ok();
    if text(0)? != "1" {
        return None;
    }
    let (id, since) = (ClaimId::parse(text(0)?)?, text(3)?.parse().ok());
    Some(Waiter::new(id, since, parts.next().and_then(Record::decode)))
}

fn read_view(name: &Name, parts: &[Value], now: i64) -> Option<LockView> {
    let [value, Value::Int(left), fence, Value::Int(waiters), Value::Array(queue)] = parts else {
        return None;
    };
    let mut view = LockView::free(name.clone());
    view.now_unix_micros = u64::try_from(now).ok();
    if let Value::BulkString(text) = fence {
        view.last_token = reply::read_token(text);
    }
    view.waiters = u64::try_from(*waiters).unwrap_or(0);
    view.queue = queue.iter().filter_map(read_waiter).collect();
    view.holder = match value {
        Value::Nil => None,
        Value::BulkString(value) => Some(Occupant::read(value).into_holder(*left)),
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
