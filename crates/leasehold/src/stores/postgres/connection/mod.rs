//! Keeps one shared connection to the primary, and reopens it on demand.

mod cancel;
mod dial;
mod parameter;
mod pipeline;
mod session;
mod statements;
mod stream;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

pub(super) use self::pipeline::{Connection, Event, Param};
use self::session::Session;
use super::config::{Host, PostgresConfig};
use super::error;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::dial::Dialler;
use crate::store::flight::{Flight, SingleFlight};
use crate::store::login::LatestAccount;
use crate::store::tls;
use crate::types::{Reachability, Result};

/// Opens the connections of one store.
#[derive(Debug)]
pub(super) struct Connector {
    pub(super) config: PostgresConfig,
    pub(super) runtime: Handle,
    pub(super) location: Arc<str>,
    tls: Option<tls::Client>,
    account: Arc<LatestAccount>,
    dialler: Arc<Dialler>,
    shared: SingleFlight<Arc<Connection>>,
    next_generation: AtomicU64,
    events: UnboundedSender<Event>,
    event_receiver: Mutex<Option<UnboundedReceiver<Event>>>,
}

impl Connector {
    /// Reads the certificates that the URL names. Does not connect.
    pub(super) fn new(config: PostgresConfig, runtime: Handle) -> Result<Arc<Self>> {
        let location = config.location();
        let tls = config.ssl.client().map_err(|error| error.on_store(&location))?;
        for warning in &config.environment_warnings {
            tracing::warn!(store = %location, "{warning}");
        }
        let (events, receiver) = unbounded_channel();
        Ok(Arc::new(Self {
            dialler: Arc::new(Dialler::new(config.location(), config.timeout, config.connect_timeout)),
            config,
            runtime,
            location,
            tls,
            account: Arc::default(),
            shared: SingleFlight::default(),
            next_generation: AtomicU64::new(1),
            events,
            event_receiver: Mutex::new(Some(receiver)),
        }))
    }

    /// The events of the shared connection and its successors. Only the first caller receives any.
    pub(super) fn take_events(&self) -> UnboundedReceiver<Event> {
        locked(&self.event_receiver).take().unwrap_or_else(|| unbounded_channel().1)
    }

    pub(super) fn reachability(&self) -> Reachability {
        self.dialler
            .health
            .reachability(self.shared.value().is_some_and(|connection| !connection.is_closed()))
    }

    /// Returns the shared connection. Concurrent callers share one attempt to open it, which continues if
    /// they are cancelled. They wait for it until `deadline`, plus the allowance for connecting.
    pub(super) async fn connection(&self, deadline: Instant) -> Result<Arc<Connection>> {
        if let Some(connection) = self.shared.value().filter(|connection| !connection.is_closed()) {
            return Ok(connection);
        }
        let attempt = self.shared.join(
            |outcome| outcome.as_ref().is_ok_and(|connection| !connection.is_closed()),
            || self.start(Some(self.events.clone())),
        );
        self.outcome(attempt, deadline.plus(self.dialler.allowance())).await
    }

    /// Opens a private connection, which reports no events and closes when dropped.
    pub(super) async fn dedicated(&self) -> Result<Arc<Connection>> {
        self.outcome(self.start(None), Instant::FAR).await
    }

    fn start(&self, events: Option<UnboundedSender<Event>>) -> Flight<Arc<Connection>> {
        let generation = self.next_generation.fetch_add(1, Ordering::Relaxed);
        let (config, tls, location) = (self.config.clone(), self.tls.clone(), self.location.clone());
        let (account, dialler, runtime) = (self.account.clone(), self.dialler.clone(), self.runtime.clone());
        Flight::start(&self.runtime, async move {
            let session = dialler
                .dial(|deadline| {
                    Box::pin(log_in(&config, tls.as_ref(), &account, &dialler, &runtime, deadline))
                })
                .await;
            session.map(|(session, host)| {
                let cancel = Box::pin(cancel::send(config, host, tls, session.cancel_request.clone()));
                Connection::start(session, cancel, generation, location, dialler.health.clone(), events)
            })
        })
    }

    async fn outcome(&self, attempt: Flight<Arc<Connection>>, deadline: Instant) -> Result<Arc<Connection>> {
        let outcome = clock::timeout_at(deadline, attempt.outcome()).await;
        outcome
            .unwrap_or_else(|| Err(error::connect_timed_out()))
            .map_err(|error| error.on_store(&self.location))
    }
}

/// Fetches the credentials, which may have expired since the last time, and logs in to the primary.
async fn log_in(
    config: &PostgresConfig,
    tls: Option<&tls::Client>,
    latest: &LatestAccount,
    dialler: &Dialler,
    runtime: &Handle,
    deadline: Instant,
) -> Result<(Session, Host)> {
    let read = async {
        config.login.check_regular_files()?;
        config.login.current(runtime, dialler.credentials_limit()).await
    };
    let account = latest.update(read.await)?;
    dial::primary(config, &account, tls, deadline).await
}
