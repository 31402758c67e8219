//! The command connection to a server.

mod calls;
mod dial;
mod driver;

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

pub(super) use calls::Calls;
use calls::Listener;
pub(super) use dial::{Server, Session};
pub(super) use driver::Driver;

use super::combine::{Counter, Job, Patience, Unanswered, command, only};
use super::config::{Address, RedisConfig};
use super::hub::Hub;
use super::reply::{self, Refusal};
use super::script::By;
use super::sentinel::{self, Host, Named, Opinion, Sentinels};
use super::waiting::Waiting;
use crate::clock::{self, Instant};
use crate::store::address::login_variable;
use crate::store::tls;
use crate::types::{Error, ErrorKind, Result};

/// Commands buffered for the driver before callers get backpressure.
const QUEUE: usize = 1024;
/// The minimum age at which a connection to a demoted master is replaced: DNS may still point to it.
const DEMOTED_AFTER: Duration = Duration::from_secs(1);

/// A connection that is open, or was until recently.
pub(super) struct Link {
    connection: MultiplexedConnection,
    driver: Driver,
    counter: Counter,
    /// The sequence number among the store's connections, from 1.
    pub(super) generation: u64,
    made: Instant,
    /// Set as soon as the connection is found broken.
    closed: Arc<AtomicBool>,
    probing: AtomicBool,
    /// Whether the server speaks RESP3, which push messages need.
    can_push: bool,
    /// Whether the server rejected `SUBSCRIBE`.
    refuses: AtomicBool,
    /// The generation of the connection that receives messages (this one or the listener), or 0.
    listening: Arc<AtomicU64>,
    /// A second connection to the node for sharded messages, opened on demand.
    listener: Mutex<Option<Arc<Listener>>>,
    /// Whether the node is known not to allow sharded messages.
    unsharded: AtomicBool,
    /// When the last sharded subscription was attempted, if it failed.
    failed_apart: Mutex<Option<Instant>>,
    /// Whether this connection is subscribed to the plain channel.
    is_called_here: AtomicBool,
    /// Held while the subscription changes.
    subscribing: tokio::sync::Mutex<()>,
    pub(super) address: Address,
    pub(super) epoch: AtomicU64,
    /// Signalled when the connection is abandoned after a failover. Only with Sentinel.
    given_up: Option<Notify>,
}

impl Link {
    pub(super) fn is_open(&self) -> bool {
        !self.closed.load(Ordering::Acquire)
    }

    /// Awaits `work`, unless the connection is abandoned first. Free of overhead without Sentinel.
    async fn unless_given_up<T>(&self, mut work: Pin<&mut impl Future<Output = T>>) -> Option<T> {
        let Some(given_up) = &self.given_up else { return Some(work.await) };
        let mut given_up = pin!(given_up.notified());
        given_up.as_mut().enable();
        if !self.is_open() {
            return None;
        }
        tokio::select! {
            biased;
            out = &mut work => Some(out),
            () = &mut given_up => None,
        }
    }

    /// The server and the epoch in which the sentinels reported it.
    fn named(&self) -> Option<Named> {
        let Address::Tcp { host, port, .. } = &self.address else { return None };
        let host = Host { name: host.clone(), port: *port };
        Some(Named { epoch: self.epoch.load(Ordering::Relaxed), host })
    }

    pub(super) fn can_push(&self) -> bool {
        self.can_push
    }

    /// Whether this process receives the server's push messages.
    pub(super) fn is_subscribed(&self) -> bool {
        self.listening.load(Ordering::Acquire) != 0
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link")
            .field("generation", &self.generation)
            .field("open", &self.is_open())
            .finish_non_exhaustive()
    }
}

/// The outcome of a connection attempt, or `None` while it is in progress.
type Dialled = Option<Result<Arc<Link>>>;

#[derive(Debug)]
enum Slot {
    Down,
    Dialling(watch::Receiver<Dialled>),
    Up(Arc<Link>),
}

