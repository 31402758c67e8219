//! Reads locks and the cluster's health for `ls` and `doctor`.

mod diagnose;
mod list;
