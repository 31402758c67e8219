//! Waiters behind large numbers of claims whose processes are gone.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::time::Duration;

use leasehold::store::Store;
use leasehold::stores::redis::{RedisConfig, RedisStore};
use leasehold::{Acquired, Claim, Name, Released, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::bad_days::{Waiter, assert_no_line, connect, in_line, lock, ms};

/// More than two calls of a script take out.
const DEAD: usize = 1_200;

/// Claims of a process whose connection then closes.
fn many_join_and_die(server: &RedisServer) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let config = RedisConfig::from_url(&server.url()).unwrap();
        let store = RedisStore::connect(config, tokio::runtime::Handle::current()).await.unwrap();
        for _ in 0..DEAD {
            let claim = Claim::new(Name::new("a").unwrap(), clock::claim_id(), Duration::from_secs(30));
            let answer = store.acquire(&claim.with_queue(true)).await.unwrap();
            assert!(matches!(answer, Acquired::Queued(_)), "{answer:?}");
        }
    });
}

#[test]
fn the_living_are_served_at_once_in_their_order() {
    let server = RedisServer::start();
    let (here, there) = (connect(&server.url()), connect(&server.url()));
    let holder = lock(&here.mutex("a"));
    many_join_and_die(&server);
    eventually("their connection is closed", || server.cli(&["PUBSUB", "CHANNELS"]).is_empty());
    // The second one is of the process that releases the lock.
    let waiters =
        [Waiter::start(&there.mutex("a")), Waiter::start(&here.mutex("a")), Waiter::start(&there.mutex("a"))];
    assert_eq!(in_line(&server, "a"), DEAD + waiters.len());
    let began = clock::now();
    assert_eq!(block_on(holder.unlock()).unwrap(), Released::Released);
    // The process may end now.
    assert_ne!(server.cli(&["GET", "a"]), "", "handed over before the release is answered");
    let mut last = None;
    for waiter in waiters {
        let guard = waiter.guard();
        // Held for longer than a message takes, so that the release finds all that happened meanwhile.
        block_on(clock::sleep(ms(20)));
        assert!(last < Some(guard.fencing_token()), "in the order of arrival");
        last = Some(guard.fencing_token());
        assert_eq!(block_on(guard.unlock()).unwrap(), Released::Released);
    }
    assert!(clock::now().since(began) < ms(1_000), "{:?}", clock::now().since(began));
    assert_no_line(&server, "a");
}