/// Provides the current connection. Connects on the store's runtime, whatever executor the caller uses.
#[derive(Debug)]
pub(super) struct Connector {
    config: RedisConfig,
    pub(super) location: Arc<str>,
    runtime: Handle,
    slot: Mutex<Slot>,
    was_up: AtomicBool,
    /// Notified of push messages and disconnects.
    waiting: Arc<Waiting>,
    /// The address of the newest connection.
    master: watch::Sender<Option<Address>>,
    opinion: Mutex<Opinion>,
    /// In a cluster, the slot of this node's push channel.
    home: Mutex<Option<u16>>,
    /// Whether the user may publish. Otherwise a release could not wake a waiter.
    may_publish: AtomicBool,
    pub(super) hub: Arc<Hub>,
}

impl Connector {
    pub(super) fn new(
        config: RedisConfig,
        runtime: Handle,
        waiting: Arc<Waiting>,
        hub: Arc<Hub>,
    ) -> Arc<Self> {
        let location = config.location();
        Arc::new(Self {
            config,
            location,
            runtime,
            slot: Mutex::new(Slot::Down),
            was_up: AtomicBool::new(false),
            waiting,
            master: watch::Sender::new(None),
            opinion: Mutex::default(),
            home: Mutex::default(),
            may_publish: AtomicBool::new(true),
            hub,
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
        self.config.line
    }

    /// Whether queueing is both enabled and permitted.
    pub(super) fn has_line(&self) -> bool {
        self.wants_queue() && self.may_publish.load(Ordering::Relaxed)
    }

    pub(super) fn may_not_publish(&self) {
        self.may_publish.store(false, Ordering::Relaxed);
    }

    /// Signals when a new connection has a different address than the last.
    pub(super) fn masters(&self) -> watch::Receiver<Option<Address>> {
        self.master.subscribe()
    }

    /// The generation of the open connection, if any.
    pub(super) fn generation(&self) -> Option<u64> {
        self.current().map(|link| link.generation)
    }

    pub(super) fn is_up(&self) -> bool {
        self.current().is_some()
    }

    fn current(&self) -> Option<Arc<Link>> {
        match &*self.slot() {
            Slot::Up(link) if link.is_open() => Some(link.clone()),
            Slot::Up(_) | Slot::Dialling(_) | Slot::Down => None,
        }
    }

    pub(super) fn sentinels(&self) -> Option<&Sentinels> {
        match &self.config.address {
            Address::Sentinel(sentinels) => Some(sentinels),
            Address::Tcp { .. } | Address::Unix(_) => None,
        }
    }

    fn slot(&self) -> MutexGuard<'_, Slot> {
        self.slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the open connection, or makes one attempt to connect. Concurrent calls share the attempt.
    pub(super) async fn link(self: &Arc<Self>, deadline: Instant) -> Result<Arc<Link>> {
        let dialling = {
            let mut slot = self.slot();
            match &*slot {
                Slot::Up(link) if link.is_open() => return Ok(link.clone()),
                Slot::Dialling(dialling) => dialling.clone(),
                Slot::Up(_) | Slot::Down => {
                    let dialling = self.start_dialling();
                    *slot = Slot::Dialling(dialling.clone());
                    dialling
                }
            }
        };
        Box::pin(self.joined(dialling, deadline)).await
    }

    async fn joined(&self, mut dialling: watch::Receiver<Dialled>, deadline: Instant) -> Result<Arc<Link>> {
        let outcome = async { dialling.wait_for(Option::is_some).await.map(|outcome| outcome.clone()) };
        match clock::timeout_at(deadline, outcome).await {
            Some(Ok(Some(outcome))) => outcome,
            Some(Ok(None) | Err(_)) => {
                *self.slot() = Slot::Down;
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

    fn start_dialling(self: &Arc<Self>) -> watch::Receiver<Dialled> {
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
            if let Ok(link) = &outcome {
                this.waiting.connected(link.generation);
                if this.was_up.swap(true, Ordering::AcqRel) {
                    this.hub.disturb();
                }
            }
            *this.slot() = match &outcome {
                Ok(link) => Slot::Up(link.clone()),
                Err(_) => Slot::Down,
            };
            if let Ok(link) = &outcome {
                this.master.send_if_modified(|master| {
                    let is_other = master.as_ref() != Some(&link.address);
                    *master = Some(link.address.clone());
                    is_other
                });
            }
            sender.send_replace(Some(outcome));
        });
        receiver
    }

    async fn dial(self: &Arc<Self>) -> Result<Arc<Link>> {
        let outcome = match &self.config.address {
            Address::Sentinel(sentinels) => sentinel::dial(self, sentinels).await,
            address => self.dial_to(address).await,
        };
        outcome.map_err(|error| error.on_store(&self.location))
    }

    /// Connects with RESP3, falling back to RESP2.
    pub(super) async fn dial_to(&self, address: &Address) -> Result<Arc<Link>> {
        let outcome = match self.dial_speaking(address, ProtocolVersion::RESP3).await? {
            Err(error) if reply::is_unknown_hello(&error) => {
                self.dial_speaking(address, ProtocolVersion::RESP2).await?
            }
            outcome => outcome,
        };
        match outcome {
            Ok(link) => Ok(link),
            Err(error) => {
                let is_cut = error.is_connection_dropped() && !error.is_connection_refusal();
                let farewell = if is_cut { self.farewell(address).await } else { None };
                if is_cut && farewell.is_none() && self.expects_tls(address).await {
                    return Err(self.unavailable("this port expects TLS").advise("use rediss:// in the URL"));
                }
                Err(reply::not_connected(&error, farewell, self.config.user().as_deref()))
            }
        }
    }

    /// Reads the error that a server sends before it closes a new connection. Sending a command makes the
    /// kernel discard that error, so this connects again and only reads.
    async fn farewell(&self, address: &Address) -> Option<String> {
        let Address::Tcp { host, port, tls: false } = address else { return None };
        let mut words = Vec::new();
        let deadline = clock::now().plus(Duration::from_millis(200).min(self.timeout() / 4));
        let _ = clock::timeout_at(deadline, async {
            TcpStream::connect((host.as_str(), *port)).await?.take(256).read_to_end(&mut words).await
        })
        .await;
        let words = String::from_utf8_lossy(words.strip_prefix(b"-")?).trim_end().to_owned();
        (!words.is_empty()).then_some(words)
    }

    /// Whether a server configured without TLS speaks TLS.
    async fn expects_tls(&self, address: &Address) -> bool {
        let Address::Tcp { host, port, tls: false } = address else { return false };
        let deadline = clock::now().plus(Duration::from_millis(200).min(self.timeout() / 4));
        matches!(clock::timeout_at(deadline, dial::speaks_tls(host, *port)).await, Some(Ok(true)))
    }

    async fn dial_speaking(
        &self,
        address: &Address,
        protocol: ProtocolVersion,
    ) -> Result<Result<Arc<Link>, RedisError>> {
        let login = self.login(protocol)?;
        let server = self.server(address, login)?;
        let closed = Arc::new(AtomicBool::new(false));
        let generation = self.hub.generations.fetch_add(1, Ordering::Relaxed) + 1;
        let mut options = options();
        if protocol == ProtocolVersion::RESP3 {
            let (closed, waiting, prefix) =
                (closed.clone(), self.waiting.clone(), self.config.prefix.clone());
            let hub = self.hub.clone();
            options = options.set_push_sender(move |push: PushInfo| -> Result<(), redis::aio::SendError> {
                match (push.kind, push.data.as_slice()) {
                    (PushKind::Disconnection, _) => {
                        closed.store(true, Ordering::Release);
                        // Auxiliary connections, such as those that wait for replicas, close routinely.
                        if waiting.disconnected(generation) {
                            hub.disturb();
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
        Ok(dialled.map(|(connection, driver)| {
            let counter = Counter::open(connection.clone(), closed.clone());
            Arc::new(Link {
                connection,
                driver,
                counter,
                generation,
                made: clock::now(),
                closed,
                probing: AtomicBool::new(false),
                can_push: protocol == ProtocolVersion::RESP3,
                refuses: AtomicBool::new(false),
                listening: Arc::default(),
                listener: Mutex::default(),
                unsharded: AtomicBool::new(false),
                failed_apart: Mutex::default(),
                is_called_here: AtomicBool::new(false),
                subscribing: tokio::sync::Mutex::new(()),
                address: address.clone(),
                epoch: AtomicU64::new(0),
                given_up: self.sentinels().map(|_| Notify::new()),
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
    pub(super) async fn submit(&self, link: &Arc<Link>, job: Box<Job>, patience: Patience) -> Result<Value> {
        let gone = |kind| {
            link.closed.store(true, Ordering::Release);
            Err(Error::new(kind, "the connection's runtime has shut down").on_store(&self.location))
        };
        if patience.asking {
            // Boxed to keep the common future small.
            let call = |by| Ok(command(std::slice::from_ref(&job), by));
            return Box::pin(self.ask(link, patience.deadline, call)).await;
        }
        let answer = pin!(link.counter.submit((&link.connection, &link.driver), job, patience));
        match link.unless_given_up(answer).await.ok_or_else(|| self.given_up())? {
            Ok(value) => Ok(self.heard(link, value)),
            Err(Unanswered::Broken(error)) => Err(self.unanswered(link, Some(error))),
            Err(Unanswered::Late) => Err(self.unanswered(link, None)),
            Err(Unanswered::NotSent) => gone(ErrorKind::Unavailable),
            Err(Unanswered::Ended) => gone(ErrorKind::Unknown),
        }
    }

    /// Sends one command. Error replies are returned as values.
    pub(super) async fn send(&self, link: &Arc<Link>, command: &Cmd, deadline: Instant) -> Result<Value> {
        let mut connection = link.connection.clone();
        let answer = pin!(clock::timeout_at(deadline, connection.send_packed_command(command)));
        match link.unless_given_up(answer).await.ok_or_else(|| self.given_up())? {
            Some(Ok(value)) => Ok(self.heard(link, value)),
            failed => Err(self.unanswered(link, failed.and_then(Result::err))),
        }
    }

    /// Calls a script at a node that a slot is on its way to, which serves it to who says `ASKING` before.
    pub(super) async fn ask(
        &self,
        link: &Arc<Link>,
        deadline: Instant,
        call: impl Fn(By) -> Result<Cmd>,
    ) -> Result<Value> {
        let mut answer = Value::Nil;
        for by in [By::Digest, By::Text] {
            let answers = self.send_calls(link, vec![call(by)?], true, deadline).await?;
            answer = answers.into_iter().next().map(only).unwrap_or_default();
            if !reply::is_unknown_script(&answer) {
                break;
            }
        }
        Ok(answer)
    }

    /// Like [`send_all`](Self::send_all), but precedes each command with `ASKING` if `asking`.
    pub(super) async fn send_calls(
        &self,
        link: &Arc<Link>,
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
        let answers = self.send_all(link, &commands, deadline).await?;
        Ok(if asking { answers.into_iter().skip(1).step_by(2).collect() } else { answers })
    }

    /// Sends a pipeline and returns one reply per command.
    pub(super) async fn send_all(
        &self,
        link: &Arc<Link>,
        commands: &redis::Pipeline,
        deadline: Instant,
    ) -> Result<Vec<Value>> {
        let mut connection = link.connection.clone();
        let answers = connection.send_packed_commands(commands, 0, commands.len());
        let answers = pin!(clock::timeout_at(deadline, answers));
        match link.unless_given_up(answers).await.ok_or_else(|| self.given_up())? {
            Some(Ok(values)) => Ok(values.into_iter().map(|value| self.heard(link, value)).collect()),
            failed => Err(self.unanswered(link, failed.and_then(Result::err))),
        }
    }

    /// Closes the connection if the reply shows that the server is no longer the master. This also helps
    /// without Sentinel: after a managed failover the host name points to the new master, but old connections
    /// stay open. A cluster relies on its slot map instead.
    fn heard(&self, link: &Link, value: Value) -> Value {
        let is_demoted = |value: &Value| matches!(value, Value::ServerError(error) if Refusal::of(error).is_of_no_master());
        if !self.hub.is_cluster {
            let inside = match &value {
                Value::Array(answers) => answers.iter().any(is_demoted),
                _ => false,
            };
            if inside || is_demoted(&value) {
                if self.sentinels().is_some() {
                    self.give_up(link);
                } else if clock::now().since(link.made) >= DEMOTED_AFTER {
                    link.closed.store(true, Ordering::Release);
                }
            }
        }
        value
    }

    /// Abandons a connection to a former master. Requests in flight fail, and the next one reconnects.
    fn give_up(&self, link: &Link) {
        if link.closed.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(given_up) = &link.given_up {
            given_up.notify_waiters();
        }
        self.waiting.disconnected(link.generation);
        // Other held locks may not be due for renewal for a long time.
        self.hub.disturb();
    }

    pub(super) fn opinion(&self) -> MutexGuard<'_, Opinion> {
        self.opinion.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The latest master that a sentinel named.
    pub(super) fn named(&self) -> Option<Named> {
        self.opinion().named().cloned()
    }

    /// Handles one sentinel's report; `switched` if that sentinel previously reported another host. Abandons
    /// a connection to a master of an earlier epoch.
    pub(super) fn master_is(self: &Arc<Self>, named: &Named, renames: bool) {
        let Some(is_news) = self.opinion().hear(named) else { return };
        // Without epochs, trust that sentinel. Within an epoch, another host is an alias of the same server.
        self.lead_to(named, is_news, |epoch| epoch < named.epoch || (epoch == 0 && renames));
    }

    /// Handles the replies to a poll of all `sentinels`.
    pub(super) fn masters_are(self: &Arc<Self>, answers: &[Named], sentinels: usize) {
        let used = self.current().and_then(|link| link.named());
        let right = self.opinion().weigh(answers, sentinels, used.as_ref(), clock::now());
        if let Some(named) = right {
            self.lead_to(&named, false, |_| true);
        }
    }

    /// Abandons a connection to another server if its epoch `is_stale`. After that, or if the master is new,
    /// connects immediately so that held locks and waiters are revalidated.
    fn lead_to(self: &Arc<Self>, named: &Named, is_news: bool, is_stale: impl Fn(u64) -> bool) {
        let Some(address) = self.sentinels().map(|sentinels| sentinels.address_of(&named.host)) else {
            return;
        };
        let stale = self.current();
        if let Some(link) = &stale {
            if link.address == address || !is_stale(link.epoch.load(Ordering::Relaxed)) {
                return;
            }
            tracing::info!(store = %self.location, master = %named.host, "the master has changed");
            self.give_up(link);
        }
        if stale.is_some() || is_news {
            let this = self.clone();
            self.runtime.spawn(async move {
                if let Err(error) = this.link(clock::now().plus(this.timeout())).await {
                    tracing::debug!(%error, "the new master cannot be reached yet");
                }
            });
        }
    }

    fn given_up(&self) -> Error {
        Error::new(ErrorKind::Unknown, "the master changed before the reply arrived").on_store(&self.location)
    }

    /// The error for a command that may or may not have been executed.
    fn unanswered(&self, link: &Arc<Link>, error: Option<RedisError>) -> Error {
        let unknown = |what: &'static str| Error::new(ErrorKind::Unknown, what).on_store(&self.location);
        if let Some(error) = error {
            link.closed.store(true, Ordering::Release);
            unknown("the connection broke before the reply arrived").caused_by(error)
        } else {
            self.probe(link);
            unknown("timed out waiting for a reply")
        }
    }

    /// Pings after a timeout and closes the connection if that fails too. A black-holed connection would
    /// otherwise stay open forever.
    fn probe(&self, link: &Arc<Link>) {
        if link.probing.swap(true, Ordering::AcqRel) {
            return;
        }
        let (link, timeout) = (link.clone(), self.timeout());
        self.runtime.spawn(async move {
            let mut connection = link.connection.clone();
            let ping = redis::cmd("PING");
            let answer =
                clock::timeout_at(clock::now().plus(timeout), connection.send_packed_command(&ping)).await;
            if !matches!(answer, Some(Ok(_))) {
                link.closed.store(true, Ordering::Release);
            }
            link.probing.store(false, Ordering::Release);
        });
    }
}

fn options() -> AsyncConnectionConfig {
    // Leasehold applies its own timeouts, which use the boot-time clock and work under any executor.
    AsyncConnectionConfig::new()
        .set_connection_timeout(None)
        .set_response_timeout(None)
        .set_pipeline_buffer_size(QUEUE)
}
