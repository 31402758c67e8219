//! Redis Cluster.

mod messages;
mod migration;
mod store;
