//! Requests, replies and notifications that are lost or late.

use leasehold::clock;
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Fault, PushFault};
use pollster::block_on;

use super::helpers::{TTL, client, cycle, hand_off, hold, impatient_client, mutex, proxied, renew};
use crate::support::faults::{Waiter, abandon, ms, unlock};
use crate::support::requests::postgres::renews;

#[test]
fn extension_with_a_lost_reply_can_be_repeated() {
    let (_server, proxy, _) = proxied();
    let guard = hold(&client(&proxy.url()), "a");
    let reply = proxy.inject(Fault::CutBeforeReply, renews);
    renew(&guard);
    assert!(reply.happened());
    unlock(guard);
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
