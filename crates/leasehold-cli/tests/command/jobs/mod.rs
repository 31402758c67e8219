//! Scheduled jobs, and the subcommands that manage them.

mod advice;
pub(super) mod answers;
pub(super) mod fleet;
pub(super) mod history;
mod once;
mod persistence;
mod quorum;
mod restarts;
mod schedules;
mod signals;
mod ticks;
mod zones;
