//! Requests, replies and notifications that are lost or late.

use leasehold::clock;
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Fault, PushFault};
use pollster::block_on;

use super::helpers::{
    TTL, client, cycle, hand_off, hold, holders_token, impatient_client, mutex, proxied, renew,
};
use crate::support::faults::{Waiter, abandon, ms, unlock};
use crate::support::requests::postgres::{acquires, releases, renews};

#[test]
fn lost_replies_neither_repeat_a_grant_nor_strand_a_waiter() {
    let (_server, proxy, direct) = proxied();
    let locks = client(&proxy.url());
    let reply = proxy.inject(Fault::HoldReply, acquires);
    let guard = std::thread::scope(|scope| {
        let locking = scope.spawn(|| hold(&locks, "a"));
        reply.wait();
        eventually("the grant is committed", || holders_token(&direct, "a").is_some());
        let first = holders_token(&direct, "a");
        reply.cut_client();
        let guard = locking.join().unwrap();
        assert_eq!(Some(guard.fencing_token()), first);
        guard
    });

    let reply = proxy.inject(Fault::CutBeforeReply, renews);
    renew(&guard);
    reply.wait();

    // The lost reply names the waiter to notify.
    let (token, waiter) = (guard.fencing_token(), Waiter::start(&mutex(&direct, "a")));
    let reply = proxy.inject(Fault::CutBeforeReply, releases);
    drop(guard);
    reply.wait();
    let next = waiter.guard();
    assert!(next.fencing_token() > token);
    unlock(next);
}

#[test]
fn late_statements_neither_create_nor_release_a_lock() {
    let (server, proxy, direct) = proxied();
    let locks = client(&proxy.url());
    let late = proxy.inject(Fault::HoldRequest, acquires);
    abandon(mutex(&locks, "a").lock(), || late.happened());
    late.cut_client();
    eventually("the claim is withdrawn", || server.sql("SELECT count(*) FROM leasehold.tombstone") == "1");
    late.release();
    eventually("the late connection has ended", || proxy.open_connections() == 1);
    assert_eq!(holders_token(&direct, "a"), None);

    let guard = hold(&locks, "a");
    let late = proxy.inject(Fault::HoldRequest, releases);
    drop(guard);
    late.wait();
    late.cut_client();
    let next = hold(&direct, "a");
    late.release();
    eventually("the late connection has ended", || proxy.open_connections() == 1);
    unlock(next);
}

#[test]
fn silently_dead_listener_is_replaced_and_notifications_resume() {
    let (_server, proxy, direct) = proxied();
    let locks = impatient_client(&proxy.url());
    let (first, waiter) = (hold(&direct, "a"), Waiter::start(&mutex(&locks, "a")));
    let (second, later) = (hold(&direct, "b"), Waiter::start(&mutex(&locks, "b")));
    proxy.forget();
    proxy.silence_open_connections();
    unlock(hand_off(first, waiter));
    let has_arrived =
        |part: &str| proxy.messages().iter().any(|it| String::from_utf8_lossy(it).contains(part));
    eventually("the new connection listens", || has_arrived("probe"));
    // The waiter may have dropped out of the queue during the silence.
    eventually("it is queued", || block_on(direct.show("b")).unwrap().waiters == 1);
    let token = hand_off(second, later).fencing_token();
    eventually("the hand-off is pushed", || has_arrived(&token.to_string()));
}

#[test]
fn late_notification_does_not_lengthen_the_lease() {
    let (_server, proxy, direct) = proxied();
    let (locks, ttl) = (client(&proxy.url()), ms(30_000));
    let guard = hold(&direct, "a");
    // Only the notification may report the grant, and nothing may extend it.
    let _heartbeat = proxy.inject(Fault::HoldRequest, |it| it.contains(".heartbeat(") || renews(it));
    let waiter = Waiter::start(&mutex(&locks, "a").ttl(ttl));
    let late = proxy.inject_push(PushFault::Hold, |_| true);
    unlock(guard);
    let handed_off = clock::now();
    late.wait();
    // Longer than the margin for clock drift.
    block_on(clock::sleep(ms(500)));
    late.release();
    assert!(waiter.guard().valid_until() <= handed_off.plus(ttl));
}

#[test]
fn client_cut_off_after_any_message_holds_no_row() {
    let (_server, proxy, direct) = proxied();
    let guard = hold(&direct, "a");
    for nth in 1..=3 {
        let locks = client(&proxy.url());
        let cut = proxy.inject_nth(nth, Fault::HoldRequest, |command| !command.args.is_empty());
        abandon(mutex(&locks, "a").ttl(ms(300)).lock(), || cut.happened());
        block_on(guard.extend(TTL)).unwrap();
    }
    unlock(guard);
    cycle(&direct, "a");
}
