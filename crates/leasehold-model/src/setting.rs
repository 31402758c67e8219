//! The bounds of a check, and deliberate faults in the protocol.

/// Removes one rule from the protocol, to test whether an invariant depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutation {
    /// Clients do not subtract the drift from a lease.
    NoDrift,
    /// A lease counts from the reply instead of from before the request.
    CountedFromReply,
    /// A resubmitted claim is trusted for a full TTL instead of its remaining lease.
    WholeTtlEachTime,
    /// There is no second round: the largest granted token wins.
    LargestTokenWins,
    /// A node accepts a ballot equal to its fence.
    EqualBallotAccepted,
    /// A holder needs a majority of only the nodes it still holds.
    MajorityOfHeld,
    /// Half of the nodes count as a majority.
    HalfIsEnough,
    /// A holder ignores the expiry of its lease, tops up the lost nodes and trusts their replies.
    TopUpAfterExpiry,
    /// Top-ups start only while the lease is valid, but replies are still accepted after it expires.
    ExpiryNotFinal,
    /// A renewal recreates an expired or released lease.
    RenewalCreates,
    /// A renewal compares the claim only, not the node's token.
    RenewalWithoutToken,
    /// Resubmitting a granted claim never raises its token.
    NoRaise,
    /// Released claims leave no tombstone.
    NoTombstones,
    /// A failed claim is released only on the nodes that granted it.
    ReleaseOnlyGranted,
    /// A failed claim is resubmitted with the same id while its release may still be in flight.
    ClaimIdReused,
    /// A node forgets its last token when the lease expires.
    NoFence,
}

/// The bounds and faults of one check. Times are in ticks, and tokens are small integers.
#[derive(Clone, Debug)]
pub struct Setting<const CLIENTS: usize, const NODES: usize> {
    /// The length of a lease.
    pub ttl: u8,
    /// The maximum clock drift per lease: a node may expire a lease this much early.
    pub drift: u8,
    /// How many claims each client makes, one after the other.
    pub claims: [u8; CLIENTS],
    /// How often a claim may be resubmitted with a higher ballot.
    pub second_rounds: u8,
    /// How often a claim may be renewed.
    pub renewals: u8,
    /// How many single-node top-ups a claim may make.
    pub top_ups: u8,
    /// Whether top-ups are also allowed before winning: the client keeps its grants and retries missing
    /// nodes.
    pub retry_missing: bool,
    /// Which clients queue on the nodes that they lack: in a second round without a majority, and in a top-up.
    pub insists: [bool; CLIENTS],
    /// The total number of restarts with data loss.
    pub restarts: u8,
    /// How long a restarted node stays offline.
    pub restart_delay: u8,
    /// Each client's wall clock, which is its minimum ballot.
    pub wall: [u8; CLIENTS],
    /// Each node's clock, which is the minimum token that it generates.
    pub time: [u8; NODES],
    /// How far all clocks advance per tick, in tokens. With 0, they are constant.
    pub tokens_per_tick: u8,
    /// The total number of ticks, or `None` for no limit. Required if clocks advance.
    pub horizon: Option<u8>,
    /// How far a ballot may be ahead of a node's clock.
    pub ahead: u8,
    /// The maximum age at which an acquire request can arrive, or `None` for no limit.
    pub message_life: Option<u8>,
    /// If set, checks that no node holds an abandoned claim after this many ticks.
    pub free_within: Option<u8>,
    /// Disables symmetry reduction, which gives more states but readable counterexamples.
    pub named: bool,
    /// The rule to remove, if any.
    pub mutation: Option<Mutation>,
}

impl<const CLIENTS: usize, const NODES: usize> Setting<CLIENTS, NODES> {
    /// One claim per client, a TTL of three ticks, a drift of one, and no renewals, top-ups or restarts.
    pub fn new() -> Self {
        Self {
            ttl: 3,
            drift: 1,
            claims: [1; CLIENTS],
            second_rounds: 1,
            renewals: 0,
            top_ups: 0,
            retry_missing: false,
            insists: [false; CLIENTS],
            restarts: 0,
            restart_delay: 0,
            wall: [0; CLIENTS],
            time: [0; NODES],
            tokens_per_tick: 0,
            horizon: None,
            ahead: u8::MAX,
            message_life: None,
            free_within: None,
            named: false,
            mutation: None,
        }
    }

    /// Removes one rule.
    #[must_use]
    pub fn without(mut self, mutation: Mutation) -> Self {
        self.mutation = Some(mutation);
        self
    }

    /// Whether this rule is removed.
    pub fn lacks(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// The number of nodes that form a majority.
    pub fn majority(&self) -> usize {
        if self.lacks(Mutation::HalfIsEnough) { NODES.div_ceil(2) } else { NODES / 2 + 1 }
    }

    /// The number of ticks that a client subtracts from each lease.
    pub fn drift_allowance(&self) -> u8 {
        if self.lacks(Mutation::NoDrift) { 0 } else { self.drift }
    }

    /// The age at which a request stops ageing, which keeps the state space finite.
    pub fn max_age(&self) -> u8 {
        self.message_life.map_or(self.ttl, |life| self.ttl.max(life + 1))
    }
}

impl<const CLIENTS: usize, const NODES: usize> Default for Setting<CLIENTS, NODES> {
    fn default() -> Self {
        Self::new()
    }
}
