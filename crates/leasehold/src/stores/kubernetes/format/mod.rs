//! Defines how a Lease stores a lock, and the server's time by which it expires.

pub(super) mod annotation;
pub(super) mod lease;
pub(super) mod names;
pub(super) mod time;
