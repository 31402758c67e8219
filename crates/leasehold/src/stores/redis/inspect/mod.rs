//! Reads locks and the server's health for `ls` and `doctor`, and maintains the indexes for listings.

pub(super) mod cache;
pub(super) mod diagnose;
pub(super) mod flush;
pub(super) mod index;
pub(super) mod job_index;
pub(super) mod list;
mod masters;
pub(super) mod members;
pub(super) mod removal;
