//! Work that its runtime drops keeps its lock until the lease ends.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::future::pending;
use std::time::Duration;

use futures_util::FutureExt;
use leasehold::blocking::block_on;
use leasehold::{NoneIfBusy, clock};
use leasehold_chaos::site::{Kind, Site};
use leasehold_chaos::{WAIT_TIMEOUT, on_every_store};

on_every_store!(dropped_work_leaves_its_lock_to_expire; gate sqlite redis);

fn dropped_work_leaves_its_lock_to_expire(kind: Kind) {
    let site = Site::start(kind);
    let connect = || block_on(leasehold::connect(&site.patient_url())).unwrap();
    let (staying, exiting, rival) = (connect(), connect(), connect());
    let ttl = rival.guarantees().least_ttl.max(Duration::from_secs(4));
    // On etcd and Consul, this keeps the lease alive that the lock "a" shares.
    let _neighbour = block_on(staying.mutex("neighbour").ttl(ttl).lock()).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let ends = [(&staying, "a"), (&exiting, "b")].map(|(locks, name)| {
        let guard = runtime.block_on(locks.mutex(name).ttl(ttl).lock()).unwrap();
        let (end, _context) = (guard.valid_until(), runtime.enter());
        let (begin, begun) = tokio::sync::oneshot::channel();
        drop(guard.spawn(async |_| {
            begin.send(()).unwrap();
            pending::<leasehold::Result<()>>().await
        }));
        runtime.block_on(begun).unwrap();
        (name, end)
    });
    drop(runtime);
    // On SQLite, the locks of a client end with it.
    if kind != Kind::Sqlite {
        block_on(exiting.close());
    }
    let waits = ends.map(|(name, end)| {
        let waiting = rival.mutex(name).lock_for(ttl * 2 + WAIT_TIMEOUT).map(NoneIfBusy::none_if_busy);
        async move {
            assert!(waiting.await.unwrap().is_some(), "{name} never expired");
            assert!(clock::now() >= end, "{name} was released");
        }
    });
    block_on(futures_util::future::join_all(waits));
}
