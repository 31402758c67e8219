//! Stores for Redis and Valkey: a single server, a master found through Sentinel, or a cluster.
//!
//! A lock is a plain string key, written with `SET .. NX PX` and removed by compare-and-delete. Many
//! libraries do the same, so they and Leasehold exclude each other. See `docs/stores/redis.md`.

mod cluster;
mod combine;
mod config;
mod connection;
mod diagnose;
mod fence;
mod keys;
mod listing;
mod look;
#[cfg(test)]
mod messages;
mod push;
mod recent_releases;
mod refresh;
mod replicas;
mod reply;
mod revoke;
mod script;
mod sentinel;
mod shared;
mod waiting;

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use redis::{Cmd, RedisWrite, Value};
use tokio::runtime::Handle;

pub use cluster::{ClusterConfig, ClusterStore};
pub use config::{DEFAULT_TIMEOUT, PASSWORD_VARIABLE, RedisConfig, USERNAME_VARIABLE};
pub use fence::{FENCED_SET, RedisFence};
#[doc(hidden)]
pub use keys::{KeyNames, key_names};
pub use sentinel::{SENTINEL_PASSWORD_VARIABLE, SENTINEL_USERNAME_VARIABLE};

use crate::clock::{self, Instant};
use crate::store::{Store, Woken};
use crate::types::{
    Acquired, Claim, Error, ErrorKind, Finding, Grant, Guarantees, Held, LockView, MAX_RECORD_BYTES, Page,
    Query, Released, Renewal, Replication, Result, Revoked, Ticket,
};
use combine::{Job, Operation, SendOptions};
use connection::{Connection, Connector};
use keys::{Keys, Keyspace, value_prefix};
use recent_releases::RecentReleases;
use replicas::ReplicaWaits;
use reply::{LockValue, Rejection};
use script::ScriptRef;
use shared::SharedState;
use waiting::{Attempt, LockState, WaiterTable};

const MIN_TTL: Duration = Duration::from_millis(10);
const MAX_TTL: Duration = Duration::from_secs(366 * 24 * 3600);
/// Locks in one renewal command.
const BATCH: usize = 100;
/// Set in the session of a grant that came from the queue. Its release checks the queue even if the lock's
/// value has no queue mark.
const HANDED_OFF: u64 = 1 << 63;

/// Locks on one Redis or Valkey server.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// use leasehold::{Locks, stores::redis::{RedisConfig, RedisStore}};
/// let config = RedisConfig::from_url("redis://localhost")?;
/// let locks = Locks::over(RedisStore::connect(config, tokio::runtime::Handle::current()).await?)?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct RedisStore {
    connector: Arc<Connector>,
    keyspace: Keyspace,
    username: Option<String>,
    guarantees: Guarantees,
    waiting: Arc<WaiterTable>,
    replica_waits: ReplicaWaits,
    recent_releases: RecentReleases,
}

impl RedisStore {
    /// Connects and determines the server's guarantees. The connection runs on `runtime`, which must have I/O
    /// enabled; the store's methods work under any executor.
    ///
    /// # Errors
    /// `Unavailable` if the server is unreachable, `Rejected` if the login fails, `Invalid` if a file named
    /// in the URL cannot be read.
    ///
    /// # Round trips
    /// Four, after connecting.
    pub async fn connect(config: RedisConfig, runtime: Handle) -> Result<Arc<Self>> {
        let mut store = Self::new(config, runtime, Arc::default());
        store.guarantees = look::guarantees(&store.connector).await?;
        let store = Arc::new(store);
        refresh::install(&store);
        if store.connector.sentinels().is_some() {
            sentinel::spawn_watchers(&store.connector);
            recent_releases::spawn_cleanup(&store);
        }
        Ok(store)
    }

    /// Creates a store without connecting. Its guarantees are a placeholder.
    fn new(config: RedisConfig, runtime: Handle, shared: Arc<SharedState>) -> Self {
        let keyspace = Keyspace::new(&config.prefix, shared.is_cluster);
        let username = config.user();
        let waiting = Arc::new(WaiterTable::new(if shared.is_cluster { "node" } else { "push" }));
        let connector = Connector::new(config, runtime, waiting.clone(), shared);
        Self {
            connector,
            keyspace,
            username,
            guarantees: Guarantees::strict(""),
            waiting,
            replica_waits: ReplicaWaits::default(),
            recent_releases: RecentReleases::default(),
        }
    }

    /// The number of entries kept for current and past waiters, for leak tests.
    #[doc(hidden)]
    pub fn remembered(&self) -> usize {
        self.waiting.remembered()
    }

