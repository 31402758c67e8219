//! The contract's rule for recovery: whatever a new process could do, a running one does. Restarts are in the
//! command's tests.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod files;
mod front;
mod outages;
mod routes;
mod silence;
