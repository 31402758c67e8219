//! A stand-in for PostgreSQL that speaks its protocol over simulated TCP, and models the schema's functions.
//!
//! A statement takes no time. Row locks matter only while a commit waits for a synchronous standby.

mod cluster;
mod default_grace;
mod grace;
mod list;
mod recording;
mod rules;
mod session;
mod tables;
mod wire;

use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::LocalBoxFuture;
use leasehold::Result;
use leasehold::clock::sleep;
use leasehold::store::{ClaimId, Name, Store};
use leasehold::stores::postgres::{PostgresConfig, PostgresStore};
use tokio::runtime::Handle;

use crate::backend::{Backend, Hold};
use crate::machine::Machine;
use crate::plan::{grace_parameter, plan};
use crate::random::{chance, pick};
use crate::{checks, network, scheduler, trace};
pub use cluster::{Cluster, Replication};
pub use recording::{Exchange, record};
pub use wire::{message, next_message, next_text};

/// A primary, and perhaps a standby.
#[derive(Debug)]
pub struct Postgres {
    /// The servers.
    pub cluster: Rc<Cluster>,
    /// The URL with the addresses of all servers.
    pub url: String,
}

impl Postgres {
    /// Starts a random kind of installation.
    pub fn start() -> Rc<Self> {
        let replication = pick(&[Replication::None, Replication::Synchronous, Replication::Asynchronous]);
        let postgres = Self::start_with(replication, chance(0.15));
        postgres.cluster.has_shortcut.set(chance(0.8));
        postgres
    }

    /// Starts the servers. If they are pooled, sessions have no settings and receive no notifications.
    pub fn start_with(replication: Replication, is_pooled: bool) -> Rc<Self> {
        trace!("replication: {replication:?}, pooled: {is_pooled}");
        let cluster = Rc::new(Cluster::new(replication, is_pooled));
        let listen = |&machine: &Machine| {
            let cluster = cluster.clone();
            let serve = move |connection| session::serve(cluster.clone(), connection).map(drop);
            network::listen(machine, move |connection| scheduler::spawn(machine, serve(connection)))
                .to_string()
        };
        let hosts: Vec<String> = cluster.machines.iter().map(listen).collect();
        Rc::new(Self { url: format!("postgres://app@{}/locks?sslmode=disable", hosts.join(",")), cluster })
    }
}

impl Backend for Postgres {
    fn servers(&self) -> Vec<Machine> {
        self.cluster.machines.clone()
    }

    fn open(&self, runtime: Handle) -> LocalBoxFuture<'_, Result<Arc<dyn Store>>> {
        Box::pin(async move {
            Ok(PostgresStore::connect(
                PostgresConfig::from_url(&format!("{}{}", self.url, grace_parameter()))?,
                runtime,
            )
            .await? as _)
        })
    }

    fn holds(&self, name: &Name) -> Vec<Hold> {
        self.cluster.holds(name)
    }

    fn waiters(&self, name: &Name) -> Vec<ClaimId> {
        self.cluster.waiters(name)
    }

    fn disturb(&self) -> LocalBoxFuture<'_, ()> {
        let (cluster, outage) = (&self.cluster, plan().long_delay());
        let has_standby = cluster.replication != Replication::None;
        Box::pin(async move {
            if chance(0.2) {
                checks::rejecting(outage);
                cluster.set_full(true);
                sleep(outage).await;
                return cluster.set_full(false);
            }
            if has_standby && chance(0.6) {
                cluster.cut_off_standby(true);
                let is_awaited = cluster.replication == Replication::Synchronous;
                let lag = if is_awaited { plan().long_delay() } else { plan().replication_lag() };
                cluster.go_without_standby(lag).await;
                if chance(0.5) {
                    cluster.cancel_statements();
                    cluster.go_without_standby(plan().long_delay()).await;
                }
            }
            match fastrand::u8(..5) {
                0 if has_standby => return cluster.cut_off_standby(false),
                1..4 if has_standby => cluster.fail_over(outage),
                _ => cluster.restart(outage),
            }
            sleep(outage).await;
            cluster.cut_off_standby(false);
        })
    }
}
