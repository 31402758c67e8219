//! Finds the master through Sentinel on every connect, and watches for failovers.

mod address;
mod findings;
mod survey;
mod tracker;

use std::collections::{HashMap, HashSet};
use std::fmt::Write as _;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, ProtocolVersion, PushInfo, PushKind, RedisConnectionInfo, RedisError, Value,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub(super) use address::{Host, SENTINEL_FORM, Sentinels};
pub use address::{SENTINEL_PASSWORD_VARIABLE, SENTINEL_USERNAME_VARIABLE};
pub(super) use findings::check_sentinels;
pub(super) use tracker::{Master, MasterTracker};

use super::config::{Address, RedisConfig};
use super::connection::{Connection, Connector, OwnedConnection};
use super::reply::{self, Rejection};
use crate::clock::{self, Instant};
use crate::store::address::login_variable;
use crate::types::{Error, ErrorKind, Escaped, Result};

/// How often the sentinels are queried while connecting: the master may be frozen and get replaced.
const QUERY_INTERVAL: Duration = Duration::from_millis(250);
/// How often the subscribed sentinel is also polled, in case it is unreachable or a message was missed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Backoff before trying the next sentinel.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// The failover events. `+promoted-slave` comes slightly earlier, from the sentinel that leads the failover.
const CHANNELS: [&str; 2] = ["+switch-master", "+promoted-slave"];

impl Sentinels {
    pub(super) fn address_of(&self, host: &Host) -> Address {
        Address::Tcp { host: host.name.clone(), port: host.port, tls: self.tls }
    }
}

/// The result of one concurrent part of a discovery.
enum Step {
    /// The reply of the sentinel with this index.
    Reported(usize, Result<Master>),
    Connected(Host, Result<Arc<Connection>>),
}

/// A search for the master in progress.
struct Discovery<'a> {
    connector: &'a Arc<Connector>,
    sentinels: &'a Sentinels,
    steps: JoinSet<Step>,
    /// Sentinels with a query in flight.
    asked: HashSet<usize>,
    reports: HashMap<usize, Result<Master>>,
    /// The latest epoch seen.
    epoch: u64,
    /// The servers tried, each with its epoch and, once it has failed, the error.
    servers: HashMap<Host, (u64, Option<Error>)>,
    deadline: Instant,
}

/// Queries all sentinels concurrently, connects to the servers they report, and returns the first that
/// confirms it is a master, unless a later epoch is known. Unresponsive hosts do not delay the others.
pub(super) async fn dial(connector: &Arc<Connector>, sentinels: &Sentinels) -> Result<Arc<Connection>> {
    let mut discovery = Discovery {
        connector,
        sentinels,
        steps: JoinSet::new(),
        asked: HashSet::new(),
        reports: HashMap::new(),
        epoch: 0,
        servers: HashMap::new(),
        // Finish before the caller's timeout, to return a detailed error.
        deadline: clock::now().plus(connector.timeout() * 7 / 8),
    };
    // The subscribed sentinel may know of a failover before the others.
    if let Some(master) = connector.master() {
        discovery.try_server(&master);
    }
    let mut ask_at = clock::now();
    loop {
        if clock::now() >= ask_at {
            discovery.ask_all();
            ask_at = clock::now().plus(QUERY_INTERVAL);
        }
        match clock::timeout_at(ask_at.min(discovery.deadline), discovery.steps.join_next()).await {
            // All queries and connection attempts have finished.
            Some(None) => break,
            Some(Some(Ok(step))) => {
                if let Some(connection) = discovery.take(step) {
                    return Ok(connection);
                }
            }
            None if clock::now() >= discovery.deadline => break,
            Some(Some(Err(_))) | None => {}
        }
    }
    Err(no_master(sentinels, &discovery.reports, &discovery.servers))
}

