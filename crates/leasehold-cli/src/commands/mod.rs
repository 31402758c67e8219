//! The subcommands, each with its flags and help text.

pub(crate) mod acquire;
pub(crate) mod ask;
pub(crate) mod break_lock;
pub(crate) mod check;
pub(crate) mod config;
pub(crate) mod cron;
pub(crate) mod dashboard;
pub(crate) mod doctor;
pub(crate) mod generate;
pub(crate) mod handles;
pub(crate) mod hold;
pub(crate) mod jobs;
pub(crate) mod ls;
pub(crate) mod once;
pub(crate) mod run;
pub(crate) mod schema;
pub(crate) mod show;
pub(crate) mod top;
pub(crate) mod wait;
pub(crate) mod watch;
