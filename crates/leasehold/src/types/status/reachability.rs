//! Whether a server can be reached.

use crate::types::Error;

/// What a store's client knows about the server of a lock, without asking it.
///
/// ```
/// use leasehold::{store::{Name, Reachability, Store}, stores::memory::MemoryStore};
/// assert!(matches!(MemoryStore::new().reachability(&Name::new("bill")?), Reachability::Connected));
/// # Ok::<(), leasehold::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Reachability {
    /// A request can be sent at once.
    Connected,
    /// There is no connection, but no sign of an outage.
    Disconnected,
    /// Connecting has failed or a request has timed out, and the server has not answered since, or has answered only reads.
    /// A wait that ends now returns this error.
    Down(Error),
    /// Like `Down`, and a whole attempt to connect has just timed out. New calls fail at once.
    Silent(Error),
}

impl Reachability {
    pub(crate) fn is_connected(&self) -> bool {
        matches!(self, Self::Connected)
    }

    pub(crate) fn into_outage(self) -> Option<Error> {
        match self {
            Self::Connected | Self::Disconnected => None,
            Self::Down(error) | Self::Silent(error) => Some(error),
        }
    }
}
