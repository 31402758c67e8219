//! The option `replicas`: a lease counts only once that many replicas have it.
//!
//! The lease is read again on the connection that sends `WAIT`, so the read and the wait concern one server
//! even if its address has moved. A replica acknowledges only while it follows that server, so the lease
//! began before the replica's promotion.

use std::time::Duration;

use super::renew::{RENEW_BATCH, confirm_call, parse_renewals};
use super::replicate::replica_count;
use crate::stores::redis::client::error::{Rejection, no_reply};
use crate::stores::redis::format::script::ScriptRef;
use crate::stores::redis::store::RedisStore;
use crate::types::{Acquired, Claim, Error, Grant, Held, Renewal, Result, Revoked, Withdrawal};

impl RedisStore {
    pub(crate) fn awaits_replicas(&self) -> bool {
        self.client.context.config.replicas > 0
    }

    fn suspect_replacement(&self) {
        if let Some(connection) = self.client.connector.current() {
            connection.suspect_replacement();
        }
    }

    /// Returns the reply to a claim, once the replicas have confirmed it. Even a busy lock is not reported
    /// without the replicas, because its holder may be a claim that waits for them in vain.
    pub(crate) async fn confirmed(&self, claim: &Claim, reply: Acquired) -> Result<Acquired> {
        if let Acquired::Granted(grant) = reply {
            let ttl = self.acknowledged(Held::new(claim, &grant), grant.ttl).await?;
            return Ok(Acquired::Granted(Grant { ttl, ..grant }));
        }
        let replicated = self.replicated_leases(&[], Some(claim.ttl)).await;
        self.client.annotate(&claim.name, replicated.map(|_| reply).map_err(unconfirmed))
    }

    /// Returns the reply to a withdrawal, once the replicas have confirmed any grant that the waiter has found.
    pub(crate) async fn confirmed_withdrawal(&self, waiter: &Held, reply: Withdrawal) -> Result<Withdrawal> {
        let Withdrawal::Granted(grant) = reply else { return Ok(reply) };
        let held = Held { token: Some(grant.token), session: grant.session, ..waiter.clone() };
        Ok(Withdrawal::Granted(Grant { ttl: self.acknowledged(held, grant.ttl).await?, ..grant }))
    }

    /// The same for a revocation.
    pub(crate) async fn confirmed_revocation(&self, by: &Claim, reply: Revoked) -> Result<Revoked> {
        let Revoked::Revoked(lease) = reply else { return Ok(reply) };
        self.acknowledged(Held::unanswered(by), lease).await.map(Revoked::Revoked)
    }

    /// The part of a new `lease` that the replicas have.
    async fn acknowledged(&self, held: Held, lease: Duration) -> Result<Duration> {
        let mut results = [Ok(Renewal::Renewed(lease))];
        self.acknowledge(&[held], &mut results).await;
        match results {
            [Ok(Renewal::Renewed(lease))] => Ok(lease),
            [result] => result.and_then(|_| no_reply()),
        }
    }

    /// Limits each renewed lease to what the replicas have, or makes its outcome unknown.
    pub(crate) async fn acknowledge(&self, held: &[Held], results: &mut [Result<Renewal>]) {
        let (held, results): (Vec<_>, Vec<_>) =
            held.iter().zip(results).filter(|(_, result)| matches!(result, Ok(Renewal::Renewed(_)))).unzip();
        if held.is_empty() {
            return;
        }
        let ttl = held.iter().filter_map(|held| held.extend).max();
        let leases =
            self.replicated_leases(&held, ttl).await.unwrap_or_else(|error| vec![Err(error); held.len()]);
        for ((held, result), lease) in held.into_iter().zip(results).zip(leases) {
            let lease = match lease {
                // The next attempt finds out whether the lock is lost, and may reclaim it.
                Ok(Renewal::Lost) => {
                    // The connection that sends `WAIT` may be newer than the main one, and lead to another
                    // server.
                    self.suspect_replacement();
                    Err(Error::unknown("the lock vanished before its replicas confirmed it"))
                }
                Ok(renewed) => Ok(renewed),
                Err(cause) => Err(unconfirmed(cause)),
            };
            *result = self.client.annotate(&held.name, lease);
        }
    }

    async fn replicated_leases(&self, held: &[&Held], ttl: Option<Duration>) -> Result<Vec<Result<Renewal>>> {
        let (client, wanted) = (&*self.client, self.client.context.config.replicas);
        let timeout = client.context.timeout().min(ttl.unwrap_or(Duration::MAX) / 4);
        let can_batch = client.connector.current().is_some_and(|connection| connection.can_batch);
        let size = if can_batch { RENEW_BATCH } else { 1 };
        let mut replies = Vec::new();
        for by in [ScriptRef::Digest, ScriptRef::Text] {
            let calls = held.chunks(size).map(|batch| confirm_call(&client.keyspace, batch, can_batch, by));
            let mut calls = calls.collect::<Result<Vec<_>>>()?;
            // Write something first, because WAIT covers only what precedes its own connection's last write.
            calls.push(redis::cmd("SET").arg(&["leasehold:ack", "", "PX", "1000"]).to_owned());
            calls.push(redis::cmd("WAIT").arg(wanted).arg(timeout.as_millis().max(1).to_string()).to_owned());
            replies = self.replica_waits.send(client, calls, ttl, timeout, false).await?;
            if !replies.iter().any(|reply| Rejection::matches(reply, Rejection::is_unknown_script)) {
                break;
            }
        }
        let (waited, written) = (replies.pop().unwrap_or_default(), replies.pop().unwrap_or_default());
        client.check_reply(written)?;
        let count = replica_count(client, "WAIT", waited)?;
        if count < wanted {
            self.suspect_replacement();
            return Err(Error::unavailable(format!("only {count} of {wanted} replied within {timeout:?}"))
                .advise("are they running and connected to their master?"));
        }
        let batches = held.chunks(size).zip(replies);
        Ok(batches.flat_map(|(batch, reply)| parse_renewals(client, batch.len(), reply)).collect())
    }
}

fn unconfirmed(cause: Error) -> Error {
    Error::unknown("the replicas did not confirm the lock").caused_by(cause)
}