    fn deadline(&self, ttl: Option<Duration>) -> Instant {
        let timeout = self.connector.timeout();
        // A command must not outlast its lease.
        clock::now().plus(ttl.map_or(timeout, |ttl| timeout.min(ttl / 3)))
    }

    /// Runs a script: by its digest, and with its text where the server does not know it.
    async fn run(
        &self,
        connection: &Arc<Connection>,
        deadline: Instant,
        call: impl Fn(ScriptRef) -> Result<Cmd> + Send,
    ) -> Result<Value> {
        let reply = self.connector.send(connection, &call(ScriptRef::Digest)?, deadline).await?;
        let reply = match &reply {
            Value::ServerError(error) if Rejection::of(error).is_unknown_script() => {
                self.connector.send(connection, &call(ScriptRef::Text)?, deadline).await?
            }
            _ => reply,
        };
        self.check_reply(reply)
    }

    fn check_reply(&self, value: Value) -> Result<Value> {
        if self.connector.sentinels().is_some()
            && let Value::ServerError(error) = &value
            && Rejection::of(error).ends_with_failover()
        {
            return Err(Error::new(
                ErrorKind::Unavailable,
                "a failover is in progress: this server rejects writes",
            )
            .on_store(&self.connector.location)
            .caused_by(Rejection::of(error))
            .advise("the sentinels will be asked for the new master"));
        }
        reply::check_reply(value, self.username.as_deref())
            .map_err(|error| error.on_store(&self.connector.location))
    }

    async fn acquire_once(&self, claim: &Claim, routing: Routing) -> Result<Acquired> {
        let ttl = checked_ttl(claim.ttl)?;
        checked_record(claim)?;
        let keys = self.keyspace.keys(&claim.name)?;
        if self.connector.sentinels().is_some() {
            self.recent_releases.forget(claim.id);
            // An earlier grant to this claim is being released.
            if self.waiting.is_orphan(claim.id) {
                return Err(releasing_orphan());
            }
        }
        let deadline = self.deadline(Some(claim.ttl));
        let connection = self.connector.connection(deadline).await?;
        if !claim.queue {
            return self.submit(&keys, claim, ttl, (&connection, routing), deadline, None).await;
        }
        // Subscribe before queueing, or the hand-off message is lost. To avoid subscribing for a free lock,
        // the first attempt on a connection does not queue.
        let busy =
            if connection.is_subscribed() || routing.resubmitted || self.waiting.is_registered(claim.id) {
                None
            } else {
                match self.submit(&keys, claim, ttl, (&connection, routing), deadline, None).await? {
                    busy @ Acquired::Busy(_) => Some(busy),
                    reply => return Ok(reply),
                }
            };
        // Boxed to keep the common future small.
        Box::pin(self.join(&keys, claim, ttl, (&connection, routing), deadline, busy)).await
    }

    /// Submits a claim that queues if the lock is busy. `busy` is the result of a preceding attempt, if any.
    async fn join(
        &self,
        keys: &Keys<'_>,
        claim: &Claim,
        ttl: u64,
        (connection, routing): (&Arc<Connection>, Routing),
        deadline: Instant,
        busy: Option<Acquired>,
    ) -> Result<Acquired> {
        let attempt = self.waiting.register(claim, routing.resubmitted).ok_or_else(releasing_orphan)?;
        // Register first: the subscription is not dropped while a claim is registered.
        let reply = match (self.connector.subscribe(connection, deadline).await, busy) {
            (Ok(true), busy) => {
                let reply =
                    self.submit(keys, claim, ttl, (connection, routing), deadline, Some(&attempt)).await;
                match reply {
                    // The lock is known to be busy; resubmitting will show whether the claim is queued.
                    Err(error) if busy.is_some() && error.is_transient() => {
                        Ok(Acquired::Queued(self.waiting.unsure(claim)))
                    }
                    reply => reply,
                }
            }
            // The channel's slot has moved, and the router must update its map.
            (Err(error), _) if reply::is_moved(&error) => Err(error),
            // The lock is busy, whatever happened to the subscription.
            (_, Some(reply)) => Ok(reply),
            (Ok(false), None) => self.submit(keys, claim, ttl, (connection, routing), deadline, None).await,
            (Err(error), None) => Err(error),
        };
        match &reply {
            Ok(Acquired::Queued(_)) => {}
            Ok(Acquired::Granted(_)) => self.waiting.granted(claim.id),
            // The claim may be queued anyway, unless its first attempt definitely failed.
            Err(error)
                if error.is_transient() && (attempt.resubmitted || error.kind() == ErrorKind::Unknown) => {}
            _ => self.waiting.forget(claim.id),
        }
        reply
    }

