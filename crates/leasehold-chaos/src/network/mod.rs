//! A real network of hosts, with faults, DNS and Services.
//!
//! [`Network::isolated`] runs the test again in new namespaces, which have no link to the machine's network. When
//! the test ends, the kernel removes its processes, hosts and temporary files. This does not need root.
//!
//! Each [`Host`] is a network namespace on two bridges. Servers and clients talk over the first. The test
//! controls the servers over the second, which has no faults.

mod dns;
mod faults;
mod host;
mod place;
mod sandbox;
mod service;

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU8, Ordering};

pub use dns::{Answer, DOMAIN, Dns};
pub use faults::Fault;
pub use host::Host;
pub(crate) use host::addresses;
use host::{Namespace, address};
pub(crate) use place::Place;
pub(crate) use sandbox::is_inside;
pub use service::Service;

/// The network of one test.
#[derive(Debug)]
pub struct Network {
    local: Host,
    dns: Dns,
    next_number: AtomicU8,
}

impl Network {
    /// Call this first in a test, on its own thread, and return if it gives `None`. The test has then passed in
    /// another process, or was skipped because this machine allows no namespaces. If `CI` is set, that fails.
    #[must_use]
    #[track_caller]
    pub fn isolated() -> Option<Self> {
        if !is_inside() {
            sandbox::rerun();
            return None;
        }
        sandbox::prepare(address(1));
        Namespace::create_switch();
        let local = Host::local(address(1));
        Some(Self { dns: Dns::start(local.ip()), local, next_number: AtomicU8::new(2) })
    }

    fn next_number(&self) -> u8 {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        assert!(number < u8::MAX, "the network has no address left");
        number
    }

    /// The host of the test's own process, and so of the clients that it connects.
    pub fn local(&self) -> &Host {
        &self.local
    }

    /// The name server of all hosts.
    pub fn dns(&self) -> &Dns {
        &self.dns
    }

    /// Adds a host with a new address, and points `name` to it.
    #[must_use]
    pub fn host(&self, name: &str) -> Host {
        let number = self.next_number();
        self.add(name, number, address(number))
    }

    /// Adds the hosts `PREFIX-0`, `PREFIX-1` and so on.
    #[must_use]
    pub fn hosts(&self, prefix: &str, count: usize) -> Vec<Host> {
        (0..count).map(|number| self.host(&format!("{prefix}-{number}"))).collect()
    }

    /// Adds a host with the former address of one that is powered off or renumbered.
    #[must_use]
    pub fn host_at(&self, name: &str, ip: Ipv4Addr) -> Host {
        self.add(name, self.next_number(), ip)
    }

    fn add(&self, name: &str, number: u8, ip: Ipv4Addr) -> Host {
        self.dns.set(name, &[ip]);
        Host::create(name, number, ip)
    }

    /// Moves a host and its name to a new address, and returns the old one, which falls silent. Its servers keep
    /// running.
    pub fn renumber(&self, host: &Host) -> Ipv4Addr {
        let old = host.ip();
        host.set_ip(address(self.next_number()));
        self.dns.set(host.name(), &[host.ip()]);
        old
    }

    /// Adds a virtual address with this name for these clients. It is silent until it has backends.
    #[must_use]
    pub fn service<'a>(&self, name: &str, clients: impl IntoIterator<Item = &'a Host>) -> Service {
        let ip = address(self.next_number());
        self.dns.set(name, &[ip]);
        Service::new(name, ip, clients.into_iter().cloned().collect())
    }
}
