//! The PostgreSQL store.
//!
//! The rules of the lock are functions in a schema of their own, which is created on first use or with
//! [`schema_sql`]. Each request is one statement, so no transaction ever waits for a client.

mod client;
mod config;
pub mod fence;
mod format;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod inspect;
mod lock;
mod schema;
mod state;

use std::sync::Arc;

use async_trait::async_trait;
use tokio::runtime::Handle;

use crate::clock;
use crate::clock::task::{RemoteTask, spawn_on};
use crate::store::grace::{after_inspect, after_release, after_renewals, outsiders};
use crate::store::ledger::Ledger;
use crate::store::{Store, Woken, check_mode, check_record, check_ttl_of};
use crate::types::{
    Acquired, Claim, Error, Finding, Guarantees, Held, LockView, Name, Page, Query, Reachability, Released,
    Renewal, Result, Revoked, Ticket, Withdrawal,
};
use client::Connector;
pub use config::{DEFAULT_TIMEOUT, PASSWORD_VARIABLE, PostgresConfig, USERNAME_VARIABLE};
use format::request::Request;
use format::rows::Reply;
use inspect::{diagnose, guarantees, list};
use lock::batch::Batcher;
use lock::listener::Listener;
use lock::{heartbeat, renew};
pub use schema::schema_sql;
use state::grace;
use state::shared::StoreContext;

/// Locks in a PostgreSQL database, over one connection.
///
/// ```no_run
/// # async fn example() -> leasehold::Result<()> {
/// use leasehold::{Connector, stores::postgres::{PostgresConfig, PostgresStore}};
/// let config = PostgresConfig::from_url("postgres://app@localhost/shop")?;
/// let locks = Connector::from_config(config).connect().await?;
/// assert!(locks.store::<PostgresStore>().is_some());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct PostgresStore {
    ledger: Ledger,
    shared: Arc<StoreContext>,
    batcher: Batcher,
    guarantees: Guarantees,
    _tasks: [RemoteTask<()>; 2],
}

impl PostgresStore {
    /// Connects to the primary, and creates or upgrades the schema. All I/O runs on `runtime`.
    ///
    /// Locks are lost while `runtime` is blocked, so prefer [`Connector::from_config`](crate::Connector::from_config).
    ///
    /// # Errors
    /// `Unavailable` if no primary can be reached. `Rejected` if the login fails, a privilege is missing, or the
    /// schema is from a newer release. With a grace period, `Unsupported` if the server cannot keep one.
    pub async fn connect(config: PostgresConfig, runtime: Handle) -> Result<Arc<Self>> {
        let connector = Connector::new(config, runtime)?;
        let location = connector.location.clone();
        Box::pin(Self::open(connector)).await.map(Arc::new).map_err(|error| error.on_store(&location))
    }

    async fn open(connector: Arc<Connector>) -> Result<Self> {
        let shared = Arc::new(StoreContext::open(connector).await?);
        let config = &shared.connector.config;
        if let Some(length) = config.grace.filter(|_| !config.setup.is_deferred) {
            grace::declare(&shared, length).await?;
        }
        let listener = Listener::start(shared.clone()).await;
        let guarantees = guarantees::read(&shared).await?;
        let runtime = &shared.connector.runtime;
        let tasks = [spawn_on(runtime, listener.run()), spawn_on(runtime, heartbeat::run(shared.clone()))];
        Ok(Self {
            ledger: Ledger::default(),
            batcher: Batcher::start(&shared),
            shared,
            guarantees,
            _tasks: tasks,
        })
    }

    fn check(&self, claim: &Claim) -> Result<()> {
        check_ttl_of(&self.guarantees, &claim.name, claim.ttl, claim.beyond_grace)
            .and_then(|()| check_mode(claim.mode))
            .and_then(|()| check_record(claim))
            .map_err(|error| self.with_context(error, &claim.name))
    }

    fn failure(&self, reply: Result<Reply>, name: &Name) -> Error {
        self.with_context(reply.map_or_else(|error| error, Reply::into_error), name)
    }

