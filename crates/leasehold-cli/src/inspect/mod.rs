//! Read-only queries shared by several subcommands.

pub(crate) mod notes;
pub(crate) mod pattern;
pub(crate) mod poll;
pub(crate) mod tracker;
