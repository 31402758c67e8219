//! Decides whether a wait that has run out reports a busy lock or an error. This module does no I/O.

use crate::acquire::options::WaitEnd;
use crate::types::{Error, Holder, Result};

#[cfg(test)]
mod tests;

/// Where a caller was when its wait ran out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// It had a claim of its own.
    Store,
    /// The same, after it had waited in a local queue without `wait_for_store`.
    StoreAfterLocalQueue,
    /// It was in a local queue, or held back, and has sent no claim.
    Process,
}

/// What a caller knows when its wait runs out.
#[derive(Debug)]
pub(crate) struct Seen {
    pub(crate) place: Place,
    /// The error of the latest request: the caller's claim or withdrawal, a shared claim, or a read. It can
    /// also be the reason why no withdrawal was sent.
    pub(crate) failure: Option<Error>,
    /// The grace period that the process knows of.
    pub(crate) grace: Option<Error>,
    /// The outage that the store's client knows of.
    pub(crate) outage: Option<Error>,
    /// Set if the lock may be busy only because of a release that this process began before the claim.
    pub(crate) unreleased: Option<Error>,
    /// Set if nothing has shown the lock to be busy.
    pub(crate) unanswered: Option<Error>,
    pub(crate) holder: Option<Box<Holder>>,
}

/// Reports a busy lock only if nothing else explains the wait. A holder that was seen before an outage may be long gone.
pub(crate) fn decide<T>(seen: Seen) -> Result<WaitEnd<T>> {
    let Seen { place, failure, grace, outage, unreleased, unanswered, holder } = seen;
    let is_in_grace = grace.is_some();
    let trouble = match place {
        // Only the caller's own error says whether its claim may hold the lock. It also reports a grace period.
        Place::Store | Place::StoreAfterLocalQueue => failure.or(outage),
        Place::Process => grace.or(outage).or(failure),
    };
    let Some(error) = trouble.or(unreleased).or(unanswered) else {
        return Ok(WaitEnd::Busy(holder));
    };
    // Other tasks of the process have used up the time, and the store has not replied in what was left.
    if place == Place::StoreAfterLocalQueue && error.is_cut_short() && !is_in_grace {
        return Ok(WaitEnd::Busy(None));
    }
    Err(error)
}
