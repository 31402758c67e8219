//! The etcd client: one connection to one member, with failover to the others.

use std::future::Future;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::Stream;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tonic::client::Grpc;
use tonic::codegen::StdError;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::config::{DEFAULT_TIMEOUT, EtcdConfig, complete};
use super::error::{CallError, Failure, Reason, classify};
use super::transport::{Connector, Transport, host_of};
use crate::clock::net::TcpStream;
use crate::clock::task::{locked, spawn_boxed};
use crate::clock::{self, Instant};
use crate::store::connect::dial::{self, Dialler, Staggered};
use crate::store::connect::flight::{Flight, SingleFlight};
use crate::store::connect::login::{LatestAccount, Login};
use crate::store::connect::resolver::Remembered;
use crate::store::connect::tls;
use crate::store::lease::capped_timeout;
use crate::stores::etcd::format::messages::{
    AuthenticateRequest, AuthenticateResponse, Empty, Header, RangeRequest, RangeResponse, RequestOp,
    StatusResponse, TxnRequest, TxnResponse,
};
use crate::types::{Error, ErrorKind, Reachability, Result};

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const STATUS: &str = "/etcdserverpb.Maintenance/Status";
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

/// The default of `--max-txn-ops`, which a server must not lower.
pub(crate) const MAX_OPERATIONS: usize = 128;
/// Keys per read transaction. The rest of [`MAX_OPERATIONS`] is left for other operations.
pub(crate) const MAX_BATCH: usize = 100;
/// The pause after every member has failed. Jitter makes it up to four times as long.
const REDIAL_PAUSE: Duration = Duration::from_millis(50);
/// How often a client at a remembered address tries the names again.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// Large enough for a queue of ten thousand waiters.
const MAX_REPLY_BYTES: usize = 64 << 20;

/// Whether a call changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Reads,
    Writes,
    /// It adds a claim, which only a member that the URL leads to may do.
    Claims,
}

/// An authenticated connection to one member.
#[derive(Debug)]
pub(crate) struct Connection {
    transport: Transport,
    /// The member's index in the URL.
    index: usize,
    number: u64,
    token: Mutex<Option<MetadataValue<Ascii>>>,
    login: SingleFlight<()>,
    /// Notifies the connection's streams when it is abandoned.
    abandoned: watch::Sender<bool>,
    /// The member's version, if the user may read it.
    pub(crate) version: Option<String>,
    /// Its cluster's id, from its status or from the reply to the login.
    cluster: Option<String>,
    address: SocketAddr,
    /// The failed lookup, if the address is a remembered one.
    lookup_error: Option<Error>,
}

#[derive(Debug)]
pub(crate) struct Client {
    connector: Connector,
    dialler: Dialler,
    pub(crate) endpoints: Vec<Uri>,
    /// Each member's `host:port`.
    pub(crate) names: Vec<String>,
    login: Login,
    account: LatestAccount,
    pub(crate) location: Arc<str>,
    pub(crate) timeout: Duration,
    pub(crate) runtime: Handle,
    current: SingleFlight<Arc<Connection>>,
    /// Replaces a connection to a remembered address. With slow DNS, a new dial would end at that address again.
    successor: Mutex<Option<Arc<Connection>>>,
    /// Counts dials, to number the connections.
    dials: AtomicU64,
    /// Until then, callers get the error of the last dial without any traffic.
    redial_at: Mutex<Instant>,
    /// The member to dial first: the last one that worked, or the one after the last that failed.
    first: AtomicUsize,
    pub(crate) revalidate: Notify,
}

