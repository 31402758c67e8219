//! The clusters of each store, and which of their faults may cost a lock.

pub(super) mod consul;
pub(super) mod etcd;
pub(super) mod kubernetes;
pub(super) mod postgres;
pub(super) mod redis;

use std::time::Duration;

use leasehold_chaos::network::{Host, Network};
use leasehold_chaos::site::Server;

use super::faults::Fault;

/// After a long cut, TCP alone can take a minute to resend.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grace {
    Off,
    On,
}

impl Grace {
    /// The end of a URL.
    fn after(self, separator: &str) -> String {
        if self == Self::On { format!("{separator}grace=30s") } else { String::new() }
    }
}

/// An outcome that `docs/reference/failures.md` admits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exception {
    /// Any lock may be lost, and granted again within its lease.
    TwoHolders,
    /// The first client may lose its locks, but nobody else may get them within their leases.
    FirstClientLoses,
    /// The same for every client.
    AllLose,
}

pub(crate) trait Topology {
    fn url(&self, client: usize) -> String;

    /// Shell commands that write to the store without Leasehold. One success is enough.
    fn plain_writes(&self, client: usize) -> Vec<String>;

    /// The hosts of the servers.
    fn hosts(&self) -> Vec<Host>;

    /// The index of the host that the next fault hits.
    fn leader(&mut self) -> usize;

    fn servers_on(&mut self, host: usize) -> Vec<&mut dyn Server>;

    /// Waits until the cluster can bear another fault.
    fn settle(&mut self);

    /// Called before the holders lock.
    fn prepare(&mut self, _fault: Fault, _net: &Network) {}

    /// Causes the fault that only this store has, calls `wait`, and ends it.
    fn suffer_own_fault(&mut self, _leader: usize, _wait: &dyn Fn()) {
        unreachable!("this store has no fault of its own")
    }

    fn exception(&self, _fault: Fault) -> Option<Exception> {
        None
    }

    /// Waits until the manual promises that these held locks outlast the failure of a server.
    fn wait_until_redundant(&self, _names: &[String]) {}
}
