//! Tells servers apart. See `docs/adr/0035-server-identity.md`.

use std::fmt;

/// The control file's timeline would lag until the first checkpoint after a promotion.
pub(super) const QUERY: &str = "SELECT system_identifier || '/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) \
    FROM pg_control_system()";

/// A primary, across its restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// Its standbys have the same.
    system: i64,
    /// Grows with each promotion.
    timeline: u32,
}

impl Identity {
    /// Reads the reply to [`QUERY`].
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (system, timeline) = text.split_once('/')?;
        Some(Self { system: system.parse().ok()?, timeline: u32::from_str_radix(timeline, 16).ok()? })
    }

    pub(super) fn is_superseded_by(self, other: Self) -> bool {
        self.system == other.system && self.timeline < other.timeline
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:08X}", self.system, self.timeline)
    }
}
