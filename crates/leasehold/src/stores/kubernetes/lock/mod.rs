//! Acquires, awaits, renews, releases and revokes locks.

mod acquire;
pub(super) mod cache;
mod release;
mod renew;
pub(super) mod rules;
pub(super) mod transaction;
pub(super) mod waiting;
