//! The public API (locks, guards, keys, sets, metrics and spans), mostly over the memory store.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

#[path = "../support/mod.rs"]
mod support;

mod abandoned;
mod blocking_in_async;
mod blocking_methods;
mod common;
mod connect;
mod conversions;
mod deadlock;
mod election;
mod events;
mod exits;
mod explanations;
mod exporters;
mod faulty_store;
mod foreign_keys;
mod fork;
mod futures;
mod gated;
mod granting;
mod incidents;
mod job_answers;
mod job_losses;
mod job_schedules;
mod jobs;
mod keyed;
mod keyed_log;
mod keyed_memory;
mod limits;
mod local_first;
mod lock;
mod log_listener;
mod metrics;
mod modes;
mod nested_run;
mod once;
mod options;
mod outages;
mod prefix_log;
mod program_order;
mod run;
mod runtime_log;
mod set;
mod sizes;
mod spans;
mod spawn;
mod spawn_deadlocks;
mod standbys;
mod testing;
mod unpolled;
mod urls;
mod users_code;
mod week;
mod with_key;
