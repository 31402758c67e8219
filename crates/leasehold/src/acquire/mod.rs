//! From a claim to a grant.
//!
//! Each of the first four files calls the next, and repeats that call for its own reasons:
//!
//! | file | repeats the call |
//! |---|---|
//! | [`waiting`] | while the lock is busy, or an [`outage`] may pass. In between it is [`queued`], or sleeps by its [`policy`] |
//! | [`after_releases`] | once, if it was refused while this process was still releasing the lock |
//! | [`resend`] | at once, if a reply was lost, came too late or asks for a new id |
//! | [`order`] | never: it sends one request, in the order of the calls |
//!
//! All work on one [`pending`] claim. That file says when the claim gets a new id, and why.
//! [`deadline`] says when the wait ends.

mod after_releases;
mod deadline;
mod deadlock;
pub(crate) mod local_queue;
pub(crate) mod lock_ref;
pub(crate) mod nesting;
pub(crate) mod options;
mod order;
pub(crate) mod outage;
mod pending;
mod policy;
mod queued;
pub(crate) mod reply_timeout;
mod resend;
pub(crate) mod retry;
pub(crate) mod self_wait;
mod unsent;
pub(crate) mod waiting;
