//! The Consul store.
//!
//! A lock is the key `NAME/.lock`, held by a session and flagged like Consul's own locks, so Leasehold and
//! `consul lock NAME` exclude each other. See `docs/stores/consul.md`.

mod claims;
mod config;
mod connection;
mod diagnose;
mod error;
mod keys;
mod leases;
mod limiter;
mod list;
mod making;
mod release;
mod renew;
mod revoke;
mod throttle;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;

pub use config::{ConsulConfig, DEFAULT_TIMEOUT, MOST_LOCK_DELAY, TOKEN_VARIABLE};

use crate::clock::{self, Instant};
use crate::store::{Store, Woken, check_ttl};
use crate::types::{
    Acquired, Claim, Error, ErrorKind, FencingToken, Finding, Grant, Guarantees, Held, Holder, LockView,
    MAX_RECORD_BYTES, Page, Query, Released, Renewal, Result, Revoked, Ticket,
};
use claims::{Claims, Turn};
use config::LockDelay;
use connection::{Api, Effect, Entry, Grip, Op, Txn, TxnError};
use keys::{Keyspace, LOCK_FLAGS, Occupant, SEMAPHORE_FLAGS, value_of};
use leases::{Pool, Seat, Session};
use making::Maker;
use waiting::Waiting;

/// Consul's default bounds on a session's TTL.
const LEAST_TTL: Duration = Duration::from_secs(10);
const MOST_TTL: Duration = Duration::from_secs(24 * 3600);
/// The index of the tombstone check in an acquire transaction.
const BARRED_AT: usize = 2;
/// An operation is repeated if the key changes between two of its requests.
const TRIES: usize = 4;

/// Locks in one Consul cluster, accessed through one agent.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// use leasehold::{Locks, stores::consul::{ConsulConfig, ConsulStore}};
/// let config = ConsulConfig::from_url("consul://localhost/locks")?;
/// let locks = Locks::over(ConsulStore::connect(config, tokio::runtime::Handle::current()).await?)?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ConsulStore {
    /// For acquiring and inspecting. Each client has a separate concurrency limit.
    api: Arc<Api>,
    keeping: Api,
    giving_back: Api,
    keyspace: Keyspace,
    lock_delay: LockDelay,
    pool: Arc<Pool>,
    maker: Maker,
    claims: Claims,
    waiting: Arc<Waiting>,
    guarantees: Guarantees,
}

/// The outcome of submitting a claim.
enum Taken {
    Granted(FencingToken, Grip, Duration),
    Busy(Holder, u64),
    /// The lock is free, but its lock-delay has not elapsed.
    Delayed,
}

impl ConsulStore {
    /// Connects to the agent and determines the cluster's guarantees.
    ///
    /// Connections run on `runtime`, which must have I/O and time enabled. The store's methods work under any
    /// executor.
    ///
    /// # Errors
    /// `Unavailable` if the agent is unreachable or there is no leader, `Rejected` if it rejects the token,
    /// `Invalid` if a file named in the URL cannot be read.
    ///
    /// # Round trips
    /// Two after connecting.
    pub async fn connect(config: ConsulConfig, runtime: Handle) -> Result<Arc<Self>> {
        let api = Arc::new(Api::new(&config, runtime)?);
        let guarantees = list::guarantees(&api, config.lock_delay).await?;
        let (keeping, pool, lock_delay) =
            (api.beside(connection::KEEPING), Arc::default(), config.lock_delay);
        let maker = Maker { api: api.clone(), keeping: keeping.clone(), pool, lock_delay };
        let store = Arc::new(Self {
            keyspace: Keyspace::new(&config.prefix),
            lock_delay,
            pool: maker.pool.clone(),
            maker,
            claims: Claims::default(),
            waiting: Arc::new(Waiting::new(api.clone())),
            guarantees,
            keeping,
            giving_back: api.beside(connection::GIVING_BACK),
            api,
        });
        let reaping = release::reap(Arc::downgrade(&store), store.claims.shares.clone());
        store.api.runtime().spawn(reaping);
        Ok(store)
    }

    /// Returns the numbers of tracked claims, waiters and pooled sessions, for leak tests.
    #[doc(hidden)]
    pub fn remembered(&self) -> (usize, usize, usize) {
        (self.claims.len(), self.waiting.len(), self.pool.len())
    }

    /// Validates a claim without any I/O, and returns its session TTL.
    fn checked(&self, claim: &Claim) -> Result<Duration> {
        check_ttl(&self.guarantees, claim.ttl)?;
        if claim.record.len() > MAX_RECORD_BYTES {
            return Err(Error::invalid(format!(
                "the record of the claim has {} bytes, at most {MAX_RECORD_BYTES} are allowed",
                claim.record.len()
            )));
        }
        if claim.tokens > 1 {
            let what = "Consul gives one token with a grant, and a block of them was asked for";
            return Err(Error::new(ErrorKind::Unsupported, what).advise(
                "use the default fairness: a lock is not passed on within a process over this store",
            ));
        }
        Ok(whole_millis(claim.ttl))
    }

