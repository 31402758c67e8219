//! Waits until replicas have a lock.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use redis::{Cmd, RedisWrite, Value};
use tokio::sync::Semaphore;

use crate::clock::task::{locked, spawn_on};
use crate::clock::{self, Instant};
use crate::stores::redis::client::Client;
use crate::stores::redis::client::connection::Connection;
use crate::stores::redis::client::connection::identify::{Identified, reopen};
use crate::stores::redis::client::error::{self, Rejection};
use crate::stores::redis::format::keys::add_holder;
use crate::stores::redis::format::limits::MIN_TTL;
use crate::stores::redis::format::script::{self, ScriptRef};
use crate::types::{Error, ErrorKind, Held, Replication, Result};

/// Limits concurrent waits, and thus connections, so that a burst cannot exhaust the server's `maxclients`.
const MAX_WAITS: usize = 16;

/// Dedicated connections for `WAIT`, which blocks the connection it runs on.
#[derive(Debug)]
pub(crate) struct ReplicaWaits {
    /// All go to the same server as the command connection of this generation.
    idle: Mutex<(u64, Vec<Arc<Connection>>)>,
    permits: Semaphore,
}

impl Default for ReplicaWaits {
    fn default() -> Self {
        Self { idle: Mutex::default(), permits: Semaphore::new(MAX_WAITS) }
    }
}

impl ReplicaWaits {
    /// Waits for the requested number of replicas or the timeout, and returns how many have the lock.
    pub(crate) async fn replicate(
        &self,
        client: &Client,
        held: &Held,
        replication: &Replication,
        asking: bool,
    ) -> Result<u32> {
        if replication.replicas == 0 || replication.timeout < Duration::from_millis(1) {
            return Err(Error::invalid(
                "waiting for replicas needs at least one replica and a timeout of at least 1 ms",
            ));
        }
        let calls = replicate_calls(client, held, replication)?;
        let replies = self.send(client, calls, held.extend, replication.timeout, asking).await?;
        let mut replies = replies.into_iter();
        match client.check_reply(replies.next().unwrap_or_default())? {
            Value::Int(script::LOST) => {
                let lost = "the lock was lost before it was replicated";
                return Err(Error::new(ErrorKind::Lost, lost));
            }
            Value::Int(_) => {}
            other => return Err(error::unexpected(&other)),
        }
        let reply = replies.next().unwrap_or_default();
        if Rejection::matches(&reply, Rejection::is_unknown_command) {
            let command = if replication.on_disk { "WAITAOF (Redis 7.2)" } else { "WAIT" };
            return Err(Error::new(ErrorKind::Unsupported, format!("the server does not support {command}")));
        }
        replica_count(client, if replication.on_disk { "WAITAOF" } else { "WAIT" }, reply)
    }

    /// Sends commands that end with a wait of up to `timeout`, for a lease of `ttl`.
    pub(crate) async fn send(
        &self,
        client: &Client,
        calls: Vec<Cmd>,
        ttl: Option<Duration>,
        timeout: Duration,
        asking: bool,
    ) -> Result<Vec<Value>> {
        // Waiting for a permit and connecting must not outlast the lease either.
        let dialled_by = client.deadline(ttl);
        let Some(_permit) = clock::timeout_at(dialled_by, self.permits.acquire()).await else {
            return Err(Error::unavailable(format!("timed out behind {MAX_WAITS} other waits for replicas")));
        };
        let main = client.connector.holder_connection(dialled_by).await?;
        let connection = match self.take(main.generation) {
            Some(connection) => connection,
            None => dial_for_wait(client, &main, dialled_by).await?,
        };
        // The server may reply up to 100 ms after the timeout.
        let deadline = client.deadline(ttl).plus(timeout);
        let replies = connection.send_calls(calls, asking, deadline).await;
        // The idle connections are probably dead too.
        let replies = replies.inspect_err(|_| locked(&self.idle).1.clear())?;
        self.put(main.generation, connection);
        Ok(replies)
    }

    fn take(&self, generation: u64) -> Option<Arc<Connection>> {
        let mut idle = locked(&self.idle);
        if idle.0 != generation {
            *idle = (generation, Vec::new());
        }
        idle.1.retain(|connection| connection.is_open());
        idle.1.pop()
    }

    fn put(&self, generation: u64, connection: Arc<Connection>) {
        let mut idle = locked(&self.idle);
        if idle.0 == generation {
            idle.1.push(connection);
        }
    }
}

fn replicate_calls(client: &Client, held: &Held, replication: &Replication) -> Result<Vec<Cmd>> {
    let keys = client.keyspace.keys(&held.name)?;
    let is_exclusive = held.mode.is_exclusive();
    let script = if is_exclusive { &script::REPLICATE } else { &script::REPLICATE_MEMBER };
    // Always send the source: after NOSCRIPT, the pipelined wait would be wasted.
    let mut write = script.call(ScriptRef::Text, 1, 3, keys.max_len() + 96);
    keys.add_lock(&mut write);
    add_holder(&mut write, held);
    write.write_arg_fmt(held.extend.unwrap_or(MIN_TTL).as_millis().max(1));
    if !is_exclusive {
        write.write_arg(&keys.fence());
    }
    let timeout = u64::try_from(replication.timeout.as_millis()).unwrap_or(u64::MAX);
    let mut wait = Cmd::new();
    if replication.on_disk {
        wait.arg("WAITAOF").arg(0).arg(replication.replicas).arg(timeout);
    } else {
        wait.arg("WAIT").arg(replication.replicas).arg(timeout);
    }
    Ok(vec![write, wait])
}

async fn dial_for_wait(client: &Client, main: &Connection, deadline: Instant) -> Result<Arc<Connection>> {
    let (context, address) = (client.context.clone(), main.address.clone());
    // Connect on the store's runtime, whatever executor the caller uses.
    let dial = spawn_on(&client.context.runtime, async move {
        let context = &context;
        let by_name = async { Ok(Identified::open(context, &address).await?.connection) };
        let by_address = |server| async move { reopen(context, &server).await.ok() };
        context.dialler.resolver.or_remembered(by_name, by_address).await
    });
    match clock::timeout_at(deadline, dial).await {
        Some(Ok(connection)) => connection,
        Some(Err(_)) => Err(Error::unavailable("the connection's runtime has shut down")),
        None => Err(Error::unavailable("could not connect in time to wait for replicas")),
    }
}

/// The replica count in the reply to `command`, or the error that the reply stands for.
pub(crate) fn replica_count(client: &Client, command: &str, reply: Value) -> Result<u32> {
    if let Some(error) = error::refused_wait(&reply, command, client.context.user().as_deref()) {
        return Err(error.on_store(&client.context.location));
    }
    parse_count(&client.check_reply(reply)?)
}

/// The replica count in a `WAIT` or `WAITAOF` reply.
pub(crate) fn parse_count(reply: &Value) -> Result<u32> {
    let count = match (reply, reply.as_sequence()) {
        (Value::Int(count), _) | (Value::Array(_), Some([Value::Int(_), Value::Int(count)])) => Some(count),
        _ => None,
    };
    count.and_then(|count| u32::try_from(*count).ok()).ok_or_else(|| error::unexpected(reply))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_and_waitaof_replies_are_parsed() {
        assert_eq!(parse_count(&Value::Int(2)).unwrap(), 2);
        assert_eq!(parse_count(&Value::Array(vec![Value::Int(1), Value::Int(3)])).unwrap(), 3);
        for invalid in [Value::Nil, Value::Int(-1), Value::Array(vec![Value::Int(1)])] {
            assert!(parse_count(&invalid).is_err(), "{invalid:?}");
        }
    }
}
