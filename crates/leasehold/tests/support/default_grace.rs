//! Helpers for the tests of the default grace period on Redis.

use std::sync::mpsc;

use leasehold::store::Store as _;
use leasehold::{Error, Guard, Locks, Mode, NoneIfBusy, Status, clock};
use leasehold_chaos::eventually;
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::support::faults::{HOUR, connect, in_time, lock_soon, ms, unlock};
use crate::support::redis_server::{claim, store};

pub(crate) const PERMIT: Mode = Mode::Permit { count: 1, of: 2 };
pub(crate) const EVERY_MODE: [(&str, Mode); 5] =
    [("x", Mode::Exclusive), ("s", Mode::Shared), ("s", Mode::Shared), ("p", PERMIT), ("p", PERMIT)];

/// No regular renewal falls within a test, so only the default grace period's own rules can restore these.
pub(crate) fn hold_all(locks: &Locks, holds: &[(&str, Mode)]) -> Vec<Guard> {
    holds.iter().map(|(name, mode)| lock_soon(&locks.mutex(name).mode(*mode).ttl(HOUR))).collect()
}

/// Waits until the store has each guard's hold, with its first token. `observer` must have `grace=off`, so that the
/// holder is the one to begin the period.
#[track_caller]
pub(crate) fn await_reclaims(observer: &Locks, guards: &[Guard]) {
    for guard in guards {
        eventually("the lock is reclaimed", || {
            assert_ne!(guard.status(), Status::Lost, "{}", guard.name());
            let expected = (Some(guard.fencing_token()), guard.mode());
            block_on(observer.show(guard.name().as_bytes()))
                .is_ok_and(|view| view.holders().any(|holder| (holder.token, holder.mode) == expected))
        });
    }
}

/// Asserts that a rival finds the locks busy once the period is over, and that their holders can release them.
#[track_caller]
pub(crate) fn assert_kept(url: &str, guards: Vec<Guard>) {
    let rival = connect(url);
    for guard in &guards {
        eventually("the rival gets an answer", || {
            let tried =
                in_time("the period ends", rival.mutex(guard.name().as_bytes()).try_lock()).none_if_busy();
            assert!(!matches!(tried, Ok(Some(_))), "{} has two holders", guard.name());
            tried.is_ok()
        });
    }
    guards.into_iter().for_each(unlock);
}

/// The answer to the first claim of a new connection, if a period refuses it. A store does not wait for one.
pub(crate) fn refusal(url: &str) -> Option<Error> {
    let claim = claim(clock::claim_id().to_string());
    let error = block_on(async { store(url).await.unwrap().acquire(&claim).await }).err()?;
    assert!(error.grace_left().is_some(), "{error}");
    Some(error)
}

/// Flushes the database of `url` under the guards, which are of one client, and lets a claim find that out. Asserts
/// that the claim is refused, and that the holds come back. The server needs its own clock.
#[track_caller]
pub(crate) fn assert_flush_is_outlasted(
    server: &RedisServer,
    flush: &str,
    database: u8,
    url: &str,
    guards: &[Guard],
) {
    server.await_flush_listeners(database, 1);
    server.stop_clock();
    let mut admin = server.connect();
    admin.call(&["SELECT", &database.to_string()]).unwrap();
    assert_eq!(admin.call(&[flush]).unwrap().to_string(), "OK");
    let text = refusal(url).expect("the flush begins a period").to_string();
    assert!(text.contains("has been flushed") && text.contains("grace period of 500ms"), "{text}");
    await_reclaims(&connect(url), guards);
    server.resume_clock();
}

/// Asks for a free lock until a grace period delays the call, and cancels it then. Returns what it was told.
#[track_caller]
pub(crate) fn await_refusal(locks: &Locks, name: &str) -> Error {
    let (sender, told) = mpsc::channel();
    let mutex = locks.mutex(name).on_outage(move |error| drop(sender.send(error.clone())));
    let (mut call, mut refusal) = (Box::pin(mutex.lock()), None);
    eventually("a grace period refuses the claim", || {
        if block_on(clock::timeout_at(clock::now().plus(ms(20)), &mut call)).is_some() {
            call.set(mutex.lock());
        }
        refusal = told.try_iter().find(|error| error.grace_left().is_some());
        refusal.is_some()
    });
    refusal.unwrap()
}

/// Takes locks on every node of a fresh store, with limits that are shorter than its default grace periods.
pub(crate) fn assert_new_client_gets_its_locks(url: &str) {
    let locks = connect(url);
    assert!(locks.guarantees().default_grace, "{url}");
    for number in 0..12 {
        let mutex = locks.mutex(format!("n{number}"));
        let guard = match number % 2 {
            0 => in_time("the period ends", mutex.try_lock()).none_if_busy(),
            _ => in_time("the period ends", mutex.lock_for(ms(900))).none_if_busy(),
        };
        unlock(guard.unwrap().expect("the lock is free"));
    }
}
