//! Tracks this process's waiters, its recent releases and the identity of its server.

pub(super) mod identity;
mod recent_releases;
pub(super) mod shared;
pub(super) mod waiting;
