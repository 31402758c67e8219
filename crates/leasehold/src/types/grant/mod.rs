//! What a store replies, and how a holder refers to its lock.

pub(super) mod handle;
pub(super) mod held;
pub(super) mod reply;
pub(super) mod tenure;
pub(super) mod ticket;
pub(super) mod token;
