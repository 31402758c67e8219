//! Reads and changes the keys of a lock that has readers, permit holders or a queue.

pub(super) mod change;
pub(super) mod editor;
pub(super) mod snapshot;
