//! Arguments, configuration, help, error messages and exit codes.

mod config;
mod default_store;
mod exit_codes;
mod exposure;
mod habits;
mod help;
mod newcomer;
pub(super) mod resources;