    fn with_context(&self, error: Error, name: &Name) -> Error {
        error.on_store(&self.location()).for_name(name)
    }
}

#[async_trait]
impl Store for PostgresStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.check(claim)?;
        let call = self.ledger.acquire(claim).await?;
        let (waiters, sent) = (&self.shared.waiters, clock::read());
        let _active = claim.queue.then(|| waiters.register(claim, sent));
        let request = Request::acquire(&self.stored(claim), &self.shared.channel, sent.boot);
        let result = match self.batcher.submit(request).await {
            Ok(Reply::Granted(grant)) => Ok(Acquired::Granted(grant)),
            Ok(Reply::Busy(holder)) => Ok(Acquired::Busy(holder)),
            Ok(Reply::Queued { ahead, holder }) => {
                Ok(Acquired::Queued(Ticket::new(claim).with_ahead(ahead).with_holder(Some(holder))))
            }
            other => Err(self.failure(other, &claim.name)),
        };
        match &result {
            Ok(Acquired::Queued(ticket)) => waiters.queued(ticket),
            _ => waiters.forget(claim.id),
        }
        call.answered(result)
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        self.shared.waiters.wait_for_grant(ticket).await.checked(&self.ledger, ticket)
    }

    fn reachability(&self, _name: &Name) -> Reachability {
        self.shared.connector.reachability()
    }

    async fn reconnect(&self, _name: &Name) -> Result<()> {
        self.shared.connector.connection(self.shared.deadline()).await.map(drop)
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let mut results = renew::renew(&self.shared, &self.guarantees, held).await;
        after_renewals(self, held, &mut results).await;
        results
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        let mut call = self.ledger.release(held);
        // The standby may lack the first release. A tombstone makes this one wait for it, whatever it finds.
        call.held.suspect |= call.is_repeated;
        self.shared.waiters.forget(held.id);
        let reply = match self.batcher.release(&self.shared, Request::release(&call.held)).await {
            Ok(Reply::Released) => Ok(Released::Released),
            Ok(Reply::NotHeld) => Ok(Released::NotHeld),
            Ok(Reply::HeldByOther) => Ok(Released::HeldByOther),
            other => Err(self.failure(other, &held.name)),
        };
        after_release(self, held, call.answered(reply)?).await
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        let call = if self.shared.has_withdrawal() { self.ledger.withdraw(held) } else { None };
        let Some(call) = call else { return self.release(held).await.map(|_| Withdrawal::Left) };
        let reply = tokio::select! {
            biased;
            Some(grant) = self.shared.waiters.pushed_grant(held) => Ok(Reply::Granted(grant)),
            reply = self.batcher.withdraw(&self.shared, Request::withdraw(held)) => reply,
        };
        self.shared.waiters.forget(held.id);
        call.answered(match reply {
            Ok(Reply::Granted(grant)) => Ok(Withdrawal::Granted(grant)),
            Ok(Reply::NotHeld | Reply::HeldByOther) => Ok(Withdrawal::Left),
            other => Err(self.failure(other, &held.name)),
        })
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.check(by)?;
        match self.batcher.submit(Request::revoke(held, &self.stored(by))).await {
            Ok(Reply::Granted(grant)) => Ok(Revoked::Revoked(grant.ttl)),
            Ok(Reply::NotHeld) => Ok(Revoked::NotHeld),
            Ok(Reply::HeldByOther) => Ok(Revoked::HeldByOther),
            other => Err(self.failure(other, &held.name)),
        }
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let page =
            list::inspect(&self.shared, query).await.map_err(|error| error.on_store(&self.location()))?;
        after_inspect(self, query, page).await
    }

    async fn revalidation_needed(&self) {
        self.shared.revalidation_needed.notified().await;
    }

    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    fn location(&self) -> Arc<str> {
        self.shared.connector.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        let mut findings = diagnose::diagnose(&self.shared, &self.guarantees).await;
        findings.extend(outsiders(self).await);
        findings
    }

    crate::store::former_names!(wait_for_grant, revalidation_needed);
}
