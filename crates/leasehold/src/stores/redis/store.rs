//! The parts of a single-server store.

use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::runtime::Handle;

use super::client::Client;
use super::client::connection::context::ServerContext;
use super::config::RedisConfig;
use super::fence::RedisFence;
use super::inspect::index::Index;
use super::lock::refresh;
use super::lock::replicate::ReplicaWaits;
use super::partition::Unvouched;
use super::state::shared::StoreContext;
use super::state::waiting::Waiters;
use crate::clock::task::{RemoteTask, spawn_on};
use crate::store::Woken;
use crate::types::{Guarantees, Ticket};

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
    pub(super) client: Arc<Client>,
    pub(super) index: Arc<Index>,
    pub(super) replica_waits: ReplicaWaits,
    pub(super) guarantees: Guarantees,
    refresh: Arc<RemoteTask<()>>,
}

impl RedisStore {
    /// Creates a store without connecting. Its guarantees are a placeholder.
    pub(super) fn new(config: RedisConfig, runtime: Handle, shared: Arc<StoreContext>) -> Self {
        let client = Client::new(ServerContext::new(config, runtime, shared));
        let index = Arc::new(Index::default());
        Self {
            refresh: spawn_on(&client.context.runtime, refresh::serve(client.clone(), index.clone())).into(),
            client,
            index,
            replica_waits: ReplicaWaits::default(),
            guarantees: Guarantees::strict(""),
        }
    }

    /// Returns a fence for data stored on this server. Use [`Locks::store`](crate::Locks::store) to get the
    /// store.
    ///
    /// The fence writes over the store's connection, and keeps the token under an internal key of its own. It cannot
    /// raise a token without writing, so don't use it for a read-modify-write.
    ///
    /// It works only on a single server. On Redis Cluster, run the script in `docs/concepts/fencing.md` with your own
    /// client. Don't mix that script and this fence on one key.
    pub fn fence(self: &Arc<Self>) -> RedisFence {
        RedisFence { client: self.client.clone(), _refresh: self.refresh.clone() }
    }

    /// The number of entries kept for current and past waiters, for leak tests.
    #[doc(hidden)]
    pub fn remembered(&self) -> usize {
        self.waiters().remembered()
    }

    /// Waits for news about a queued claim.
    pub(super) fn woken(&self, ticket: &Ticket) -> impl Future<Output = Unvouched<Woken>> {
        self.waiters().wait_for_grant(ticket).map(Unvouched::new)
    }

    pub(super) fn waiters(&self) -> &Waiters {
        &self.client.context.waiting
    }
}
