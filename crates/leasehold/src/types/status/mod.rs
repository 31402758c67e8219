//! What a store reports about its locks and about itself.

pub(super) mod finding;
pub(super) mod grace;
pub(super) mod guarantees;
pub(super) mod reachability;
pub(super) mod view;
