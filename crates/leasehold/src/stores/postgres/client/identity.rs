//! Tells servers apart. See `docs/adr/0035-server-identity.md`.

use std::fmt;

use super::error::TEMPORARY_CLASSES;

/// The control file's timeline would lag until the first checkpoint after a promotion.
const QUERY: &str = "SELECT system_identifier || '/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) \
    FROM pg_control_system()";

/// The SQL that asks a server for its identity. If the role may use PL/pgSQL, a refusal is caught there, which keeps
/// it out of the server's log. The classes of `error::is_temporary` are no refusal.
pub(super) fn query(has_plpgsql: bool) -> String {
    if !has_plpgsql {
        return QUERY.to_owned();
    }
    format!(
        "DO $$ BEGIN PERFORM set_config('leasehold.identity', ({QUERY}), true);\n\
         EXCEPTION WHEN {TEMPORARY_CLASSES} THEN RAISE;\n\
         WHEN OTHERS THEN NULL;\n\
         END $$; SELECT current_setting('leasehold.identity', true)"
    )
}

/// A primary, across its restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    /// Its standbys have the same.
    system: i64,
    /// Grows with each promotion.
    timeline: u32,
}

impl Identity {
    /// Reads the reply to [`query`].
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (system, timeline) = text.split_once('/')?;
        Some(Self { system: system.parse().ok()?, timeline: u32::from_str_radix(timeline, 16).ok()? })
    }

    pub(super) fn system(self) -> i64 {
        self.system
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
