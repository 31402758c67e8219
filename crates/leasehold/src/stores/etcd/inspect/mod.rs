//! Reads locks and the cluster's health for `ls`, `doctor` and deadlock detection.

mod clusters;
mod diagnose;
mod list;
mod owners;
