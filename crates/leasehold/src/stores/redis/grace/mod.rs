//! The grace period: reads it, and reclaims holds.

use std::time::Duration;

use async_trait::async_trait;
use redis::{RedisWrite, Value};

use super::client::Client;
use super::guarantees::ServerInfo;
use super::keys::value_prefix;
use super::{error, reply, script};
use crate::store::grace::{self, Reclaim, Reclaimer};
use crate::store::ledger::Ledger;
use crate::types::{Check, Error, Finding, Persistence, Result};

const RECORD: &str = "leasehold:grace";

/// The rest of the grace. Starts one if this is the first call since the server may have forgotten.
async fn left(client: &Client, length: Duration) -> Result<Duration> {
    let call = |by| {
        // As with a lock, the declared key is not the record, which an endpoint with slots may refuse.
        let mut call = script::GRACE.call(by, 1, 1, 32);
        call.write_arg(b"leasehold:probe");
        call.write_arg_fmt(length.as_millis());
        call
    };
    millis(&client.run(false, call).await?)
}

fn millis(reply: &Value) -> Result<Duration> {
    let Value::Int(ms) = reply else { return Err(error::unexpected(reply)) };
    Ok(reply::remaining(*ms).unwrap_or_default())
}

/// Fails if the server cannot keep a grace of this length. A replica or a full server can still be inspected.
pub(super) async fn verify(client: &Client, length: Duration) -> Result<()> {
    let may_pass = |error: &Error| error.is_transient() || error.has_passing_cause();
    left(client, length).await.err().filter(|error| !may_pass(error)).map_or(Ok(()), Err)
}

/// The checks of `doctor` for the options `grace` and `replicas`.
pub(super) async fn findings(client: &Client, info: &ServerInfo) -> Result<Vec<Finding>> {
    let config = &client.context.config;
    let Some(length) = config.grace else {
        if info.is_kvrocks() || info.is_cluster_node() {
            return Ok(Vec::new());
        }
        let deadline = client.deadline(None);
        let connection = client.connector.connection(deadline).await?;
        let record = reply::text(&connection.send(redis::cmd("GET").arg(RECORD), deadline).await?);
        let stored =
            record.and_then(|record| record.split(' ').next()?.parse().ok()).map(Duration::from_millis);
        let may_forget = info.persistence() != Persistence::Durable || info.replicas() != Some(0);
        return Ok(vec![grace::finding(None, stored, may_forget)]);
    };
    let period = match left(client, length).await {
        Ok(left) => grace::finding(Some((length, left)), None, true),
        Err(error) => Check("grace").failure(error, "no locks can be acquired"),
    };
    Ok([period].into_iter().chain(replicas(config.replicas.into(), info)).collect())
}

fn replicas(awaited: u64, info: &ServerInfo) -> Option<Finding> {
    let (check, connected) =
        (Check("awaited replicas"), info.replicas().filter(|count| count + awaited > 0)?);
    let found = format!("{awaited}, and {connected} are connected");
    let risk =
        "a master that is replaced while it runs can keep its holders: see replicas=N in docs/maintenance.md";
    Some(match awaited {
        0 => check.note(found, risk),
        _ if awaited < connected => check.warning(found, risk),
        _ if awaited > connected => check.failure(found, "no locks can be acquired or renewed"),
        _ => check.good(found, "a master that has been replaced can neither grant nor renew"),
    })
}

#[async_trait]
impl Reclaimer for Client {
    fn ledger(&self) -> &Ledger {
        &self.context.shared.ledger
    }

    async fn grace_left(&self) -> Result<Duration> {
        let Some(length) = self.context.config.grace else { return Ok(Duration::ZERO) };
        left(self, length).await
    }

    async fn send(&self, Reclaim { claim, token }: &Reclaim) -> Result<Option<Duration>> {
        let Some(length) = self.context.config.grace else { return Ok(None) };
        let (keys, record) = (self.keyspace.keys(&claim.name)?, grace::marked(&claim.record));
        let call = |by| {
            let mut call = script::RECLAIM.call(by, 2, 7, 2 * keys.max_len() + record.len() + 96);
            keys.add_lock_and_fence(&mut call);
            call.write_arg(&value_prefix(claim.id));
            call.write_arg_fmt(token);
            call.write_arg_fmt(claim.tokens);
            call.write_arg(claim.mode.encode().as_bytes());
            call.write_arg(record.as_bytes());
            call.write_arg_fmt(claim.ttl.as_millis());
            call.write_arg_fmt(length.as_millis());
            call
        };
        let deadline = self.deadline(Some(claim.ttl).filter(|ttl| !ttl.is_zero()));
        let reply = self.connector.connection(deadline).await?.eval(false, deadline, call).await?;
        let left = millis(&self.annotate(&claim.name, self.check_reply(reply))?)?;
        Ok(Some(left).filter(|left| !left.is_zero()))
    }
}
