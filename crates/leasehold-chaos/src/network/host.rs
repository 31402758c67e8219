//! Hosts, and the switch between them.

use std::ffi::OsStr;
use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::DOMAIN;
use crate::eventually;
use crate::process::{run, tool};

const LOCAL: u8 = 1;

/// Every address that a host or a Service can have.
pub(crate) fn addresses() -> impl Iterator<Item = Ipv4Addr> {
    (1..u8::MAX).map(address)
}

pub(super) fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, number)
}

/// A named network namespace.
#[derive(Debug)]
pub(super) struct Namespace(String);

impl Namespace {
    /// The namespace of the bridges.
    pub(super) fn switch() -> Self {
        Self("switch".into())
    }

    pub(super) fn create_switch() {
        run(Command::new("ip").args(["netns", "add", "switch"]));
        Self::switch().ip("link add name data up type bridge\nlink add name control up type bridge\n");
    }

    /// The option of `nsenter`.
    pub(super) fn option(&self) -> String {
        format!("--net=/run/netns/{}", self.0)
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(self.option()).arg(program);
        command
    }

    #[track_caller]
    fn ip(&self, lines: &str) {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(&file, lines).expect("the temporary directory is writable");
        run(self.command("ip").arg("-batch").arg(file.path()));
    }

    /// Changes the rules of nftables atomically.
    #[track_caller]
    pub(super) fn nft(&self, commands: &str) {
        run(self.command(tool("nft")).arg(commands));
    }
}

/// A machine on the test's network. Clones refer to the same one.
#[derive(Clone, Debug)]
pub struct Host(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    name: String,
    number: u8,
    namespace: Namespace,
    ip: AtomicU32,
}

impl PartialEq for Host {
    fn eq(&self, other: &Self) -> bool {
        self.0.number == other.0.number
    }
}

fn mac(ip: Ipv4Addr) -> String {
    format!("02:00:00:00:00:{:02x}", ip.octets()[3])
}

impl Host {
    pub(super) fn local(ip: Ipv4Addr) -> Self {
        Self::create("local", LOCAL, ip)
    }

    pub(super) fn create(name: &str, number: u8, ip: Ipv4Addr) -> Self {
        let (id, pid) = (format!("host{number}"), std::process::id().to_string());
        let how: &[&str] = if number == LOCAL { &["attach", &id, &pid] } else { &["add", &id] };
        run(Command::new("ip").arg("netns").args(how));
        Namespace::switch().ip(&format!(
            "link add name data{number} up type veth peer name eth0 netns {id}\n\
             link add name control{number} up master control type veth peer name eth1 netns {id}\n"
        ));
        let inner = Inner { name: name.into(), number, namespace: Namespace(id), ip: AtomicU32::new(0) };
        let host = Self(Arc::new(inner));
        let control = host.control_ip();
        host.namespace()
            .ip(&format!("link set lo up\nlink set eth1 up\naddress add {control}/24 dev eth1\n"));
        host.set_ip(ip);
        host
    }

    pub(super) fn set_ip(&self, ip: Ipv4Addr) {
        let mut lines = format!(
            "address flush dev eth0\nlink set eth0 address {} up\naddress add {ip}/24 dev eth0\n",
            mac(ip)
        );
        // Without ARP, an unused address is silent as it is behind a router, and a reused one works at once.
        for other in addresses() {
            let _ = writeln!(lines, "neighbour replace {other} lladdr {} dev eth0", mac(other));
        }
        // Makes the bridge forget the old address.
        self.unplug();
        self.namespace().ip(&lines);
        self.0.ip.store(ip.into(), Ordering::Relaxed);
        self.power_on();
    }

    pub(super) fn namespace(&self) -> &Namespace {
        &self.0.namespace
    }

    /// Its interface on the switch.
    pub(super) fn link(&self) -> String {
        format!("data{}", self.0.number)
    }

    /// Its short name in DNS.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Its full name in DNS.
    pub fn fqdn(&self) -> String {
        format!("{}.{DOMAIN}", self.0.name)
    }

    /// Its address for clients and other servers.
    pub fn ip(&self) -> Ipv4Addr {
        self.0.ip.load(Ordering::Relaxed).into()
    }

    /// Its address on the network without faults. That never changes.
    pub fn control_ip(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 78, 0, self.0.number)
    }

    /// A command that runs on this host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.namespace().command(program)
    }

    fn unplug(&self) {
        Namespace::switch().ip(&format!("link set {} nomaster\n", self.link()));
    }

    /// Kills its processes. Its peers are not told, and its name stays in DNS.
    pub fn power_off(&self) {
        assert_ne!(self.0.number, LOCAL, "that would kill the test");
        self.unplug();
        eventually("the host has no processes", || {
            let pids = run(Command::new("ip").args(["netns", "pids", &self.namespace().0]));
            for pid in pids.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)) {
                // It may have exited since.
                let _ = kill_process(pid, Signal::KILL);
            }
            pids.is_empty()
        });
    }

    /// Connects it again. The test has to restart its servers.
    pub fn power_on(&self) {
        Namespace::switch().ip(&format!("link set {} master data\n", self.link()));
    }

    /// Adds a firewall that silently drops the connections that are open now, and any that has been idle for this
    /// many whole seconds.
    pub fn forget_idle_flows(&self, idle: Duration) {
        let settings = format!(
            "cd /proc/sys/net/netfilter; echo 0 >nf_conntrack_tcp_loose; \
             echo {} >nf_conntrack_tcp_timeout_established",
            idle.as_secs()
        );
        self.namespace().nft(
            "table ip firewall { \
             chain inward { type filter hook input priority 0; iifname eth0 ct state invalid drop; }; \
             chain outward { type filter hook output priority 0; oifname eth0 ct state invalid drop; }; }",
        );
        run(self.command("sh").args(["-ec", &settings]));
    }
}
