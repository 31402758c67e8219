//! Lists, counts and cleans up the Leases of a namespace, and checks the server's health.

pub(super) mod census;
pub(super) mod diagnose;
pub(super) mod list;
