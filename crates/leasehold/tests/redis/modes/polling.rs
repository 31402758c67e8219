//! Without the queue, a claim that overlapping holders would starve reserves the next grant.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use leasehold::store::{Acquired, Mode};
use leasehold::{NoneIfBusy, clock};
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use pollster::block_on;

use crate::support::faults::{connect, ms, unlock};
use crate::support::modes_client::{Client, LONG};
use crate::support::redis::{assert_all_keys_expire, has_key, multi_thread, side_key};

const fn permits(count: u32) -> Mode {
    Mode::Permit { count, of: 4 }
}

fn start() -> (RedisServer, Client) {
    let server = RedisServer::start();
    let client = Client::new(&format!("{}?line=no&timeout=30s", server.url()));
    (server, client)
}

fn poll(client: &Client, mode: Mode) {
    let reply = block_on(client.store.acquire(&client.claim(mode, LONG).with_queue(true))).unwrap();
    assert!(matches!(reply, Acquired::Busy(_)), "{reply:?}");
}

/// Polls, and prolongs the reservation so that a stalled test cannot outlast it.
fn reserve(server: &RedisServer, client: &Client, mode: Mode) {
    eventually("the next grant is reserved", || {
        poll(client, mode);
        server.cli(&["PEXPIRE", &side_key("a", "reserved"), &LONG.to_string()]) == "1"
    });
}

#[test]
fn overlapping_holders_do_not_starve_a_claim_that_needs_more_room() {
    // Redis 7 gives a new user no channels, so its waiters poll.
    let server = RedisServer::start();
    server.cli(&["ACL", "SETUSER", "default", "resetchannels"]);
    let (locks, runtime) = (connect(&format!("{}?timeout=30s", server.url())), multi_thread(1));
    assert!(!locks.guarantees().fifo);
    for (name, many, large) in [
        ("writer", Mode::Shared, Mode::Exclusive),
        ("permits", permits(1), permits(4)),
        ("reader", permits(1), Mode::Shared),
    ] {
        let (mutex, is_done) = (locks.mutex(name).mode(many), Arc::new(AtomicBool::new(false)));
        let (mut guard, should_stop) = (block_on(mutex.lock()).unwrap(), is_done.clone());
        // Each holder leaves only once its successor has entered or been refused.
        let relay = runtime.spawn(async move {
            while !should_stop.load(Ordering::SeqCst) {
                let next = mutex.try_lock().await.none_if_busy().unwrap();
                guard.unlock().await.unwrap();
                guard = if let Some(next) = next { next } else { mutex.lock().await.unwrap() };
                clock::sleep(ms(5)).await;
            }
        });
        let granted = block_on(locks.mutex(name).mode(large).lock_for(WAIT_TIMEOUT)).none_if_busy().unwrap();
        is_done.store(true, Ordering::SeqCst);
        unlock(granted.unwrap_or_else(|| panic!("{large} starved")));
        block_on(relay).unwrap();
    }
}

#[test]
fn reservation_holds_up_readers_until_the_next_grant() {
    let (server, client) = start();
    let claim = client.claim(Mode::Shared, LONG);
    let Acquired::Granted(grant) = block_on(client.store.acquire(&claim)).unwrap() else { panic!() };
    assert!(client.is_busy(Mode::Exclusive));
    assert!(!has_key(&server, &side_key("a", "reserved")), "a single attempt reserves nothing");
    reserve(&server, &client, Mode::Exclusive);
    assert!(client.is_busy(Mode::Shared));
    let resent = block_on(client.store.acquire(&claim)).unwrap();
    assert!(matches!(resent, Acquired::Granted(again) if again.token == grant.token), "{resent:?}");

    client.release(&leasehold::store::Held::new(&claim, &grant));
    // These are enough to share a command.
    let claims = [Mode::Shared, permits(1)].repeat(10).into_iter().map(|mode| client.claim(mode, LONG));
    let claims: Vec<_> = claims.collect();
    for reply in block_on(join_all(claims.iter().map(|claim| client.store.acquire(claim)))) {
        assert!(matches!(reply, Ok(Acquired::Busy(_))), "{reply:?}");
    }
    client.release(&client.hold(Mode::Exclusive, LONG));
    client.hold(Mode::Shared, LONG);
}

#[test]
fn reservation_holds_up_only_smaller_claims_for_permits() {
    let (server, client) = start();
    let [first, second] = [permits(1); 2].map(|mode| client.hold(mode, LONG));
    reserve(&server, &client, permits(3));
    // A smaller claim cannot take the reservation over.
    poll(&client, permits(2));
    client.release(&first);
    client.release(&second);
    assert!(client.is_busy(permits(2)) && client.is_busy(Mode::Shared));
    client.hold(permits(4), LONG);
}

#[test]
fn claim_for_several_permits_reserves_even_if_it_sees_a_holder_like_itself() {
    let (server, client) = start();
    client.hold(permits(2), LONG / 2);
    client.hold(permits(1), LONG);
    reserve(&server, &client, permits(2));
    assert!(client.is_busy(permits(1)));
}

#[test]
fn reservation_of_a_claim_that_stops_polling_expires() {
    let (server, client) = start();
    client.hold(Mode::Shared, LONG);
    eventually("readers are held up", || {
        poll(&client, Mode::Exclusive);
        client.is_busy(Mode::Shared)
    });
    assert_all_keys_expire(&server);
    eventually("readers enter again", || !client.is_busy(Mode::Shared));
}
