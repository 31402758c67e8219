//! The Kubernetes store.
//!
//! A lock is a Lease. An annotation has its state, and every change is conditional on the version that it is based
//! on. The `spec` shows the holder, so Leasehold and client-go's leader election exclude each other. See
//! `README.md` for why that is safe, and `protocol.md` for the formats.

mod client;
mod format;
mod inspect;
mod lock;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;

use super::common::round_trip;
use crate::clock::task::locked;
use crate::store::ledger::Ledger;
use crate::store::{Store, Woken, check_mode, check_record, check_ttl};
use crate::types::{
    Acquired, Claim, Error, Fencing, Finding, Guarantees, Held, LockView, Mode, Name, Page, Query,
    Reachability, Released, Renewal, Result, Revoked, Ticket, stable_hash,
};
use client::connection::Client;
use client::error::write_hangs;
use inspect::census::Census;
use inspect::{diagnose, list};
use lock::cache::{LockTable, Source};
use lock::rules::{Edit, FEWER_HOLDERS, max_holders};
use lock::transaction::{Purpose, Transaction};
use lock::waiting;

pub use client::config::KubernetesConfig;

const MIN_TTL: Duration = Duration::from_secs(2);
/// The writer's and the taker's rounding of the server's time, the allowed skew, and the waiter's polling.
const SLACK: Duration = Duration::from_secs(3);

/// Locks in the Leases of one Kubernetes namespace.
///
/// ```
/// use leasehold::{Connector, stores::kubernetes::{KubernetesConfig, KubernetesStore}};
/// async fn tidy() -> leasehold::Result<usize> {
///     let locks = Connector::from_config(KubernetesConfig::from_url("kubernetes:")?).connect().await?;
///     locks.store::<KubernetesStore>().expect("a Kubernetes store").clean_up().await
/// }
/// ```
#[derive(Debug)]
pub struct KubernetesStore {
    client: Arc<Client>,
    ledger: Arc<Ledger>,
    locks: LockTable,
    guarantees: Guarantees,
    census: Arc<Census>,
}

impl KubernetesStore {
    /// Connects to the API server.
    ///
    /// Connections run on `runtime`, which must have I/O and time enabled. The store's methods work under any
    /// executor.
    ///
    /// Locks are lost while `runtime` is blocked, so prefer [`Connector::from_config`](crate::Connector::from_config).
    ///
    /// # Errors
    /// `Unavailable` if the server is unreachable, `Rejected` if it rejects the token, `Invalid` if a file cannot
    /// be read.
    ///
    /// # Round trips
    /// Two after connecting.
    pub async fn connect(config: KubernetesConfig, runtime: Handle) -> Result<Arc<Self>> {
        let client =
            Client::new(&config, runtime).await.map_err(|error| error.on_store(&config.location()))?;
        let client = Arc::new(client);
        let guarantees = Guarantees {
            fencing: Fencing::TimeFloor,
            all_modes: true,
            slack: SLACK,
            least_ttl: MIN_TTL,
            knows_waiters: false,
            ..Guarantees::strict(client.run(diagnose::server(client.clone())).await?)
        };
        let census = client.run(Census::start(client.clone(), config.max_leases)).await?;
        Ok(Arc::new(Self { client, ledger: Arc::default(), locks: LockTable::default(), guarantees, census }))
    }

    /// Deletes the Leases that Leasehold has created and that nobody has used for an hour, or for five minutes if
    /// they had a note that has ended. Returns their number.
    ///
    /// A process does this in the background when it creates a Lease, at most every five minutes.
    ///
    /// # Errors
    /// `Rejected` without the permissions to list and delete Leases, or any other store error.
    pub async fn clean_up(&self) -> Result<usize> {
        self.client.run(list::clean_up(self.client.clone(), usize::MAX)).await
    }

    /// Applies `rule` to a lock atomically.
    async fn change<T: Send + 'static>(
        &self,
        name: &Name,
        (purpose, timeout): (Purpose, Duration),
        rule: impl Fn(&mut Edit) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let lock = self.locks.get(name);
        let transaction =
            Transaction { client: self.client.clone(), lock: lock.clone(), purpose, timeout, via: None };
        let outcome = self.client.run(Box::pin(transaction.run(rule))).await;
        let (reply, reading) = outcome.map_err(|error| error.for_name(name))?;
        // That `show` gets an answer says nothing about writes.
        if !matches!(purpose, Purpose::Other) {
            *locked(&lock.hangs_until) = None;
        }
        if reading.source == Source::Creation {
            self.census.after_creation();
        }
        Ok(reply)
    }

    fn check(&self, claim: &Claim) -> Result<()> {
        let checked =
            check_ttl(&self.guarantees, claim.ttl).and(check_mode(claim.mode)).and(check_record(claim));
        let checked = checked.and_then(|()| match claim.mode {
            Mode::Permit { count, of } if u64::from(of / count) > max_holders(claim.ttl) => {
                let (fit, max) = (of / count, max_holders(claim.ttl));
                let what = format!(
                    "{fit} such claims would fit, but with this TTL a Lease has at most {max} holders"
                );
                Err(Error::invalid(what).advise(FEWER_HOLDERS))
            }
            _ => Ok(()),
        });
        checked.map_err(|error| error.on_store(&self.client.location).for_name(&claim.name))
    }
}

#[async_trait]
impl Store for KubernetesStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.acquire_claim(claim).await
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        waiting::wait(&self.client, &self.locks.get(&ticket.name), ticket).await;
        Woken::Look
    }

    fn needs_prompt_polls(&self, _name: &Name) -> bool {
        true
    }

    fn renewal_group(&self, name: &Name) -> u64 {
        stable_hash(b"", name.as_bytes())
    }

    fn reachability(&self, name: &Name) -> Reachability {
        match self.client.pool.reachability() {
            silent @ Reachability::Silent(_) => silent,
            _ if self.locks.hangs(name) => {
                Reachability::Down(write_hangs().into_unavailable().on_store(&self.client.location))
            }
            other => other,
        }
    }

    async fn reconnect(&self, _name: &Name) -> Result<()> {
        self.client.run(diagnose::server(self.client.clone())).await.map(drop)
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        self.renew_all(held).await
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        self.release_claim(held).await
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.revoke_claim(held, by).await
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let items = match query {
            Query::One(name) => {
                let view = |edit: &mut Edit| {
                    // `waiters` stays 0, because the number of waiters is unknown.
                    let queue = edit.lease.reserver().into_iter().collect();
                    Ok(LockView { queue, ..edit.lease.view(edit.now) })
                };
                vec![self.change(name, (Purpose::Other, self.client.timeout), view).await?]
            }
            Query::Prefix { prefix, after, limit } => {
                return self
                    .client
                    .run(list::held(self.client.clone(), prefix.clone(), after.clone(), *limit))
                    .await;
            }
            Query::Waits { .. } => Vec::new(),
        };
        Ok(Page { items, next: None })
    }

    fn guarantees(&self) -> Guarantees {
        self.guarantees.clone()
    }

    fn outage_group(&self, _name: &Name) -> u64 {
        0
    }

    fn location(&self) -> Arc<str> {
        self.client.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        let findings = diagnose::findings(self.client.clone(), self.census.max());
        self.client.run(findings).await.unwrap_or_else(round_trip::unreachable)
    }
}
