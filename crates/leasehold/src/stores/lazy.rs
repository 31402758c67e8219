//! A store that is connected when it is first needed, and again if that failed.

use std::fmt;
use std::fs::File;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use async_trait::async_trait;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use crate::store::{Store, Woken};
use crate::types::{
    Acquired, Claim, ClaimId, Error, ErrorKind, Fencing, Finding, Guarantees, Held, LockView, Name, Page,
    Persistence, Query, Released, Renewal, Replication, Result, Revoked, Severity, Ticket,
};

type Opening = Pin<Box<dyn Future<Output = Result<Arc<dyn Store>>> + Send>>;

/// What opens the store.
type Open = Box<dyn Fn() -> Opening + Send + Sync>;

/// An attempt to open it; `None` while it goes on.
type Attempt = watch::Receiver<Option<Result<Arc<dyn Store>>>>;

/// See the [module](self).
pub(crate) struct LazyStore {
    location: Arc<str>,
    open: Open,
    store: OnceLock<Arc<dyn Store>>,
    runtime: Handle,
    /// The last attempt: all calls that come meanwhile share it.
    attempt: Mutex<Option<Attempt>>,
    opened: Notify,
}

impl LazyStore {
    /// The store at `location` (a URL without secrets), opened by `open` on `runtime`.
    pub(crate) fn new(
        location: Arc<str>,
        runtime: Handle,
        open: impl Fn() -> Opening + Send + Sync + 'static,
    ) -> Self {
        Self {
            location,
            open: Box::new(open),
            store: OnceLock::new(),
            runtime,
            attempt: Mutex::new(None),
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

    async fn connect(&self) -> Result<&Arc<dyn Store>> {
        let mut attempt = self.attempt();
        let outcome = attempt.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        let ended = || Error::new(ErrorKind::Unavailable, "the runtime that was to connect has ended");
        let opened = outcome.unwrap_or_else(|| Err(ended().on_store(&self.location)))?;
        let store = self.store.get_or_init(|| opened);
        self.opened.notify_waiters();
        Ok(store)
    }

    /// The attempt under way, or a new one. It goes on whether or not its callers are polled.
    fn attempt(&self) -> Attempt {
        let mut last = self.attempt.lock().unwrap_or_else(PoisonError::into_inner);
        let has_failed = |attempt: &Attempt| match &*attempt.borrow() {
            Some(outcome) => outcome.is_err(),
            None => attempt.has_changed().is_err(),
        };
        match &*last {
            Some(attempt) if !has_failed(attempt) => attempt.clone(),
            _ => {
                let (sender, attempt) = watch::channel(None);
                let opening = (self.open)();
                self.runtime.spawn(async move { drop(sender.send_replace(Some(opening.await))) });
                last.insert(attempt).clone()
            }
        }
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

    fn renewal_group(&self, name: &Name) -> u64 {
        self.store.get().map_or(0, |store| store.renewal_group(name))
    }

    async fn renew(&self, held: &[Held]) -> Vec<Result<Renewal>> {
        match self.store().await {
            Ok(store) => store.renew(held).await,
            Err(error) => vec![Err(error); held.len()],
        }
    }

    async fn replicate(&self, held: &Held, wish: &Replication) -> Result<u32> {
        self.store().await?.replicate(held, wish).await
    }

    async fn release(&self, held: &Held) -> Result<Released> {
        self.store().await?.release(held).await
    }

    async fn revoke(&self, held: &Held, by: &Claim) -> Result<Revoked> {
        self.store().await?.revoke(held, by).await
    }

    fn shown_id(&self, held: &Held) -> ClaimId {
        self.store.get().map_or(held.id, |store| store.shown_id(held))
    }

    async fn inspect(&self, query: &Query) -> Result<Page<LockView>> {
        self.store().await?.inspect(query).await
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

    /// Until it is connected, the least that a store may promise; which TTLs it takes, it says when it is asked for a lock.
    fn guarantees(&self) -> Guarantees {
        if let Some(store) = self.store.get() {
            return store.guarantees();
        }
        let mut least = Guarantees::strict("not connected yet");
        (least.fencing, least.persistence) = (Fencing::Process, Persistence::Unknown);
        (least.takes_ballots, least.knows_waiters) = (false, false);
        least
    }

    fn location(&self) -> Arc<str> {
        self.store.get().map_or_else(|| self.location.clone(), |store| store.location())
    }

    async fn diagnose(&self) -> Vec<Finding> {
        match self.store().await {
            Ok(store) => store.diagnose().await,
            Err(error) => {
                let meaning = "nobody can take a lock there now";
                vec![Finding::new("connect", Severity::Failure, error.to_string(), meaning)]
            }
        }
    }

    fn liveness_file(&self) -> Option<Arc<File>> {
        self.store.get().and_then(|store| store.liveness_file())
    }

    crate::store::former_names!(wait_for_grant, renewal_group, revalidation_needed, liveness_file);
}
