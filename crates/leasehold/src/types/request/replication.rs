//! Replication requirements for a grant.

use std::time::Duration;

/// How many replicas must acknowledge a grant, and how long to wait for them.
///
/// ```
/// use std::time::Duration;
/// let replication = leasehold::store::Replication::new(2, Duration::from_secs(1)).on_disk(true);
/// assert_eq!(replication.replicas, 2);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Replication {
    /// The number of replicas, at least one.
    pub replicas: u32,
    /// The time to wait, at least a millisecond.
    pub timeout: Duration,
    /// Whether the replicas must also write the grant to disk.
    pub on_disk: bool,
}

impl Replication {
    /// Requires `replicas` in-memory copies within `timeout`.
    pub fn new(replicas: u32, timeout: Duration) -> Self {
        Self { replicas, timeout, on_disk: false }
    }

    /// Sets whether the replicas must also write the grant to disk.
    #[must_use]
    pub fn on_disk(mut self, on_disk: bool) -> Self {
        self.on_disk = on_disk;
        self
    }
}
