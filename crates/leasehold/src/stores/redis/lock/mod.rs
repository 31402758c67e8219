//! Acquires, awaits, renews, releases and revokes locks, by calling the scripts in `lua/`.

mod acknowledge;
pub(super) mod acquire;
pub(super) mod failover;
pub(super) mod heartbeat;
pub(super) mod refresh;
pub(super) mod release;
pub(super) mod renew;
pub(super) mod replicate;
mod reserve;
pub(super) mod revoke;
pub(super) mod withdraw;
