//! A virtual address, like that of a Kubernetes Service.

use std::net::Ipv4Addr;

use super::{DOMAIN, Host};

/// An address that its clients' kernels translate to a backend's, on every port.
#[derive(Debug)]
pub struct Service {
    name: String,
    ip: Ipv4Addr,
    clients: Vec<Host>,
}

impl Service {
    pub(super) fn new(name: &str, ip: Ipv4Addr, clients: Vec<Host>) -> Self {
        Self { name: name.into(), ip, clients }
    }

    /// Its address.
    pub fn ip(&self) -> Ipv4Addr {
        self.ip
    }

    /// Its full name in DNS.
    pub fn fqdn(&self) -> String {
        format!("{}.{DOMAIN}", self.name)
    }

    /// Sends each client's new connections to these hosts in turn, from the first. Open ones stay where they are.
    #[track_caller]
    pub fn route_to<'a>(&self, backends: impl IntoIterator<Item = &'a Host>) {
        let turns = backends.into_iter().enumerate().map(|(turn, host)| format!("{turn}: {}", host.ip()));
        let turns: Vec<_> = turns.collect();
        assert!(!turns.is_empty(), "a Service needs a backend");
        let (ip, count, turns) = (self.ip, turns.len(), turns.join(", "));
        let table = format!("table ip service{}", ip.octets()[3]);
        for client in &self.clients {
            client.namespace().nft(&format!(
                "add {table}; flush {table}; {table} {{ chain outward {{ type nat hook output priority -100; \
                 ip daddr {ip} dnat to numgen inc mod {count} map {{ {turns} }}; }}; }}"
            ));
        }
    }
}
