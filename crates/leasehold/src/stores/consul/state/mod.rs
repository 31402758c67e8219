//! Tracks this process's claims and sessions.

pub(super) mod claims;
pub(super) mod extra_sessions;
pub(super) mod leases;
