//! A stand-in for Redis that runs the library's real Lua scripts, behind simulated TCP.

mod cluster;
mod default_grace;
mod flush;
mod heartbeats;
mod history;
mod keyspace;
mod locks;
mod membership;
mod named;
mod pubsub;
pub mod recording;
mod reply;
mod scripts;
mod sentinel;
mod server;
mod shard;
mod slots;
mod url;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use leasehold::Result;
use leasehold::clock::sleep;
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use tokio::runtime::Handle;

use crate::backend::{Backend, Hold};
use crate::checks;
use crate::machine::Machine;
use crate::plan::plan;
use crate::random::{chance, pick};
use crate::trace;
pub use cluster::{Cluster, Migration};
pub use named::Named;
pub use sentinel::Sentinel;
pub use server::Server;
pub use shard::Shard;
pub use slots::{Health, slot_of};

/// The keys of a server at one time. The default has none.
#[derive(Debug, Default)]
pub struct Snapshot(keyspace::Keyspace);

/// A single server.
#[derive(Debug)]
pub struct Redis(pub Rc<Server>);

impl Redis {
    /// Starts it.
    pub fn start() -> Rc<Self> {
        Rc::new(Self(Server::start()))
    }

    /// Fills the server's memory, or frees it.
    pub fn set_full(&self, is_full: bool) {
        self.0.is_full.set(is_full);
    }

    /// Lets a lock expire between a script's `GET` and its `PTTL`, as it can on Kvrocks.
    pub fn expire_during_next_script(&self, name: &Name) {
        self.0.keyspace.borrow_mut().expiring = Some(name.as_bytes().into());
    }

    /// `SAVE`.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot(self.0.keyspace.borrow().clone())
    }

    /// Kills the server, which is back after `outage` with these keys.
    pub fn restart_from(&self, snapshot: Snapshot, outage: Duration) {
        self.0.restart_with(&snapshot.0, outage);
        self.go_back_to(snapshot);
    }

    fn go_back_to(&self, Snapshot(keyspace): Snapshot) {
        trace!("{:?} loses its data, and has {} keys", self.0.machine, keyspace.entries.len());
        let (tombstones, claims) = (locks::tombstones(&self.0), self.claims());
        checks::losing_data(|| drop(self.0.keyspace.replace(keyspace)));
        for name in checks::names() {
            checks::losing_tokens(&name, locks::last_token(&self.0, &name).unsigned_abs());
        }
        // A late request of these claims takes the lock for a TTL.
        let kept = locks::tombstones(&self.0);
        tombstones.into_iter().filter(|id| !kept.contains(id)).for_each(checks::excuse_leftover);
        self.claims().iter().filter(|it| !claims.contains(it)).for_each(|it| checks::claim_returns(it.0));
    }

    /// Each holder and waiter, and whether it holds.
    fn claims(&self) -> Vec<(ClaimId, bool)> {
        let names = checks::names();
        let holders = names.iter().flat_map(|name| self.holds(name)).map(|hold| (hold.id, true));
        holders.chain(names.iter().flat_map(|name| self.waiters(name)).map(|id| (id, false))).collect()
    }

    /// Loses data in one of the ways that a grace covers, often without any delay.
    async fn forget(&self, outage: Duration) {
        // On a quorum, a holder can outlive its lease on this node.
        let outage = pick(&[Duration::ZERO, Duration::ZERO, outage, plan().ttl]);
        match plan().server_fault(3) {
            0 => {
                if chance(0.2) {
                    self.0.flush_scripts();
                }
                return self.flush();
            }
            1 => self.restart_from(Snapshot::default(), outage),
            _ => {
                let snapshot = self.snapshot();
                sleep(plan().long_delay()).await;
                self.restart_from(snapshot, outage);
            }
        }
        sleep(outage).await;
    }
}

impl Backend for Redis {
    fn servers(&self) -> Vec<Machine> {
        vec![self.0.machine]
    }

    fn open(&self, runtime: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>> {
        let path = Some(self.0.database.get()).filter(|it| *it > 0).map_or_default(|it| format!("/{it}"));
        let url = url::of("redis", std::slice::from_ref(&self.0), &path);
        Box::pin(async move { Ok(RedisStore::connect(RedisConfig::from_url(&url)?, runtime).await? as _) })
    }

    fn holds(&self, name: &Name) -> Vec<Hold> {
        locks::holds(&[&self.0], name)
    }

    fn waiters(&self, name: &Name) -> Vec<ClaimId> {
        locks::waiters(&self.0, name)
    }

    fn disturb(&self) -> LocalBoxFuture<'_, ()> {
        if self.may_erase() {
            return Box::pin(async {});
        }
        let (server, outage) = (&self.0, plan().long_delay());
        if plan().has_room_for_graces() && chance(0.8) {
            return Box::pin(self.forget(outage));
        }
        if chance(0.3) {
            trace!("{:?} is full for {outage:?}", server.machine);
            checks::rejecting(outage);
            server.is_full.set(true);
        } else if chance(0.5) {
            self.restart_from(Snapshot::default(), outage);
        } else {
            server.restart(outage);
        }
        Box::pin(async move {
            sleep(outage).await;
            server.is_full.set(false);
        })
    }
}
