//! The Consul store.
//!
//! A lock is the key `NAME/.lock`, held by a session and flagged like Consul's own locks, so Leasehold and
//! `consul lock NAME` exclude each other. Readers and permit holders are the *members* of a *group*: each has a
//! key of its own, and `NAME/.lock` is the *document* of `consul lock -n`, which lists their sessions. See
//! `internals.md`.

mod cleanup;
mod client;
mod format;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod group;
mod inspect;
mod lock;
mod state;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;

use super::common::limiter::LimitPerLock;
use super::common::round_trip;
use super::common::shared_lease::SecondLooks;
use crate::clock;
use crate::store::{Store, Woken};
use crate::types::{
    Acquired, Claim, Finding, Guarantees, Held, LockView, Name, Page, Query, Reachability, Released, Renewal,
    Result, Revoked, Ticket, Withdrawal,
};
use cleanup::expired_notes::Sweeper;
use cleanup::orphans::Orphans;
use client::agent;
use client::connection::{self, Client};
use format::keys::Keyspace;
use lock::contended::Contended;
use lock::groups::Groups;
use lock::streaks::Streaks;
use lock::waiting::Waiting;
use state::claims::{self, Claims};
use state::leases::Sessions;

pub use client::config::{ConsulConfig, DEFAULT_TIMEOUT, MAX_LOCK_DELAY, TOKEN_VARIABLE};

/// The limit on attempts at an operation, which is repeated if the key changes between two of its requests.
const MAX_ATTEMPTS: usize = 4;

/// Locks in one Consul cluster, accessed through one agent.
///
/// Its sessions belong to the catalog node `leasehold-sessions`, so they outlast an agent that leaves the cluster. With
/// ACLs, that needs a permission: see `docs/reference/stores/consul.md#permissions`.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// use leasehold::{Connector, stores::consul::{ConsulConfig, ConsulStore}};
/// let config = ConsulConfig::from_url("consul://localhost/locks")?;
/// let locks = Connector::from_config(config).connect().await?;
/// assert!(locks.store::<ConsulStore>().is_some());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct ConsulStore {
    /// The client for acquiring and inspecting locks. Each of the three clients has a separate concurrency
    /// limit.
    client: Arc<Client>,
    renew_client: Client,
    release_client: Client,
    /// `arrivals` and `departures` limit the concurrent requests for each lock. One lock may use all permits
    /// of `client` or `release_client`, but its further requests wait here instead of queueing for those
    /// permits.
    arrivals: LimitPerLock,
    departures: LimitPerLock,
    keyspace: Keyspace,
    sessions: Arc<Sessions>,
    sweeper: Arc<Sweeper>,
    /// The sweeper of orphaned keys. It is `None` without a lock-delay, because Consul then deletes a
    /// session's keys when the session ends.
    orphans: Option<Arc<Orphans>>,
    claims: Claims,
    second_looks: SecondLooks<claims::Leftover>,
    streaks: Streaks,
    contended: Contended,
    waiting: Arc<Waiting>,
    groups: Groups,
    guarantees: Guarantees,
    has_warned_of_ttl: AtomicBool,
}

impl ConsulStore {
    /// Connects to the agent and determines the cluster's guarantees.
    ///
    /// Connections run on `runtime`, which must have I/O and time enabled. The store's methods work under any
    /// executor.
    ///
    /// Locks are lost while `runtime` is blocked, so prefer [`Connector::from_config`](crate::Connector::from_config).
    ///
    /// # Errors
    /// `Unavailable` if the agent is unreachable or there is no leader, `Rejected` if it rejects the token,
    /// `Invalid` if a file named in the URL cannot be read.
    ///
    /// # Round trips
    /// The call takes two round trips after connecting. One call in 32 also spends up to a second on deleting
    /// the keys of expired locks.
    pub async fn connect(config: ConsulConfig, runtime: Handle) -> Result<Arc<Self>> {
        let client = Arc::new(Client::new(&config, runtime).await?);
        let guarantees = agent::guarantees(&client, &config).await?;
        let keyspace = Keyspace::new(&config.prefix);
        let renew_client = client.with_limit(connection::MAX_CONCURRENT_RENEWALS);
        let orphans = guarantees.lock_delay.map(|_| Orphans::new(&client, keyspace.clone()));
        if let Some(orphans) = &orphans
            && !config.setup.is_deferred
        {
            orphans.sweep_sometimes().await;
        }
        let store = Arc::new(Self {
            sweeper: Sweeper::new(client.clone(), keyspace.clone()),
            keyspace,
            sessions: Sessions::new(client.clone(), renew_client.clone(), config.lock_delay),
            orphans,
            claims: Claims::default(),
            second_looks: SecondLooks::default(),
            streaks: Streaks::default(),
            contended: Contended::default(),
            waiting: Arc::new(Waiting::new(client.clone())),
            groups: Groups::default(),
            arrivals: LimitPerLock::new(connection::MAX_CONCURRENT_REQUESTS),
            departures: LimitPerLock::new(connection::MAX_CONCURRENT_RELEASES),
            guarantees,
            has_warned_of_ttl: AtomicBool::new(false),
            renew_client,
            release_client: client.with_limit(connection::MAX_CONCURRENT_RELEASES),
            client,
        });
        store.start_maintenance();
        Ok(store)
    }