    /// Sends a claim once. With an `attempt`, it queues if the lock is busy.
    async fn submit(
        &self,
        keys: &Keys<'_>,
        claim: &Claim,
        ttl: u64,
        (connection, routing): (&Arc<Connection>, Routing),
        deadline: Instant,
        attempt: Option<&Attempt>,
    ) -> Result<Acquired> {
        let is_short = claim.ttl / 3 < self.connector.timeout();
        let options = SendOptions { deadline, is_short, asking: routing.asking };
        let attempt = attempt.map(|attempt| (self.waiting.channel_of(claim.id), attempt));
        let attempt_of = attempt.as_ref().map(|(channel, attempt)| (&**channel, *attempt));
        let job = wrote(acquire_job(keys, self.keyspace.slot_of(keys), claim, ttl, attempt_of))?;
        let reply = self.check_reply(self.connector.submit(connection, job, options).await?)?;
        let granted = |token, ttl, session| Acquired::Granted(Grant { token, ttl, session });
        if let Some(token) = reply::token(&reply) {
            return Ok(granted(token, Duration::from_millis(ttl), connection.generation));
        }
        let (value, left, ahead) = match &reply {
            Value::Array(parts) => match (parts.as_slice(), &attempt) {
                ([Value::BulkString(value), Value::Int(left)], _) => (value, *left, None),
                (
                    [Value::BulkString(value), Value::Int(left), Value::Int(ahead), since],
                    Some((_, attempt)),
                ) => {
                    let since = reply::text(since).and_then(|text| text.parse().ok()).unwrap_or(0);
                    (value, *left, Some((u64::try_from(*ahead).unwrap_or(0), since, *attempt)))
                }
                _ => return Err(reply::unexpected(&reply)),
            },
            _ => return Err(reply::unexpected(&reply)),
        };
        match (LockValue::parse(value), ahead) {
            (LockValue::Claim { id, token, .. }, _) if id == claim.id => Ok(granted(
                token,
                reply::remaining(left).unwrap_or(MAX_TTL),
                connection.generation | HANDED_OFF,
            )),
            (LockValue::Newer(shown), _) => Err(newer_protocol(&shown)),
            (lock_value, None) => Ok(Acquired::Busy(lock_value.into_holder(left))),
            (lock_value, Some((ahead, since, attempt))) => {
                let holder = Some(lock_value.into_holder(left));
                let state =
                    LockState { holder, left: reply::remaining(left), session: connection.generation };
                Ok(Acquired::Queued(self.waiting.queued(claim, attempt, (ahead, since), &state)))
            }
        }
    }

    async fn release_once(&self, held: &Held, asking: bool) -> Result<Released> {
        let has_sentinels = self.connector.sentinels().is_some();
        let before = if has_sentinels { self.connector.generation() } else { None };
        if has_sentinels {
            self.recent_releases.begin(held);
        }
        let reply = self.send_release(held, true, asking).await;
        if has_sentinels {
            let is_released = self.recent_releases.end(held.id);
            if is_released && reply.is_ok() && before.is_some() && before != self.connector.generation() {
                // A former master replied, possibly after the new one was checked for recent releases.
                let _ = Box::pin(self.send_release(held, true, asking)).await;
            }
        }
        if held.waiting {
            // Not earlier: this release also passed on any grant that arrived in the meantime.
            self.waiting.forget(held.id);
        }
        reply
    }

    /// Sends one release. `may_tombstone` blocks the claim if one of its requests may still be in flight.
    async fn send_release(&self, held: &Held, may_tombstone: bool, asking: bool) -> Result<Released> {
        let keys = self.keyspace.keys(&held.name)?;
        let deadline = self.deadline(None);
        let connection = self.connector.connection(deadline).await?;
        // A request that got a reply cannot arrive late, on any connection.
        let tombstone = may_tombstone && held.suspect;
        let job = wrote(release_job(&keys, self.keyspace.slot_of(&keys), held, tombstone))?;
        let options = SendOptions { deadline, is_short: false, asking };
        match self.check_reply(self.connector.submit(&connection, job, options).await?)? {
            Value::Int(1) => Ok(Released::Released),
            Value::Int(3) => {
                // Finish before returning, because the process may be about to exit.
                Box::pin(self.finish_hand_off(&held.name)).await;
                Ok(Released::Released)
            }
            Value::Int(0) => Ok(Released::NotHeld),
            Value::Int(2) => Ok(Released::HeldByOther),
            other => Err(reply::unexpected(&other)),
        }
    }

