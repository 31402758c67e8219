//! A master with replicas, monitored by Sentinel.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod churn;
mod default_grace;
mod disagreement;
mod failover;
mod grace;
mod helpers;
mod missing_members;
mod reused_claims;
mod stale_data;