impl Discovery<'_> {
    fn ask_all(&mut self) {
        for number in 0..self.sentinels.hosts.len() {
            if self.asked.insert(number) {
                let connector = self.connector.clone();
                self.steps.spawn(async move { Step::Reported(number, ask(&connector, number).await) });
            }
        }
    }

    fn try_server(&mut self, master: &Master) {
        if !self.connector.tracker().allows(master) {
            let outvoted = Error::new(ErrorKind::Unavailable, "most sentinels report another master");
            self.servers.entry(master.host.clone()).or_insert((master.epoch, Some(outvoted)));
            return;
        }
        self.epoch = self.epoch.max(master.epoch);
        let is_connecting = matches!(self.servers.get(&master.host), Some((_, None)));
        if master.epoch < self.epoch || is_connecting {
            return;
        }
        self.servers.insert(master.host.clone(), (master.epoch, None));
        let (connector, host, deadline) = (self.connector.clone(), master.host.clone(), self.deadline);
        let address = self.sentinels.address_of(&host);
        self.steps.spawn(async move {
            Step::Connected(host, connect_to_master(&connector, &address, deadline).await)
        });
    }

    /// Returns the connection if this step completes the discovery.
    fn take(&mut self, step: Step) -> Option<Arc<Connection>> {
        match step {
            Step::Reported(number, reply) => {
                self.asked.remove(&number);
                if let Ok(master) = &reply {
                    self.try_server(master);
                }
                self.reports.insert(number, reply);
            }
            Step::Connected(host, outcome) => {
                // A failover may have been reported in the meantime.
                if let Some(master) = self.connector.master() {
                    self.try_server(&master);
                }
                let epoch = self.servers.get(&host).map_or(0, |(epoch, _)| *epoch);
                match outcome {
                    Ok(connection) if epoch >= self.epoch => {
                        connection.epoch.store(epoch, Ordering::Relaxed);
                        return Some(connection);
                    }
                    Ok(_) => {
                        let later = Error::new(ErrorKind::Unavailable, "a newer master was reported");
                        self.servers.insert(host, (epoch, Some(later)));
                    }
                    Err(error) => drop(self.servers.insert(host, (epoch, Some(error)))),
                }
            }
        }
        None
    }
}

/// The error for a failed discovery, with each sentinel's reply.
fn no_master(
    sentinels: &Sentinels,
    reports: &HashMap<usize, Result<Master>>,
    servers: &HashMap<Host, (u64, Option<Error>)>,
) -> Error {
    let mut message = format!("no master {} was found:", sentinels.master);
    let mut rejections = 0;
    for (number, sentinel) in sentinels.hosts.iter().enumerate() {
        let mark = if number == 0 { "" } else { ";" };
        let _ = write!(message, "{mark} sentinel {sentinel} ");
        let _ = match reports.get(&number) {
            None => write!(message, "did not reply in time"),
            Some(Err(error)) => {
                rejections += usize::from(!error.is_transient());
                write!(message, "failed: {error}")
            }
            Some(Ok(Master { host, .. })) => match servers.get(host) {
                Some((_, Some(error))) => write!(message, "reports {host}, which failed: {error}"),
                _ => write!(message, "reports {host}, which did not reply in time"),
            },
        };
    }
    // Retrying outlasts a failover, but cannot fix a rejected login.
    let is_rejected = servers
        .values()
        .any(|(_, error)| error.as_ref().is_some_and(|error| error.kind() == ErrorKind::Rejected));
    let kind = if rejections == sentinels.hosts.len() || is_rejected {
        ErrorKind::Rejected
    } else {
        ErrorKind::Unavailable
    };
    Error::new(kind, message)
}

/// Connects to a server and verifies that it is a master.
async fn connect_to_master(
    connector: &Arc<Connector>,
    address: &Address,
    deadline: Instant,
) -> Result<Arc<Connection>> {
    let timed_out = || Error::new(ErrorKind::Unavailable, "timed out waiting for a reply");
    let connection =
        clock::timeout_at(deadline, connector.dial_to(address)).await.ok_or_else(timed_out)??;
    let reply = connector.send(&connection, &redis::cmd("ROLE"), deadline).await?;
    let role = match &reply {
        Value::Array(parts) => parts.first().and_then(reply::text),
        Value::ServerError(error) if Rejection::of(error).is_not_master() => Some(error.code().to_owned()),
        Value::ServerError(error) => return Err(Rejection::of(error).into_error(None)),
        _ => None,
    };
    match role.as_deref() {
        Some("master") => Ok(connection),
        role => {
            let role = Escaped(role.unwrap_or("something else").as_bytes()).to_string();
            let what = format!("it is not a master: its role is {role}");
            Err(Error::new(ErrorKind::Unavailable, what))
        }
    }
}

/// Queries one sentinel on a new connection.
async fn ask(connector: &Arc<Connector>, number: usize) -> Result<Master> {
    let deadline = clock::now().plus(connector.timeout() / 2);
    let mut connection = open(connector, number, ProtocolVersion::RESP2, None, deadline)
        .await?
        .map_err(|error| connect_error(&error))?;
    query_master(connector, &mut connection, deadline).await
}

