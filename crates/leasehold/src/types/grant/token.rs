//! Fencing tokens.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A number that increases with every grant of a lock.
///
/// Send it with each write. A resource that rejects tokens below the largest it has seen is safe from a
/// holder that lost its lock without noticing. Tokens are below 2^53, so every language can represent them
/// exactly.
///
/// A loss of data or a server's clock that goes back can break the order, [depending on the store](crate::store::Fencing).
/// On etcd, a [takeover](crate::Mutex::take_over) keeps the token.
///
/// The idea is Chubby's sequencer (Burrows, "The Chubby lock service", 2006); the name is Kleppmann's (2016).
///
/// ```
/// use leasehold::FencingToken;
/// assert!(FencingToken::new(8) > FencingToken::new(7)); // the later holder's
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FencingToken(u64);

impl FencingToken {
    /// The largest token: 2^53 - 1.
    pub const MAX: u64 = (1 << 53) - 1;

    /// Wraps a number, such as one stored with a resource.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The number.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl From<FencingToken> for u64 {
    fn from(token: FencingToken) -> Self {
        token.0
    }
}

/// For SQL columns. Saturates, which can only affect a value made with [`FencingToken::new`].
impl From<FencingToken> for i64 {
    fn from(token: FencingToken) -> Self {
        Self::try_from(token.0).unwrap_or(Self::MAX)
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
