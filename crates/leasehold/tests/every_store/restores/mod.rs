//! Each store goes back to a backup, or loses all its data, while callers wait for every kind of lock. The claims
//! that are granted afterwards must exclude each other, and every waiter must be served without a restart.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod journal;
mod scenario;
mod stores;
mod waiters;

use scenario::Restored::{Backup, Empty};

macro_rules! restores {
    ($($test:ident: $store:ident, $restored:ident;)*) => {
        $(#[test]
        #[ignore = "the whole table takes minutes: scripts/test restores"]
        fn $test() {
            scenario::run(stores::$store(), $restored);
        })*
    };
}

/// The only restore in the main suite.
#[test]
fn etcd_from_a_backup() {
    scenario::run(stores::etcd(), Backup);
}

restores! {
    etcd_emptied: etcd, Empty;
    redis_from_a_backup: redis, Backup;
    redis_emptied: redis, Empty;
    sentinel_from_a_backup: sentinel, Backup;
    sentinel_emptied: sentinel, Empty;
    cluster_from_a_backup: cluster, Backup;
    cluster_emptied: cluster, Empty;
    quorum_from_a_backup: quorum, Backup;
    quorum_emptied: quorum, Empty;
    ring_from_a_backup: ring, Backup;
    ring_emptied: ring, Empty;
    postgres_from_a_backup: postgres, Backup;
    postgres_emptied: postgres, Empty;
    consul_from_a_backup: consul, Backup;
    consul_emptied: consul, Empty;
    consul_with_durable_sessions_emptied: consul_with_durable_sessions, Empty;
    kubernetes_from_a_backup: kubernetes, Backup;
    kubernetes_emptied: kubernetes, Empty;
    sqlite_from_a_backup: sqlite, Backup;
    sqlite_emptied: sqlite, Empty;
}
