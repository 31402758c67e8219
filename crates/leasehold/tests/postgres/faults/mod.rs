//! Faults of real servers, of the network, and of other clients.

mod clients;
mod failover;
pub(crate) mod helpers;
mod network;
mod server;
