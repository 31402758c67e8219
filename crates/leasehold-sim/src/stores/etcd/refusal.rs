//! etcd's errors.

/// Why a call fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    NoLease,
    NoKey,
    Compacted,
    FutureRevision,
    NoSpace,
    NoLeader,
    TimedOut,
    Overloaded,
}

impl Refusal {
    /// The gRPC code and the message.
    pub(super) fn status(self) -> (u16, &'static str) {
        match self {
            Self::NoLease => (5, "etcdserver: requested lease not found"),
            Self::NoKey => (3, "etcdserver: key not found"),
            Self::Compacted => (11, "etcdserver: mvcc: required revision has been compacted"),
            Self::FutureRevision => (11, "etcdserver: mvcc: required revision is a future revision"),
            Self::NoSpace => (8, "etcdserver: mvcc: database space exceeded"),
            Self::NoLeader => (14, "etcdserver: no leader"),
            Self::TimedOut => (14, "etcdserver: request timed out"),
            Self::Overloaded => (8, "etcdserver: too many requests"),
        }
    }
}
