//! What happens to a cluster.

use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::network::{Host, Network};
use leasehold_chaos::site::Server;
use pollster::block_on;

use super::sites::Topology;

/// A fault of a single host hits that of the leader, master or primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Its servers are killed.
    Crash,
    /// It loses power.
    Vanish,
    Freeze,
    /// Its servers restart at once, while the first client is cut off and cannot notice.
    Restart,
    /// All servers are killed.
    RestartAll,
    /// It and the first client are cut off from all other hosts.
    Split,
    /// It is cut off from the other servers, but not from any client.
    CutFromPeers,
    /// It receives nothing from the other servers, which still hear it.
    Deafen,
    /// No client reaches any server.
    Blackout,
    /// Each client loses a tenth of its packets.
    LosePackets,
    /// etcd's leader cannot write to its disk.
    StallDisk,
    /// The first client's Consul agent leaves the cluster.
    AgentLeaves,
    /// PostgreSQL's primary loses power, and its standby is promoted.
    Promotion,
}

impl Fault {
    /// Causes the fault for this long, and ends it.
    pub(super) fn inflict(self, span: Duration, site: &mut dyn Topology, net: &Network, clients: &[Host]) {
        let wait = || block_on(clock::sleep(span));
        let (victim, hosts) = (site.leader(), site.hosts());
        let (host, peers) = (&hosts[victim], hosts.iter().filter(|other| **other != hosts[victim]));
        let mut each = |host, action: fn(&mut dyn Server)| site.servers_on(host).into_iter().for_each(action);
        let cuts = match self {
            Self::Split => vec![net.cut([host, &clients[0]], peers.chain(&clients[1..]))],
            Self::CutFromPeers => vec![net.cut([host], peers)],
            Self::Deafen => vec![net.cut_one_way(peers, [host])],
            Self::Blackout => vec![net.cut(clients, &hosts)],
            Self::LosePackets => clients.iter().map(|client| net.lose(client, 10)).collect(),
            Self::Restart => vec![net.cut(&clients[..1], &hosts)],
            _ => Vec::new(),
        };
        match self {
            Self::Crash => {
                each(victim, |server| server.kill9());
                wait();
                each(victim, |server| server.restart());
            }
            Self::Vanish => {
                host.power_off();
                wait();
                host.power_on();
                each(victim, |server| server.restart());
            }
            Self::Freeze => {
                each(victim, |server| server.pause());
                wait();
                each(victim, |server| server.resume());
            }
            Self::Restart => {
                each(victim, |server| server.restart());
                wait();
            }
            Self::RestartAll => {
                (0..hosts.len()).for_each(|host| each(host, |server| server.kill9()));
                wait();
                (0..hosts.len()).for_each(|host| each(host, |server| server.restart()));
            }
            Self::Split | Self::CutFromPeers | Self::Deafen | Self::Blackout | Self::LosePackets => wait(),
            Self::StallDisk | Self::AgentLeaves | Self::Promotion => site.suffer_own_fault(victim, &wait),
        }
        drop(cuts);
    }
}
