//! A cluster that rejects writes for a while.

use leasehold::NoneIfBusy;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::eventually;
use pollster::block_on;

use crate::helpers::on_all_nodes;
use crate::support::faults::{Waiter, connect, lock, ms};
use crate::support::redis::serve_in_order;

#[test]
fn cluster_waiter_survives_a_lack_of_replicas() {
    let cluster = Cluster::without_replicas(&[]);
    // The holder sends nothing, so every rejected request is the waiter's.
    let holder = lock(&connect(&cluster.url()).mutex("a").ttl(ms(120_000)).renew(false));
    let waiter = Waiter::start(&connect(&cluster.url()).mutex("a").ttl(ms(3_000)));
    on_all_nodes(&cluster, "CONFIG SET min-replicas-to-write 1");
    eventually("the waiter retries or fails", || cluster.errors("NOREPLICAS") >= 3 || waiter.has_ended());
    assert!(!waiter.has_ended(), "the waiter gave up");
    let error = block_on(connect(&cluster.url()).mutex("b").try_lock()).none_if_busy().unwrap_err();
    assert!(error.is_transient(), "{error}");
    on_all_nodes(&cluster, "CONFIG SET min-replicas-to-write 0");
    serve_in_order(holder, [waiter]);
}
