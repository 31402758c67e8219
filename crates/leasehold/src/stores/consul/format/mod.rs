//! Defines the stored keys and values, and Consul's messages.

pub(super) mod keys;
pub(super) mod line;
pub(super) mod messages;