    /// Renews validated locks with one command per batch. Results are in input order.
    async fn renew_all(&self, batches: &[&[Renewable<'_>]], asking: bool) -> Result<Vec<Result<Renewal>>> {
        let items = || batches.iter().copied().flatten();
        // A lock near its maximum hold time asks for a short TTL, which must not time out the others.
        let longest = items().filter(|item| item.ttl > 0).map(|item| Duration::from_millis(item.ttl)).max();
        let deadline = self.deadline(longest);
        let connection = self.connector.connection(deadline).await?;
        let calls = |batches: &mut dyn Iterator<Item = &[Renewable<'_>]>, by| {
            batches.map(|batch| renew_call(&self.keyspace, batch, by)).collect::<Result<Vec<_>>>()
        };
        let send = |calls| self.connector.send_calls(&connection, calls, asking, deadline);
        let mut replies = send(calls(&mut batches.iter().copied(), ScriptRef::Digest)?).await?;
        if replies.iter().any(reply::is_unknown_script) {
            let unknown = batches.iter().zip(&replies).filter(|(_, reply)| reply::is_unknown_script(reply));
            let resubmitted = calls(&mut unknown.map(|(batch, _)| *batch), ScriptRef::Text)?;
            let mut second = send(resubmitted).await?.into_iter();
            for reply in replies.iter_mut().filter(|reply| reply::is_unknown_script(reply)) {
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
            Ok(other) => vec![Err(reply::unexpected(&other)); count],
            Err(error) => vec![Err(error); count],
        }
    }

    fn renewal(&self, reply: Value) -> Result<Renewal> {
        match self.check_reply(reply)? {
            Value::Int(-2) => Ok(Renewal::Lost),
            // The key's expiry was removed externally; the lease stays bounded.
            Value::Int(-1) => Ok(Renewal::Renewed(MAX_TTL)),
            Value::Int(left) => Ok(Renewal::Renewed(reply::remaining(left).unwrap_or_default())),
            other => Err(reply::unexpected(&other)),
        }
    }
}

/// How a claim reached a cluster node. A single server uses the default.
#[derive(Clone, Copy, Debug, Default)]
struct Routing {
    /// The slot is migrating to this node, so the command needs `ASKING`.
    asking: bool,
    /// The claim was submitted before, possibly to another node, and may already be queued.
    resubmitted: bool,
}

/// A validated renewal.
#[derive(Debug)]
struct Renewable<'a> {
    held: &'a Held,
    keys: Keys<'a>,
    /// Milliseconds; 0 only confirms.
    ttl: u64,
}

fn checked_ttl(ttl: Duration) -> Result<u64> {
    if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
        return Err(Error::invalid(format!("a TTL of {ttl:?} is out of range: 10 ms to 366 days on Redis")));
    }
    Ok(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

fn checked_record(claim: &Claim) -> Result<()> {
    if claim.record.len() <= MAX_RECORD_BYTES {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the claim's record has {} bytes, at most {MAX_RECORD_BYTES} are allowed",
        claim.record.len()
    )))
}

fn newer_protocol(shown: &str) -> Error {
    Error::new(
        ErrorKind::Rejected,
        format!("the lock is held by a version of Leasehold with an unknown protocol ({shown})"),
    )
    .advise("use the same version everywhere")
}

/// Writing into a command's memory cannot fail; the type says otherwise.
fn wrote<T>(result: std::io::Result<T>) -> Result<T> {
    result.map_err(|error| Error::invalid("the command could not be written").caused_by(error))
}

fn releasing_orphan() -> Error {
    Error::new(ErrorKind::Unavailable, "an abandoned grant of this claim is still being released")
}

fn acquire_job(
    keys: &Keys<'_>,
    slot: u16,
    claim: &Claim,
    ttl: u64,
    attempt: Option<(&str, &Attempt)>,
) -> std::io::Result<Box<Job>> {
    let mut job = Box::new(Job::new(
        Operation::Acquire,
        keys.is_plain(),
        slot,
        2 * keys.max_len() + claim.record.len() + 160,
    ));
    job.joins = attempt.is_some_and(|(_, attempt)| attempt.is_crowded);
    job.push(|out| keys.write_lock(out))?;
    job.push(|out| keys.write_fence(out))?;
    job.push(|out| out.write_all(&value_prefix(claim.id)))?;
    job.push(|out| out.write_all(claim.record.as_bytes()))?;
    job.push(|out| write!(out, "{ttl}"))?;
    job.push(|out| {
        let tokens = claim.tokens.max(1);
        if tokens > 1 || attempt.is_some() || claim.ballot.is_some() {
            write!(out, "{tokens}")?;
        }
        if let Some(ballot) = claim.ballot {
            write!(out, "@{ballot}")?;
        }
        let Some((channel, Attempt { number, window, since, .. })) = attempt else { return Ok(()) };
        write!(out, " {channel} {} {number} ", window.as_millis())?;
        match claim.queue_limit {
            Some(limit) => write!(out, "{limit}")?,
            None => out.write_all(b"-")?,
        }
        write!(out, " {since}")
    })?;
    Ok(job)
}

fn release_job(keys: &Keys<'_>, slot: u16, held: &Held, tombstone: bool) -> std::io::Result<Box<Job>> {
    let mut job = Box::new(Job::new(Operation::Release, keys.is_plain(), slot, 2 * keys.max_len() + 40));
    job.push(|out| keys.write_lock(out))?;
    job.push(|out| keys.write_fence(out))?;
    job.push(|out| {
        out.write_all(&value_prefix(held.id))?;
        if held.waiting {
            out.write_all(b"w")?;
        }
        if held.session & HANDED_OFF != 0 {
            out.write_all(b"h")?;
        }
        if tombstone { out.write_all(b"+") } else { Ok(()) }
    })?;
    Ok(job)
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

#[async_trait]
impl Store for RedisStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.acquire_once(claim, Routing::default())
            .await
            .map_err(|error| error.for_name(&claim.name).on_store(&self.connector.location))
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        self.waiting.wait_for_grant(ticket).await
    }

