//! The manual's table of outages, on real servers. The simulator has the same table, with the times.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use leasehold::{Connector, ErrorKind, Locks, NoneIfBusy, Status, clock};
use leasehold_chaos::site::Kind;
use leasehold_chaos::{WAIT_TIMEOUT, on_every_store};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};

use super::routes::{Route, with_route};
use crate::support::faults::ms;
use crate::support::redis::multi_thread;

/// Several times as long as it takes to queue, and to notice the outage.
const LIMIT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Up,
    Refused,
    /// Connections are accepted and closed, as by a load balancer without a backend.
    Cut,
    Silent,
}

fn bound_to(port: u16) -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], port).into()).unwrap();
    socket
}

/// Returns a port that leads to `upstream`.
fn relay(upstream: u16, mut link: watch::Receiver<Link>) -> u16 {
    let reserved = bound_to(0);
    let port = reserved.local_addr().unwrap().port();
    let mut first = Some(bound_to(port).listen(128).unwrap());
    tokio::spawn(async move {
        let _reserved = reserved;
        while link.wait_for(|it| *it != Link::Refused).await.is_ok() {
            let listener = first.take().unwrap_or_else(|| bound_to(port).listen(128).unwrap());
            loop {
                let accepted = tokio::select! {
                    accepted = listener.accept() => accepted,
                    _ = link.wait_for(|it| *it == Link::Refused) => break,
                };
                tokio::spawn(forward(accepted.unwrap().0, upstream, link.clone()));
            }
        }
    });
    port
}

async fn forward(mut client: TcpStream, upstream: u16, mut link: watch::Receiver<Link>) {
    let mut server = TcpStream::connect(("127.0.0.1", upstream)).await.unwrap();
    tokio::select! {
        biased;
        _ = link.wait_for(|it| *it != Link::Up) => {}
        _ = tokio::io::copy_bidirectional(&mut client, &mut server) => return,
    }
    let _ = link.wait_for(|it| *it != Link::Silent).await;
}

/// Tries the lock until a call fails at its first poll, or with any other fault until it is `Unavailable`.
async fn fails_at_once(locks: &Locks, name: &str, must_not_wait: bool) {
    loop {
        let mut call = Box::pin(locks.mutex(name).try_lock().map(NoneIfBusy::none_if_busy));
        if let Some(outcome) = call.as_mut().now_or_never() {
            return assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Unavailable);
        }
        if call.await.unwrap_err().kind() == ErrorKind::Unavailable && !must_not_wait {
            return;
        }
    }
}

async fn callers_during(fault: Link, route: &Route) {
    let (link, name) = (watch::Sender::new(Link::Up), format!("{}-{fault:?}", route.name));
    let url = route.url(route.plain, route.ports.iter().map(|port| relay(*port, link.subscribe())));
    let locks = leasehold::connect(&url).await.unwrap();
    let mutex = locks.mutex(&name).ttl(LIMIT * 6);
    let guard = mutex.lock().await.unwrap();
    #[expect(clippy::async_yields_async, reason = "the waiter is awaited later")]
    let start = async |mutex: leasehold::Mutex| {
        let (sender, mut queued) = mpsc::unbounded_channel();
        let waiter = tokio::spawn(mutex.on_wait(move |_| _ = sender.send(())).lock());
        queued.recv().await.unwrap();
        waiter
    };
    let unlimited = start(mutex.clone()).await;
    let limited =
        join_all([false, true].map(|it| start(mutex.clone().max_wait(LIMIT).wait_for_store(it)))).await;

    link.send_replace(fault);
    while locks.show(&name).await.is_ok() {}
    let must_not_wait = fault == Link::Silent && route.kind != Kind::Quorum;
    let lazy = Connector::new(&url).connect_lazy().unwrap();
    join_all([fails_at_once(&locks, &name, must_not_wait), fails_at_once(&lazy, &name, must_not_wait)]).await;
    for end in join_all(limited).await {
        let error = end.unwrap().unwrap_err();
        assert!(error.is_transient(), "{fault:?}: {error:?}");
    }
    assert!(guard.extend(LIMIT * 6).await.is_err());
    assert_eq!(guard.status(), Status::Unsure, "{fault:?}");

    link.send_replace(Link::Up);
    for locks in [&locks, &lazy] {
        while locks.show(&name).await.is_err() {
            clock::sleep(ms(50)).await;
        }
    }
    guard.extend(LIMIT * 6).await.unwrap();
    drop(guard);
    drop(unlimited.await.unwrap().unwrap());
}

fn each_caller_sees_the_outage_and_the_recovery(route: &Route) {
    let rows = join_all([Link::Refused, Link::Cut, Link::Silent].map(|fault| callers_during(fault, route)));
    let deadline = clock::now().plus(LIMIT * 2 + WAIT_TIMEOUT);
    assert!(multi_thread(1).block_on(clock::timeout_at(deadline, rows)).is_some());
}

on_every_store! {
    [each_caller_sees_the_outage_and_the_recovery];
    via with_route;
    gate redis;
    except sqlite: "it has no network";
    except sentinel cluster: "clients go to the addresses that the servers announce, past this test's relays";
}
