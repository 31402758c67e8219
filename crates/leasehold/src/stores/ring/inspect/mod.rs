//! Gathers locks and health checks from the nodes for `ls` and `doctor`.

mod diagnose;
mod list;