    async fn acquire_once(&self, claim: &Claim) -> Result<Acquired> {
        let ttl = self.checked(claim)?;
        let began = clock::now();
        let within = self.api.within(Some(ttl));
        let key = self.keyspace.key(&claim.name);
        let mut turn = if let Some(turn) = self.claims.present_again(claim)? {
            turn
        } else {
            let seat = self.seat(claim, ttl, within).await?;
            let its = seat.session().clone();
            let turn = self.claims.present(claim, seat);
            // The claim was rejected, or got another session in the meantime.
            if turn.as_ref().ok().is_none_or(|turn| !Arc::ptr_eq(&turn.session, &its)) {
                self.give_back(its);
            }
            turn?
        };
        let taken = self.take(&key, claim, &mut turn, (began, within)).await;
        if let Ok(Taken::Granted(token, grip, ttl)) = taken {
            turn.granted(token, grip);
            self.waiting.granted(&claim.name, claim.id, token.get());
            return Ok(Acquired::Granted(Grant { token, ttl: ttl.min(claim.ttl), session: 0 }));
        }
        // A foreign session that holds nothing for this claim is left to its creator.
        if let Some(session) = turn.refused().filter(|session| !session.is_strange) {
            self.give_back(session);
        }
        match taken? {
            Taken::Busy(holder, index) if claim.queue => {
                self.waiting.busy(&claim.name, claim.id, index);
                Ok(Acquired::Queued(Ticket::without_queue(claim).with_holder(Some(holder))))
            }
            Taken::Delayed if claim.queue => {
                self.waiting.delayed(&claim.name, claim.id, self.lock_delay.of(ttl));
                Ok(Acquired::Queued(Ticket::without_queue(claim).with_holder(Some(nobody()))))
            }
            Taken::Busy(holder, _) => Ok(Acquired::Busy(holder)),
            Taken::Delayed | Taken::Granted(..) => Ok(Acquired::Busy(nobody())),
        }
    }

    /// Tries to lock the key. Each request is conditional on the state last seen, so a late or duplicate
    /// request has no effect.
    async fn take(
        &self,
        key: &str,
        claim: &Claim,
        turn: &mut Turn<'_>,
        (began, within): (Instant, Duration),
    ) -> Result<Taken> {
        let (mut unlocked, mut is_replaced): (Option<u64>, bool) = (None, false);
        for _ in 0..TRIES {
            if turn.session.is_strange {
                // Its creator may destroy it at any time, so it may keep a lock but must not take one.
                let entry = self.api.entry(key, within).await?;
                if let Some(taken) = self.seen(entry.as_ref(), claim, turn, (began, within)).await? {
                    return Ok(taken);
                }
                unlocked = entry.map(|entry| entry.modify_index);
                turn.replace(self.seat(claim, whole_millis(claim.ttl), within).await?);
            }
            let session = turn.session.clone();
            let value = value_of(claim.id, (session.ttl, session.is_shared), None, &claim.record);
            let as_seen = match unlocked {
                None => Op::new("check-not-exists", key),
                Some(index) => Op::new("check-index", key).at(index),
            };
            let bar = self.keyspace.bar(claim.id, &session.id);
            let mut ops = vec![as_seen, Op::new("lock", key).of(&session.id).with(&value, LOCK_FLAGS)];
            if session.is_shared {
                ops.push(Op::new("check-not-exists", &bar));
            }
            turn.sent();
            let answer = self.api.txn(&ops, (Effect::Writes, within)).await;
            if is_answer(&answer) {
                turn.answered();
            }
            let errors = match answer? {
                Txn::Conflict(errors) => errors,
                Txn::Done(entries) => {
                    let grip = entries.last().map(Entry::grip).ok_or_else(unexpected)?;
                    return Ok(Taken::Granted(FencingToken::new(grip.index), grip, session.left(began)));
                }
            };
            if errors.iter().any(|error| error.op_index == BARRED_AT) {
                let what = "this claim was withdrawn before its request arrived";
                return Err(Error::new(ErrorKind::Rejected, what));
            }
            if says(&errors, "lock delay") {
                return Ok(Taken::Delayed);
            }
            let entry = self.api.entry(key, within).await?;
            if let Some(taken) = self.seen(entry.as_ref(), claim, turn, (began, within)).await? {
                return Ok(taken);
            }
            unlocked = entry.map(|entry| entry.modify_index);
            if says(&errors, "invalid session") {
                if std::mem::replace(&mut is_replaced, true) {
                    let what = "Consul ends sessions as soon as they are made";
                    return Err(Error::new(ErrorKind::Unavailable, what));
                }
                turn.replace(if session.is_shared {
                    self.pool.forget(&session);
                    self.shared_session(session.ttl, within).await?
                } else {
                    Seat::new(self.maker.make(&self.api, (session.ttl, false), within).await?)
                });
            }
        }
        // On every attempt the lock was held, but released before its holder could be read.
        Ok(Taken::Busy(Holder::default(), 0))
    }

