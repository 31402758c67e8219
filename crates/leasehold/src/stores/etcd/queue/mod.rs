//! Follows the queue of each lock, and proves which of its keys hold the lock.

pub(super) mod cache;
pub(super) mod holders;
pub(super) mod polling;
pub(super) mod proof;
pub(super) mod snapshot;
pub(super) mod watches;
