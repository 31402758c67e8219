//! Reports on held locks.

use std::pin::Pin;
use std::time::Duration;

use leasehold::internal::{self, Evidence};
use leasehold::store::Name;
use leasehold::{ErrorKind, FencingToken, Guard, GuardSet, Locks, Loss, Status};

use crate::inspect::notes::BreakNote;
use crate::output::text;

pub(crate) type BreakLookup = Pin<Box<dyn Future<Output = Option<Removal>> + Send>>;

/// Why the store no longer has a lock.
pub(crate) enum Removal {
    Broken(Name, Box<BreakNote>),
    /// A message about the store as a whole.
    Store(String),
}

/// Looks up who broke a lost lock, or else whether a restart, an eviction or a restore has removed it.
pub(crate) async fn find_removal(
    locks: Locks,
    name: Name,
    token: FencingToken,
    ttl: Duration,
) -> Option<Removal> {
    match internal::find_removal(&locks, &name, token, ttl).await? {
        internal::Removal::Broken(found) => Some(Removal::Broken(name, Box::new(found.into()))),
        internal::Removal::Server(found) => Some(Removal::Store(found)),
        internal::Removal::Unexplained => None,
    }
}

/// Starts looking up who broke a lost lock. Only a removed lock qualifies: an unreachable store would not
/// reply.
pub(crate) fn break_lookup(locks: &Locks, guard: &GuardSet, name: &Name, why: Loss) -> Option<BreakLookup> {
    let lost = guard.guards().iter().find(|guard| guard.name() == name && why == Loss::Removed)?;
    Some(Box::pin(find_removal(locks.clone(), name.clone(), lost.fencing_token(), lost.lease_ttl())))
}

/// Updates `is_unsure`, and returns a message if renewals have just started to fail or have recovered.
pub(crate) fn renewal_change(guard: &GuardSet, names: &[Name], is_unsure: &mut bool) -> Option<String> {
    let status = guard.status();
    if status == Status::Lost {
        // It is no longer unsure, but has not recovered either.
        return None;
    }
    let was_unsure = std::mem::replace(is_unsure, status == Status::Unsure);
    (was_unsure != *is_unsure).then(|| {
        let (name, left) = (text::names(names), text::duration(guard.remaining()));
        if was_unsure {
            format!("the lock {name} is being renewed again")
        } else {
            // A missing reply explains nothing, unless the store suspects a cause.
            let mut errors = guard.guards().iter().filter_map(Guard::renewal_error);
            let error = errors.find(|error| error.kind() != ErrorKind::Unknown || error.advice().is_some());
            let cause = error.map_or_default(|error| format!(": {}", text::cause(&error)));
            format!(
                "the lock {name} could not be renewed, retrying; it expires in {left} unless that \
                 succeeds{cause}"
            )
        }
    })
}

/// The end of a message about the lock `name`, or else about the one that expires first: what is known about its
/// loss or its renewals, or nothing.
pub(crate) fn evidence(locks: &Locks, guard: &GuardSet, name: Option<&Name>) -> String {
    let named = guard.guards().iter().filter(|guard| name.is_none_or(|name| guard.name() == name));
    let Some(evidence) = named.min_by_key(|guard| guard.valid_until()).and_then(internal::evidence) else {
        return String::new();
    };
    let late = |by: &Duration| format!("leasehold ran {} late (was it paused or starved?)", text::rough(*by));
    match &*evidence {
        Evidence::Late(by, None) => format!(": no renewal failed, but {}", late(by)),
        Evidence::Late(by, Some(last)) => {
            format!(": {}, and a renewal failed: {}", late(by), text::cause(last))
        }
        Evidence::Failed(span, last) => {
            format!(": renewals failed for {}, last: {}", text::rough(*span), text::cause(last))
        }
        other => format!(": {other}, on {}", locks.location()),
    }
}