    /// Returns the numbers of tracked claims, waiters or groups, and pooled sessions, for leak tests.
    #[doc(hidden)]
    pub fn remembered(&self) -> (usize, usize, usize) {
        (self.claims.len(), self.waiting.len() + self.groups.len(), self.sessions.pool.count())
    }

    /// Adds the store and the lock to an error.
    fn located<T>(&self, name: &Name, reply: Result<T>) -> Result<T> {
        reply.map_err(|error| error.on_store(&self.client.location).for_name(name))
    }

    /// Logs the first TTL that the lock-delay does not cover.
    fn warn_of_long_ttl(&self, ttl: Duration) {
        let Some(lock_delay) = self.guarantees.lock_delay.filter(|delay| ttl > *delay) else { return };
        if !self.has_warned_of_ttl.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                store = %self.client.location, ?ttl, ?lock_delay,
                "the TTL exceeds the lock-delay: two holders are possible if Consul ends the session early"
            );
        }
    }
}

impl Drop for ConsulStore {
    fn drop(&mut self) {
        // Wake the reapers so that they exit.
        self.groups.needs_maintenance.notify_one();
        self.claims.new_shared_claim.notify_one();
    }
}

#[async_trait]
impl Store for ConsulStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        if claim.name.is_note() {
            return self.located(&claim.name, self.create_note(claim).await);
        }
        self.warn_of_long_ttl(claim.ttl);
        let call = self.claims.ledger.acquire(claim).await?;
        let was_waiting = self.waiting.contains(&claim.name, claim.id);
        let reply = self.located(&claim.name, call.answered(self.acquire_claim(claim).await));
        // After these errors no release need follow, or it may have ended before the claim became a waiter.
        if reply.as_ref().is_err_and(|error| error.needs_new_claim() || !error.is_transient() || !was_waiting)
        {
            self.waiting.forget(&claim.name, claim.id);
        }
        reply
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        match self.groups.find(&ticket.name).filter(|_| !self.waiting.contains(&ticket.name, ticket.id)) {
            Some(group) => group.wait(ticket.id, &self.client, &self.waiting).await,
            None => {
                self.waiting.wait_for_grant(&ticket.name, ticket.id, self.keyspace.key(&ticket.name)).await;
            }
        }
        Woken::Look
    }

    fn reachability(&self, _name: &Name) -> Reachability {
        self.client.pool.reachability()
    }

    async fn reconnect(&self, _name: &Name) -> Result<()> {
        self.client.get(&["status", "leader"], &[]).await.map(drop)
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.warn_of_long_ttl(held.iter().filter_map(|held| held.extend).max().unwrap_or_default());
        let sent = clock::now();
        let replies = self.renew_all(held).await;
        // A lease has time for few tries, and connections that were opened during this one may be silent by now too.
        if replies.iter().any(|reply| matches!(reply, Err(error) if error.is_unanswered())) {
            self.client.pool.give_up_newer(sent);
        }
        replies.into_iter().zip(held).map(|(reply, held)| self.located(&held.name, reply)).collect()
    }

    async fn revalidation_needed(&self) {
        self.sessions.revalidate.notified().await;
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        if held.name.is_note() {
            return self.located(&held.name, self.delete_note(held).await);
        }
        let call = self.claims.ledger.release(held);
        let reply = self.release_claim(&call.held).await;
        call.answered(self.located(&held.name, reply))
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.claims.ledger.check_not_granted(held.id)?;
        if let Some(grant) = self.located(&held.name, self.claim_while_leaving(held).await)? {
            return Ok(Withdrawal::Granted(grant));
        }
        if let Some(grant) = self.located(&held.name, self.join_while_leaving(held).await)? {
            return Ok(Withdrawal::Granted(grant));
        }
        let Some(call) = self.claims.ledger.withdraw(held) else {
            return self.release(held).await.map(|_| Withdrawal::Left);
        };
        call.answered(self.located(&held.name, self.withdraw_claim(held).await.map(|()| Withdrawal::Left)))
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        if held.name.is_note() {
            return self.located(&held.name, self.replace_note(held, by).await);
        }
        self.located(&held.name, self.revoke_claim(held, by).await)
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.query(query).await.map_err(|error| error.on_store(&self.client.location))
    }

    fn needs_prompt_polls(&self, _name: &Name) -> bool {
        true
    }

    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    fn location(&self) -> Arc<str> {
        self.client.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        self.findings().await.unwrap_or_else(round_trip::unreachable)
    }
}
