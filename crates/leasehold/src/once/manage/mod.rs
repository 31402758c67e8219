//! Inspects, declares, pauses, stops and clears jobs, outside their runs.

mod admin;
pub(crate) mod control;
pub(super) mod declare;
pub(super) mod fleet;
pub(super) mod outlook;
mod stop;
