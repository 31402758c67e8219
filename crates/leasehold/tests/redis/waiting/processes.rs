//! Waiters whose process is killed, stopped or has a wrong clock, and arrival order across processes.

use leasehold::{NoneIfBusy, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::wall_clock::WallClock;
use pollster::block_on;
use rustix::process::Signal;

use super::waiting_channels;
use crate::support::faults::client_process::{self, ClientProcess};
use crate::support::faults::{Waiter, assert_no_queue, connect, lock, ms, queue_len, unlock};
use crate::support::redis::PushOnly;

#[test]
fn killed_waiter_is_skipped_immediately() {
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let holder = lock(&locks.mutex("a"));
    let mut first = ClientProcess::waiting(&server.url());
    first.queue_waiters("a", 30_000, 3, "hold");
    let next = Waiter::start(&locks.mutex("a"));
    first.kill9();
    eventually("the server notices the disconnect", || waiting_channels(&server).lines().count() == 1);
    unlock(holder);
    let handed_to = block_on(locks.show("a")).unwrap().holder.unwrap().id;
    let guard = next.guard();
    assert_eq!(handed_to, Some(guard.claim_id()), "the release itself skips unsubscribed waiters");
    unlock(guard);
    // Dead waiters keep their positions until their process's liveness entry expires.
    eventually("the queue is empty", || {
        block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap().is_some()
            && queue_len(&server, "a") == 0
    });
    block_on(locks.close());
    assert_no_queue(&server, "a");
}

#[test]
fn waiter_killed_during_the_hand_off_costs_one_lease() {
    const TTL: u64 = 6_000;
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let holder = lock(&locks.mutex("a"));
    let mut first = ClientProcess::waiting(&server.url());
    first.queue_waiters("a", TTL, 3, "hold");
    let next = Waiter::start(&locks.mutex("a").ttl(ms(TTL)));
    // A stopped process stays subscribed but does not read the message.
    first.signal(Signal::STOP);
    let released = clock::now();
    unlock(holder);
    assert_eq!(queue_len(&server, "a"), 3, "the first was handed the lock");
    first.kill9();
    let guard = next.guard();
    let waited = clock::now().since(released);
    println!("behind a waiter killed with the grant, TTL {TTL} ms: {waited:?}");
    assert!(waited >= ms(TTL - 100), "{waited:?}");
    unlock(guard);
    assert_no_queue(&server, "a");
}

#[test]
fn resumed_waiter_ignores_its_expired_grant() {
    const TTL: u64 = 4_000;
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let holder = lock(&locks.mutex("a"));
    let mut first = ClientProcess::waiting(&server.url());
    first.queue_waiters("a", TTL, 1, "hold");
    let next = Waiter::start(&locks.mutex("a").ttl(ms(TTL)));
    first.signal(Signal::STOP);
    unlock(holder);
    let guard = next.guard();
    // On resuming, the process first reads the message for its expired grant.
    first.signal(Signal::CONT);
    eventually("the waiter rejoins", || queue_len(&server, "a") == 1);
    assert_eq!((first.pending_messages(), guard.status()), (Vec::<String>::new(), Status::Held));
    let token = guard.fencing_token().get();
    unlock(guard);
    assert!(first.receive_grant().0 > token);
    first.order("unlock");
    assert_eq!(first.receive(), "Held Ok(Released)");
    assert_no_queue(&server, "a");
}

#[test]
fn waiter_stopped_after_the_hand_off_sees_the_loss_on_resuming() {
    const TTL: u64 = 4_000;
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let holder = lock(&locks.mutex("a"));
    let mut first = ClientProcess::waiting(&server.url());
    first.queue_waiters("a", TTL, 1, "hold");
    let next = Waiter::start(&locks.mutex("a").ttl(ms(TTL)));
    unlock(holder);
    let (token, _) = first.receive_grant();
    first.signal(Signal::STOP);
    let guard = next.guard();
    assert!(guard.fencing_token().get() > token);
    first.order("unlock");
    first.signal(Signal::CONT);
    assert_eq!(first.receive(), "Lost Ok(HeldByOther)");
    unlock(guard);
    assert_no_queue(&server, "a");
}

#[test]
fn wrong_wall_clock_does_not_affect_waiting() {
    const HOUR: i64 = 3_600_000_000;
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let folder = tempfile::tempdir().unwrap();
    let wall_clock = WallClock::new(folder.path());
    for (initial_offset, then) in [(-HOUR, 0), (HOUR, 0), (0, HOUR), (0, -HOUR), (HOUR, HOUR)] {
        wall_clock.set_offset(initial_offset);
        let holder = lock(&locks.mutex("a"));
        let proxy = PushOnly::start(&server);
        let mut other = ClientProcess::start(client_process::SERVE, &proxy.url(), |command| {
            wall_clock.apply_to(command);
        });
        assert_eq!(other.receive(), "ready");
        other.queue_waiters("a", 600_000, 1, "hold");
        wall_clock.set_offset(then);
        let token = holder.fencing_token().get();
        unlock(holder);
        assert!(other.receive_grant().0 > token);
        proxy.resume();
        other.order("confirm");
        let said = other.receive();
        // A forward step looks like a suspended machine and needs revalidation.
        let expected = if then > initial_offset { "Unsure Held" } else { "Held Held" };
        assert!(said == expected || said == "Held Held", "{initial_offset} {then}: {said}");
        other.order("unlock");
        assert_eq!(other.receive(), "Held Ok(Released)");
    }
    assert_no_queue(&server, "a");
}

#[test]
fn fifty_waiters_in_five_processes_are_served_in_arrival_order() {
    let server = RedisServer::start();
    let locks = connect(&server.url());
    let holder = lock(&locks.mutex("a"));
    let mut others: Vec<_> = (0..5).map(|_| ClientProcess::waiting(&server.url())).collect();
    for round in 0..10 {
        for other in 0..5 {
            // Vary the order between rounds.
            others[(other * 2 + round) % 5].queue_waiters("a", 30_000, 1, "pass");
        }
    }
    assert_eq!(queue_len(&server, "a"), 50);
    unlock(holder);
    let mut holds: Vec<Vec<_>> =
        others.iter_mut().map(|other| (0..10).map(|_| other.receive_grant()).collect()).collect();
    let mut last = (0, 0);
    for round in 0..10 {
        for other in 0..5 {
            // Each process reports its holds in the order they were granted.
            let hold = holds[(other * 2 + round) % 5].remove(0);
            assert!(hold.0 > last.0 && hold.1 > last.1, "round {round}, position {other}");
            last = hold;
        }
    }
    assert_no_queue(&server, "a");
}
