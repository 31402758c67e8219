//! Acquires, awaits, renews, releases and revokes locks.

mod acquire;
pub(super) mod contended;
pub(super) mod groups;
mod join;
mod members;
pub(super) mod notes;
mod places;
mod queue;
mod reading;
pub(super) mod release;
mod renew;
mod revoke;
pub(super) mod streaks;
mod turn;
pub(super) mod waiting;
mod watch;