impl Client {
    /// Reads the certificates named in the URL, but does not connect.
    pub(crate) fn new(config: &EtcdConfig, runtime: Handle) -> Result<Arc<Self>> {
        let location = config.location();
        let scheme = if config.is_tls { "https" } else { "http" };
        let endpoint = |host: &String| {
            let invalid = |error| Error::invalid(format!("the host {host} cannot be used")).caused_by(error);
            format!("{scheme}://{host}").parse::<Uri>().map_err(invalid)
        };
        Ok(Arc::new(Self {
            connector: Connector::new(config).map_err(|error| error.on_store(&location))?,
            dialler: Dialler::new(config.location(), config.timeout, config.connect_timeout),
            endpoints: config.endpoints.iter().map(endpoint).collect::<Result<_>>()?,
            names: config.endpoints.clone(),
            login: config.login.clone(),
            account: LatestAccount::default(),
            location,
            timeout: config.timeout,
            runtime,
            current: SingleFlight::default(),
            successor: Mutex::default(),
            dials: AtomicU64::new(0),
            redial_at: Mutex::new(clock::now()),
            first: AtomicUsize::new(0),
            revalidate: Notify::new(),
        }))
    }

    pub(crate) fn user(&self) -> Option<String> {
        self.account.get()?.user
    }

    /// Fetches the credentials for the next login.
    async fn fetch_account(&self) -> Result<()> {
        let (limit, is_first) = (self.dialler.credentials_limit(), self.account.get().is_none());
        let fetched = match is_first {
            true if self.login.is_anonymous() => return Ok(()),
            true => self.login.current(&self.runtime, limit).await.map(Some),
            false => self.login.again(&self.runtime, limit).await,
        };
        let fetched = fetched.and_then(|account| account.map(complete).transpose());
        if let Some(read) = fetched.transpose() {
            self.account.update(read).map_err(|error| error.on_store(&self.location))?;
        }
        Ok(())
    }

    pub(crate) fn connect_timeout(&self) -> Duration {
        self.dialler.limit()
    }

    fn is_up(&self) -> bool {
        self.current.value().is_some_and(|current| !current.transport.is_closed())
    }

    pub(crate) fn reachability(&self) -> Reachability {
        self.dialler.health.reachability(self.is_up())
    }

    /// The deadline of a call, with the allowance for connecting if that comes first. One that concerns a
    /// lease gets at most a third of its TTL.
    pub(crate) fn deadline(&self, ttl: Option<Duration>) -> Instant {
        let timeout = if self.is_up() { self.timeout } else { self.timeout + self.dialler.allowance() };
        clock::now().plus(ttl.map_or(timeout, |ttl| capped_timeout(timeout, ttl)))
    }

    /// Asks for all held locks to be revalidated immediately.
    pub(crate) fn request_revalidation(&self) {
        self.revalidate.notify_one();
    }

