//! Migrating names: while nodes are added or removed, a lock is taken on both its old and its new node.
//!
//! A process that uses both nodes thus excludes processes with the previous configuration on the old node,
//! and those with the next configuration on the new one. The old node is always taken first. If the new node
//! is busy, the claim queues there and keeps renewing the old one.
//!
//! Tokens are proposed until both nodes store the same one. The agreed token therefore exceeds all earlier
//! tokens of either node, and the next holder gets a larger token even if it uses only one of the nodes.

mod acquire;
mod ballots;
pub(super) mod holder;
pub(super) mod notes;
mod release;
pub(super) mod renew;
pub(super) mod revoke;

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crate::clock::collections::HashMap;
use crate::clock::task::locked;
use crate::clock::{self, Instant};
use crate::store::Store;
use crate::store::ledger::{ClaimState, Ledger};
use crate::store::swept::Swept;
use crate::types::{
    Binding, Claim, ClaimId, Error, FencingToken, Held, LockView, Page, Query, Released, Result,
};

use super::merge;
use ballots::Proposers;

/// How long a lock that was neither released nor lost is tracked after its lease expires.
const RETENTION: Duration = Duration::from_secs(60);

/// The two nodes of a migrating name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pair<'a> {
    pub(super) old: &'a dyn Store,
    pub(super) new: &'a dyn Store,
}

impl<'a> Pair<'a> {
    fn at(self, side: Side) -> &'a dyn Store {
        match side {
            Side::Old => self.old,
            Side::New => self.new,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Old,
    New,
}

/// This process's claims on migrating names.
#[derive(Debug, Default)]
pub(super) struct Migrations {
    ledger: Ledger,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    claims: Swept<HashMap<ClaimId, Entry>>,
    proposers: Proposers,
}

#[derive(Debug)]
struct Entry {
    claim: Claim,
    old: Leg,
    new: Leg,
    waits: Waits,
    /// When the claim's latest acquire began.
    started: Instant,
    /// The token that both nodes agreed on.
    token: Option<FencingToken>,
    /// When this entry expires. An entry does not expire while its claim waits.
    until: Instant,
}

/// Where a claim waits.
#[derive(Clone, Copy, Debug)]
enum Waits {
    AtOld,
    /// The claim holds the old node, and must renew its lease there at this time.
    AtNew(Instant),
}

impl Waits {
    /// Returns the node where the claim waits, and when the wait must be interrupted to renew the old node.
    fn place(self) -> (Side, Instant) {
        match self {
            Self::AtOld => (Side::Old, Instant::FAR),
            Self::AtNew(renew_at) => (Side::New, renew_at),
        }
    }
}

/// A claim's state on one of the two nodes.
#[derive(Clone, Debug, Default)]
struct Leg {
    state: ClaimState,
    /// The node's reply to the caller's release, which a retry reports again.
    released: Option<Released>,
}

impl Entry {
    fn leg(&mut self, side: Side) -> &mut Leg {
        match side {
            Side::Old => &mut self.old,
            Side::New => &mut self.new,
        }
    }
}

/// Merges both nodes' views of a migrating lock.
pub(super) async fn view(pair: Pair<'_>, query: &Query) -> Result<Page<LockView>> {
    let mut page = pair.old.inspect(query).await?;
    for other in pair.new.inspect(query).await?.items {
        match page.items.iter_mut().find(|view| view.name == other.name) {
            Some(view) => {
                let at_new = other.queue.len();
                merge::add(view, other);
                // Waiters at the old node have yet to queue at the new one.
                view.queue.rotate_right(at_new);
            }
            None => page.items.push(other),
        }
    }
    Ok(page)
}

impl Migrations {
    fn table(&self) -> MutexGuard<'_, Table> {
        locked(&self.table)
    }

    /// Runs `work` on the claim's entry, if there is one.
    fn with<T>(&self, id: ClaimId, work: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        self.table().claims.get_mut(&id).map(work)
    }

    /// Makes sure that the claim has an entry, unless a release has already looked for one.
    fn track(&self, claim: &Claim) -> Result<()> {
        let (now, mut table) = (clock::now(), self.table());
        self.ledger.check_live(claim.id)?;
        table.claims.sweep(|all| all.retain(|_, entry| entry.until > now));
        let entry = table.claims.entry(claim.id).or_insert_with(|| Entry {
            claim: claim.clone(),
            old: Leg::default(),
            new: Leg::default(),
            waits: Waits::AtOld,
            started: now,
            token: None,
            until: now,
        });
        (entry.started, entry.until) = (now, now.plus(claim.ttl).plus(RETENTION));
        // Acquires take turns, so a request that is still in flight belongs to one that was cancelled.
        entry.old.state.cancelled();
        entry.new.state.cancelled();
        Ok(())
    }

    fn forget_if_clear(&self, id: ClaimId) {
        let mut table = self.table();
        if table.claims.get(&id).is_some_and(|it| it.old.state.is_clear() && it.new.state.is_clear()) {
            table.claims.remove(&id);
        }
    }
}

/// Returns `held` with the id under which `node` knows it. A handle has only one id, but a node that is a
/// quorum may have granted the lock to a later attempt.
async fn as_known_at(node: &dyn Store, held: &Held) -> Result<Held> {
    let mut held = Held { session: 0, ..held.clone() };
    if held.binding != Binding::Expiry {
        return Ok(held);
    }
    let page = node.inspect(&Query::One(held.name.clone())).await?;
    let Some(view) = page.items.into_iter().next() else { return Ok(held) };
    // Only a quorum reports `possible_holders`. On any other node, another attempt is from a quorum above
    // this ring, which releases that attempt independently.
    let mut attempts = view.possible_holders;
    attempts.retain(|id| id.is_attempt_of(held.id));
    if attempts.len() > 1 {
        let message = "too few nodes replied to tell which attempt of the claim holds the lock";
        return Err(Error::unavailable(message).for_name(&held.name).on_store(&node.location()));
    }
    held.id = attempts.pop().unwrap_or(held.id);
    Ok(held)
}
