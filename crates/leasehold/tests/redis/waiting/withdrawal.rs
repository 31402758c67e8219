//! A waiter that gives up leaves the queue, but keeps a lock that it has been handed.

use std::sync::Arc;

use futures_util::future::join_all;
use leasehold::store::{Acquired, Claim, Grant, Held, Store, Withdrawal};
use leasehold::stores::redis::RedisStore;
use leasehold::{Mode, Released};
use leasehold_chaos::proxy::{Fault, Proxy, PushFault};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::{HOUR, abandon, ms, proxied, queue_len};
use crate::support::redis::has_key;
use crate::support::redis_server::{claim, hold, store};
use crate::support::requests::redis::releases;

const PERMIT: Mode = Mode::Permit { count: 1, of: 2 };

/// A server, a store behind a proxy, and a direct one.
fn stores() -> (RedisServer, Proxy, Arc<RedisStore>, Arc<RedisStore>) {
    let (server, proxy, _) = proxied();
    let [ours, theirs] = [proxy.url(), server.url()].map(|url| block_on(store(&url)).unwrap());
    (server, proxy, ours, theirs)
}

fn enqueue(store: &RedisStore, claim: &Claim) -> Held {
    let reply = block_on(store.acquire(&claim.clone().with_queue(true)));
    let Ok(Acquired::Queued(ticket)) = reply else { panic!("{reply:?}") };
    Held::queued(claim, ticket.session)
}

fn kept(store: &RedisStore, waiter: &Held) -> Grant {
    let reply = block_on(store.withdraw(waiter));
    let Ok(Withdrawal::Granted(grant)) = reply else { panic!("{reply:?}") };
    grant
}

#[test]
fn reply_has_the_grant_in_every_mode() {
    let (server, proxy, ours, theirs) = stores();
    for (mode, count) in [(Mode::Exclusive, 1), (Mode::Shared, 1), (Mode::Shared, 3), (PERMIT, 2)] {
        let holder = block_on(hold(&theirs, &claim("a")));
        let claims: Vec<_> = (0..count).map(|_| claim("a").with_mode(mode)).collect();
        let waiters: Vec<_> = claims.iter().map(|claim| enqueue(&ours, claim)).collect();
        let _lost: Vec<_> = claims.iter().map(|_| proxy.inject_push(PushFault::Drop, |_| true)).collect();
        block_on(theirs.release(&holder)).unwrap();
        for (claim, waiter) in claims.iter().zip(&waiters) {
            let grant = kept(&ours, waiter);
            assert!(Some(grant.token) > holder.token && grant.ttl <= claim.ttl, "{grant:?}");
            assert_eq!(block_on(ours.release(&Held::new(claim, &grant))).unwrap(), Released::Released);
        }
        assert!(!has_key(&server, "a"));
        assert_eq!(ours.remembered(), 0);
    }
}

#[test]
fn reply_has_the_lease_of_the_hand_off_and_not_the_ttl_of_the_claim() {
    let (_server, proxy, ours, theirs) = stores();
    let holder = block_on(hold(&theirs, &claim("a")));
    let waiter = enqueue(&ours, &Claim::new(holder.name.clone(), leasehold::clock::claim_id(), HOUR));
    let _lost = proxy.inject_push(PushFault::Drop, |_| true);
    block_on(theirs.release(&holder)).unwrap();
    assert!(kept(&ours, &waiter).ttl <= ms(30_000));
}

#[test]
fn waiters_that_leave_together_share_commands_and_leave_nothing() {
    let (server, proxy, ours, theirs) = stores();
    let _holders = ["a", "{b}c"].map(|name| block_on(hold(&theirs, &claim(name))));
    let waiters: Vec<_> = ["a", "{b}c"].repeat(100).iter().map(|name| enqueue(&ours, &claim(name))).collect();
    // The first one loads the script.
    assert_eq!(block_on(ours.withdraw(&waiters[0])).unwrap(), Withdrawal::Left);
    proxy.forget();
    let reply = proxy.inject(Fault::HoldReply, releases("a"));
    let mut calls = Box::pin(join_all(waiters[1..].iter().map(|waiter| ours.withdraw(waiter))));
    abandon(calls.as_mut(), || reply.happened());
    reply.release();
    assert!(block_on(calls).into_iter().all(|reply| reply.unwrap() == Withdrawal::Left));
    assert!(proxy.count(releases("a")) < 50);
    assert_eq!(server.cli(&["KEYS", "*:waiter:*"]).trim(), "");
    assert_eq!(queue_len(&server, "a"), 0);
    assert_eq!(ours.remembered(), 0);
}

#[test]
fn leaving_writer_admits_all_readers_behind_it() {
    let (server, _proxy, ours, theirs) = stores();
    let reader = || claim("a").with_mode(Mode::Shared).with_queue(true);
    let _holder = block_on(hold(&theirs, &reader()));
    let writer = enqueue(&ours, &claim("a"));
    // More than one call admits.
    for _ in 0..150 {
        enqueue(&theirs, &reader());
    }
    assert_eq!(block_on(ours.withdraw(&writer)).unwrap(), Withdrawal::Left);
    assert_eq!(queue_len(&server, "a"), 0);
    assert_eq!(server.cli(&["ZCARD", "leasehold:{a}:leases:a"]).trim(), "151");
}
