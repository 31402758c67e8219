//! Readers and permit holders that lose their rows or miss a reply.

use leasehold::{ErrorKind, Guard, Locks, Loss, Mode, Mutex, NoneIfBusy};
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::proxy::Fault;
use pollster::block_on;

use super::helpers::{TTL, client, hold, loss, mutex, proxied, renew};
use crate::support::faults::lock;
use crate::support::requests::postgres::releases;

fn permit(locks: &Locks) -> Mutex {
    mutex(locks, "a").mode(Mode::Permit { count: 1, of: 2 })
}

fn try_permit(locks: &Locks) -> Option<Guard> {
    block_on(permit(locks).try_lock()).none_if_busy().unwrap()
}

#[test]
fn release_repeated_after_a_lost_reply_frees_one_permit() {
    let (_server, proxy, direct) = proxied();
    let locks = client(&proxy.url());
    let [first, second] = [(); 2].map(|()| lock(&permit(&locks)));
    let reply = proxy.inject(Fault::CutBeforeReply, releases);
    assert_eq!(block_on(first.unlock()).unwrap_err().kind(), ErrorKind::Unknown);
    assert!(reply.happened());
    let _next = try_permit(&direct).unwrap();
    assert!(try_permit(&direct).is_none());
    renew(&second);
}

#[test]
fn reader_whose_row_was_replaced_by_a_writer_learns_of_its_loss() {
    let server = PostgresServer::start();
    let locks = client(&server.url());
    let reader = lock(&mutex(&locks, "a").mode(Mode::Shared));
    server.sql("DELETE FROM leasehold.holder");
    let writer = hold(&client(&server.url()), "a");
    block_on(reader.extend(TTL)).unwrap_err();
    assert_eq!(loss(&reader), Loss::Removed);
    let _ = block_on(reader.unlock()).unwrap();
    renew(&writer);
}
