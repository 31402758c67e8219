//! Defines the stored keys and values, the scripts, and their replies.

#[cfg(test)]
pub(super) mod arbitrary;
pub(super) mod keys;
pub(super) mod limits;
pub(super) mod reply;
pub(super) mod script;
pub(super) mod values;
