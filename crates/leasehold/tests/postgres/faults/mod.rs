//! Faults of real servers, of the network, and of other clients.

mod clients;
mod default_grace;
mod failover;
mod grace;
pub(crate) mod helpers;
mod modes;
mod network;
mod pgpool;
mod server;
mod spare;