/// Connects to a sentinel. Its push messages go to `events`.
pub(super) async fn open(
    connector: &Connector,
    number: usize,
    protocol: ProtocolVersion,
    events: Option<mpsc::UnboundedSender<PushInfo>>,
    deadline: Instant,
) -> Result<Result<OwnedConnection, RedisError>> {
    let Some(sentinels) = connector.sentinels() else { return Err(Error::invalid("there are no sentinels")) };
    let (username, password) = RedisConfig::sentinel_credentials(sentinels, login_variable)?;
    let mut login = RedisConnectionInfo::default().set_protocol(protocol);
    if let Some(username) = username {
        login = login.set_username(username);
    }
    if let Some(password) = password {
        login = login.set_password(password.expose());
    }
    let server = connector.server(&sentinels.address_of(&sentinels.hosts[number]), login)?;
    let mut options = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
    if let Some(events) = events {
        options = options.set_push_sender(events);
    }
    clock::timeout_at(deadline, server.session(options)).await.ok_or_else(timed_out)?
}

fn timed_out() -> Error {
    Error::new(ErrorKind::Unavailable, "timed out waiting for a reply")
}

/// The error for a failed connection to a sentinel.
pub(super) fn connect_error(error: &RedisError) -> Error {
    let error = reply::not_connected(error, None, None);
    if error.kind() == ErrorKind::Rejected { error.advise(LOGIN_ADVICE) } else { error }
}

const LOGIN_ADVICE: &str =
    "sentinels have separate credentials: sentinel_user, and sentinel_password or sentinel_password_file";

/// Runs a `SENTINEL` subcommand.
pub(super) async fn query(
    connection: &mut MultiplexedConnection,
    args: &[&str],
    deadline: Instant,
) -> Result<Value> {
    let mut command = redis::cmd("SENTINEL");
    command.arg(args);
    match clock::timeout_at(deadline, connection.send_packed_command(&command)).await {
        None => Err(timed_out()),
        Some(Err(error)) => {
            Err(Error::new(ErrorKind::Unavailable, "the connection broke before the reply arrived")
                .caused_by(error))
        }
        Some(Ok(Value::ServerError(error))) => {
            let rejection = Rejection::of(&error);
            let advice = match rejection.code.as_str() {
                "NOAUTH" | "NOPERM" | "WRONGPASS" => Some(LOGIN_ADVICE),
                "NOQUORUM" => None,
                _ => Some("is it a sentinel?"),
            };
            let connect_error = Error::new(ErrorKind::Rejected, "it rejected the query").caused_by(rejection);
            Err(match advice {
                Some(advice) => connect_error.advise(advice),
                None => connect_error,
            })
        }
        Some(Ok(reply)) => Ok(reply),
    }
}

/// Asks a sentinel for the current master.
async fn query_master(
    connector: &Connector,
    connection: &mut MultiplexedConnection,
    deadline: Instant,
) -> Result<Master> {
    let name = connector.sentinels().map_or("", |sentinels| sentinels.master.as_str());
    // Read the epoch first: an epoch older than the address is harmless, a newer one is not.
    let details = query(connection, &["MASTER", name], deadline).await;
    let epoch = details.as_ref().ok().and_then(|details| fields(details).get("config-epoch")?.parse().ok());
    let reply = query(connection, &["GET-MASTER-ADDR-BY-NAME", name], deadline).await?;
    if let Value::Nil = reply {
        let unknown = Error::new(ErrorKind::Rejected, format!("it knows no master named {name}"));
        return Err(unknown.advise("`SENTINEL MASTERS` lists the names it knows"));
    }
    let host = parse_host(&reply).ok_or_else(|| reply::unexpected(&reply))?;
    Ok(Master { epoch: epoch.unwrap_or(0), host })
}

/// The fields of a map reply, or of its RESP2 form, a flat list.
fn fields(reply: &Value) -> HashMap<String, String> {
    let pair = |key, value| Some((reply::text(key)?, reply::text(value)?));
    match reply {
        Value::Array(parts) => parts.chunks_exact(2).filter_map(|parts| pair(&parts[0], &parts[1])).collect(),
        Value::Map(pairs) => pairs.iter().filter_map(|(key, value)| pair(key, value)).collect(),
        _ => HashMap::new(),
    }
}

