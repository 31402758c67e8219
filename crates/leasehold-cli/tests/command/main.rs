//! End-to-end tests of the `leasehold` command.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod ask;
mod book;
mod breaking;
mod common;
mod config;
mod every_store;
mod exit_codes;
mod faults;
mod fencing;
mod gate;
mod guardian;
mod handles;
mod help;
mod hold;
mod inspect;
mod large_listings;
mod limits;
mod listing;
mod metrics;
mod names;
mod nested;
mod once;
mod otlp;
mod pipes;
mod readme;
mod run;
mod schedules;
mod scripts;
mod seccomp;
mod terminal;
mod tmux;
mod top;
mod users;
mod waiting;
mod watch;