    async fn announce(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        self.announce_wait(ticket, owner, false)
            .await
            .map_err(|error| error.for_name(&ticket.name).on_store(&self.connector.location))
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let mut replies = Vec::with_capacity(held.len());
        let mut items = Vec::with_capacity(held.len());
        for held in held {
            let ttl = held.extend.map_or(Ok(0), checked_ttl);
            match ttl.and_then(|ttl| Ok(Renewable { held, keys: self.keyspace.keys(&held.name)?, ttl })) {
                Ok(item) => {
                    items.push(item);
                    replies.push(None);
                }
                Err(error) => replies.push(Some(Err(error))),
            }
        }
        let mut renewed = if items.is_empty() {
            Vec::new()
        } else {
            let batches: Vec<_> = items.chunks(BATCH).collect();
            self.renew_all(&batches, false).await.unwrap_or_else(|error| vec![Err(error); items.len()])
        }
        .into_iter();
        let missing = || Err(Error::new(ErrorKind::Unknown, "no reply for this lock"));
        let replies =
            replies.into_iter().map(|reply| reply.or_else(|| renewed.next()).unwrap_or_else(missing));
        let location = &self.connector.location;
        replies
            .zip(held)
            .map(|(reply, held)| reply.map_err(|error| error.for_name(&held.name).on_store(location)))
            .collect()
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        self.release_once(held, false)
            .await
            .map_err(|error| error.for_name(&held.name).on_store(&self.connector.location))
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.revoke_once(held, by, false)
            .await
            .map_err(|error| error.for_name(&held.name).on_store(&self.connector.location))
    }

    async fn replicate(&self, held: &Held, replication: &Replication) -> Result<u32> {
        self.replicate_once(held, replication, false)
            .await
            .map_err(|error| error.for_name(&held.name).on_store(&self.connector.location))
    }

    async fn revalidation_needed(&self) {
        self.connector.shared.revalidation_needed().await;
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.inspect_query(query).await.map_err(|error| error.on_store(&self.connector.location))
    }

    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    fn location(&self) -> Arc<str> {
        self.connector.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.findings().await
    }

    crate::store::former_names!(wait_for_grant, revalidation_needed);
}
#[cfg(test)]
mod tests {
    use super::*;

    fn size<'a, F: Future>(_: impl FnOnce(&'a RedisStore, &'a Claim, &'a Held) -> F) -> usize {
        std::mem::size_of::<F>()
    }

    #[test]
    fn hot_path_futures_stay_small() {
        // The default allocator has no fast path above 1 KiB, which costs callers a seventh of their time.
        assert!(size(|store, claim, _| store.acquire_once(claim, Routing::default())) <= 1024);
        assert!(size(|store, _, held| store.release_once(held, false)) <= 1024);
    }
}
