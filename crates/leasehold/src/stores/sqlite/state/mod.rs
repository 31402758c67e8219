//! Reads and writes the rows of locks, and tracks this store's waiters.

pub(super) mod boot;
pub(super) mod cleanup;
pub(super) mod group;
pub(super) mod holders;
pub(super) mod rows;
pub(super) mod transaction;
pub(super) mod waiting;
