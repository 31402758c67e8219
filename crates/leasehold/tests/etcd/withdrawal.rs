//! The nested transactions with which a waiter gives up, at their largest.

use leasehold::clock;
use leasehold::store::{Claim, Held, Mode, Store as _, Withdrawal};
use leasehold_chaos::etcd::{EtcdServer, Version};

use crate::claims::open_store;
use crate::common::keys;
use crate::support::faults::ms;
use crate::support::store_calls::{hold, queued, release};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn withdrawal_removes_waiters_and_keeps_holders() {
    for version in [Version::V3_4, Version::V3_5] {
        let server = EtcdServer::builder().version(version).start();
        let store = open_store(&format!("{}?timeout=30s", server.url())).await;
        for (name, mode, released, holders) in
            [("a", Mode::Exclusive, 45, 1), ("b", Mode::Permit { count: 1, of: 24 }, 1, 24)]
        {
            let claim =
                || Claim::new(name.parse().unwrap(), clock::claim_id(), ms(600_000)).with_renewals(true);
            let mut queue = vec![hold(&store, &claim()).await];
            for _ in 0..50 {
                let claim = claim().with_mode(mode).with_queue(true);
                queue.push(Held::queued(&claim, queued(&store, &claim).await.session));
            }
            for held in queue.drain(..released) {
                release(&store, &held).await;
            }
            for (at, held) in queue.iter().enumerate().rev() {
                let reply = store.withdraw(held).await.unwrap();
                assert_eq!(matches!(reply, Withdrawal::Granted(_)), at < holders, "{mode} at {at}");
            }
            assert_eq!(keys(&server, name).len(), holders);
        }
    }
}
