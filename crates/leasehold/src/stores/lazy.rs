//! A store that connects on first use and retries after a failure.

use std::fmt;
use std::fs::File;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::clock;
use crate::store::connect::flight::{Flight, SingleFlight};
use crate::store::connect::health::Health;
use crate::store::{Store, Withdrawal, Woken};
use crate::types::{
    Acquired, Check, Claim, ClaimId, Fencing, FencingToken, Finding, Guarantees, Held, LockView, Name, Page,
    Persistence, Query, Reachability, Released, Renewal, Replication, Result, Revoked, Ticket,
};

/// The usual limits of a request and of connecting. The store's own are unknown until it is open.
const TIMEOUT: Duration = Duration::from_secs(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// An attempt to open that takes longer shows that this process was frozen.
const MAX_OPENING: Duration = Duration::from_secs(30);

type Opening = Pin<Box<dyn Future<Output = Result<Arc<dyn Store>>> + Send>>;

type Open = Box<dyn Fn() -> Opening + Send + Sync>;

pub(crate) struct LazyStore {
    location: Arc<str>,
    open: Open,
    store: OnceLock<Arc<dyn Store>>,
    runtime: Handle,
    opening: SingleFlight<Arc<dyn Store>>,
    opened: Notify,
    health: Arc<Health>,
}

impl LazyStore {
    /// Creates a store that `open` will connect on `runtime`. `location` must not contain secrets.
    pub(crate) fn new(
        location: Arc<str>,
        runtime: Handle,
        open: impl Fn() -> Opening + Send + Sync + 'static,
    ) -> Self {
        Self {
            health: Health::new(location.clone(), TIMEOUT, CONNECT_TIMEOUT),
            location,
            open: Box::new(open),
            store: OnceLock::new(),
            runtime,
            opening: SingleFlight::default(),
            opened: Notify::new(),
        }
    }

    async fn store(&self) -> Result<&Arc<dyn Store>> {
        if let Some(store) = self.store.get() {
            return Ok(store);
        }
        // Boxed to keep the common future small.
        Box::pin(self.connect()).await
    }

    fn start_opening(&self) -> Flight<Arc<dyn Store>> {
        let connecting = self.health.connecting(clock::now().plus(MAX_OPENING));
        let opening = (self.open)();
        Flight::start(&self.runtime, async move {
            let opened = opening.await;
            connecting.ended(opened.as_ref().err());
            opened
        })
    }

    async fn connect(&self) -> Result<&Arc<dyn Store>> {
        let opening = self.opening.join(Result::is_ok, || self.start_opening());
        let opened = opening.outcome().await.map_err(|error| match error.store() {
            Some(_) => error,
            None => error.on_store(&self.location),
        })?;
        let store = self.store.get_or_init(|| opened);
        self.opened.notify_waiters();
        Ok(store)
    }
}

impl fmt::Debug for LazyStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LazyStore")
            .field("location", &self.location)
            .field("store", &self.store.get())
            .finish_non_exhaustive()
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Store for LazyStore {
    async fn acquire(&self, claim: &Claim) -> Result<Acquired> {
        self.store().await?.acquire(claim).await
    }

    async fn wait_for_grant(&self, ticket: &Ticket) -> Woken {
        match self.store().await {
            Ok(store) => store.wait_for_grant(ticket).await,
            Err(_) => Woken::Look,
        }
    }

    async fn announce(&self, ticket: &Ticket, owner: &str) -> Result<()> {
        self.store().await?.announce(ticket, owner).await
    }

    fn needs_prompt_polls(&self, name: &Name) -> bool {
        self.store.get().is_some_and(|store| store.needs_prompt_polls(name))
    }

    fn keeps_order(&self, name: &Name, record_bytes: usize) -> bool {
        self.store.get().is_some_and(|store| store.keeps_order(name, record_bytes))
    }

    fn renewal_group(&self, name: &Name) -> u64 {
        self.store.get().map_or(0, |store| store.renewal_group(name))
    }

    fn reachability(&self, name: &Name) -> Reachability {
        match self.store.get() {
            Some(store) => store.reachability(name),
            None => self.health.reachability(false),
        }
    }

    async fn reconnect(&self, name: &Name) -> Result<()> {
        match self.store.get() {
            Some(store) => store.reconnect(name).await,
            None => self.store().await.map(drop),
        }
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        match self.store().await {
            Ok(store) => store.renew(held).await,
            Err(error) => vec![Err(error); held.len()],
        }
    }

    async fn replicate(&self, held: &Held, replication: &Replication) -> Result<u32> {
        self.store().await?.replicate(held, replication).await
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        self.store().await?.release(held).await
    }

    async fn withdraw(&self, held: &Held) -> Result<Withdrawal> {
        self.store().await?.withdraw(held).await
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.store().await?.revoke(held, by).await
    }

    async fn token_for_handle(&self, held: &Held) -> Result<Option<FencingToken>> {
        self.store().await?.token_for_handle(held).await
    }

    fn shown_id(&self, held: &Held) -> ClaimId {
        self.store.get().map_or(held.id, |store| store.shown_id(held))
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.store().await?.inspect(query).await
    }

    async fn release_lost(&self, held: &Held) {
        if let Some(store) = self.store.get() {
            store.release_lost(held).await;
        }
    }

    async fn flush_releases(&self) {
        if let Some(store) = self.store.get() {
            store.flush_releases().await;
        }
    }

    async fn revalidation_needed(&self) {
        let mut opened = pin!(self.opened.notified());
        opened.as_mut().enable();
        if self.store.get().is_none() {
            opened.await;
        }
        if let Some(store) = self.store.get() {
            store.revalidation_needed().await;
        }
    }

    fn opened(&self) -> Option<Arc<dyn Store>> {
        self.store.get().cloned()
    }

    fn is_connected(&self) -> bool {
        self.store.get().is_some()
    }

    /// Reports the weakest guarantees until connected. TTL limits are left for `acquire` to enforce.
    fn guarantees(&self) -> Guarantees {
        if let Some(store) = self.store.get() {
            return store.guarantees();
        }
        let mut weakest = Guarantees::strict("not connected yet");
        (weakest.fencing, weakest.persistence) = (Fencing::Process, Persistence::Unknown);
        (weakest.takes_ballots, weakest.knows_waiters) = (false, false);
        weakest
    }

    fn outage_group(&self, name: &Name) -> u64 {
        self.store.get().map_or(0, |store| store.outage_group(name))
    }

    async fn explain_removal(&self, name: &Name, ttl: Duration) -> Option<String> {
        self.store.get()?.explain_removal(name, ttl).await
    }

    fn location(&self) -> Arc<str> {
        self.store.get().map_or_else(|| self.location.clone(), |store| store.location())
    }

    async fn diagnose(&self) -> Vec<Finding> {
        match self.store().await {
            Ok(store) => store.diagnose().await,
            Err(error) => {
                let meaning = "no locks can be acquired on this store";
                vec![Check("connect").failure(error, meaning)]
            }
        }
    }

    fn liveness_file(&self) -> Option<Arc<File>> {
        self.store.get().and_then(|store| store.liveness_file())
    }
}
