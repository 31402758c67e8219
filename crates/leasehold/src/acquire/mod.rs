//! From a claim to a grant.

mod deadlock;
pub(crate) mod local_queue;
pub(crate) mod reply_timeout;
pub(crate) mod retry;
pub(crate) mod self_wait;
pub(crate) mod waiting;
