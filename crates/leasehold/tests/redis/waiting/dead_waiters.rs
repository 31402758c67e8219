//! Waiters behind large numbers of claims whose processes are gone.

use std::time::Duration;

use leasehold::clock;
use leasehold::store::{Acquired, Claim, Name, Store};
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use super::waiting_channels;
use crate::support::faults::{Waiter, assert_no_queue, connect, lock, ms, queue_len, unlock};
use crate::support::redis::current_thread;

/// More than two script calls can remove.
const DEAD: usize = 1_200;

/// Queues `DEAD` claims and closes their connection.
fn many_join_and_die(server: &RedisServer) {
    let runtime = current_thread();
    runtime.block_on(async {
        let config = RedisConfig::from_url(&server.url()).unwrap();
        let store = RedisStore::connect(config, tokio::runtime::Handle::current()).await.unwrap();
        for _ in 0..DEAD {
            let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(30));
            let reply = store.acquire(&claim.with_queue(true)).await.unwrap();
            assert!(matches!(reply, Acquired::Queued(_)), "{reply:?}");
        }
    });
}

#[test]
fn live_waiters_behind_many_dead_ones_are_served_promptly_in_order() {
    let server = RedisServer::start();
    let (here, there) = (connect(&server.url()), connect(&server.url()));
    let holder = lock(&here.mutex("a"));
    many_join_and_die(&server);
    eventually("their connection is closed", || waiting_channels(&server).is_empty());
    // The second waiter is in the holder's process.
    let waiters =
        [Waiter::start(&there.mutex("a")), Waiter::start(&here.mutex("a")), Waiter::start(&there.mutex("a"))];
    assert_eq!(queue_len(&server, "a"), DEAD + waiters.len());
    unlock(holder);
    let mut last = None;
    for waiter in waiters {
        // The releasing process may exit at this point.
        let handed_to = block_on(here.show("a")).unwrap().holder.expect("the hand-off precedes the reply").id;
        let guard = waiter.guard();
        assert_eq!(handed_to, Some(guard.claim_id()));
        // Outlast any message in flight, so that the release sees its effects.
        block_on(clock::sleep(ms(20)));
        assert!(last < Some(guard.fencing_token()), "in the order of arrival");
        last = Some(guard.fencing_token());
        unlock(guard);
    }
    assert_no_queue(&server, "a");
}
