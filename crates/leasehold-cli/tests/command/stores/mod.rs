//! What the command does on particular stores and servers.

pub(super) mod consul;
mod consul_datacenters;
mod database;
mod every_store;
mod foreign_keys;
mod gate;
mod incidents;
mod kubernetes;
pub(super) mod permissions;
mod postgres;
mod quorum_nodes;
pub(super) mod readers;
pub(super) mod servers;
mod two_stores;
mod upgrade_steps;
pub(super) mod users;
