//! `leasehold run`: runs a command while holding locks.

pub(crate) mod args;
pub(crate) mod explain;
pub(crate) mod plan;
pub(crate) mod runner;
