//! The command connection to a server.

pub(super) mod dial;
pub(super) mod driver;
mod listener;
pub(super) mod subscription;

use std::fmt;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Cmd, ProtocolVersion, PushInfo, PushKind, RedisConnectionInfo, RedisError, Value,
};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use super::address::{Address, Host, Sentinels};
use super::batch::{CommandBatcher, Job, NoReply, SendOptions, command, single_reply};
use super::config::RedisConfig;
use super::error::{self, Rejection};
use super::script::ScriptRef;
use super::sentinel::discover::discover;
use super::sentinel::tracker::{Master, MasterTracker};
use super::shared::SharedState;
use super::waiting::WaiterTable;
use crate::clock::{self, Instant};
use crate::store::address::login_variable;
use crate::store::tls;
use crate::types::{Error, ErrorKind, Result};
use dial::Server;
use driver::Driver;
use listener::Listener;

/// Commands buffered for the driver before callers get backpressure.
const MAX_BUFFERED_COMMANDS: usize = 1024;
/// The minimum age at which a connection to a demoted master is replaced: DNS may still point to it.
const MIN_AGE_TO_REPLACE: Duration = Duration::from_secs(1);

/// A connection that is open, or was until recently.
pub(super) struct Connection {
    inner: MultiplexedConnection,
    driver: Driver,
    batcher: CommandBatcher,
    /// The sequence number among the store's connections, from 1.
    pub(super) generation: u64,
    opened_at: Instant,
    /// Set as soon as the connection is found broken.
    closed: Arc<AtomicBool>,
    probing: AtomicBool,
    /// Whether the server speaks RESP3, which push messages need.
    can_push: bool,
    /// Whether the server rejected `SUBSCRIBE`.
    rejects_subscribe: AtomicBool,
    /// The generation of the connection that receives messages (this one or the listener), or 0.
    listening: Arc<AtomicU64>,
    /// A second connection to the node for sharded messages, opened on demand.
    listener: Mutex<Option<Arc<Listener>>>,
    /// Whether the node is known not to allow sharded messages.
    unsharded: AtomicBool,
    /// When the last sharded subscription was attempted, if it failed.
    sharded_failed_at: Mutex<Option<Instant>>,
    /// Whether this connection is subscribed to the plain channel.
    has_plain_subscription: AtomicBool,
    /// Held while the subscription changes.
    subscribing: tokio::sync::Mutex<()>,
    pub(super) address: Address,
    pub(super) epoch: AtomicU64,
    /// Signalled when the connection is abandoned after a failover. Only with Sentinel.
    abandoned: Option<Notify>,
}

impl Connection {
    pub(super) fn is_open(&self) -> bool {
        !self.closed.load(Ordering::Acquire)
    }

    /// Awaits `work`, unless the connection is abandoned first. Free of overhead without Sentinel.
    async fn unless_abandoned<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        let Some(abandoned) = &self.abandoned else { return Some(work.await) };
        let mut abandoned = pin!(abandoned.notified());
        abandoned.as_mut().enable();
        if !self.is_open() {
            return None;
        }
        tokio::select! {
            biased;
            out = &mut work => Some(out),
            () = &mut abandoned => None,
        }
    }

    /// The server and the epoch in which the sentinels reported it.
    fn master(&self) -> Option<Master> {
        let Address::Tcp { host, port, .. } = &self.address else { return None };
        let host = Host { name: host.clone(), port: *port };
        Some(Master { epoch: self.epoch.load(Ordering::Relaxed), host })
    }

    pub(super) fn can_push(&self) -> bool {
        self.can_push
    }

    /// Whether this process receives the server's push messages.
    pub(super) fn is_subscribed(&self) -> bool {
        self.listening.load(Ordering::Acquire) != 0
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link")
            .field("generation", &self.generation)
            .field("open", &self.is_open())
            .finish_non_exhaustive()
    }
}

/// The outcome of a connection attempt, or `None` while it is in progress.
type DialOutcome = Option<Result<Arc<Connection>>>;

