//! A master and its replicas behind one host name. Nothing but the name tells clients of a failover.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use leasehold::Result;
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use tokio::runtime::Handle;

use super::default_grace::Past;
use super::server::{Duty, Server};
use super::shard::Shard;
use crate::backend::{Backend, Hold};
use crate::machine::{Machine, elapsed};
use crate::network::{Lookup, set_name};
use crate::trace;

const HOST: &str = "db";

/// The servers behind `redis://db`.
#[derive(Debug)]
pub struct Named {
    servers: Vec<Rc<Server>>,
    has_direct_sockets: bool,
}

impl Named {
    /// Starts a master with at least one replica, and points the name at it.
    pub fn start(replicas: usize, has_direct_sockets: bool) -> Rc<Self> {
        let named = Self { servers: Shard::start(replicas).servers, has_direct_sockets };
        Self::point_at(named.first());
        Rc::new(named)
    }

    /// The server that starts as the master.
    pub fn first(&self) -> &Server {
        &self.servers[0]
    }

    /// The replica that may be promoted.
    pub fn successor(&self) -> &Server {
        &self.servers[1]
    }

    /// Moves the name. Open connections stay where they are.
    pub fn point_at(server: &Server) {
        set_name(HOST, Lookup::Finds(vec![server.address]));
    }

    /// Makes all lookups of the name hang.
    pub fn silence_dns() {
        set_name(HOST, Lookup::Hangs);
    }

    /// Promotes the successor with the writes that have reached it. The first master is not told.
    pub fn promote(&self) {
        let successor = self.successor();
        successor.catch_up();
        let missed = successor.inbox.take().len();
        trace!("{:?} is promoted, and misses {missed} writes", successor.machine);
        successor.past.borrow_mut().owes_record = false;
        successor.stop_following();
    }

    /// `REPLICAOF`, which keeps the server's clients connected.
    pub fn demote(server: &Server, master: &Server) {
        trace!("{:?} becomes a replica of {:?}", server.machine, master.machine);
        server.duty.set(Duty::ReplicaOf(master.address));
        server.history.borrow_mut().follow(&master.history.borrow());
        server.keyspace.replace(master.keyspace.borrow().clone());
        server.past.replace(Past { demoted: Some(elapsed()), ..Past::default() });
    }

    /// How many commands all its servers have got.
    pub fn commands(&self) -> u64 {
        self.servers.iter().map(|server| server.commands.get()).sum()
    }
}

impl Backend for Named {
    fn servers(&self) -> Vec<Machine> {
        self.servers.iter().map(|server| server.machine).collect()
    }

    fn open(&self, runtime: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>> {
        let url = format!("redis://{HOST}?direct={}", if self.has_direct_sockets { "yes" } else { "no" });
        Box::pin(async move { Ok(RedisStore::connect(RedisConfig::from_url(&url)?, runtime).await? as _) })
    }

    /// A release reaches only one of two masters, so these runs check the guards instead of the servers.
    fn holds(&self, _: &Name) -> Vec<Hold> {
        Vec::new()
    }

    fn waiters(&self, _: &Name) -> Vec<ClaimId> {
        Vec::new()
    }

    fn disturb(&self) -> LocalBoxFuture<'_, ()> {
        unreachable!("no storm runs on these servers")
    }
}
