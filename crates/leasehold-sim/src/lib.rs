//! Runs Leasehold's client code under a seeded scheduler, with virtual time and a simulated network.
//!
//! A simulation lives on one thread and opens no socket. `README.md` explains how to use and extend it.

pub mod backend;
mod callers;
pub mod checks;
mod host;
mod jobs;
pub mod machine;
pub mod moves;
pub mod network;
mod ordinary;
pub mod overload;
pub mod partitions;
pub mod plan;
pub mod process;
pub mod random;
pub mod report;
mod run;
pub mod scheduler;
pub mod slow_workers;
pub mod stores;

pub use host::{origin, with_equal_ids};
pub use jobs::{raise_stored_tokens, simulate_cron, simulate_job};
pub use ordinary::simulate_ordinary;
pub use overload::simulate_overload;
pub use run::{plan_of, scripted, scripted_by, scripted_with_grace, scripted_with_preemption, simulate};
