//! Claims on a shared lease, for etcd's leases and Consul's sessions.
//!
//! Many claims share one lease, so that one request renews them all. The server then cannot expire a single
//! claim, and a claim that needs another TTL has to move to another lease. These rules keep that safe:
//!
//! 1. A claim relies only on a [`Term`] that was read before the request that found the claim on the lease.
//!    The margin for clock drift covers the whole term, also the part that has passed ([`Term::rest`]).
//! 2. A lease is not destroyed or given to another claim while a [`Seat`] on it exists.
//! 3. A claim has a [`Life`] of its own. Once its life is over, the store retires its ID and [`reap`]s it.
//! 4. A lock moves if it needs a longer TTL, or must expire on its own ([`Lease::must_move`]). On etcd it also moves
//!    after an election.
//! 5. The target of a move lasts as long as any lease that the holder was given before ([`Lease::outlasts`]).
//! 6. An unanswered move may still arrive. Until the key is seen to have moved, its target is part of the
//!    claim's [`Tenancy`], and no reply reports a lease beyond the target's end. An extension on etcd
//!    renews the target too; otherwise the lease is [shortened](Tenancy::limit).
//! 7. A move is conditional on the key's version, so one that arrives makes all others void.
//! 8. A release that needed a tombstone is followed by a [second look](SecondLooks), in case the tombstone
//!    was deleted.
//!
//! Each store sends the requests and manages the waiters itself.

mod lease;
mod pool;
mod second_look;
mod tenancy;
mod upkeep;

pub(crate) use lease::{Lease, LeaseKind, ReservedName, Seat, Term};
pub(crate) use pool::LeasePool;
pub(crate) use second_look::SecondLooks;
pub(crate) use tenancy::{Life, Tenancy};
pub(crate) use upkeep::{Renewals, overdue_claim, reap, renew_each, repeat};

#[cfg(test)]
mod tests;
