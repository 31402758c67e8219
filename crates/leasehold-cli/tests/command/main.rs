//! End-to-end tests of the `leasehold` command. They use `/proc` and GNU tools; `platforms` has the portable ones.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod common;
mod cron;
mod dashboard;
mod frozen;
mod grace;
mod jobs;
mod last_release;
mod locking;
mod manual;
mod monitoring;
mod month;
mod processes;
mod stores;
mod usage;
