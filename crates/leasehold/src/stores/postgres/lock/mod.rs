//! Acquires, awaits, renews, releases and revokes locks, by calling the functions in `sql/`.

pub(super) mod batch;
pub(super) mod heartbeat;
pub(super) mod listener;
mod reclaim;
pub(super) mod renew;
