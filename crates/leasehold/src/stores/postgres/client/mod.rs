//! Keeps one shared connection to the primary, and reopens it on demand. Holders may also use a spare one.

mod cancel;
mod dial;
pub(super) mod error;
mod identity;
mod parameter;
mod pipeline;
mod session;
mod statements;
mod stream;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use self::dial::Opened;
use self::identity::Identity;
pub(super) use self::pipeline::{Connection, Event, Param};
use super::config::{Host, PostgresConfig};
use crate::clock::task::{join_all, locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::store::connect::dial::Dialler;
use crate::store::connect::flight::{Flight, SingleFlight};
use crate::store::connect::login::{Account, LatestAccount};
use crate::store::connect::resolver::{Remembered, is_name};
use crate::store::connect::tls;
use crate::types::{Error, Reachability, Result};

/// After this long, the spare connection closes as soon as nobody uses it.
const SPARE_LIFETIME: Duration = Duration::from_secs(5);

/// Tells running servers apart. By default, every role may ask.
pub(super) const START_TIME: &str = "SELECT extract(epoch FROM pg_postmaster_start_time())::text AS started";

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Shared,
    /// Renewals and releases that the shared connection cannot serve.
    Spare,
    /// Work that touches no lock, so the server is not asked for its identity.
    Private,
}

