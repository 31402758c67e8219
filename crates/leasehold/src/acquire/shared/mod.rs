//! Lets the callers of an overloaded lock share a few claims. See `docs/adr/0039-shared-claims.md`.
//!
//! A wait that times out costs the store a join and a withdrawal. Under overload nearly all waits do, and the store
//! has no time left for grants. So further callers are *held back* in their process, where a timeout costs nothing.
//!
//! | file | job |
//! |---|---|
//! | [`crowd`] | finds the callers that wait for one lock with the same options, and keeps what they know |
//! | [`overload`] | decides whether a new caller is held back |
//! | [`slow_holder`] | recognises timeouts that a long turn explains |
//! | [`claims`] | sends the claims of the held-back callers, and gives each grant to the oldest caller |
//! | [`news`] | keeps what the store has said, on which the result of a held-back caller rests |

pub(crate) mod claims;
pub(crate) mod crowd;
pub(crate) mod news;
pub(crate) mod overload;
mod slow_holder;
