//! Faults of the network. The switch drops the packets, so their senders are not told.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::Network;
use super::host::{Host, Namespace};
use crate::process::run;

/// The name server runs on the local host, but a cut from that host is not meant to affect it.
const SPARE_DNS: &str = "udp dport 53 accept; udp sport 53 accept";

/// A fault that lasts until it is healed or dropped. Any number can be in effect.
#[derive(Debug)]
#[must_use = "dropping a fault heals it"]
pub struct Fault {
    table: String,
}

impl Fault {
    fn new(rules: &str) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let table = format!("table bridge fault{}", NEXT.fetch_add(1, Ordering::Relaxed));
        let chain = format!("chain packets {{ type filter hook forward priority 0; {rules}; }}");
        Namespace::switch().nft(&format!("{table} {{ {chain}; }}"));
        Self { table }
    }

    /// Ends the fault.
    pub fn heal(self) {}
}

impl Drop for Fault {
    fn drop(&mut self) {
        Namespace::switch().nft(&format!("delete {}", self.table));
    }
}

fn links<'a>(hosts: impl IntoIterator<Item = &'a Host>) -> String {
    format!("{{ {} }}", hosts.into_iter().map(Host::link).collect::<Vec<_>>().join(", "))
}

impl Network {
    /// Drops all packets between two groups of hosts. Both can still use DNS.
    pub fn cut<'a>(
        &self,
        left: impl IntoIterator<Item = &'a Host>,
        right: impl IntoIterator<Item = &'a Host>,
    ) -> Fault {
        let (left, right) = (links(left), links(right));
        Fault::new(&format!(
            "{SPARE_DNS}; iifname {left} oifname {right} drop; iifname {right} oifname {left} drop"
        ))
    }

    /// Like [`cut`](Self::cut), in one direction.
    pub fn cut_one_way<'a>(
        &self,
        from: impl IntoIterator<Item = &'a Host>,
        to: impl IntoIterator<Item = &'a Host>,
    ) -> Fault {
        Fault::new(&format!("{SPARE_DNS}; iifname {} oifname {} drop", links(from), links(to)))
    }

    /// Drops all packets from and to a host, including DNS. The name server is on the local host.
    pub fn isolate(&self, host: &Host) -> Fault {
        self.drop_packets(host, "")
    }

    /// Like [`isolate`](Self::isolate), for a random share of the packets in each direction.
    pub fn lose(&self, host: &Host, percent: u8) -> Fault {
        self.drop_packets(host, &format!("numgen random mod 100 < {percent}"))
    }

    /// Like [`isolate`](Self::isolate), for the packets that match an nftables expression, such as `tcp dport 2380`.
    pub fn drop_packets(&self, host: &Host, matching: &str) -> Fault {
        let link = host.link();
        Fault::new(&format!("iifname {link} {matching} drop; oifname {link} {matching} drop"))
    }

    /// Silences the TCP connections that `client` has open to `server`. New ones work.
    #[track_caller]
    pub fn silence_connections(&self, client: &Host, server: &Host) -> Fault {
        let peer = client.ip().to_string();
        let open = run(server.command("ss").args(["-Htn", "state", "established", "dst", &peer]));
        let ports: Vec<_> = open.lines().filter_map(|line| line.trim().rsplit(':').next()).collect();
        assert!(!ports.is_empty(), "{} has no connection to {}", client.name(), server.name());
        let (client, server, ports) = (client.link(), server.link(), ports.join(", "));
        Fault::new(&format!(
            "iifname {client} oifname {server} tcp sport {{ {ports} }} drop; \
             iifname {server} oifname {client} tcp dport {{ {ports} }} drop"
        ))
    }
}
