//! Defines the stored keys and values, and etcd's messages.

pub(super) mod keys;
pub(super) mod messages;
pub(super) mod suffix;
