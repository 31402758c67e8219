//! Arguments, configuration, help, error messages and exit codes.

mod config;
mod exit_codes;
mod habits;
mod help;
mod newcomer;
pub(super) mod resources;
