//! Rounds of keep-alives, and the write that decides whether they count.
//!
//! A keep-alive counts only if the leader that granted the lease has answered it. Without this rule:
//! 1. the leader stalls, and its timer for the lease runs out;
//! 2. its successor answers the keep-alives, so the holder goes on working;
//! 3. the old leader returns and revokes the lease, and a waiter gets the lock.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tokio::sync::oneshot;
use tonic::Status;

use crate::clock::collections::HashMap;
use crate::clock::task::spawn_boxed;
use crate::clock::{self, Instant, Now};
use crate::stores::etcd::EtcdStore;
use crate::stores::etcd::client::connection::Connection;
use crate::stores::etcd::format::messages::{LeaseId, LeaseTtl, RequestOp, TxnResponse};
use crate::stores::etcd::state::leases::Lease;
use crate::types::{Error, Result};

const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
/// The limit on attempts per round. An attempt is repeated if its stream closes before the last reply.
const MAX_ATTEMPTS: usize = 3;

/// One keep-alive for each of several leases.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) sent: Now,
    unanswered: HashMap<i64, Arc<Lease>>,
    /// The leases whose keep-alives were answered, each with the TTL in the reply, which is zero if the lease
    /// is gone.
    answered: HashMap<i64, (Arc<Lease>, Duration)>,
}

impl Round {
    /// The TTL in the reply for a lease. Zero means that the lease is gone.
    pub(crate) fn ttl_of(&self, lease: &Lease) -> Result<Duration> {
        let reply = self.answered.get(&lease.id).map(|(_, ttl)| *ttl);
        reply.ok_or_else(|| Error::unknown("etcd did not reply to a keep-alive"))
    }

    pub(crate) fn has_replies(&self) -> bool {
        !self.answered.is_empty()
    }
}

impl EtcdStore {
    /// Sends keep-alives for the leases, and records the added time for each lease whose keep-alive is safe
    /// to count.
    pub(crate) async fn refresh(&self, leases: Vec<Arc<Lease>>) -> Result<()> {
        let shortest = leases.iter().map(|lease| lease.ttl()).min();
        let round = self.send_keep_alives(leases.clone(), self.client.deadline(shortest)).await;
        for (lease, _) in round.answered.values().filter(|(_, ttl)| ttl.is_zero()) {
            tracing::warn!(lease = lease.id, store = %self.client.location, "etcd no longer has a lease of this client");
        }
        if round.has_replies() {
            self.count_keep_alives(&round, Vec::new(), self.client.deadline(shortest)).await?;
        }
        leases.iter().try_for_each(|lease| round.ttl_of(lease).map(drop))
    }

    /// Sends one keep-alive per lease. No lease gains time until the keep-alives are
    /// [counted](Self::count_keep_alives).
    pub(crate) async fn send_keep_alives(&self, leases: Vec<Arc<Lease>>, deadline: Instant) -> Round {
        let unanswered = leases.into_iter().map(|lease| (lease.id, lease)).collect();
        let mut round = Round { sent: clock::read(), unanswered, answered: HashMap::default() };
        for _ in 0..MAX_ATTEMPTS {
            if round.unanswered.is_empty() {
                break;
            }
            let Ok(connection) = self.client.connection(deadline).await else { break };
            let connected = clock::now();
            let outcome = tokio::select! {
                biased;
                outcome = clock::timeout_at(deadline, self.exchange(&connection, &mut round)) => outcome,
                () = connection.abandoned() => continue,
            };
            match outcome {
                Some(Ok(())) => {}
                Some(Err(status)) => {
                    tracing::debug!(%status, "a stream of keep-alives failed");
                    clock::timeout_at(deadline, self.client.recover(&connection, status)).await;
                }
                // Keep the connection, because most of the time was spent before this member was asked.
                None if connected.since(round.sent.boot) > deadline.since(connected) => break,
                None => {
                    // The member may be forwarding the keep-alives to a leader that has stalled, so try
                    // another member.
                    self.client.abandon(&connection);
                    break;
                }
            }
        }
        round
    }

    /// Sends a round's unanswered keep-alives, and records the replies. Each round has its own stream,
    /// because the server answers in order: one stuck keep-alive delays all later ones.
    async fn exchange(&self, connection: &Connection, round: &mut Round) -> Result<(), Status> {
        let requests: Vec<_> = round.unanswered.keys().map(|&id| LeaseId { id }).collect();
        // Keep the request stream open, because etcd's grpc-proxy discards the replies if the requests end
        // first.
        let (_open, closed) = oneshot::channel::<()>();
        let requests = stream::iter(requests).chain(stream::pending()).take_until(closed);
        let mut replies = connection.stream::<LeaseId, LeaseTtl>(KEEP_ALIVE, requests).await?;
        while !round.unanswered.is_empty()
            && let Some(reply) = replies.message().await?
        {
            let Some(lease) = round.unanswered.remove(&reply.id) else { continue };
            let ttl = Duration::from_secs(u64::try_from(reply.ttl).unwrap_or_default());
            if ttl.is_zero() {
                self.lease_expired(&lease);
            } else if lease.remaining(clock::now()).is_zero() {
                // The lease's confirmed time has run out, so the leader may already have decided to revoke
                // the lease.
                lease.close();
            }
            round.answered.insert(reply.id, (lease, ttl));
        }
        // Let the stream end, because etcd's metrics count a cancelled one as failed.
        let until = self.client.deadline(None);
        spawn_boxed(&self.client.runtime, async move {
            clock::timeout_at(until, replies.message()).await;
        });
        Ok(())
    }

    /// Commits a write that changes nothing, together with `reads`. The leases that were granted in its Raft term
    /// gain the time of their keep-alives. All others are retired.
    pub(crate) async fn count_keep_alives(
        &self,
        round: &Round,
        mut reads: Vec<RequestOp>,
        deadline: Instant,
    ) -> Result<TxnResponse> {
        reads.push(RequestOp::delete(&self.keyspace.absent()));
        let before = self.leases.raft_term.get();
        // The write changes nothing, so it is as safe to repeat as a read.
        let reply = self.client.read_all(reads, deadline).await?;
        let committed_in = self.leases.raft_term.record(before, reply.header.as_ref());
        for (lease, ttl) in round.answered.values() {
            if lease.is_open() && committed_in.is_some_and(|term| lease.kind.was_granted_in(term)) {
                lease.record_renewal(round.sent, *ttl);
            } else {
                lease.close();
            }
        }
        Ok(reply)
    }

    /// Records that the server no longer has `lease`, and triggers revalidation of the other locks on it.
    pub(crate) fn lease_expired(&self, lease: &Lease) {
        if lease.end() && lease.is_shared {
            self.client.request_revalidation();
        }
    }
}
