//! The options `grace` and `replicas` in a failover whose old master keeps running.

use leasehold::{Mode, NoneIfBusy};
use leasehold_chaos::sentinel::Deployment;
use leasehold_chaos::{WAIT_TIMEOUT, eventually, within};
use pollster::block_on;

use crate::helpers::edit_replicas;
use crate::support::faults::{HOUR, Waiter, connect, lock_soon};
use crate::support::redis::serve_in_order;

#[test]
fn every_mode_is_reclaimed_once_the_new_master_has_its_replicas() {
    let deployment = Deployment::start().without_failover();
    deployment.servers[deployment.master()].end_grace(HOUR);
    let [locks, rival] = [(); 2].map(|()| connect(&format!("{}?grace=60m&replicas=2", deployment.url())));
    let holds = [("x", Mode::Exclusive), ("s", Mode::Shared), ("p", Mode::Permit { count: 1, of: 2 })]
        .map(|(name, mode)| (name, lock_soon(&locks.mutex(name).mode(mode).ttl(HOUR))));
    edit_replicas(&deployment, |replica| assert_eq!(replica.cli(&["DEL", "x", "s", "p"]), "3"));
    let master = &deployment.servers[deployment.fail_over()];
    for (name, guard) in &holds {
        within(4 * WAIT_TIMEOUT, "the lock is renewed", || {
            block_on(guard.extend(HOUR)).inspect_err(|error| assert!(error.is_transient(), "{error}")).is_ok()
        });
        assert!(master.cli(&["GET", name]).contains(&guard.fencing_token().to_string()));
    }
    deployment.settle();
    eventually("the rival reaches the new master", || {
        block_on(rival.mutex("free").try_lock()).none_if_busy().unwrap_err().grace_left().is_some()
    });
    master.end_grace(HOUR);
    for (name, guard) in holds {
        serve_in_order(guard, [Waiter::start(&rival.mutex(name))]);
    }
}
