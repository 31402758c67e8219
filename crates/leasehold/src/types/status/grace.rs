//! The settings of the grace period.

use std::time::Duration;

/// What the URL parameter `grace` asks for. The settings are ordered by how much they protect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(dead_code, reason = "only Redis and PostgreSQL have a grace period")]
pub(crate) enum GraceSetting {
    /// `grace=off`, or a store without a grace period.
    Off,
    /// No parameter: a few seconds, in which running guards reclaim their locks.
    Default,
    /// `grace=LENGTH`, which no lease may outlast.
    Length(Duration),
}

#[allow(dead_code, reason = "only Redis and PostgreSQL have a grace period")]
impl GraceSetting {
    pub(crate) fn is_off(self) -> bool {
        self == Self::Off
    }

    pub(crate) fn is_default(self) -> bool {
        self == Self::Default
    }

    pub(crate) fn has_length(self) -> bool {
        self.length().is_some()
    }

    pub(crate) fn length(self) -> Option<Duration> {
        match self {
            Self::Length(length) => Some(length),
            Self::Off | Self::Default => None,
        }
    }
}
