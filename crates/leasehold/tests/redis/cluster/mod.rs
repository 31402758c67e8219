//! Redis Cluster.

mod helpers;
mod messages;
mod migration;
mod modes;
mod outage;
mod store;
