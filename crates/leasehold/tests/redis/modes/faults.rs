//! Dead holders and waiters, and lost replies and messages.

use leasehold::store::Mode;
use leasehold::{ErrorKind, Released, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Fault, PushFault};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::client_process::{ClientProcess, child_url, send_to_parent, wait_for_parent};
use crate::support::faults::{connect, lock, ms, proxied, queue_len};
use crate::support::modes_client::{Client, LONG, ONE_OF_TWO, assert_nothing_left};
use crate::support::own_process::test_path;
use crate::support::requests::redis::releases;

#[test]
fn killed_holder_frees_only_its_permit_when_its_lease_expires() {
    const TEST: &str = test_path!("killed_holder_frees_only_its_permit_when_its_lease_expires");
    if let Some(url) = child_url() {
        let _guard = lock(&connect(&url).mutex("a").mode(ONE_OF_TWO).ttl(ms(4_000)));
        send_to_parent("held");
        return wait_for_parent();
    }
    let server = RedisServer::start();
    let client = Client::new(&server.url());
    let survivor = client.hold(ONE_OF_TWO, LONG);
    let mut child = ClientProcess::start(TEST, &server.url(), |_| {});
    assert_eq!(child.receive(), "held");
    child.kill9();
    let (asked, remaining) = (clock::now(), client.view().other_holders[0].remaining.unwrap());
    let (earliest, expires) = (asked.plus(remaining), clock::now().plus(remaining));
    let [first, _] = [ONE_OF_TWO; 2].map(|mode| client.enqueue(mode));
    client.admitted(&first);
    let now = clock::now();
    assert!(now >= earliest.minus(ms(2)), "{:?} early", earliest.since(now));
    // Regular refreshes come three and six seconds after joining.
    assert!(now < expires.plus(ms(1_700)), "{:?} late", now.since(expires));
    assert!(client.renews(&survivor));
    assert_eq!((client.holder_count(), queue_len(&server, "a")), (2, 1));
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
    let server = RedisServer::start();
    let client = Client::new(&server.url());
    let [first, _] = [ONE_OF_TWO; 2].map(|mode| client.hold(mode, LONG));
    // Never awaited.
    client.enqueue(ONE_OF_TWO);
    let other = Client::new(&server.url());
    let next = other.enqueue(ONE_OF_TWO);
    let released = clock::now();
    client.release(&first);
    other.admitted(&next);
    assert!(clock::now().since(released) < ms(25_000), "the lease of 30 s did not have to expire");
}