    /// Interprets a key that could not be locked. Returns `None` if the lock is free.
    async fn seen(
        &self,
        entry: Option<&Entry>,
        claim: &Claim,
        turn: &mut Turn<'_>,
        (began, within): (Instant, Duration),
    ) -> Result<Option<Taken>> {
        let Some(entry) = entry else { return Ok(None) };
        if entry.flags != LOCK_FLAGS {
            return Err(another_kind(entry));
        }
        let Some(session) = entry.session() else { return Ok(None) };
        match Occupant::of(Some(entry)) {
            Occupant::Claim { value, token } if value.id == claim.id => {
                if session != turn.session.id {
                    turn.is_held_by(Session::strange(session, value.ttl, value.is_shared));
                }
                let session = turn.session.clone();
                if session.is_strange && session.is_shared {
                    // Its creator will expire the claim at an unknown time. The next renewal moves the lock.
                    return Ok(Some(Taken::Granted(token, entry.grip(), Duration::ZERO)));
                }
                if session.left(began) < session.ttl / 2 {
                    let sent = clock::now();
                    if !self.api.renew_session(&session.id, within).await? {
                        return Ok(None);
                    }
                    session.renewed(sent);
                }
                Ok(Some(Taken::Granted(token, entry.grip(), session.left(began))))
            }
            occupant => {
                let left = match &occupant {
                    Occupant::Claim { value, .. } => self.claims.left(&claim.name, value.id),
                    _ => None,
                };
                let holder = occupant.into_holder(left).unwrap_or_default();
                Ok(Some(Taken::Busy(holder, entry.modify_index)))
            }
        }
    }
}

fn whole_millis(span: Duration) -> Duration {
    Duration::from_millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX))
}

fn says(errors: &[TxnError], words: &str) -> bool {
    errors.iter().any(|error| error.what.contains(words))
}

/// Whether the result shows what happened to the lock.
fn is_answer(answer: &Result<Txn>) -> bool {
    match answer {
        Ok(Txn::Done(entries)) => !entries.is_empty(),
        Ok(Txn::Conflict(_)) => true,
        Err(error) => error.kind() != ErrorKind::Unknown,
    }
}

/// The placeholder reported as the holder during a lock-delay.
fn nobody() -> Holder {
    let foreign = "nobody: Consul's lock-delay, after a holder that was lost";
    Holder { foreign: Some(foreign.into()), ..Holder::default() }
}

fn unexpected() -> Error {
    Error::new(ErrorKind::Unknown, "the answer of the transaction has no entry")
}

fn another_kind(entry: &Entry) -> Error {
    let what = match entry.flags {
        SEMAPHORE_FLAGS => format!("the key {} is that of a Consul semaphore, not of a lock", entry.key),
        flags => format!("the key {} is not a lock's: its flags are {flags:#x}", entry.key),
    };
    Error::new(ErrorKind::Rejected, what).advise("use another name or prefix, or remove the key")
}

impl Drop for ConsulStore {
    fn drop(&mut self) {
        // Wake the reaper so that it exits.
        self.claims.shares.notify_one();
    }
}

#[async_trait]
impl Store for ConsulStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.acquire_once(claim)
            .await
            .map_err(|error| error.for_name(&claim.name).on_store(&self.api.location))
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        self.waiting.wait_for_grant(&ticket.name, ticket.id, self.keyspace.key(&ticket.name)).await;
        Woken::Look
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let answers = self.renew_all(held).await.into_iter().zip(held);
        let location = &self.api.location;
        answers
            .map(|(answer, held)| answer.map_err(|error| error.for_name(&held.name).on_store(location)))
            .collect()
    }

    async fn revalidation_needed(&self) {
        self.pool.disturbed.notified().await;
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        self.release_once(held).await.map_err(|error| error.for_name(&held.name).on_store(&self.api.location))
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.revoke_once(held, by)
            .await
            .map_err(|error| error.for_name(&held.name).on_store(&self.api.location))
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.look_at(query).await.map_err(|error| error.on_store(&self.api.location))
    }

    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    fn location(&self) -> Arc<str> {
        self.api.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.findings().await
    }

    crate::store::former_names!(wait_for_grant, revalidation_needed);
}