fn parse_host(reply: &Value) -> Option<Host> {
    let Value::Array(parts) = reply else { return None };
    let [name, port] = parts.as_slice() else { return None };
    Some(Host { name: reply::text(name)?, port: reply::text(port)?.parse().ok()? })
}

/// Starts the tasks that watch for failovers until the connector is dropped.
pub(super) fn spawn_watchers(connector: &Arc<Connector>) {
    connector.runtime().spawn(listen(Arc::downgrade(connector)));
    connector.runtime().spawn(survey::survey(Arc::downgrade(connector)));
}

/// Follows one sentinel at a time, moving to the next when it fails.
async fn listen(connector: Weak<Connector>) {
    let (mut number, mut pause) = (0, MIN_BACKOFF);
    loop {
        {
            let Some(alive) = connector.upgrade() else { return };
            let count = alive.sentinels().map_or(1, |sentinels| sentinels.hosts.len());
            number %= count;
        }
        if follow(&connector, number).await {
            pause = MIN_BACKOFF;
        }
        number += 1;
        clock::sleep(pause / 2 + clock::jitter(pause / 2)).await;
        pause = (pause * 2).min(MAX_BACKOFF);
    }
}

/// Follows one sentinel until it fails. Returns whether it ever replied.
async fn follow(connector: &Weak<Connector>, number: usize) -> bool {
    let (sender, mut events) = mpsc::unbounded_channel();
    let mut before: Option<Host> = None;
    let Some(mut connection) = subscribe(connector, number, sender.clone()).await else { return false };
    loop {
        let Some(alive) = connector.upgrade() else { return true };
        let deadline = clock::now().plus(alive.timeout() / 2);
        let Ok(master) = query_master(&alive, &mut connection, deadline).await else {
            return before.is_some();
        };
        let switched = before.replace(master.host.clone()).is_some_and(|before| before != master.host);
        alive.on_report(&master, switched);
        drop(alive);
        let event = clock::timeout_at(clock::now().plus(CHECK_INTERVAL), next_event(&mut events)).await;
        if event == Some(Event::Disconnected) {
            return true;
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Event {
    /// One of its masters failed over.
    Failover,
    Disconnected,
}

async fn next_event(events: &mut mpsc::UnboundedReceiver<PushInfo>) -> Event {
    loop {
        match events.recv().await.map(|event| event.kind) {
            Some(PushKind::Disconnection) | None => return Event::Disconnected,
            Some(PushKind::Message) => return Event::Failover,
            Some(_) => {}
        }
    }
}

/// Subscribes to a sentinel's failover events. A sentinel before Redis 6 is only polled.
async fn subscribe(
    connector: &Weak<Connector>,
    number: usize,
    sender: mpsc::UnboundedSender<PushInfo>,
) -> Option<OwnedConnection> {
    let alive = connector.upgrade()?;
    let deadline = clock::now().plus(alive.timeout() / 2);
    let opened = open(&alive, number, ProtocolVersion::RESP3, Some(sender), deadline).await;
    let mut connection = match opened {
        Ok(Ok(connection)) => connection,
        Ok(Err(error)) if reply::is_unknown_hello(&error) => {
            return open(&alive, number, ProtocolVersion::RESP2, None, deadline).await.ok()?.ok();
        }
        Ok(Err(error)) => {
            tracing::debug!(number, %error, "cannot connect to this sentinel");
            return None;
        }
        Err(error) => {
            tracing::debug!(number, %error, "cannot connect to this sentinel");
            return None;
        }
    };
    let mut subscribe = redis::cmd("SUBSCRIBE");
    subscribe.arg(&CHANNELS);
    match clock::timeout_at(deadline, connection.send_packed_command(&subscribe)).await {
        Some(Ok(Value::ServerError(error))) => {
            tracing::warn!(%error, "cannot subscribe to a sentinel, polling it instead");
            Some(connection)
        }
        Some(Ok(_)) => Some(connection),
        Some(Err(_)) | None => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn master_address_is_parsed() {
        let text = |text: &str| Value::BulkString(text.into());
        let host = |reply: Value| parse_host(&reply).map(|host| host.to_string());
        assert_eq!(host(Value::Array(vec![text("::1"), text("7000")])).as_deref(), Some("[::1]:7000"));
        for invalid in
            [Value::Nil, text("h"), Value::Array(vec![text("h")]), Value::Array(vec![text("h"), text("x")])]
        {
            assert_eq!(host(invalid), None);
        }
    }
}
