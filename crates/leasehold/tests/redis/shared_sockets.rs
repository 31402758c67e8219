//! Concurrent calls on one direct socket.

use std::pin::Pin;
use std::task::{Context, Waker};

use futures_util::FutureExt;
use futures_util::future::{join_all, poll_immediate};
use leasehold::{ErrorKind, Guard, Locks, NoneIfBusy, Result};
use leasehold_chaos::eventually;
use leasehold_chaos::proxy::{Command, Fault};
use leasehold_chaos::servers::RedisServer;

use crate::direct::{cycle, service, were_direct};
use crate::support::faults::ms;
use crate::support::redis::current_thread;
use crate::support::requests::redis::{acquires, releases};

const CALLS: usize = 8;

/// Tries the locks `n0`, `n1` and so on. The server answers none before all have begun.
async fn try_all(server: &RedisServer, locks: &Locks) -> Vec<Result<Option<Guard>>> {
    let mut all = join_all(
        (0..CALLS).map(async |number| locks.mutex(format!("n{number}")).try_lock().await.none_if_busy()),
    );
    server.pause();
    assert!(poll_immediate(&mut all).await.is_none());
    server.resume();
    all.await
}

fn were_granted(results: &[Result<Option<Guard>>]) -> Vec<bool> {
    results.iter().map(|result| result.as_ref().unwrap().is_some()).collect()
}

#[test]
fn concurrent_claims_share_a_socket_and_get_their_own_replies() {
    let (server, proxy, locks, runtime) = service("?timeout=10m");
    let is_free: Vec<_> = (0..CALLS).map(|number| number % 3 != 1).collect();
    for number in (0..CALLS).filter(|number| !is_free[*number]) {
        server.cli(&["SET", &format!("n{number}"), "other"]);
    }
    let results = runtime.block_on(try_all(&server, &locks));
    assert_eq!(were_granted(&results), is_free);
    assert!(were_direct(&proxy, acquires("n2"))[0]);
    for guard in results.iter().flatten().flatten() {
        let stored = server.cli(&["GET", &guard.name().to_string()]);
        assert!(stored.contains(&format!(":{}:", guard.fencing_token())), "{stored}");
    }
}

#[test]
fn caller_that_is_dropped_or_not_polled_does_not_hold_up_the_others() {
    for is_dropped in [true, false] {
        let (server, proxy, locks, runtime) = service("?timeout=10m");
        server.cli(&["SET", "busy", "other"]);
        let (_entered, reply) = (runtime.enter(), proxy.inject(Fault::HoldReply, acquires("a")));
        let [first, second] = ["a", "busy"].map(|name| locks.mutex(name));
        let (mut first, mut second) = (
            Box::pin(first.try_lock().map(NoneIfBusy::none_if_busy)),
            Box::pin(second.try_lock().map(NoneIfBusy::none_if_busy)),
        );
        let cx = &mut Context::from_waker(Waker::noop());
        assert!(first.as_mut().poll(cx).is_pending() && second.as_mut().poll(cx).is_pending());
        reply.wait();
        let first = (!is_dropped).then_some(first);
        reply.release();
        assert!(runtime.block_on(second).unwrap().is_none());
        assert_eq!(were_direct(&proxy, acquires("busy")), [true]);
        match first {
            Some(first) => assert!(runtime.block_on(first).unwrap().is_some()),
            None => eventually("the lock is released", || server.cli(&["EXISTS", "a"]) == "0"),
        }
    }
}

#[test]
fn busy_runtime_does_not_share_its_socket_with_another() {
    let (_server, proxy, locks, _runtime) = service("?timeout=10m");
    let (busy, other, mutex) = (current_thread(), current_thread(), locks.mutex("a"));
    let (mut first, reply) = (
        Box::pin(mutex.try_lock().map(NoneIfBusy::none_if_busy)),
        proxy.inject(Fault::HoldReply, acquires("a")),
    );
    assert!(busy.block_on(poll_immediate(&mut first)).is_none());
    reply.wait();
    other.block_on(cycle(&locks, "b"));
    reply.release();
    assert!(busy.block_on(first).unwrap().is_some());
    let connection = |name| proxy.commands().into_iter().find(|it| acquires(name)(it)).unwrap().connection;
    assert_ne!(connection("a"), connection("b"));
}

#[test]
fn blocked_runtime_with_several_calls_falls_back_to_the_keeper() {
    let (_server, proxy, locks, runtime) = service("?timeout=10m");
    proxy.delay_replies(ms(2));
    // The task blocks the only worker, so the runtime reports no events.
    let task = runtime.spawn(tokio::task::unconstrained(async move {
        eventually("the keeper takes over", || {
            pollster::block_on(join_all(["a", "b", "c", "d"].map(|name| cycle(&locks, name))));
            were_direct(&proxy, acquires("a")).contains(&false)
        });
    }));
    pollster::block_on(task).unwrap();
}

