//! A master with replicas, monitored by Sentinel.

mod churn;
mod disagreement;
mod failover;
mod reused_claims;
mod stale_data;
