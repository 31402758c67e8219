//! The open connections neither deliver anything nor close, while new ones work.

use std::thread;
use std::time::Duration;

use leasehold::{ErrorKind, Locks, NoneIfBusy, Released, Status, clock};
use leasehold_chaos::relay::Relay;
use leasehold_chaos::site::Kind;
use leasehold_chaos::{eventually, on_every_store};
use pollster::block_on;
use tokio::runtime::Runtime;

use super::routes::{Route, with_route};
use crate::support::faults::{Waiter, connect, lock, ms, unlock};
use crate::support::redis::multi_thread;

/// So long that no scenario can pass because of an expiry.
const LONG_TTL: Duration = Duration::from_secs(600);

struct Network<'a> {
    route: &'a Route,
    relays: Vec<Relay>,
    runtime: Runtime,
}

impl<'a> Network<'a> {
    fn to(route: &'a Route) -> Self {
        let relays = route.ports.iter().map(|port| Relay::start(*port, Duration::ZERO)).collect();
        Self { route, relays, runtime: multi_thread(1) }
    }

    fn client(&self) -> Locks {
        connect(&self.route.url(self.route.plain, self.relays.iter().map(Relay::port)))
    }

    /// Opens as many connections as a busy process has, and silences all.
    fn silence(&self, locks: &Locks) {
        // Requests that overlap fill a pool.
        self.relays.iter().for_each(|relay| relay.delay_new_connections(ms(200)));
        thread::scope(|scope| {
            let name = self.route.name.as_str();
            (0..12).for_each(|at| drop(scope.spawn(move || block_on(locks.show(format!("{name}-{at}"))))));
        });
        self.relays.iter().for_each(|relay| relay.delay_new_connections(Duration::ZERO));
        if self.route.plain.starts_with("redis") {
            // A lone caller gets direct sockets.
            let mutex = locks.mutex(format!("{}-lone", self.route.name));
            (0..20).for_each(|_| drop(self.runtime.block_on(async { mutex.lock().await?.unlock().await })));
        }
        self.relays.iter().for_each(Relay::silence_open_connections);
        (self.route.silence_others)();
    }
}

fn holder_keeps_its_lock_when_its_connections_go_silent(route: &Route) {
    let (network, ttl) = (Network::to(route), ms(20_000));
    let locks = network.client();
    let guard = lock(&locks.mutex(&route.name).ttl(ttl));
    network.silence(&locks);
    let beyond = clock::now().plus(ttl);
    eventually("a later renewal is confirmed", || {
        assert_ne!(guard.status(), Status::Lost);
        guard.valid_until() > beyond
    });
    unlock(guard);
}

fn waiter_gets_the_lock_when_its_connections_go_silent(route: &Route) {
    let network = Network::to(route);
    let (holders, waiters) = (network.client(), network.client());
    let guard = lock(&holders.mutex(&route.name).ttl(LONG_TTL));
    let waiter = Waiter::start(&waiters.mutex(&route.name).ttl(LONG_TTL));
    network.silence(&waiters);
    let token = guard.fencing_token();
    drop(guard);
    let next = waiter.guard_within(ms(40_000));
    assert!(next.fencing_token() > token);
}

fn acquire_and_release_move_on_from_silent_connections(route: &Route) {
    let network = Network::to(route);
    let locks = network.client();
    let mutex = locks.mutex(&route.name).ttl(LONG_TTL).renew(false);
    network.silence(&locks);
    let guard = network.runtime.block_on(mutex.try_lock()).expect("the lock is free");
    network.silence(&locks);
    match network.runtime.block_on(guard.unlock()) {
        // A quorum waits less long than its nodes do, and finishes in the background.
        Err(error) if route.kind == Kind::Quorum && error.kind() == ErrorKind::Unknown => {}
        reply => assert_eq!(reply.unwrap(), Released::Released),
    }
    let rival = network.client().mutex(&route.name);
    assert!(block_on(rival.lock_for(leasehold_chaos::WAIT_TIMEOUT)).none_if_busy().unwrap().is_some());
}

on_every_store! {
    [
        holder_keeps_its_lock_when_its_connections_go_silent
        waiter_gets_the_lock_when_its_connections_go_silent
        acquire_and_release_move_on_from_silent_connections
    ];
    via with_route;
    gate redis postgres;
    except sqlite: "it has no network";
}
