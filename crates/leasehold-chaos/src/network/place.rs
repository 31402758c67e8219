//! Where a server runs.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use super::Host;
use crate::ports::free_port;
use crate::process::Process;

#[derive(Clone, Debug, Default)]
pub(crate) enum Place {
    #[default]
    Loopback,
    On(Host),
}

impl Place {
    pub(crate) fn all(hosts: &[Host]) -> Vec<Self> {
        hosts.iter().cloned().map(Self::On).collect()
    }

    pub(crate) fn is_loopback(&self) -> bool {
        matches!(self, Self::Loopback)
    }

    #[track_caller]
    pub(crate) fn host(&self) -> &Host {
        let Self::On(host) = self else { panic!("the server was not started on a host") };
        host
    }

    /// The address for clients and other servers.
    pub(crate) fn ip(&self) -> Ipv4Addr {
        if let Self::On(host) = self { host.ip() } else { Ipv4Addr::LOCALHOST }
    }

    /// The address for the test's own queries.
    pub(crate) fn control(&self, port: u16) -> SocketAddr {
        (if let Self::On(host) = self { host.control_ip() } else { Ipv4Addr::LOCALHOST }, port).into()
    }

    pub(crate) fn listen_ip(&self) -> &'static str {
        if self.is_loopback() { "127.0.0.1" } else { "0.0.0.0" }
    }

    /// Only a server on a host can have its standard port.
    pub(crate) fn port(&self, standard: u16) -> u16 {
        if self.is_loopback() { free_port() } else { standard }
    }

    /// Like [`Process::start`], here.
    pub(crate) fn start(&self, program: &str, configure: impl FnOnce(&mut Command)) -> io::Result<Process> {
        let Self::On(host) = self else { return Process::start(program, configure) };
        Process::start("nsenter", |command| configure(command.arg(host.namespace().option()).arg(program)))
    }

    /// Adds the arguments that run the rest of the command here.
    pub(crate) fn enter(&self, command: &mut Command) {
        if let Self::On(host) = self {
            command.arg("nsenter").arg(host.namespace().option());
        }
    }
}
