//! Acquires, awaits, renews, releases and revokes locks.

pub(super) mod cache;
pub(super) mod rules;
pub(super) mod transaction;
pub(super) mod waiting;
