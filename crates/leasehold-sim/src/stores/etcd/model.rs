//! The state that etcd's members agree on: keys, leases, watches and the alarm. No I/O; time is an argument.

use std::collections::BTreeMap;
use std::time::Duration;

use prost::Message as _;

use super::keyspace::{Keyspace, Version, is_in};
use super::messages::{
    DELETED, Event, LeaseGrantResponse, LeaseTtl, RangeRequest, RangeResponse, Request, TxnRequest,
    TxnResponse, WITHOUT_WRITES, WatchCreate, WatchResponse,
};
use super::refusal::Refusal;

/// With the default election timeout, in seconds.
const MIN_TTL: i64 = 2;
/// A new leader adds this to every lease.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub(super) enum Command {
    Range(RangeRequest),
    Txn(TxnRequest),
    Grant {
        id: i64,
        ttl: i64,
    },
    Revoke(i64),
    KeepAlive(i64),
    TimeToLive(i64),
    Watch(WatchCreate),
    Unwatch(i64),
    Compact(i64),
    /// Raises or clears the alarm of a full database.
    Alarm(bool),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Reply {
    Range(RangeResponse),
    Txn(TxnResponse),
    Grant(LeaseGrantResponse),
    Ttl(LeaseTtl),
    Watch(WatchResponse),
    Done,
}

impl Command {
    /// Whether it counts against the quota. A transaction does if either branch has a put.
    pub(super) fn needs_space(&self) -> bool {
        match self {
            Self::Txn(txn) => {
                txn.success.iter().chain(&txn.failure).any(|it| matches!(it.request, Some(Request::Put(_))))
            }
            other => matches!(other, Self::Grant { .. }),
        }
    }
}

impl Reply {
    pub(super) fn encode(&self) -> Vec<u8> {
        match self {
            Self::Range(reply) => reply.encode_to_vec(),
            Self::Txn(reply) => reply.encode_to_vec(),
            Self::Grant(reply) => reply.encode_to_vec(),
            Self::Ttl(reply) => reply.encode_to_vec(),
            Self::Watch(reply) => reply.encode_to_vec(),
            Self::Done => Vec::new(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Lease {
    pub(super) ttl: i64,
    /// On the leader's clock. The keys remain until the lease is revoked.
    pub(super) expires_at: Duration,
}

impl Lease {
    fn starting(ttl: i64, at: Duration) -> Self {
        Self { ttl, expires_at: at + Duration::from_secs(ttl.unsigned_abs()) }
    }
}

#[derive(Debug)]
pub(super) struct Model {
    pub(super) keyspace: Keyspace,
    pub(super) leases: BTreeMap<i64, Lease>,
    watches: BTreeMap<i64, WatchCreate>,
    is_full: bool,
}

impl Model {
    pub(super) fn new(version: Version, revision: i64) -> Self {
        let keyspace = Keyspace::new(version, revision);
        Self { keyspace, leases: BTreeMap::new(), watches: BTreeMap::new(), is_full: false }
    }

    /// A copy of the keys and leases.
    pub(super) fn backup(&self) -> Self {
        let (keyspace, leases) = (self.keyspace.compacted_copy(), self.leases.clone());
        Self { keyspace, leases, watches: BTreeMap::new(), is_full: false }
    }

    pub(super) fn apply(&mut self, command: &Command, now: Duration) -> Result<Reply, Refusal> {
        if self.is_full && command.needs_space() {
            return Err(Refusal::NoSpace);
        }
        Ok(match *command {
            Command::Range(ref range) => Reply::Range(self.keyspace.range(range)?),
            Command::Txn(ref txn) => {
                Reply::Txn(self.keyspace.transact(txn, |id| self.leases.contains_key(&id))?)
            }
            Command::Grant { id, ttl } => {
                let lease = Lease::starting(ttl.max(MIN_TTL), now);
                self.leases.insert(id, lease);
                Reply::Grant(LeaseGrantResponse { id, ttl: lease.ttl, ..Default::default() })
            }
            Command::Revoke(id) => {
                self.leases.remove(&id).ok_or(Refusal::NoLease)?;
                self.keyspace.delete_attached(id);
                Reply::Done
            }
            Command::KeepAlive(id) => {
                let lease = self.leases.get_mut(&id).filter(|lease| lease.expires_at > now);
                let ttl = lease.map_or(0, |lease| {
                    *lease = Lease::starting(lease.ttl, now);
                    lease.ttl
                });
                Reply::Ttl(LeaseTtl { id, ttl })
            }
            Command::TimeToLive(id) => {
                let left = self.leases.get(&id).map(|lease| lease.expires_at.saturating_sub(now));
                Reply::Ttl(LeaseTtl { id, ttl: left.map_or(-1, |left| left.as_secs().cast_signed()) })
            }
            Command::Watch(ref watch) => {
                assert_eq!(watch.filters, [WITHOUT_WRITES], "the model reports only deletions");
                self.watches.insert(watch.watch_id, watch.clone());
                Reply::Watch(WatchResponse { watch_id: watch.watch_id, created: true, ..Default::default() })
            }
            Command::Unwatch(watch_id) => match self.watches.remove(&watch_id) {
                Some(_) => Reply::Watch(WatchResponse { watch_id, canceled: true, ..Default::default() }),
                None => Reply::Done,
            },
            Command::Compact(revision) => self.keyspace.compact(revision).map(|()| Reply::Done)?,
            Command::Alarm(is_full) => {
                self.is_full = is_full;
                Reply::Done
            }
        })
    }

    /// The messages that the watches get for the commands since the last call.
    pub(super) fn take_events(&mut self) -> Vec<WatchResponse> {
        let deletions = std::mem::take(&mut self.keyspace.deletions);
        let responses = self.watches.values().map(|watch| {
            let seen = deletions.iter().filter(|kv| is_in(&kv.key, &watch.key, &watch.range_end));
            let events = seen.map(|kv| Event { kind: DELETED, kv: Some(kv.clone()) }).collect();
            WatchResponse { watch_id: watch.watch_id, events, ..WatchResponse::default() }
        });
        responses.filter(|response| !response.events.is_empty()).collect()
    }

    /// The leases that the leader is going to revoke.
    pub(super) fn expired(&self, now: Duration) -> Vec<i64> {
        self.leases.iter().filter(|(_, lease)| lease.expires_at <= now).map(|(id, _)| *id).collect()
    }

    /// Restarts all leases, as a new leader does.
    pub(super) fn promote(&mut self, now: Duration) {
        for lease in self.leases.values_mut() {
            *lease = Lease::starting(lease.ttl, now + ELECTION_TIMEOUT);
        }
    }
}
