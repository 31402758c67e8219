//! A master with replicas, monitored by Sentinel.

mod churn;
mod disagreement;
mod failover;
mod helpers;
mod reused_claims;
mod stale_data;