/// Opens the connections of one store.
#[derive(Debug)]
pub(super) struct Connector {
    pub(super) config: PostgresConfig,
    pub(super) runtime: Handle,
    pub(super) location: Arc<str>,
    tls: Option<tls::Client>,
    account: LatestAccount,
    dialler: Dialler,
    shared: SingleFlight<Arc<Connection>>,
    /// The server of the latest shared connection.
    latest: Mutex<Option<(Host, Option<Identity>)>>,
    spare: SingleFlight<Weak<Connection>>,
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
            dialler: Dialler::new(config.location(), config.timeout, config.connect_timeout).sparing(),
            config,
            runtime,
            location,
            tls,
            account: LatestAccount::default(),
            shared: SingleFlight::default(),
            latest: Mutex::default(),
            spare: SingleFlight::default(),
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
        self.dialler.health.reachability(self.live().is_some())
    }

    /// See [`Dialler::hurry`].
    pub(super) fn hurry(&self) {
        self.dialler.hurry();
    }

    /// The round trip of the shared connection, unless it passes through a pooler.
    pub(super) fn direct_round_trip(&self) -> Option<Duration> {
        self.live().filter(|connection| !connection.is_pooled).map(|connection| connection.round_trip)
    }

    fn live(&self) -> Option<Arc<Connection>> {
        self.shared.value().filter(|connection| !connection.is_closed())
    }

    /// Returns the shared connection. Concurrent callers share one attempt to open it, which continues if
    /// they are cancelled. They wait for it until `deadline`, plus the allowance for connecting.
    pub(super) async fn connection(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Connection>> {
        if let Some(connection) = self.live() {
            return Ok(connection);
        }
        let attempt = self.shared.join(
            |outcome| outcome.as_ref().is_ok_and(|connection| !connection.is_closed()),
            || Flight::start(&self.runtime, self.clone().open_primary(Role::Shared)),
        );
        self.outcome(attempt, deadline.plus(self.dialler.allowance())).await
    }

    /// Opens a private connection, which reports no events and closes when dropped.
    pub(super) async fn dedicated(self: &Arc<Self>) -> Result<Arc<Connection>> {
        self.outcome(Flight::start(&self.runtime, self.clone().open_primary(Role::Private)), Instant::FAR)
            .await
    }

    /// Returns the spare connection, for a renewal that is slow on the shared one. It leads to the same server.
    pub(super) async fn beside_shared(self: &Arc<Self>) -> Result<Arc<Connection>> {
        let latest = self.live().and_then(|_| locked(&self.latest).clone());
        let (host, identity) = latest.ok_or_else(error::connection_lost)?;
        let is_looked_up =
            host.address.is_some() && is_name(&host.name) && !self.config.hosts.contains(&host);
        if is_looked_up && identity.is_none() {
            return Err(Error::unavailable(
                "the server could not be told from another at its name or address",
            ));
        }
        // The server may have moved.
        let spare = self.spare(if is_looked_up { Host { address: None, ..host } } else { host }).await?;
        if spare.identity != identity {
            spare.close();
            return Err(Error::unavailable("the host now leads to another server"));
        }
        Ok(spare)
    }

    /// Returns the spare connection if only DNS keeps the shared one from opening. Use it only to renew and release.
    pub(super) async fn stand_in(self: &Arc<Self>) -> Result<Option<Arc<Connection>>> {
        let has_name = |(host, _): &(Host, _)| host.address.is_some() && is_name(&host.name);
        if self.live().is_some() || !locked(&self.latest).as_ref().is_some_and(has_name) {
            return Ok(None);
        }
        let (resolver, deadline) = (&self.dialler.resolver, clock::now().plus(self.config.timeout));
        let by_name = async { self.connection(deadline).await.map(|_| None) };
        let by_address = |server: Remembered| async move {
            let spare = self.spare(host_at(&server)).await.ok()?;
            resolver.verify(&server, spare.identity.map(|it| it.to_string()).as_deref()).ok()?;
            Some(Some(spare))
        };
        Box::pin(resolver.or_remembered(by_name, by_address)).await
    }

    /// Asks each host of the URL for [its start time](Self::start_time_of_primary).
    pub(super) async fn start_times(self: &Arc<Self>) -> Result<Vec<(Host, Result<Option<String>>)>> {
        let this = self.clone();
        let visits = Flight::start(&self.runtime, async move {
            let (account, deadline) = (this.account().await?, this.attempt_deadline());
            let mut visits = Vec::new();
            for host in &this.config.hosts {
                visits.push(async {
                    let answer = clock::timeout_at(deadline, this.start_time(&account, host, deadline)).await;
                    (host.clone(), answer.unwrap_or_else(|| Err(error::connect_timed_out())))
                });
            }
            Ok(join_all(visits).await)
        });
        visits.outcome().await
    }

    /// The start time of the server at `host`, or `None` for a standby. Call it on the runtime, and limit its time.
    pub(super) async fn start_time_of_primary(&self, host: Host) -> Result<Option<String>> {
        let account = self.account().await?;
        self.start_time(&account, &host, self.attempt_deadline()).await
    }

    async fn start_time(&self, account: &Account, host: &Host, deadline: Instant) -> Result<Option<String>> {
        let (mut session, _) = match self.open(account, host, Role::Private, deadline).await {
            Err(error) if error.advice() == Some(session::STANDBY_ADVICE) => return Ok(None),
            opened => opened?,
        };
        let refused =
            || Error::rejected("it accepts writes, but this role may not call pg_postmaster_start_time()");
        session.ask(START_TIME, deadline).await?.ok_or_else(refused).map(Some)
    }

    /// Returns the one spare connection, or opens it to `host`. The caller checks its identity.
    async fn spare(self: &Arc<Self>, host: Host) -> Result<Arc<Connection>> {
        let attempt = self.spare.join(
            |outcome| outcome.as_ref().ok().and_then(Weak::upgrade).is_some_and(|spare| !spare.is_closed()),
            || Flight::start(&self.runtime, self.clone().open_spare(host)),
        );
        attempt.outcome().await?.upgrade().ok_or_else(error::connection_lost)
    }

    async fn open_spare(self: Arc<Self>, host: Host) -> Result<Weak<Connection>> {
        let (account, deadline) = (self.account().await?, self.attempt_deadline());
        let (this, account) = (&*self, &account);
        let direct = Box::pin(this.open(account, &host, Role::Spare, deadline));
        let is_looked_up = host.address.is_none();
        let by_address = |server: Remembered| async move {
            let last = is_looked_up.then(|| host_at(&server))?;
            Box::pin(this.open(account, &last, Role::Spare, deadline)).await.ok()
        };
        let opened =
            clock::timeout_at(deadline, this.dialler.resolver.or_remembered(direct, by_address)).await;
        let spare = self.serve(opened.ok_or_else(error::connect_timed_out)??, Role::Spare);
        let weak = Arc::downgrade(&spare);
        spawn_boxed(&self.runtime, async move {
            clock::sleep(SPARE_LIFETIME).await;
            drop(spare);
        });
        Ok(weak)
    }

    /// The system identifier of the latest server, if it has revealed it.
    pub(super) fn system_identifier(&self) -> Option<i64> {
        locked(&self.latest).as_ref().and_then(|(_, identity)| identity.map(Identity::system))
    }

    fn attempt_deadline(&self) -> Instant {
        clock::now().plus(self.config.timeout).plus(self.dialler.allowance())
    }

    async fn open_primary(self: Arc<Self>, role: Role) -> Result<Arc<Connection>> {
        let (session, host) =
            self.dialler.dial(|deadline| Box::pin(self.find_primary(role, deadline))).await?;
        if role == Role::Shared {
            let (resolver, identity) = (&self.dialler.resolver, session.identity.map(|it| it.to_string()));
            match host.address {
                Some(address) => {
                    resolver.remember(&host.name, (address, host.port).into(), identity.as_deref());
                }
                None => resolver.forget(),
            }
            *locked(&self.latest) = Some((host.clone(), session.identity));
            self.spare.discard_if(|_| true);
        }
        Ok(self.serve((session, host), role))
    }

    async fn find_primary(&self, role: Role, deadline: Instant) -> Result<Opened> {
        let account = &self.account().await?;
        let previous = locked(&self.latest).as_ref().and_then(|(_, identity)| *identity);
        dial::primary(&self.config, &self.dialler.resolver, previous, deadline, |host| {
            Box::pin(async move { self.open(account, &host, role, deadline).await })
        })
        .await
    }

    /// Fetches the credentials, which may have expired since the last time.
    async fn account(&self) -> Result<Account> {
        let read = async {
            self.config.login.check_regular_files()?;
            self.config.login.current(&self.runtime, self.dialler.credentials_limit()).await
        };
        self.account.update(read.await)
    }

    async fn open(&self, account: &Account, host: &Host, role: Role, deadline: Instant) -> Result<Opened> {
        let (resolver, tls) = (&self.dialler.resolver, self.tls.as_ref());
        let (mut session, host) = dial::open(&self.config, resolver, account, host, tls, deadline).await?;
        if role != Role::Private {
            session.identify(deadline).await?;
        }
        Ok((session, host))
    }

    fn serve(&self, (session, host): Opened, role: Role) -> Arc<Connection> {
        let generation = self.next_generation.fetch_add(1, Ordering::Relaxed);
        let cancel =
            cancel::send(self.config.clone(), host, self.tls.clone(), session.cancel_request.clone());
        let (health, events) =
            (self.dialler.health.clone(), (role == Role::Shared).then(|| self.events.clone()));
        Connection::start(session, Box::pin(cancel), generation, self.location.clone(), health, events)
    }

    async fn outcome(&self, attempt: Flight<Arc<Connection>>, deadline: Instant) -> Result<Arc<Connection>> {
        let outcome = clock::timeout_at(deadline, attempt.outcome()).await;
        let outage = || self.config.hosts.iter().find_map(|host| self.dialler.resolver.outage(&host.name));
        outcome
            .unwrap_or_else(|| Err(outage().unwrap_or_else(error::connect_timed_out)))
            .map_err(|error| error.on_store(&self.location))
    }
}

fn host_at(server: &Remembered) -> Host {
    Host { name: server.name.clone(), port: server.address.port(), address: Some(server.address.ip()) }
}
