//! Reads locks and the cluster's health for `ls`, `doctor` and deadlock detection.

mod diagnose;
mod list;
mod owners;
