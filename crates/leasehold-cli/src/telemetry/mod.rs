//! Metrics and traces of `run` and `hold`. A failure here is reported but never affects the run.

pub(crate) mod args;
pub(crate) mod prometheus;
mod server;
pub(crate) mod traces;
