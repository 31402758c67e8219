//! Real Consul agents, and the real `consul lock`.

mod agent;
mod cluster;
mod lock;

pub use agent::{Builder, ConsulAgent, MASTER_TOKEN, program};
pub use cluster::ConsulCluster;
pub use lock::ConsulLock;
