//! The state of the model: clients, nodes and messages in flight.
//!
//! Leases and messages carry relative times, so situations that differ only in absolute time are one state.

use std::hash::{Hash, Hasher};

use arrayvec::ArrayVec;

/// One attempt by a client to acquire the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Claim {
    /// The client's index.
    pub client: u8,
    /// The sequence number among that client's claims, starting at 1.
    pub number: u8,
}

/// The maximum number of claims per client.
pub const MAX_CLAIMS: usize = 3;

/// A grant as stored on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Hold {
    /// The holder.
    pub claim: Claim,
    /// The fencing token.
    pub token: u8,
    /// The remaining ticks. Clock drift may expire the lease earlier.
    pub left: u8,
    /// Whether the claim was already abandoned when it was granted. Used only by properties.
    pub late: bool,
}

/// A node's state for the single modelled lock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Node {
    /// The current grant.
    pub holder: Option<Hold>,
    /// The last token.
    pub fence: u8,
    /// The claims that were released here: tombstones, and history for `no_orphan`.
    pub released: ArrayVec<Claim, 6>,
    /// The ticks until the node is back online after a restart.
    pub down: u8,
}

impl Node {
    pub(crate) fn is_held_by(&self, claim: Claim) -> bool {
        self.holder.is_some_and(|hold| hold.claim == claim)
    }
}

/// A message in flight. A lost message is one that stays in flight forever.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Message {
    /// `acquire(claim, ballot)`.
    Acquire {
        /// The claim to grant.
        claim: Claim,
        /// The proposed token.
        ballot: u8,
        /// Ticks since it was sent.
        age: u8,
    },
    /// `renew(claim, token)`.
    Renew {
        /// The claim to renew.
        claim: Claim,
        /// The claim's token on this node.
        token: u8,
        /// Ticks since it was sent.
        age: u8,
    },
    /// `release(claim)`.
    Release {
        /// The claim to release.
        claim: Claim,
    },
    /// The reply to an acquire or renewal. Failures need no message, since a client may give up at any time.
    Granted {
        /// The granted claim.
        claim: Claim,
        /// The token that the node stored.
        token: u8,
        /// The lease that the client could trust if the reply arrived now: sent + ttl - drift - now.
        left: u8,
    },
}

impl Hash for Message {
    /// Hashes a single word. The derived, bytewise version takes a third of the total run time.
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let (kind, a, b) = match *self {
            Self::Acquire { ballot, age, .. } => (0, ballot, age),
            Self::Renew { token, age, .. } => (1, token, age),
            Self::Release { .. } => (2, 0, 0),
            Self::Granted { token, left, .. } => (3, token, left),
        };
        let Claim { client, number } = self.claim();
        hasher.write_u32(u32::from_be_bytes([kind << 6 | client << 3 | number, a, b, 0]));
    }
}

impl Message {
    /// The claim that the message refers to.
    pub fn claim(&self) -> Claim {
        match *self {
            Self::Acquire { claim, .. }
            | Self::Renew { claim, .. }
            | Self::Release { claim }
            | Self::Granted { claim, .. } => claim,
        }
    }

    pub(crate) fn claim_mut(&mut self) -> &mut Claim {
        match self {
            Self::Acquire { claim, .. }
            | Self::Renew { claim, .. }
            | Self::Release { claim }
            | Self::Granted { claim, .. } => claim,
        }
    }
}

/// What a client knows about its current claim on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Record {
    /// The token in the node's reply.
    pub token: u8,
    /// The ticks for which the client trusts the grant.
    pub left: u8,
}

/// A node and everything specific to it. Nodes are anonymous, so a state is a multiset of these.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Site<const CLIENTS: usize> {
    /// The node.
    pub node: Node,
    /// What each client knows about its current claim on this node.
    pub records: [Option<Record>; CLIENTS],
    /// Unordered messages to and from this node.
    pub network: ArrayVec<Message, 12>,
}

/// What a client is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Phase {
    /// The client has made no claim yet, or has released the lock.
    #[default]
    Idle,
    /// The last claim was abandoned before it won.
    Failed,
    /// A claim is in progress.
    Trying,
    /// The current claim has won.
    Holding,
}

/// A client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Client {
    /// What the client is doing.
    pub phase: Phase,
    /// How many claims it has made.
    pub begun: u8,
    /// The number of its last claim.
    pub number: u8,
    /// The latest ballot or, while holding, the token.
    pub ballot: u8,
    /// How many second rounds this claim had.
    pub second_rounds: u8,
    /// How often this claim was renewed.
    pub renewals: u8,
    /// How many top-ups this claim had.
    pub top_ups: u8,
    /// The largest token or ballot it has seen or used.
    pub seen: u8,
    /// The ticks since each claim was abandoned, if `free_within` is set.
    pub abandoned_for: [u8; MAX_CLAIMS],
}

/// The global state, including the history that the invariants need.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct State<const CLIENTS: usize, const NODES: usize> {
    /// The clients.
    pub clients: [Client; CLIENTS],
    /// The nodes with their messages.
    pub sites: [Site<CLIENTS>; NODES],
    /// The ticks since the start, if clocks advance.
    pub now: u8,
    /// The number of restarts left.
    pub restarts: u8,
    /// The largest winning token so far.
    pub largest_won: u8,
    /// Whether a client won with a token no larger than an earlier one.
    pub order_broken: bool,
    /// Whether a client won with a token that no majority stored.
    pub majority_broken: bool,
}

impl<const CLIENTS: usize, const NODES: usize> State<CLIENTS, NODES> {
    /// Creates the initial state.
    pub fn new(restarts: u8) -> Self {
        Self {
            clients: std::array::from_fn(|_| Client::default()),
            sites: std::array::from_fn(|_| Site {
                node: Node::default(),
                records: [None; CLIENTS],
                network: ArrayVec::new(),
            }),
            now: 0,
            restarts,
            largest_won: 0,
            order_broken: false,
            majority_broken: false,
        }
    }

    /// Whether the client is still trying or holding with this claim.
    pub fn is_current(&self, claim: Claim) -> bool {
        let client = &self.clients[usize::from(claim.client)];
        matches!(client.phase, Phase::Trying | Phase::Holding) && client.number == claim.number
    }
}
