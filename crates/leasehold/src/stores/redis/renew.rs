//! Renews leases in batches.

use std::io::Write;
use std::time::Duration;

use redis::{Cmd, RedisWrite, Value};

use super::error::{self, Rejection, wrote};
use super::keys::{Keys, Keyspace, value_prefix};
use super::limits::MAX_TTL;
use super::reply;
use super::script::{self, ScriptRef};
use super::store::RedisStore;
use crate::types::{Held, Renewal, Result};

/// Locks in one renewal command.
pub(super) const RENEW_BATCH: usize = 100;

/// A validated renewal.
#[derive(Debug)]
pub(super) struct Renewable<'a> {
    pub(super) held: &'a Held,
    pub(super) keys: Keys<'a>,
    /// Milliseconds; 0 only confirms.
    pub(super) ttl: u64,
}

impl RedisStore {
    /// Renews validated locks with one command per batch. Results are in input order.
    pub(super) async fn renew_all(
        &self,
        batches: &[&[Renewable<'_>]],
        asking: bool,
    ) -> Result<Vec<Result<Renewal>>> {
        let items = || batches.iter().copied().flatten();
        // A lock near its maximum hold time asks for a short TTL, which must not time out the others.
        let longest = items().filter(|item| item.ttl > 0).map(|item| Duration::from_millis(item.ttl)).max();
        let deadline = self.deadline(longest);
        let connection = self.connector.connection(deadline).await?;
        let calls = |batches: &mut dyn Iterator<Item = &[Renewable<'_>]>, by| {
            batches.map(|batch| renew_call(&self.keyspace, batch, by)).collect::<Result<Vec<_>>>()
        };
        let send = |calls| connection.send_calls(calls, asking, deadline);
        let mut replies = send(calls(&mut batches.iter().copied(), ScriptRef::Digest)?).await?;
        if replies.iter().any(error::is_unknown_script) {
            let unknown = batches.iter().zip(&replies).filter(|(_, reply)| error::is_unknown_script(reply));
            let resubmitted = calls(&mut unknown.map(|(batch, _)| *batch), ScriptRef::Text)?;
            let mut second = send(resubmitted).await?.into_iter();
            for reply in replies.iter_mut().filter(|reply| error::is_unknown_script(reply)) {
                *reply = second.next().unwrap_or_default();
            }
        }
        let mut renewals = Vec::with_capacity(items().count());
        for (batch, reply) in batches.iter().zip(replies) {
            let lacks_right = |reply: &Value| match reply {
                Value::ServerError(error) => Rejection::of(error).is_missing_permission(),
                _ => false,
            };
            if batch.len() > 1 && lacks_right(&reply) {
                // One forbidden key fails the whole command; it must not cost the other locks their leases.
                let singly = calls(&mut batch.chunks(1), ScriptRef::Digest)?;
                let replies = send(singly).await?;
                renewals.extend(replies.into_iter().flat_map(|reply| self.renewals(1, reply)));
            } else {
                renewals.extend(self.renewals(batch.len(), reply));
            }
        }
        Ok(renewals)
    }

    fn renewals(&self, count: usize, reply: Value) -> Vec<Result<Renewal>> {
        match self.check_reply(reply) {
            Ok(Value::Array(replies)) if replies.len() == count => {
                replies.into_iter().map(|reply| self.renewal(reply)).collect()
            }
            Ok(other) => vec![Err(error::unexpected(&other)); count],
            Err(error) => vec![Err(error); count],
        }
    }

    fn renewal(&self, reply: Value) -> Result<Renewal> {
        match self.check_reply(reply)? {
            Value::Int(-2) => Ok(Renewal::Lost),
            // The key's expiry was removed externally; the lease stays bounded.
            Value::Int(-1) => Ok(Renewal::Renewed(MAX_TTL)),
            Value::Int(left) => Ok(Renewal::Renewed(reply::remaining(left).unwrap_or_default())),
            other => Err(error::unexpected(&other)),
        }
    }
}

fn renew_call(keyspace: &Keyspace, batch: &[Renewable<'_>], by: ScriptRef) -> Result<Cmd> {
    let bytes = batch.iter().map(|item| item.keys.max_len() + 64).sum();
    // In a cluster the index is in another slot, so a separate command writes it.
    let index = keyspace.index();
    let mut call =
        script::RENEW.call(by, batch.len() + usize::from(index.is_some()), 1 + 2 * batch.len(), bytes);
    for item in batch {
        wrote(item.keys.write_lock(&mut call.writer_for_next_arg()))?;
    }
    if let Some(index) = index {
        call.write_arg(index);
    }
    call.write_arg_fmt(keyspace.prefix().len());
    for item in batch {
        // With its token: a grant that was lost is not renewed by one that the same claim was given later.
        let mut out = call.writer_for_next_arg();
        wrote(out.write_all(&value_prefix(item.held.id)))?;
        if let Some(token) = item.held.token {
            wrote(write!(out, "{token}:"))?;
        }
        drop(out);
        call.write_arg_fmt(item.ttl);
    }
    Ok(call)
}