#[test]
fn claims_on_a_broken_socket_are_all_sent_again() {
    for fault in [Fault::CutBeforeRequest, Fault::CutBeforeReply] {
        let (server, proxy, locks, runtime) = service("?timeout=10m");
        let cut = proxy.inject(fault, acquires("n2"));
        assert_eq!(were_granted(&runtime.block_on(try_all(&server, &locks))), [true; CALLS]);
        assert!(cut.happened());
    }
}

#[test]
fn flushed_scripts_lose_no_claim() {
    let (server, proxy, locks, runtime) = service("?timeout=10m");
    server.cli(&["SCRIPT", "FLUSH"]);
    assert_eq!(were_granted(&runtime.block_on(try_all(&server, &locks))), [true; CALLS]);
    assert!(were_direct(&proxy, acquires("n2"))[0]);
}

#[test]
fn forbidden_name_fails_alone() {
    let (server, proxy, locks, runtime) = service("?timeout=10m");
    server.cli(&["ACL", "SETUSER", "default", "resetkeys", "~n[^2]*", "~[^n]*"]);
    let mut results = runtime.block_on(try_all(&server, &locks));
    assert_eq!(results.remove(2).unwrap_err().kind(), ErrorKind::Rejected);
    assert_eq!(were_granted(&results), [true; CALLS - 1]);
    assert_eq!(were_direct(&proxy, acquires("n2")).iter().min(), Some(&true));
}

#[test]
fn claims_of_many_tasks_share_commands() {
    let (server, proxy, locks, runtime) = service("?timeout=10m");
    server.pause();
    let tasks = runtime.spawn(async move {
        join_all((0..64).map(|number| tokio::spawn(locks.mutex(format!("n{number}")).try_lock()))).await
    });
    let is_claim = |command: &Command| command.is_script() && command.contains("\"host\"");
    let claims = |command: &Command| command.args.iter().filter(|it| it.starts_with(b"lh1:")).count();
    eventually("all have left", || proxy.commands().iter().map(claims).sum::<usize>() == 64);
    let commands = were_direct(&proxy, is_claim);
    server.resume();
    assert!(runtime.block_on(tasks).unwrap().into_iter().all(|task| task.unwrap().is_ok()));
    assert!(commands.len() < 64 && !commands.contains(&false), "{commands:?}");
}

#[test]
fn requests_that_wait_for_others_leave_although_the_only_worker_blocks() {
    let (server, proxy, locks, runtime) = service("?timeout=10m");
    let task = runtime.spawn(async move {
        let guard = locks.mutex("a").lock().await.unwrap();
        server.pause();
        let mut claims = join_all(["b", "c", "d"].map(|name| locks.mutex(name).try_lock()));
        assert!((&mut claims).now_or_never().is_none());
        drop(guard);
        proxy.wait_for(1, acquires("d"));
        proxy.wait_for(1, releases("a"));
        server.resume();
        assert!(claims.await.iter().all(Result::is_ok));
    });
    pollster::block_on(task).unwrap();
}

#[test]
fn claim_with_little_time_waits_for_no_other() {
    let (server, proxy, locks, runtime) = service("?timeout=10m");
    server.pause();
    let task = runtime.spawn(async move {
        let limits = [("a", 60_000), ("b", 60_000), ("urgent", 150), ("later", 60_000)];
        let mut claims = join_all(limits.map(|(name, limit)| locks.mutex(name).lock_for(ms(limit))));
        assert!((&mut claims).now_or_never().is_none());
        proxy.wait_for(1, acquires("later"));
        server.resume();
        assert_eq!(proxy.count(|it| acquires("urgent")(it) && !it.mentions("later")), 1);
    });
    pollster::block_on(task).unwrap();
}

#[test]
fn every_request_leaves_after_one_poll() {
    fn poll_once(work: &mut (impl Future + Unpin)) {
        assert!(Pin::new(work).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }
    let (server, _proxy, locks, runtime) = service("?timeout=10m");
    let (_entered, held) = (runtime.enter(), || server.cli(&["KEYS", "n*"]).split_whitespace().count());
    let mut claims = join_all((0..20).map(async |number| locks.mutex(format!("n{number}")).lock().await));
    server.pause();
    poll_once(&mut claims);
    server.resume();
    eventually("all are locked", || held() == 20);

    let mut releases = join_all(runtime.block_on(claims).into_iter().map(|guard| guard.unwrap().unlock()));
    server.pause();
    poll_once(&mut releases);
    server.resume();
    eventually("all are released", || held() == 0);
}
