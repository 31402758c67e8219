//! Dead holders and waiters, and lost replies and messages.

use leasehold::store::{Acquired, Held, Mode, refresh_interval};
use leasehold::{ErrorKind, Released, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Fault, PushFault};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::client_process::ClientProcess;
use crate::support::faults::{assert_never_waits_for, ms, proxied, queue_len};
use crate::support::modes_client::{Client, LONG, ONE_OF_TWO, assert_nothing_left};
use crate::support::requests::redis::releases;

#[test]
fn permit_is_passed_on_when_its_lease_expires_and_not_at_the_next_refresh() {
    let server = RedisServer::start();
    let client = Client::new(&server.url());
    let survivor = client.hold(ONE_OF_TWO, LONG);
    assert_never_waits_for("a regular refresh", refresh_interval(ms(LONG)), || {
        let (asked, ttl) = (clock::now(), 200);
        client.hold(ONE_OF_TWO, ttl);
        let next = client.claim(ONE_OF_TWO, LONG).with_queue(true);
        let held = match block_on(client.store.acquire(&next)).unwrap() {
            // After a stall, the lease has already ended.
            Acquired::Granted(grant) => Held::new(&next, &grant),
            _ => client.admitted(&next),
        };
        assert!(clock::now().since(asked) >= ms(ttl - 2), "admitted before the expiry");
        client.release(&held);
    });
    assert!(client.renews(&survivor));
}

#[test]
fn readers_enter_when_the_writer_ahead_is_killed() {
    let server = RedisServer::start();
    let client = Client::new(&server.url());
    client.hold(Mode::Shared, LONG);
    let mut writer = ClientProcess::waiting(&server.url());
    writer.queue_waiters("a", 30_000, 2, "hold");
    let readers = [Mode::Shared; 2].map(|mode| client.enqueue(mode));
    writer.kill9();
    assert!(readers.iter().all(|claim| client.renews(&client.admitted(claim))));
    assert_eq!((client.holder_count(), queue_len(&server, "a")), (3, 0));
}

#[test]
fn permit_of_a_waiter_that_publish_does_not_reach_goes_to_the_next() {
    let server = RedisServer::start();
    server.cli(&["ACL", "SETUSER", "default", "-pubsub"]);
    let [client, gone] = [(); 2].map(|()| Client::new(&server.url()));
    let [first, second] = [ONE_OF_TWO; 2].map(|mode| client.hold(mode, LONG));
    gone.enqueue(ONE_OF_TWO);
    drop(gone);
    eventually("the waiter disconnects", || !server.cli(&["CLIENT", "LIST"]).contains(" sub=1"));
    let next = client.enqueue(ONE_OF_TWO);
    client.release(&first);
    assert_eq!(client.view().other_holders[0].id, Some(next.id));
    client.release(&client.admitted(&next));
    client.release(&second);
    assert_nothing_left(&server);
}

#[test]
fn release_repeated_after_a_lost_reply_frees_one_permit() {
    let (_server, proxy, _) = proxied();
    let client = Client::new(&proxy.url());
    let [first, second] = [ONE_OF_TWO; 2].map(|mode| client.hold(mode, LONG));
    let _fault = proxy.inject(Fault::CutBeforeReply, releases("a"));
    assert_eq!(block_on(client.store.release(&first)).unwrap_err().kind(), ErrorKind::Unknown);
    assert_eq!(block_on(client.store.release(&first)).unwrap(), Released::HeldByOther);
    client.hold(ONE_OF_TWO, LONG);
    assert!(client.is_busy(ONE_OF_TWO) && client.renews(&second));
}

#[test]
fn refresh_finds_a_member_whose_message_was_lost() {
    let (_server, proxy, _) = proxied();
    let client = Client::new(&proxy.url());
    // The second expires before the waiter's grant, so replies name it as the holder.
    let [first, _] = [LONG, 25_000].map(|ttl| client.hold(ONE_OF_TWO, ttl));
    let waiter = client.enqueue(ONE_OF_TWO);
    let lost = proxy.inject_push(PushFault::Drop, |_| true);
    client.release(&first);
    lost.wait();
    assert!(client.renews(&client.admitted(&waiter)));
}

#[test]
fn abandoned_permit_is_released() {
    let (server, proxy, _) = proxied();
    let client = Client::new(&proxy.url());
    let [first, _] = [ONE_OF_TWO; 2].map(|mode| client.hold(mode, LONG));
    // Never awaited.
    let abandoned = client.enqueue(ONE_OF_TWO);
    let other = Client::new(&server.url());
    let next = other.enqueue(ONE_OF_TWO);
    client.release(&first);
    other.admitted(&next);
    let sent = proxy.count(|command| releases("a")(command) && command.contains(&abandoned.id.to_string()));
    assert!(sent > 0, "only the end of its lease freed it");
}
