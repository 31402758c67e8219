//! The tests of the simulator, and the cases that it has found.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod claims;
mod consul;
mod consul_model;
mod consul_notes;
mod consul_overload;
mod etcd;
mod etcd_model;
mod etcd_overload;
mod failovers;
mod fleet;
mod goodput;
mod grace;
mod guards;
mod jobs;
mod kubernetes;
mod kubernetes_model;
mod last_moment;
mod late_polls;
mod limits;
mod outages;
mod overload;
mod postgres;
mod promptness;
mod quorum_jobs;
mod quorum_queue;
mod redis;
mod redis_replay;
mod redis_replies;
mod redis_withdrawals;
mod rounds;
mod seeds;
mod setup;
mod silence;
mod ticks;
