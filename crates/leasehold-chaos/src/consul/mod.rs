//! Real Consul agents, and the real `consul lock`.

mod access;
mod agent;
mod datacenters;
mod lock;

pub use agent::{Builder, ConsulAgent, ConsulCluster, MASTER_TOKEN, program};
pub use lock::ConsulLock;
