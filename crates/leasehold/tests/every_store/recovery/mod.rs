//! The contract's rule for recovery: whatever a new process could do, a running one does. Restarts are in the
//! command's tests.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod files;
mod front;
mod outages;
mod silence;
mod sites;

/// Runs scenarios on a store of [`sites`].
macro_rules! suite {
    ($store:ident: $($group:ident)*) => {
        mod $store {
            $(suite!(@$group $store);)*
        }
    };
    (@silence $store:ident) => {
        suite! { @each $store silence;
            holder_keeps_its_lock_when_its_connections_go_silent
            waiter_gets_the_lock_when_its_connections_go_silent
            acquire_and_release_move_on_from_silent_connections
        }
    };
    (@outages $store:ident) => {
        suite! { @each $store outages; each_caller_sees_the_outage_and_the_recovery }
    };
    (@files $store:ident) => {
        suite! { @each $store files;
            holder_and_waiter_follow_a_rotation_of_certificates
            holder_and_waiter_outlast_a_missing_password_file
        }
    };
    (@each kubernetes $group:ident; $($scenario:ident)*) => {
        $(#[test]
        #[ignore = "needs kubernetes"]
        fn $scenario() {
            super::$group::$scenario(&super::sites::kubernetes());
        })*
    };
    (@each $store:ident $group:ident; $($scenario:ident)*) => {
        $(#[test]
        fn $scenario() {
            super::$group::$scenario(&super::sites::$store());
        })*
    };
}

suite!(redis: silence files outages);
suite!(postgres: silence files outages);
suite!(etcd: silence files outages);
suite!(consul: silence files outages);
suite!(kubernetes: silence files outages);
suite!(quorum: silence files outages);
suite!(ring: silence files outages);
// Their servers name each other, so no relay can stand in for them.
suite!(sentinel: silence);
suite!(cluster: silence);
