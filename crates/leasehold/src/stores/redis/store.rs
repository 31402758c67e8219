//! The state of a single-server store, shared by its operations.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use redis::{Cmd, Value};
use tokio::runtime::Handle;

use super::config::RedisConfig;
use super::connection::connector::Connector;
use super::connection::context::ServerContext;
use super::error::Rejection;
use super::keys::Keyspace;
use super::recent_releases::RecentReleases;
use super::replica_waits::ReplicaWaits;
use super::script::ScriptRef;
use super::shared::SharedState;
use super::waiting::WaiterTable;
use crate::clock::{self, Instant};
use crate::types::{Error, ErrorKind, Guarantees, Name, Result};

/// Locks on one Redis or Valkey server.
///
/// ```no_run
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> leasehold::Result<()> {
/// use leasehold::{Connector, stores::redis::{RedisConfig, RedisStore}};
/// let config = RedisConfig::from_url("redis://localhost")?;
/// let locks = Connector::from_config(config).connect().await?;
/// assert!(locks.store::<RedisStore>().is_some());
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct RedisStore {
    pub(super) context: Arc<ServerContext>,
    pub(super) connector: Arc<Connector>,
    pub(super) keyspace: Keyspace,
    /// For a master of a cluster, the slot of its index.
    pub(super) first_slot: Mutex<Option<u16>>,
    pub(super) guarantees: Guarantees,
    pub(super) waiting: Arc<WaiterTable>,
    pub(super) replica_waits: ReplicaWaits,
    pub(super) recent_releases: Arc<RecentReleases>,
}

impl RedisStore {
    /// Creates a store without connecting. Its guarantees are a placeholder.
    pub(super) fn new(config: RedisConfig, runtime: Handle, shared: Arc<SharedState>) -> Self {
        let keyspace = Keyspace::new(&config.prefix, shared.is_cluster);
        let context = ServerContext::new(config, runtime, shared);
        Self {
            connector: Connector::new(context.clone()),
            keyspace,
            first_slot: Mutex::default(),
            guarantees: Guarantees::strict(""),
            waiting: context.waiting.clone(),
            recent_releases: context.shared.recent_releases.clone(),
            context,
            replica_waits: ReplicaWaits::default(),
        }
    }

    /// The number of entries kept for current and past waiters, for leak tests.
    #[doc(hidden)]
    pub fn remembered(&self) -> usize {
        self.waiting.remembered()
    }

    pub(super) fn deadline(&self, ttl: Option<Duration>) -> Instant {
        let timeout = self.connector.timeout();
        // A command must not outlast its lease.
        clock::now().plus(ttl.map_or(timeout, |ttl| timeout.min(ttl / 3)))
    }

    /// Turns an error reply into an error.
    pub(super) fn check_reply(&self, value: Value) -> Result<Value> {
        let Value::ServerError(error) = &value else { return Ok(value) };
        let rejection = Rejection::of(error);
        if rejection.is_cross_slot() {
            self.keyspace.respect_slots();
        }
        let error = if self.context.sentinels().is_some() && rejection.ends_with_failover() {
            Error::new(ErrorKind::Unavailable, "a failover is in progress: this server rejects writes")
                .caused_by(rejection)
                .advise("the sentinels will be asked for the new master")
        } else {
            rejection.into_error(self.context.user().as_deref())
        };
        Err(error.on_store(&self.context.location))
    }

    /// Connects if necessary and runs a script, within the default timeout.
    pub(super) async fn run(&self, asking: bool, call: impl Fn(ScriptRef) -> Cmd) -> Result<Value> {
        let deadline = self.deadline(None);
        let connection = self.connector.connection(deadline).await?;
        self.check_reply(connection.eval(asking, deadline, call).await?)
    }

    /// Adds the lock's name and this server's location to an error.
    pub(super) fn annotate<T>(&self, name: &Name, result: Result<T>) -> Result<T> {
        result.map_err(|error| error.for_name(name).on_store(&self.context.location))
    }
}
