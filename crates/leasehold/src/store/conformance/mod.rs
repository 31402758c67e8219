//! A test suite for implementations of [`Store`], with one check per clause of the [contract](crate::store).
//!
//! To run it against your own store:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() {
//! use leasehold::{store::conformance, stores::memory::MemoryStore};
//! let store = MemoryStore::new();
//! for clause in conformance::CLAUSES {
//!     (clause.check)(&store).await; // panics on a violation
//! }
//! conformance::jobs_can_be_kept(&store).await; // only if you run jobs on it
//! # }
//! ```
//!
//! The checks race calls within one task, so the calls interleave only where they await. A store that blocks, or that sends
//! one call at a time, can pass although its changes are not atomic. Test such a store from several processes too.

use std::pin::Pin;

use crate::store::Store;

mod admin;
mod helpers;
mod holding;
mod leases;
mod modes;
mod overlaps;
mod races;
mod tokens;
mod waiting;

pub use admin::{
    a_hold_is_known_by_its_claim, a_lock_is_revoked_from_one_grant_only, jobs_can_be_kept,
    notes_are_not_locks,
};
pub use holding::{
    an_unrenewed_claim_becomes_free, leases_are_bounded_and_counted_from_before, names_never_collide,
    one_holder, release_by_a_stranger_changes_nothing, releasing_again_is_not_an_error,
    renewing_after_a_loss_says_lost, same_claim_same_grant,
};
pub use modes::{
    modes_count_permits, modes_do_not_starve_writers, modes_expire_holders_separately,
    modes_keep_holders_apart, modes_let_readers_share, modes_share_one_queue,
};
pub use overlaps::{
    a_late_hand_off_changes_no_lease, a_late_release_undoes_no_grant, an_unpolled_waiter_loses_its_place,
    overlapping_calls_leave_nothing,
};
pub use tokens::tokens_grow;
pub use waiting::{
    a_cancelled_acquire_leaves_nothing, a_dead_waiter_delays_nobody_for_long, a_late_request_creates_nothing,
    the_queue_is_served_in_order,
};

/// A running check.
pub type Check<'a> = Pin<Box<dyn Future<Output = ()> + Send + 'a>>;

/// A clause of the contract and its check.
#[derive(Clone, Copy, Debug)]
pub struct Clause {
    /// The number in the contract, which is stable across releases.
    pub number: u8,
    /// The name of the check's function in this module.
    pub name: &'static str,
    /// The check. Panics if the store violates the clause.
    pub check: for<'a> fn(&'a dyn Store) -> Check<'a>,
}

macro_rules! clauses {
    ($($number:literal $name:ident),* $(,)?) => {
        /// Every clause of the contract, in order.
        pub const CLAUSES: &[Clause] = &[$(Clause {
            number: $number,
            name: stringify!($name),
            check: |store| Box::pin($name(store)),
        }),*];
    };
}

clauses! {
    1 one_holder,
    2 same_claim_same_grant,
    3 release_by_a_stranger_changes_nothing,
    4 releasing_again_is_not_an_error,
    5 an_unrenewed_claim_becomes_free,
    6 renewing_after_a_loss_says_lost,
    7 tokens_grow,
    8 the_queue_is_served_in_order,
    9 a_cancelled_acquire_leaves_nothing,
    10 a_late_request_creates_nothing,
    11 names_never_collide,
    12 leases_are_bounded_and_counted_from_before,
    13 a_dead_waiter_delays_nobody_for_long,
    14 a_lock_is_revoked_from_one_grant_only,
    15 a_hold_is_known_by_its_claim,
    16 notes_are_not_locks,
    17 modes_let_readers_share,
    18 modes_count_permits,
    19 modes_keep_holders_apart,
    20 modes_expire_holders_separately,
    21 modes_share_one_queue,
    22 modes_do_not_starve_writers,
    23 a_late_release_undoes_no_grant,
    24 overlapping_calls_leave_nothing,
    25 a_late_hand_off_changes_no_lease,
    26 an_unpolled_waiter_loses_its_place,
}