    /// Returns the current connection, dialling if there is none.
    pub(crate) async fn connection(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Connection>> {
        if let Some(connection) = self.current.value() {
            return Ok(connection);
        }
        let dialling = self.current.join(
            |outcome| outcome.is_ok() || clock::now() < *locked(&self.redial_at),
            || Flight::start(&self.runtime, self.clone().connect_or_pause()),
        );
        clock::timeout_at(deadline, dialling.outcome()).await.unwrap_or_else(|| {
            let timed_out = Error::unavailable("timed out connecting to etcd")
                .doubt_url("is it running, and is this its address?");
            let lookup_error = (0..self.endpoints.len()).find_map(|index| self.lookup_error(index));
            Err(lookup_error.unwrap_or(self.dialler.health.vouch(timed_out)).on_store(&self.location))
        })
    }

    async fn connect_or_pause(self: Arc<Self>) -> Result<Arc<Connection>> {
        self.connect().await.inspect_err(|_| {
            *locked(&self.redial_at) = clock::now().plus(REDIAL_PAUSE + clock::jitter(REDIAL_PAUSE * 3));
        })
    }

    async fn connect(self: &Arc<Self>) -> Result<Arc<Connection>> {
        self.fetch_account().await?;
        let number = self.dials.fetch_add(1, Ordering::Relaxed);
        let by_name = self.dialler.dial(|deadline| Box::pin(self.dial_all(number, deadline)));
        let by_address = |server| Box::pin(self.dial_remembered(server, number));
        let successor = locked(&self.successor).take().filter(|it| it.number == number);
        let connection = match successor {
            Some(connection) => connection,
            None => self.dialler.resolver.or_remembered(by_name, by_address).await?,
        };
        if connection.lookup_error.is_some() {
            spawn_boxed(&self.runtime, Self::return_to_names(Arc::downgrade(self), connection.index, number));
        } else {
            self.remember(&connection);
        }
        self.first.store(connection.index, Ordering::Relaxed);
        if number > 0 {
            self.request_revalidation();
        }
        Ok(connection)
    }

    fn remember(&self, connection: &Connection) {
        let name = host_of(&self.endpoints[connection.index]);
        self.dialler.resolver.remember(name, connection.address, connection.cluster.as_deref());
    }

    fn lookup_error(&self, index: usize) -> Option<Error> {
        self.dialler.resolver.outage(host_of(&self.endpoints[index]))
    }

    async fn dial_remembered(&self, server: Remembered, number: u64) -> Option<Arc<Connection>> {
        let index = self.endpoints.iter().position(|member| host_of(member) == server.name)?;
        let dialled = async {
            let stream = TcpStream::connect(server.address).await.ok()?;
            self.dial(stream, server.address, index, number).await.ok()
        };
        let deadline = clock::now().plus(self.timeout + self.dialler.allowance());
        let connection = clock::timeout_at(deadline, dialled).await??;
        self.dialler.resolver.verify(&server, connection.cluster.as_deref()).ok()?;
        Some(Arc::new(Connection { lookup_error: Some(self.lookup_error(index)?), ..connection }))
    }

    /// Gives up a connection to a remembered address once DNS answers for its name, or another member is usable.
    async fn return_to_names(client: Weak<Self>, index: usize, number: u64) {
        while let Some(client) = client.upgrade().filter(|it| it.dials.load(Ordering::Relaxed) == number + 1)
        {
            let next = client.dial_all(number + 1, clock::now().plus(client.connect_timeout())).await.ok();
            if let Some(current) = client.current.value().filter(|current| current.number == number)
                && (next.is_some() || client.lookup_error(index).is_none())
            {
                *locked(&client.successor) = next;
                return client.abandon(&current);
            }
            drop(client);
            clock::sleep(LOOKUP_INTERVAL).await;
        }
    }

    /// Waits until a connection to a remembered address has been given up. Returns false for any other connection.
    async fn outwait(&self, connection: &Connection, deadline: Instant) -> Result<bool> {
        let Some(error) = &connection.lookup_error else { return Ok(false) };
        let replaced = clock::timeout_at(deadline, connection.abandoned()).await;
        replaced.map(|()| true).ok_or_else(|| error.clone().on_store(&self.location))
    }

    /// The same for the current connection, whose replies may come from a cluster that the URL no longer leads to.
    pub(crate) async fn outwait_remembered(&self, deadline: Instant) -> Result<bool> {
        let Some(current) = self.current.value() else { return Ok(false) };
        self.outwait(&current, deadline).await
    }

    /// Dials the members at staggered times and returns the first that responds.
    async fn dial_all(&self, number: u64, deadline: Instant) -> Result<Arc<Connection>> {
        let count = self.endpoints.len();
        let first = self.first.load(Ordering::Relaxed);
        let mut dials: Vec<BoxFuture<'_, Result<Connection, (usize, Error)>>> = Vec::new();
        for index in (first..count).chain(0..first) {
            dials.push(Box::pin(async move {
                let dialled = clock::timeout_at(deadline, self.dial_member(index, number)).await;
                let timed_out = || {
                    Err(self
                        .lookup_error(index)
                        .unwrap_or_else(|| Error::unavailable("timed out while connecting")))
                };
                dialled.unwrap_or_else(timed_out).map_err(|error| (index, error))
            }));
        }
        let mut dials = Staggered::new(dials, self.timeout);
        let mut failures = Vec::new();
        while let Some(dialled) = dials.next().await {
            match dialled {
                Ok(connection) => return Ok(Arc::new(connection)),
                Err(failure) => failures.push(failure),
            }
        }
        // A rejection is more informative than an unreachable member.
        failures.sort_by_key(|(_, error)| error.is_transient());
        let reasons: Vec<String> =
            failures.iter().map(|(index, error)| format!("{}: {error}", self.names[*index])).collect();
        let kind = failures.first().map_or(ErrorKind::Unavailable, |(_, error)| error.kind());
        let kind = if kind == ErrorKind::Unknown { ErrorKind::Unavailable } else { kind };
        Err(Error::new(kind, format!("no etcd member is usable ({})", reasons.join("; ")))
            .on_store(&self.location))
    }

    async fn dial_member(&self, index: usize, number: u64) -> Result<Connection> {
        let member = &self.endpoints[index];
        let port = member.port_u16().unwrap_or_default();
        let mut addresses = self.dialler.resolver.resolve(host_of(member), port).await?;
        // One name can stand for several members, and the previous connection may have gone to a bad one.
        let first = usize::try_from(number).unwrap_or(0) % addresses.len().max(1);
        addresses.rotate_left(first);
        let session =
            |stream, address| -> BoxFuture<'_, _> { Box::pin(self.dial(stream, address, index, number)) };
        let dialled = dial::any_address(addresses, self.timeout, session, dial::is_settled);
        dialled.await.map_err(|error| not_connected(error.into()))?
    }

    /// The id of the cluster at one address of a member, if that tells. The caller limits the time.
    pub(crate) async fn cluster_at(&self, index: usize, address: SocketAddr) -> Result<Option<String>> {
        let stream = TcpStream::connect(address).await.map_err(|error| not_connected(error.into()))?;
        Ok(self.dial(stream, address, index, 0).await?.cluster)
    }

    async fn dial(
        &self,
        stream: TcpStream,
        address: SocketAddr,
        index: usize,
        number: u64,
    ) -> Result<Connection> {
        let transport =
            Transport::connect(&self.connector, &self.endpoints[index], stream, &self.runtime).await;
        let transport = transport.map_err(not_connected)?;
        let until = clock::now().plus(self.timeout + self.dialler.allowance());
        let timed_out = || Error::unavailable("it accepted the connection but did not reply");
        let login = clock::timeout_at(until, self.log_in(&transport)).await;
        let (token, header) = login.ok_or_else(timed_out)??;
        let status = clock::timeout_at(until, self.check_member(&transport, token.as_ref())).await;
        let status = status.ok_or_else(timed_out)??;
        let header = status.as_ref().and_then(|status| status.header.as_ref()).or(header.as_ref());
        Ok(Connection {
            transport,
            index,
            number,
            token: Mutex::new(token),
            login: SingleFlight::default(),
            abandoned: watch::Sender::new(false),
            cluster: header.map(|header| header.cluster_id.to_string()),
            version: status.map(|status| status.version),
            address,
            lookup_error: None,
        })
    }

    /// Checks that the member votes and has a leader. Returns its status, if the user may read it.
    async fn check_member(
        &self,
        transport: &Transport,
        token: Option<&MetadataValue<Ascii>>,
    ) -> Result<Option<StatusResponse>> {
        let failed = |status| classify(status, self.user().as_deref()).into_error();
        match unary::<_, StatusResponse>(transport, token, STATUS, Empty {}).await.map_err(failed) {
            Ok(status) if status.is_learner => Err(Error::unavailable("it is a learner")),
            Ok(status) if status.leader == 0 => Err(Error::unavailable("it has no leader")),
            Ok(status) => Ok(Some(status)),
            // Some versions show the status only to root. A learner or a member without a leader rejects a
            // linearizable read before it looks at permissions, so a denied read is proof enough.
            Err(CallError::Denied(_)) => {
                let read = RangeRequest::one(b"leasehold-probe");
                match unary::<_, RangeResponse>(transport, token, RANGE, read).await.map_err(failed) {
                    Ok(_) | Err(CallError::Denied(_)) => Ok(None),
                    Err(error) => Err(error.into()),
                }
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns an auth token and its reply's header, or neither if there is no user or authentication is disabled.
    async fn log_in(&self, transport: &Transport) -> Result<(Option<MetadataValue<Ascii>>, Option<Header>)> {
        let account = self.account.get().unwrap_or_default();
        let (Some(name), Some(password)) = (&account.user, &account.password) else {
            return Ok((None, None));
        };
        let request = AuthenticateRequest { name: name.clone(), password: password.expose().to_owned() };
        match unary::<_, AuthenticateResponse>(transport, None, AUTHENTICATE, request).await {
            Ok(reply) => {
                let unreadable = |_| Error::rejected("etcd returned an invalid auth token");
                let mut token = MetadataValue::try_from(reply.token).map_err(unreadable)?;
                token.set_sensitive(true);
                Ok((Some(token), reply.header))
            }
            Err(status) if status.message().contains("authentication is not enabled") => Ok((None, None)),
            Err(status) => Err(account.explain(classify(status, Some(name)).into_error().into())),
        }
    }

    /// Abandons an unresponsive connection. The next dial starts with another member.
    pub(crate) fn abandon(&self, connection: &Connection) {
        let is_current = |current: Arc<Connection>| {
            let is_current = current.number == connection.number;
            if is_current {
                // Before another caller can begin that dial.
                self.first.store((connection.index + 1) % self.endpoints.len(), Ordering::Relaxed);
            }
            is_current
        };
        if self.current.discard_if(is_current) {
            self.request_revalidation();
        }
        connection.abandoned.send_replace(true);
    }

    /// Recovers from the error that closed a stream.
    pub(crate) async fn recover(self: &Arc<Self>, connection: &Arc<Connection>, status: Status) {
        match self.failure_of(status, connection.token().as_ref()) {
            Failure::Unauthenticated(_) => {
                let until = clock::now().plus(self.timeout);
                if let Err(error) = self.refresh_token(connection, connection.token().as_ref(), until).await {
                    tracing::debug!(%error, "could not log in again");
                    self.abandon(connection);
                }
            }
            Failure::Unsent(_) | Failure::MemberUnavailable(_) | Failure::Unknown(_) => {
                self.abandon(connection);
            }
            Failure::Final(_) => {}
        }
    }

    pub(crate) async fn read(
        self: &Arc<Self>,
        request: RangeRequest,
        deadline: Instant,
    ) -> Result<RangeResponse, CallError> {
        self.call(RANGE, request, Effect::Reads, deadline).await
    }

    /// Runs several reads in one transaction.
    pub(crate) async fn read_all(
        self: &Arc<Self>,
        reads: Vec<RequestOp>,
        deadline: Instant,
    ) -> Result<TxnResponse, CallError> {
        self.read_if(TxnRequest::unconditional(reads), deadline).await
    }

    /// Runs a transaction that only reads.
    pub(crate) async fn read_if(
        self: &Arc<Self>,
        request: TxnRequest,
        deadline: Instant,
    ) -> Result<TxnResponse, CallError> {
        self.call(TXN, request, Effect::Reads, deadline).await
    }

    pub(crate) async fn write(
        self: &Arc<Self>,
        request: TxnRequest,
        deadline: Instant,
    ) -> Result<TxnResponse, CallError> {
        self.call(TXN, request, Effect::Writes, deadline).await
    }

    /// Like [`write`](Self::write), for a transaction that adds a claim.
    pub(crate) async fn claim(
        self: &Arc<Self>,
        request: TxnRequest,
        deadline: Instant,
    ) -> Result<TxnResponse, CallError> {
        self.call(TXN, request, Effect::Claims, deadline).await
    }

    /// Makes a unary call. Retries up to twice if it is a read or certainly had no effect.
    pub(crate) async fn call<Req, Reply>(
        self: &Arc<Self>,
        path: &'static str,
        request: Req,
        effect: Effect,
        deadline: Instant,
    ) -> Result<Reply, CallError>
    where
        Req: prost::Message + Clone + 'static,
        Reply: prost::Message + Default + 'static,
    {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let connection = self.connection(deadline).await?;
            if effect == Effect::Claims && self.outwait(&connection, deadline).await? {
                continue;
            }
            let (token, started) = (connection.token(), clock::now());
            let reply = unary::<Req, Reply>(&connection.transport, token.as_ref(), path, request.clone());
            let failure = match clock::timeout_at(deadline, reply).await {
                Some(Ok(reply)) => return Ok(reply),
                Some(Err(status)) => self.failure_of(status, token.as_ref()),
                None => Failure::Unknown(Error::unknown("etcd did not reply in time")),
            };
            let may_retry = attempts <= 2 && clock::now() < deadline;
            let error = match failure {
                Failure::Unauthenticated(_) if may_retry && self.user().is_some() => {
                    match self.refresh_token(&connection, token.as_ref(), deadline).await {
                        // The connection was abandoned. Retry on a new one.
                        Err(error) if error.is_transient() && clock::now() < deadline => {}
                        login => login?,
                    }
                    continue;
                }
                Failure::Unsent(_) if may_retry => {
                    self.abandon(&connection);
                    continue;
                }
                Failure::MemberUnavailable(error) | Failure::Unsent(error) => {
                    self.abandon(&connection);
                    if may_retry && self.endpoints.len() > 1 {
                        continue;
                    }
                    error
                }
                Failure::Unknown(error) => {
                    self.dialler.health.timed_out(started);
                    if clock::now() < deadline || self.suggests_outage(started) {
                        self.abandon(&connection);
                    }
                    match effect {
                        Effect::Reads if may_retry => continue,
                        Effect::Reads => Error::unavailable("etcd did not reply to a read").caused_by(error),
                        Effect::Writes | Effect::Claims => error,
                    }
                }
                failure => return Err(self.with_location(failure.into_error())),
            };
            return Err(self.with_location(error.into()));
        }
    }

    /// Classifies the error of a request that was sent with `token`.
    fn failure_of(&self, status: Status, token: Option<&MetadataValue<Ascii>>) -> Failure {
        let user = self.user();
        match classify(status, user.as_deref()) {
            // Authentication was enabled after we connected, and etcd took our TLS certificate for the user.
            Failure::Final(CallError::Denied(error)) if user.is_some() && token.is_none() => {
                Failure::Unauthenticated(error)
            }
            failure => failure,
        }
    }

    /// Whether a call that has just timed out had enough time for that to be evidence of a bad connection.
    fn suggests_outage(&self, started: Instant) -> bool {
        // Calls about a lease can have far less time than a long `timeout`.
        clock::now().since(started) >= self.timeout.min(DEFAULT_TIMEOUT) / 4
    }

    fn with_location(&self, error: CallError) -> CallError {
        match error {
            CallError::Failed(error) => CallError::Failed(error.on_store(&self.location)),
            CallError::Full(error) => CallError::Full(error.on_store(&self.location)),
            CallError::Denied(error) => CallError::Denied(error.on_store(&self.location)),
            CallError::NoLease => CallError::NoLease,
        }
    }

    /// Replaces the `old` token, unless another task just did. Abandons the connection if that takes too
    /// long.
    ///
    /// # Errors
    /// Never `Unknown`, because a login does not affect any lock.
    async fn refresh_token(
        self: &Arc<Self>,
        connection: &Arc<Connection>,
        old: Option<&MetadataValue<Ascii>>,
        deadline: Instant,
    ) -> Result<()> {
        let is_replaced = || connection.token().as_ref() != old;
        if is_replaced() {
            return Ok(());
        }
        let login = connection.login.join(
            |outcome| outcome.is_ok() && is_replaced(),
            || Flight::start(&self.runtime, self.clone().log_in_or_abandon(connection.clone())),
        );
        let started = clock::now();
        if let Some(login) = clock::timeout_at(deadline, login.outcome()).await {
            return login;
        }
        if self.suggests_outage(started) {
            self.abandon(connection);
        }
        Err(self.login_timed_out())
    }

    fn login_timed_out(&self) -> Error {
        Error::unavailable("timed out logging in to etcd").on_store(&self.location)
    }

    async fn log_in_or_abandon(self: Arc<Self>, connection: Arc<Connection>) -> Result<()> {
        let login = self.log_in_once(&connection).await;
        if login.as_ref().is_err_and(Error::is_transient) {
            self.abandon(&connection);
        }
        login
    }

    async fn log_in_once(&self, connection: &Connection) -> Result<()> {
        self.fetch_account().await?;
        let until = clock::now().plus(self.timeout);
        let token = tokio::select! {
            biased;
            token = clock::timeout_at(until, self.log_in(&connection.transport)) => token,
            () = connection.abandoned() => None,
        };
        let (token, _) =
            token.ok_or_else(|| self.login_timed_out())?.map_err(|error| match error.kind() {
                ErrorKind::Unknown => Error::unavailable("etcd did not reply to the login")
                    .caused_by(error)
                    .on_store(&self.location),
                _ => error.on_store(&self.location),
            })?;
        *locked(&connection.token) = token;
        Ok(())
    }
}

impl Connection {
    fn token(&self) -> Option<MetadataValue<Ascii>> {
        locked(&self.token).clone()
    }

    /// Resolves when the connection is abandoned.
    pub(crate) fn abandoned(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut abandoned = self.abandoned.subscribe();
        async move {
            let _ = abandoned.wait_for(|abandoned| *abandoned).await;
        }
    }

    /// Opens a bidirectional stream.
    pub(crate) async fn stream<Req, Reply>(
        &self,
        path: &'static str,
        requests: impl Stream<Item = Req> + Send + 'static,
    ) -> Result<Streaming<Reply>, Status>
    where
        Req: prost::Message + 'static,
        Reply: prost::Message + Default + 'static,
    {
        let mut grpc = ready(&self.transport).await?;
        let request = with_metadata(requests, self.token().as_ref());
        let codec: ProstCodec<Req, Reply> = ProstCodec::default();
        Ok(grpc.streaming(request, PathAndQuery::from_static(path), codec).await?.into_inner())
    }
}

fn not_connected(error: StdError) -> Error {
    tls::failed(&*error).unwrap_or_else(|| {
        Error::unavailable("could not connect").caused_by(Reason(Status::from_error(error))).or_blame_limits()
    })
}

async fn ready(transport: &Transport) -> Result<Grpc<Transport>, Status> {
    let mut grpc = Grpc::with_origin(transport.clone(), transport.member.clone())
        .max_decoding_message_size(MAX_REPLY_BYTES);
    grpc.ready().await.map_err(Status::from_error)?;
    Ok(grpc)
}

fn with_metadata<T>(message: T, token: Option<&MetadataValue<Ascii>>) -> Request<T> {
    let mut request = Request::new(message);
    // Makes a member without a leader fail immediately instead of blocking.
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    if let Some(token) = token {
        request.metadata_mut().insert("token", token.clone());
    }
    request
}

async fn unary<Req, Reply>(
    transport: &Transport,
    token: Option<&MetadataValue<Ascii>>,
    path: &'static str,
    message: Req,
) -> Result<Reply, Status>
where
    Req: prost::Message + 'static,
    Reply: prost::Message + Default + 'static,
{
    let mut grpc = ready(transport).await?;
    let codec: ProstCodec<Req, Reply> = ProstCodec::default();
    let reply = grpc.unary(with_metadata(message, token), PathAndQuery::from_static(path), codec).await?;
    Ok(reply.into_inner())
}
