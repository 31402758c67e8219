//! Tracks this process's waiters, its recent releases, its unfinished listing and the identity of its server.

pub(super) mod identity;
pub(super) mod listing;
pub(super) mod partition;
mod recent_releases;
pub(super) mod replicas;
pub(super) mod shared;
pub(super) mod standing;
pub(super) mod succession;
pub(super) mod waiting;
