//! What one node of a cluster knows about the slots, and which requests it turns away.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::reply::{Bytes, Reply};

/// The first slot of each shard before any has moved, and the number of slots.
pub(super) const BOUNDS: [u16; 4] = [0, 5461, 10922, 16384];

/// The hash slot of a key or a sharded channel.
pub fn slot_of(key: &[u8]) -> u16 {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let rest = &key[open + 1..];
        Some(&rest[..rest.iter().position(|byte| *byte == b'}').filter(|len| *len > 0)?])
    });
    let shift = |crc: u16, _| (crc << 1) ^ if crc & 0x8000 == 0 { 0 } else { 0x1021 };
    tag.unwrap_or(key).iter().fold(0, |crc, byte| (0..8).fold(crc ^ (u16::from(*byte) << 8), shift))
        % BOUNDS[3]
}

/// A node's part in the migration of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    To(u16, SocketAddr),
    Importing(u16),
}

/// Why a node does not run a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    CrossSlot,
    Down,
    TryAgain,
    Ask(u16, SocketAddr),
    Moved(u16, SocketAddr),
}

impl Refusal {
    pub(super) fn to_client(self) -> Reply {
        Reply::Error(match self {
            Self::CrossSlot => "CROSSSLOT Keys in request don't hash to the same slot".into(),
            Self::Down => "CLUSTERDOWN The cluster is down".into(),
            Self::TryAgain => "TRYAGAIN Multiple keys request during rehashing of slot".into(),
            Self::Ask(slot, to) => format!("ASK {slot} {to}"),
            Self::Moved(slot, to) => format!("MOVED {slot} {to}"),
        })
    }

    /// A script only starts while the cluster is up, and then learns no reason.
    pub(super) fn to_script() -> Reply {
        Reply::Error("ERR Script attempted to access a non local key in a cluster node".into())
    }
}

#[derive(Clone, Debug)]
pub(super) struct View {
    pub(super) own: SocketAddr,
    /// The nodes of each shard, with the master first.
    pub(super) shards: Vec<Vec<SocketAddr>>,
    /// The shard of each slot that has moved.
    pub(super) moved: BTreeMap<u16, usize>,
    /// `cluster_my_epoch`.
    pub(super) epoch: u64,
    pub(super) transfer: Option<Transfer>,
    pub(super) health: Health,
    /// `cluster-allow-reads-when-down`.
    pub(super) reads_when_down: bool,
}

/// What a node thinks of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    /// It serves its slots.
    Up,
    /// A master has been declared failed.
    Down,
    /// It misses most masters, and so cannot declare them failed.
    InMinority,
}

impl View {
    pub(super) fn shard_of(&self, slot: u16) -> usize {
        self.moved.get(&slot).copied().unwrap_or_else(|| BOUNDS.partition_point(|first| *first <= slot) - 1)
    }

    /// Decides on a command with these keys.
    pub(super) fn route(
        &self,
        keys: &[Bytes],
        is_asking: bool,
        exists: impl Fn(&Bytes) -> bool,
    ) -> Result<(), Refusal> {
        let Some(slot) = keys.first().map(|key| slot_of(key)) else { return Ok(()) };
        if keys[1..].iter().any(|key| slot_of(key) != slot) {
            return Err(Refusal::CrossSlot);
        }
        if self.health != Health::Up && !self.reads_when_down {
            return Err(Refusal::Down);
        }
        let master = self.shards[self.shard_of(slot)][0];
        match self.transfer {
            Some(Transfer::To(moving, to)) if moving == slot && !keys.iter().all(&exists) => {
                Err(if keys.iter().any(exists) { Refusal::TryAgain } else { Refusal::Ask(slot, to) })
            }
            Some(Transfer::Importing(moving)) if moving == slot && is_asking => {
                let is_single = keys.iter().all(|key| *key == keys[0]);
                if is_single || keys.iter().all(exists) { Ok(()) } else { Err(Refusal::TryAgain) }
            }
            _ if master == self.own => Ok(()),
            _ => Err(Refusal::Moved(slot, master)),
        }
    }

    /// Decides on a sharded channel. Every node of its shard serves it until the slot has moved.
    pub(super) fn route_channel(&self, channel: &[u8]) -> Result<(), Refusal> {
        let slot = slot_of(channel);
        let nodes = &self.shards[self.shard_of(slot)];
        if nodes.contains(&self.own) { Ok(()) } else { Err(Refusal::Moved(slot, nodes[0])) }
    }

    /// The reply to `CLUSTER SLOTS` or `CLUSTER INFO`.
    pub(super) fn describe(&self, subject: &[u8]) -> Reply {
        if subject == b"INFO" {
            let (state, suspected, failed) = match self.health {
                Health::Up => ("ok", 0, 0),
                Health::Down => ("fail", 0, BOUNDS[1]),
                Health::InMinority => ("fail", BOUNDS[2], 0),
            };
            return Reply::text(format!(
                "cluster_state:{state}\r\ncluster_slots_pfail:{suspected}\r\ncluster_slots_fail:{failed}\r\n\
                 cluster_my_epoch:{}\r\n",
                self.epoch
            ));
        }
        assert_eq!(subject, b"SLOTS");
        let cuts: BTreeSet<u16> =
            self.moved.keys().flat_map(|slot| [*slot, slot + 1]).chain(BOUNDS).collect();
        let is_edge = |at: &u16| at.is_multiple_of(BOUNDS[3]) || self.shard_of(at - 1) != self.shard_of(*at);
        let cuts: Vec<u16> = cuts.into_iter().filter(is_edge).collect();
        let node = |address: &SocketAddr| {
            let (host, id) = (Reply::text(address.ip().to_string()), format!("{:040x}", address.port()));
            Reply::Array(vec![
                host,
                Reply::Int(address.port().into()),
                Reply::text(id),
                Reply::Map(Vec::new()),
            ])
        };
        let range = |cut: &[u16]| {
            let ends = [cut[0], cut[1] - 1].map(|slot| Reply::Int(slot.into()));
            Reply::Array(
                ends.into_iter().chain(self.shards[self.shard_of(cut[0])].iter().map(node)).collect(),
            )
        };
        Reply::Array(cuts.windows(2).map(range).collect())
    }
}
