//! Takes a lock away from its holder.

use std::io::Write;
use std::time::Duration;

use redis::{Cmd, RedisWrite, Value};

use super::error::{self, wrote};
use super::keys::{Keys, value_prefix};
use super::limits::{checked_record, checked_ttl};
use super::script::{self, ScriptRef};
use super::store::RedisStore;
use crate::types::{Claim, Held, Result, Revoked};

impl RedisStore {
    pub(super) async fn revoke_once(&self, held: &Held, by: &Claim, asking: bool) -> Result<Revoked> {
        let ttl = checked_ttl(by.ttl)?;
        checked_record(by)?;
        let keys = self.keyspace.keys(&held.name)?;
        if self.context.sentinels().is_some() {
            self.recent_releases.forget(by.id);
        }
        // The full timeout, as for a release: the caller has no lease that could expire meanwhile.
        let deadline = self.deadline(None);
        let connection = self.connector.connection(deadline).await?;
        let call = |routing| call(&keys, held, by, ttl, routing);
        let reply = if asking {
            self.check_reply(connection.ask(deadline, call).await?)?
        } else {
            self.run(&connection, deadline, call).await?
        };
        match reply {
            Value::Int(0) => Ok(Revoked::NotHeld),
            Value::Int(-1) => Ok(Revoked::HeldByOther),
            Value::Int(left) => {
                let left = u64::try_from(left).map_err(|_| error::unexpected(&reply))?;
                Ok(Revoked::Revoked(Duration::from_millis(left)))
            }
            other => Err(error::unexpected(&other)),
        }
    }
}

fn call(keys: &Keys<'_>, held: &Held, by: &Claim, ttl: u64, routing: ScriptRef) -> Result<Cmd> {
    let mut call = script::REVOKE.call(routing, 2, 5, 2 * keys.max_len() + by.record.len() + 160);
    wrote(keys.write_lock(&mut call.writer_for_next_arg()))?;
    wrote(keys.write_fence(&mut call.writer_for_next_arg()))?;
    let mut out = call.writer_for_next_arg();
    wrote(out.write_all(&value_prefix(held.id)))?;
    if let Some(token) = held.token {
        wrote(write!(out, "{token}:"))?;
    }
    drop(out);
    call.write_arg(&value_prefix(by.id));
    call.write_arg(by.record.as_bytes());
    call.write_arg_fmt(ttl);
    let mut out = call.writer_for_next_arg();
    wrote(write!(out, "{}", by.tokens.max(1)))?;
    if let Some(ballot) = by.ballot {
        wrote(write!(out, "@{ballot}"))?;
    }
    drop(out);
    Ok(call)
}
