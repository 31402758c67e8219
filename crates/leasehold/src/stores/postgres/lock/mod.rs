//! Acquires, awaits, renews, releases and revokes locks, by calling the functions in `sql/`.

mod acquire;
pub(super) mod batch;
pub(super) mod heartbeat;
pub(super) mod listener;
mod reclaim;
mod release;
pub(super) mod renew;
