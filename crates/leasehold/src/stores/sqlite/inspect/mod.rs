//! Reads locks and the database's health for `ls` and `doctor`.

pub(super) mod diagnose;
pub(super) mod list;