#[derive(Debug)]
pub(super) enum State {
    Down,
    Dialling(watch::Receiver<DialOutcome>),
    Up(Arc<Connection>),
}

/// Provides the current connection. Connects on the store's runtime, whatever executor the caller uses.
#[derive(Debug)]
pub(super) struct Connector {
    config: RedisConfig,
    pub(super) location: Arc<str>,
    runtime: Handle,
    state: Mutex<State>,
    was_up: AtomicBool,
    /// Notified of push messages and disconnects.
    waiting: Arc<WaiterTable>,
    /// The address of the newest connection.
    address: watch::Sender<Option<Address>>,
    tracker: Mutex<MasterTracker>,
    /// In a cluster, the slot of this node's push channel.
    channel_slot: Mutex<Option<u16>>,
    /// Whether the user may publish. Otherwise a release could not wake a waiter.
    may_publish: AtomicBool,
    pub(super) shared: Arc<SharedState>,
}

impl Connector {
    pub(super) fn new(
        config: RedisConfig,
        runtime: Handle,
        waiting: Arc<WaiterTable>,
        shared: Arc<SharedState>,
    ) -> Arc<Self> {
        let location = config.location();
        Arc::new(Self {
            config,
            location,
            runtime,
            state: Mutex::new(State::Down),
            was_up: AtomicBool::new(false),
            waiting,
            address: watch::Sender::new(None),
            tracker: Mutex::default(),
            channel_slot: Mutex::default(),
            may_publish: AtomicBool::new(true),
            shared,
        })
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(super) fn timeout(&self) -> Duration {
        self.config.timeout
    }

    /// Whether the configuration enables queueing.
    pub(super) fn wants_queue(&self) -> bool {
        self.config.queue
    }

    /// Whether queueing is both enabled and permitted.
    pub(super) fn can_queue(&self) -> bool {
        self.wants_queue() && self.may_publish.load(Ordering::Relaxed)
    }

    pub(super) fn deny_publish(&self) {
        self.may_publish.store(false, Ordering::Relaxed);
    }

    /// Signals when a new connection has a different address than the last.
    pub(super) fn address_changes(&self) -> watch::Receiver<Option<Address>> {
        self.address.subscribe()
    }

    /// The generation of the open connection, if any.
    pub(super) fn generation(&self) -> Option<u64> {
        self.current().map(|connection| connection.generation)
    }

    pub(super) fn is_up(&self) -> bool {
        self.current().is_some()
    }

    fn current(&self) -> Option<Arc<Connection>> {
        match &*self.state() {
            State::Up(connection) if connection.is_open() => Some(connection.clone()),
            State::Up(_) | State::Dialling(_) | State::Down => None,
        }
    }

    pub(super) fn sentinels(&self) -> Option<&Sentinels> {
        match &self.config.address {
            Address::Sentinel(sentinels) => Some(sentinels),
            Address::Tcp { .. } | Address::Unix(_) => None,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the open connection, or makes one attempt to connect. Concurrent calls share the attempt.
    pub(super) async fn connection(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Connection>> {
        let dialling = {
            let mut state = self.state();
            match &*state {
                State::Up(connection) if connection.is_open() => return Ok(connection.clone()),
                State::Dialling(dialling) => dialling.clone(),
                State::Up(_) | State::Down => {
                    let dialling = self.start_dialling();
                    *state = State::Dialling(dialling.clone());
                    dialling
                }
            }
        };
        Box::pin(self.await_dial(dialling, deadline)).await
    }

    async fn await_dial(
        &self,
        mut dialling: watch::Receiver<DialOutcome>,
        deadline: Instant,
    ) -> Result<Arc<Connection>> {
        let outcome = async { dialling.wait_for(Option::is_some).await.map(|outcome| outcome.clone()) };
        match clock::timeout_at(deadline, outcome).await {
            Some(Ok(Some(outcome))) => outcome,
            Some(Ok(None) | Err(_)) => {
                *self.state() = State::Down;
                Err(self.unavailable("the connection's runtime has shut down"))
            }
            None => Err(self
                .unavailable("could not connect in time")
                .advise("is the server running and reachable?")),
        }
    }

    fn unavailable(&self, what: &'static str) -> Error {
        Error::new(ErrorKind::Unavailable, what).on_store(&self.location)
    }

    fn start_dialling(self: &Arc<Self>) -> watch::Receiver<DialOutcome> {
        let (sender, receiver) = watch::channel(None);
        let this = self.clone();
        self.runtime.spawn(async move {
            let deadline = clock::now().plus(this.timeout());
            let outcome = match clock::timeout_at(deadline, this.dial()).await {
                Some(outcome) => outcome,
                None => Err(this.unavailable("could not connect in time").advise(
                    "is the server reachable, and does the scheme (rediss: for TLS, otherwise redis:) match this port?",
                )),
            };
            if let Ok(connection) = &outcome {
                this.waiting.connected(connection.generation);
                if this.was_up.swap(true, Ordering::AcqRel) {
                    this.shared.request_revalidation();
                }
            }
            *this.state() = match &outcome {
                Ok(connection) => State::Up(connection.clone()),
                Err(_) => State::Down,
            };
            if let Ok(connection) = &outcome {
                this.address.send_if_modified(|address| {
                    let is_other = address.as_ref() != Some(&connection.address);
                    *address = Some(connection.address.clone());
                    is_other
                });
            }
            sender.send_replace(Some(outcome));
        });
        receiver
    }

    async fn dial(self: &Arc<Self>) -> Result<Arc<Connection>> {
        let outcome = match &self.config.address {
            Address::Sentinel(sentinels) => discover(self, sentinels).await,
            address => self.dial_to(address).await,
        };
        outcome.map_err(|error| error.on_store(&self.location))
    }

    /// Connects with RESP3, falling back to RESP2.
    pub(super) async fn dial_to(&self, address: &Address) -> Result<Arc<Connection>> {
        let outcome = match self.open_with(address, ProtocolVersion::RESP3).await? {
            Err(error) if error::is_unknown_hello(&error) => {
                self.open_with(address, ProtocolVersion::RESP2).await?
            }
            outcome => outcome,
        };
        match outcome {
            Ok(connection) => Ok(connection),
            Err(error) => {
                let is_cut = error.is_connection_dropped() && !error.is_connection_refusal();
                let closing_error = if is_cut { self.closing_error(address).await } else { None };
                if is_cut && closing_error.is_none() && self.expects_tls(address).await {
                    return Err(self.unavailable("this port expects TLS").advise("use rediss:// in the URL"));
                }
                Err(error::not_connected(&error, closing_error, self.config.user().as_deref()))
            }
        }
    }

    /// Reads the error that a server sends before it closes a new connection. Sending a command makes the
    /// kernel discard that error, so this connects again and only reads.
    async fn closing_error(&self, address: &Address) -> Option<String> {
        let Address::Tcp { host, port, tls: false } = address else { return None };
        let mut message = Vec::new();
        let deadline = clock::now().plus(Duration::from_millis(200).min(self.timeout() / 4));
        let _ = clock::timeout_at(deadline, async {
            TcpStream::connect((host.as_str(), *port)).await?.take(256).read_to_end(&mut message).await
        })
        .await;
        let message = String::from_utf8_lossy(message.strip_prefix(b"-")?).trim_end().to_owned();
        (!message.is_empty()).then_some(message)
    }

    /// Whether a server configured without TLS speaks TLS.
    async fn expects_tls(&self, address: &Address) -> bool {
        let Address::Tcp { host, port, tls: false } = address else { return false };
        let deadline = clock::now().plus(Duration::from_millis(200).min(self.timeout() / 4));
        matches!(clock::timeout_at(deadline, dial::speaks_tls(host, *port)).await, Some(Ok(true)))
    }

    async fn open_with(
        &self,
        address: &Address,
        protocol: ProtocolVersion,
    ) -> Result<Result<Arc<Connection>, RedisError>> {
        let login = self.login(protocol)?;
        let server = self.server(address, login)?;
        let closed = Arc::new(AtomicBool::new(false));
        let generation = self.shared.generations.fetch_add(1, Ordering::Relaxed) + 1;
        let mut options = options();
        if protocol == ProtocolVersion::RESP3 {
            let (closed, waiting, prefix) =
                (closed.clone(), self.waiting.clone(), self.config.prefix.clone());
            let shared = self.shared.clone();
            options = options.set_push_sender(move |push: PushInfo| -> Result<(), redis::aio::SendError> {
                match (push.kind, push.data.as_slice()) {
                    (PushKind::Disconnection, _) => {
                        closed.store(true, Ordering::Release);
                        // Auxiliary connections, such as those that wait for replicas, close routinely.
                        if waiting.disconnected(generation) {
                            shared.request_revalidation();
                        }
                    }
                    (PushKind::Message, [_, Value::BulkString(message)]) => {
                        waiting.pushed(&prefix, generation, message);
                    }
                    _ => {}
                }
                Ok(())
            });
        }
        let dialled = server.connect(options).await?;
        Ok(dialled.map(|(inner, driver)| {
            let batcher = CommandBatcher::open(inner.clone(), closed.clone());
            Arc::new(Connection {
                inner,
                driver,
                batcher,
                generation,
                opened_at: clock::now(),
                closed,
                probing: AtomicBool::new(false),
                can_push: protocol == ProtocolVersion::RESP3,
                rejects_subscribe: AtomicBool::new(false),
                listening: Arc::default(),
                listener: Mutex::default(),
                unsharded: AtomicBool::new(false),
                sharded_failed_at: Mutex::default(),
                has_plain_subscription: AtomicBool::new(false),
                subscribing: tokio::sync::Mutex::new(()),
                address: address.clone(),
                epoch: AtomicU64::new(0),
                abandoned: self.sentinels().map(|_| Notify::new()),
            })
        }))
    }

    pub(super) fn login(&self, protocol: ProtocolVersion) -> Result<RedisConnectionInfo> {
        let (username, password) = self.config.credentials(login_variable)?;
        let mut login = RedisConnectionInfo::default()
            .set_protocol(protocol)
            .set_db(i64::from(self.config.database))
            .set_lib_name("leasehold", env!("CARGO_PKG_VERSION"));
        if let Some(username) = username {
            login = login.set_username(username);
        }
        if let Some(password) = password {
            login = login.set_password(password.expose());
        }
        Ok(login)
    }

    /// The parameters for connecting to `address`.
    ///
    /// # Errors
    /// `Invalid` if a TLS file is unusable.
    pub(super) fn server(&self, address: &Address, login: RedisConnectionInfo) -> Result<Server> {
        let tls = match address {
            Address::Tcp { tls: true, .. } => Some(tls::Client::new(&self.config.tls, &[])?),
            _ => None,
        };
        Ok(Server { address: address.clone(), login, tls, user_timeout: self.config.timeout * 2 })
    }

    /// Runs a job, batched with others that are ready. Error replies are returned as values.
    pub(super) async fn submit(
        &self,
        connection: &Arc<Connection>,
        job: Box<Job>,
        options: SendOptions,
    ) -> Result<Value> {
        let gone = |kind| {
            connection.closed.store(true, Ordering::Release);
            Err(Error::new(kind, "the connection's runtime has shut down").on_store(&self.location))
        };
        if options.asking {
            // Boxed to keep the common future small.
            let call = |by| Ok(command(std::slice::from_ref(&job), by));
            return Box::pin(self.ask(connection, options.deadline, call)).await;
        }
        let reply = pin!(connection.batcher.submit((&connection.inner, &connection.driver), job, options));
        match connection.unless_abandoned(reply).await.ok_or_else(|| self.abandoned())? {
            Ok(value) => Ok(self.check_demotion(connection, value)),
            Err(NoReply::Broken(error)) => Err(self.unanswered(connection, Some(error))),
            Err(NoReply::TimedOut) => Err(self.unanswered(connection, None)),
            Err(NoReply::NotSent) => gone(ErrorKind::Unavailable),
            Err(NoReply::Ended) => gone(ErrorKind::Unknown),
        }
    }

    /// Sends one command. Error replies are returned as values.
    pub(super) async fn send(
        &self,
        connection: &Arc<Connection>,
        command: &Cmd,
        deadline: Instant,
    ) -> Result<Value> {
        let mut inner = connection.inner.clone();
        let reply = pin!(clock::timeout_at(deadline, inner.send_packed_command(command)));
        match connection.unless_abandoned(reply).await.ok_or_else(|| self.abandoned())? {
            Some(Ok(value)) => Ok(self.check_demotion(connection, value)),
            failed => Err(self.unanswered(connection, failed.and_then(Result::err))),
        }
    }

    /// Calls a script at a node that a slot is on its way to, which serves it to who says `ASKING` before.
    pub(super) async fn ask(
        &self,
        connection: &Arc<Connection>,
        deadline: Instant,
        call: impl Fn(ScriptRef) -> Result<Cmd>,
    ) -> Result<Value> {
        let mut reply = Value::Nil;
        for by in [ScriptRef::Digest, ScriptRef::Text] {
            let replies = self.send_calls(connection, vec![call(by)?], true, deadline).await?;
            reply = replies.into_iter().next().map(single_reply).unwrap_or_default();
            if !error::is_unknown_script(&reply) {
                break;
            }
        }
        Ok(reply)
    }

    /// Like [`send_all`](Self::send_all), but precedes each command with `ASKING` if `asking`.
    pub(super) async fn send_calls(
        &self,
        connection: &Arc<Connection>,
        calls: Vec<Cmd>,
        asking: bool,
        deadline: Instant,
    ) -> Result<Vec<Value>> {
        let mut commands = redis::Pipeline::with_capacity(2 * calls.len());
        for call in calls {
            if asking {
                commands.cmd("ASKING");
            }
            commands.add_command(call);
        }
        let replies = self.send_all(connection, &commands, deadline).await?;
        Ok(if asking { replies.into_iter().skip(1).step_by(2).collect() } else { replies })
    }

    /// Sends a pipeline and returns one reply per command.
    pub(super) async fn send_all(
        &self,
        connection: &Arc<Connection>,
        commands: &redis::Pipeline,
        deadline: Instant,
    ) -> Result<Vec<Value>> {
        let mut inner = connection.inner.clone();
        let replies = inner.send_packed_commands(commands, 0, commands.len());
        let replies = pin!(clock::timeout_at(deadline, replies));
        match connection.unless_abandoned(replies).await.ok_or_else(|| self.abandoned())? {
            Some(Ok(values)) => {
                Ok(values.into_iter().map(|value| self.check_demotion(connection, value)).collect())
            }
            failed => Err(self.unanswered(connection, failed.and_then(Result::err))),
        }
    }

    /// Closes the connection if the reply shows that the server is no longer the master. This also helps
    /// without Sentinel: after a managed failover the host name points to the new master, but old connections
    /// stay open. A cluster relies on its slot map instead.
    fn check_demotion(&self, connection: &Connection, value: Value) -> Value {
        let is_demoted = |value: &Value| matches!(value, Value::ServerError(error) if Rejection::of(error).is_not_master());
        if !self.shared.is_cluster {
            let is_nested = match &value {
                Value::Array(replies) => replies.iter().any(is_demoted),
                _ => false,
            };
            if is_nested || is_demoted(&value) {
                if self.sentinels().is_some() {
                    self.abandon(connection);
                } else if clock::now().since(connection.opened_at) >= MIN_AGE_TO_REPLACE {
                    connection.closed.store(true, Ordering::Release);
                }
            }
        }
        value
    }

    /// Abandons a connection to a former master. Requests in flight fail, and the next one reconnects.
    fn abandon(&self, connection: &Connection) {
        if connection.closed.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(abandoned) = &connection.abandoned {
            abandoned.notify_waiters();
        }
        self.waiting.disconnected(connection.generation);
        // Other held locks may not be due for renewal for a long time.
        self.shared.request_revalidation();
    }

    pub(super) fn tracker(&self) -> MutexGuard<'_, MasterTracker> {
        self.tracker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The latest master that a sentinel named.
    pub(super) fn master(&self) -> Option<Master> {
        self.tracker().master().cloned()
    }

    /// Handles one sentinel's report; `switched` if that sentinel previously reported another host. Abandons
    /// a connection to a master of an earlier epoch.
    pub(super) fn on_report(self: &Arc<Self>, master: &Master, switched: bool) {
        let Some(has_changed) = self.tracker().record_report(master) else { return };
        // Without epochs, trust that sentinel. Within an epoch, another host is an alias of the same server.
        self.switch_to(master, has_changed, |epoch| epoch < master.epoch || (epoch == 0 && switched));
    }

    /// Handles the replies to a poll of all `sentinels`.
    pub(super) fn on_poll(self: &Arc<Self>, replies: &[Master], sentinels: usize) {
        let used = self.current().and_then(|connection| connection.master());
        let majority = self.tracker().record_poll(replies, sentinels, used.as_ref(), clock::now());
        if let Some(master) = majority {
            self.switch_to(&master, false, |_| true);
        }
    }

    /// Abandons a connection to another server if its epoch `is_stale`. After that, or if the master is new,
    /// connects immediately so that held locks and waiters are revalidated.
    fn switch_to(self: &Arc<Self>, master: &Master, has_changed: bool, is_stale: impl Fn(u64) -> bool) {
        let Some(address) = self.sentinels().map(|sentinels| sentinels.address_of(&master.host)) else {
            return;
        };
        let stale = self.current();
        if let Some(connection) = &stale {
            if connection.address == address || !is_stale(connection.epoch.load(Ordering::Relaxed)) {
                return;
            }
            tracing::info!(store = %self.location, master = %master.host, "the master has changed");
            self.abandon(connection);
        }
        if stale.is_some() || has_changed {
            let this = self.clone();
            self.runtime.spawn(async move {
                if let Err(error) = this.connection(clock::now().plus(this.timeout())).await {
                    tracing::debug!(%error, "the new master cannot be reached yet");
                }
            });
        }
    }

    fn abandoned(&self) -> Error {
        Error::new(ErrorKind::Unknown, "the master changed before the reply arrived").on_store(&self.location)
    }

    /// The error for a command that may or may not have been executed.
    fn unanswered(&self, connection: &Arc<Connection>, error: Option<RedisError>) -> Error {
        let unknown = |what: &'static str| Error::new(ErrorKind::Unknown, what).on_store(&self.location);
        if let Some(error) = error {
            connection.closed.store(true, Ordering::Release);
            unknown("the connection broke before the reply arrived").caused_by(error)
        } else {
            self.probe(connection);
            unknown("timed out waiting for a reply")
        }
    }

    /// Pings after a timeout and closes the connection if that fails too. A black-holed connection would
    /// otherwise stay open forever.
    fn probe(&self, connection: &Arc<Connection>) {
        if connection.probing.swap(true, Ordering::AcqRel) {
            return;
        }
        let (connection, timeout) = (connection.clone(), self.timeout());
        self.runtime.spawn(async move {
            let mut inner = connection.inner.clone();
            let ping = redis::cmd("PING");
            let reply = clock::timeout_at(clock::now().plus(timeout), inner.send_packed_command(&ping)).await;
            if !matches!(reply, Some(Ok(_))) {
                connection.closed.store(true, Ordering::Release);
            }
            connection.probing.store(false, Ordering::Release);
        });
    }
}

pub(super) fn options() -> AsyncConnectionConfig {
    // Leasehold applies its own timeouts, which use the boot-time clock and work under any executor.
    AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(MAX_BUFFERED_COMMANDS)
}
