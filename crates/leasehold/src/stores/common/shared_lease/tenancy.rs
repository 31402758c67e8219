//! Tracks which leases a claim's key may be on, and how long the claim itself lasts. This module does no I/O.

use std::sync::Arc;
use std::time::Duration;

use super::lease::{Lease, LeaseKind, Seat};
use crate::clock::Instant;

/// How long a claim lasts, even if other claims keep its lease alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Life {
    Until(Instant),
    /// The store is releasing the claim, which is never granted or renewed again on a shared lease.
    Over,
}

impl Life {
    /// The life of a claim that the server expires, so that the client needs no limit of its own.
    pub(crate) const UNLIMITED: Self = Self::Until(Instant::FAR);

    /// Extends the claim's life to at least `until`. Returns the new end, or `None` if the life is over.
    pub(crate) fn extend(&mut self, until: Instant) -> Option<Instant> {
        let Self::Until(end) = self else { return None };
        *end = until.max(*end);
        Some(*end)
    }

    pub(crate) fn remaining(self, now: Instant) -> Duration {
        match self {
            Self::Until(end) => end.since(now),
            Self::Over => Duration::ZERO,
        }
    }

    /// Whether the claim's life will have ended by `then`, unless it is extended.
    pub(crate) fn ends_by(self, then: Instant) -> bool {
        self.remaining(then).is_zero()
    }
}

/// The leases that a claim's key may be on.
#[derive(Debug)]
pub(crate) struct Tenancy<K: LeaseKind> {
    /// Where the key was last written or seen.
    seat: Seat<K>,
    /// The targets of the moves that have no answer.
    moves: Vec<Seat<K>>,
}

impl<K: LeaseKind> Clone for Tenancy<K> {
    fn clone(&self) -> Self {
        Self { seat: self.seat.clone(), moves: self.moves.clone() }
    }
}

impl<K: LeaseKind> Tenancy<K> {
    pub(crate) fn new(seat: Seat<K>) -> Self {
        Self { seat, moves: Vec::new() }
    }

    pub(crate) fn lease(&self) -> &Arc<Lease<K>> {
        self.seat.lease()
    }

    /// The leases to which a request may yet move the key.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &Arc<Lease<K>>> {
        self.moves.iter().map(Seat::lease)
    }

    /// Returns the key's lease, followed by the targets of the unanswered moves.
    pub(crate) fn leases(&self) -> impl Iterator<Item = &Arc<Lease<K>>> {
        std::iter::once(self.lease()).chain(self.targets())
    }

    /// Changes the lease without a move, and returns the previous seat.
    pub(crate) fn replace(&mut self, seat: Seat<K>) -> Seat<K> {
        std::mem::replace(&mut self.seat, seat)
    }

    /// Records a move, before it is sent.
    pub(crate) fn begin_move(&mut self, target: Seat<K>) {
        debug_assert!(!target.is_foreign, "a lock moves only to this store's leases");
        self.moves.push(target);
    }

    /// Records that the move to `target` did not happen, and never will.
    pub(crate) fn cancel_move(&mut self, target: &Lease<K>) {
        self.moves.retain(|seat| seat.id != target.id);
    }

    /// Records that none of the pending moves has happened or ever will. Returns their seats.
    pub(crate) fn cancel_moves(&mut self) -> Vec<Seat<K>> {
        std::mem::take(&mut self.moves)
    }

    /// Records that the key is now on lease `id`. If no move targets that lease, `otherwise` provides the
    /// seat.
    /// Returns the previous seat, and those of the other moves, which are now void.
    pub(crate) fn moved_to(
        &mut self,
        id: &K::Id,
        otherwise: impl FnOnce() -> Seat<K>,
    ) -> (Seat<K>, Vec<Seat<K>>) {
        debug_assert!(self.seat.id != *id, "a move changes the lease");
        let target = self.moves.extract_if(.., |seat| seat.id == *id).next();
        (self.replace(target.unwrap_or_else(otherwise)), self.cancel_moves())
    }

    /// Shortens `lease`, which counts from `now`, to what is left of any lease that the key may be on.
    ///
    /// Read `lease` before this call. The target of a move that begins after this call outlasts `lease`, and
    /// this call accounts for a move that has been completed since the read.
    pub(crate) fn limit(&self, lease: Duration, now: Instant) -> Duration {
        self.leases().filter(|it| !it.is_foreign).map(|it| it.remaining(now)).fold(lease, Duration::min)
    }
}
