//! Reads locks, and the server's health and settings.

pub(super) mod diagnose;
pub(super) mod guarantees;
pub(super) mod list;
