//! Merges what the nodes report about their locks and their health.

mod diagnose;
mod list;
mod outage;
