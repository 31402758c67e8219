//! Each store goes back to a backup, or loses all its data, while callers wait for every kind of lock. The claims
//! that are granted afterwards must exclude each other, and every waiter must be served without a restart.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod backups;
mod journal;
mod scenario;
mod waiters;

use leasehold_chaos::on_every_store;
use leasehold_chaos::site::Kind;
use scenario::Restored::{Backup, Empty};

on_every_store! {
    from_a_backup; gate etcd; ignore "the whole table takes minutes: scripts/test restores";
    except changing_ring: "it cannot take over the restored handle";
}
on_every_store!(emptied; ignore "the whole table takes minutes: scripts/test restores");

fn from_a_backup(kind: Kind) {
    scenario::run(kind, "", Backup);
}

fn emptied(kind: Kind) {
    scenario::run(kind, "", Empty);
}
