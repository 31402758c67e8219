//! The Kubernetes store.
//!
//! A lock is a Lease. An annotation has its state, and every change is conditional on the version that it is based
//! on. The `spec` shows the holder, so Leasehold and client-go's leader election exclude each other. See
//! `README.md` for why that is safe, and `protocol.md` for the formats.

mod client;
mod format;
mod inspect;
mod lock;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;

use super::common::round_trip;
use crate::clock;
use crate::clock::task::{join_all, locked};
use crate::store::lease::capped_timeout;
use crate::store::ledger::Ledger;
use crate::store::{Store, Woken, check_mode, check_record, check_ttl};
use crate::types::{
    Acquired, Claim, Error, Fencing, Finding, Guarantees, Held, LockView, Mode, Name, Page, Query,
    Reachability, Released, Renewal, Result, Revoked, Ticket, stable_hash,
};
use client::connection::Client;
use inspect::census::Census;
use inspect::{diagnose, list};
use lock::cache::{Lock, LockTable, Source};
use lock::rules::{Edit, FEWER_HOLDERS, max_holders};
use lock::transaction::{Purpose, Transaction};
use lock::waiting;

pub use client::config::KubernetesConfig;

const MIN_TTL: Duration = Duration::from_secs(2);
/// The writer's and the taker's rounding of the server's time, the allowed skew, and the waiter's polling.
const SLACK: Duration = Duration::from_secs(3);
/// A shorter TTL does not shorten the timeout of a renewal any further.
const MIN_CAPPING_TTL: Duration = Duration::from_secs(3);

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

    /// Applies a claim, unless that would create a Lease for which there is no room.
    async fn submit(&self, claim: &Claim, lock: &Arc<Lock>) -> Result<Acquired> {
        let purpose = Purpose::Claim {
            is_exclusive: claim.mode.is_exclusive(),
            wanted_until: clock::now().plus(claim.time_left),
        };
        loop {
            let (ledger, census, own) = (self.ledger.clone(), self.census.clone(), claim.clone());
            let lock = lock.clone();
            let rule = move |edit: &mut Edit| {
                // Held across the check, so that a release either fails it or learns of the write.
                let mut unwritten = locked(&lock.unwritten);
                // A release that begins after this check writes a later version than the one that the claim is
                // based on.
                ledger.check_live(own.id)?;
                let has_room = edit.lease.exists() || census.admit();
                // A note records what has already happened. Refusing it could make a job run twice.
                let is_admitted = has_room || own.name.is_note();
                let reply = is_admitted.then(|| edit.acquire(&own)).transpose()?;
                if edit.is_changed {
                    unwritten.remove(&own.id);
                }
                Ok((reply, has_room))
            };
            match self.change(&claim.name, (purpose, self.client.timeout), rule).await? {
                (Some(reply), true) => return Ok(reply),
                (Some(reply), false) => {
                    // Only now, so that the note is safe if the process dies meanwhile.
                    let _ = self.client.run(self.census.clone().make_room_after_note()).await;
                    return Ok(reply);
                }
                (None, _) => {
                    let room = self.client.run(self.census.clone().make_room()).await;
                    room.map_err(|error| error.for_name(&claim.name))?;
                }
            }
        }
    }

    /// Applies `rule` to a lock atomically.
    async fn change<T: Send + 'static>(
        &self,
        name: &Name,
        (purpose, timeout): (Purpose, Duration),
        rule: impl Fn(&mut Edit) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let transaction = Transaction {
            client: self.client.clone(),
            lock: self.locks.get(name),
            purpose,
            timeout,
            via: None,
        };
        let outcome = self.client.run(Box::pin(transaction.run(rule))).await;
        let (reply, reading) = outcome.map_err(|error| error.for_name(name))?;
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

    /// Renews holders of one lock with one write.
    async fn renew_together(&self, held: Vec<Held>) -> Result<Vec<Renewal>> {
        let (name, purpose) = (held[0].name.clone(), Purpose::Renewal(held[0].id));
        let shortest = held.iter().filter_map(|held| held.extend).min().unwrap_or(Duration::MAX);
        let timeout = capped_timeout(self.client.timeout, shortest.max(MIN_CAPPING_TTL));
        self.change(&name, (purpose, timeout), move |edit| held.iter().map(|held| edit.renew(held)).collect())
            .await
    }
}

#[async_trait]
impl Store for KubernetesStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.check(claim)?;
        let is_new = self.ledger.state(claim.id).is_blank();
        let call = self.ledger.acquire(claim).await?;
        let lock = self.locks.get(&claim.name);
        if is_new {
            locked(&lock.unwritten).insert(claim.id);
        }
        let reply = self.submit(claim, &lock).await;
        if !matches!(reply, Ok(Acquired::Queued(_))) {
            locked(&lock.unwritten).remove(&claim.id);
        }
        call.answered(reply)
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

    fn reachability(&self, _name: &Name) -> Reachability {
        self.client.pool.reachability()
    }

    async fn reconnect(&self, _name: &Name) -> Result<()> {
        self.client.run(diagnose::server(self.client.clone())).await.map(drop)
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        let mut groups = BTreeMap::<&Name, Vec<usize>>::new();
        for (at, held) in held.iter().enumerate() {
            groups.entry(&held.name).or_default().push(at);
        }
        let renew =
            |group: &Vec<usize>| self.renew_together(group.iter().map(|at| held[*at].clone()).collect());
        let outcomes = join_all(groups.values().map(renew).collect()).await;
        let mut replies = BTreeMap::new();
        for (group, outcome) in groups.values().zip(outcomes) {
            let reply = |nth: usize| outcome.as_ref().map(|replies| replies[nth]).map_err(Error::clone);
            replies.extend(group.iter().enumerate().map(|(nth, at)| (*at, reply(nth))));
        }
        replies.into_values().collect()
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        let mut call = self.ledger.release(held);
        // Only a write can arrive late. In a rush, needless tombstones would compete with the holders' writes.
        if locked(&self.locks.get(&held.name).unwritten).remove(&held.id) {
            call.held.suspect = false;
        }
        let (own, how) = (call.held.clone(), (Purpose::Release(held.id), self.client.timeout));
        call.answered(self.change(&held.name, how, move |edit| edit.release(&own)).await)
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.check(by)?;
        let (own, by) = (held.clone(), by.clone());
        self.change(&held.name, (Purpose::Other, self.client.timeout), move |edit| edit.revoke(&own, &by))
            .await
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        let items = match query {
            Query::One(name) => {
                let view = |edit: &mut Edit| Ok(edit.lease.view(edit.now));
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

    fn location(&self) -> Arc<str> {
        self.client.location.clone()
    }

    async fn diagnose(&self) -> Vec<Finding> {
        let findings = diagnose::findings(self.client.clone(), self.census.max());
        self.client.run(findings).await.unwrap_or_else(round_trip::unreachable)
    }

    crate::store::former_names!(wait_for_grant, renewal_group);
}
