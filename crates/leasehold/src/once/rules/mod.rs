//! Decides whether a call runs its job, and which state a job is in. These functions do no I/O.

pub(super) mod deadline;
pub(super) mod status;
pub(super) mod tick;
pub(super) mod verdict;
