//! A server that crashes, runs out of resources, or is disturbed by its other users.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;

use leasehold::store::MAX_NAME_BYTES;
use leasehold::{ErrorKind, Loss, NoneIfBusy};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::PostgresServer;
use pollster::block_on;

use super::helpers::{
    HOUR_MICROS, TTL, add_app_role, blocked_backends, client, cycle, hand_off, hold, holders_token,
    impatient_client, loss, mutex, renew,
};
use crate::support::faults::client_process::ClientProcess;
use crate::support::faults::{Waiter, ms, unlock};

#[test]
fn grants_renewals_and_hand_offs_survive_a_crash_with_synchronous_commit_off() {
    // With these settings, a commit that does not ask for a flush stays in memory for seconds.
    let lazy =
        PostgresServer::builder().setting("synchronous_commit", "off").setting("wal_writer_delay", "10s");
    let mut server = lazy.start();
    let (locks, others) = (client(&server.url()), client(&server.url()));
    let guard = hold(&locks, "a");
    server.restart();
    renew(&guard);

    block_on(guard.extend(3 * TTL)).unwrap();
    server.restart();
    let holder = block_on(client(&server.url()).show("a")).unwrap().holder.unwrap();
    assert!(holder.remaining > Some(2 * TTL), "{holder:?}");

    // The release of a short lease is not flushed for its own sake.
    let short = block_on(mutex(&locks, "b").ttl(ms(50_000)).lock()).unwrap();
    let waiter = Waiter::start(&mutex(&others, "b").ttl(ms(30_000)));
    unlock(short);
    let next = waiter.guard();
    server.restart();
    renew(&next);
}

#[test]
fn max_connections_stops_only_new_clients() {
    let server = PostgresServer::builder().setting("max_connections", "8").start();
    let url = add_app_role(&server);
    let (locks, others, mut admin) = (client(&url), client(&url), server.session());
    let (guard, waiter) = (hold(&locks, "a"), Waiter::start(&mutex(&others, "a")));
    let mut until_connected = |count: &str| {
        let sql = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'";
        eventually("closed connections are gone", || admin.sql(sql) == count);
    };
    until_connected("3");
    // The last three slots are reserved for superusers.
    let mut fillers = vec![server.session(), server.session()];
    let error = block_on(leasehold::connect(&format!("{url}?timeout=20s"))).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("connection slots"), "{error}");
    let guard = hand_off(guard, waiter);

    // One slot is enough, although it leaves none for the test notification.
    fillers.pop();
    until_connected("4");
    unlock(hand_off(guard, Waiter::start(&mutex(&client(&url), "a"))));
}

#[test]
fn full_disk_fails_the_request_and_keeps_the_holder() {
    let mut server = PostgresServer::start();
    let guard = hold(&client(&server.url()), "a");
    // The queue's table is empty, so the first waiter extends its file, and gets ENOSPC from this device.
    let file =
        server.folder().join("data").join(server.sql("SELECT pg_relation_filepath('leasehold.waiter')"));
    let original = server.folder().join("original");
    fs::rename(&file, &original).unwrap();
    symlink("/dev/full", &file).unwrap();
    let others = client(&server.url());
    let error = block_on(others.mutex("a").lock_for(ms(20_000))).none_if_busy().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
    assert!(error.to_string().contains("No space left on device"), "{error}");
    renew(&guard);
    assert!(block_on(others.mutex("a").try_lock()).none_if_busy().unwrap().is_none());

    fs::rename(original, file).unwrap();
    server.restart();
    unlock(hand_off(guard, Waiter::start(&mutex(&others, "a"))));
}

#[test]
fn transaction_open_for_hours_blocks_no_lock() {
    let server = PostgresServer::builder().own_clock().start();
    let (locks, others) = (client(&server.url()), client(&server.url()));
    // Like a dump, it has a snapshot and has read the tables.
    let mut forgotten = server.session();
    forgotten.sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT txid_current()");
    forgotten.sql("SELECT FROM leasehold.lock, leasehold.holder, leasehold.waiter");
    server.set_clock_offset(5 * HOUR_MICROS);
    let tokens: Vec<_> = (0..300).map(|_| cycle(&locks, "a")).collect();
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later));
    let guard = hand_off(hold(&locks, "a"), Waiter::start(&mutex(&others, "a")));
    // Connecting must not need an exclusive lock on any table.
    unlock(hand_off(guard, Waiter::start(&mutex(&client(&server.url()), "a"))));
}

#[test]
fn table_locked_by_a_migration_fails_requests_without_piling_up_backends() {
    let server = PostgresServer::start();
    let locks = impatient_client(&server.url());
    let guard = hold(&locks, "a");
    let mut migration = server.session();
    migration.sql("BEGIN; LOCK TABLE leasehold.lock");
    for _ in 0..3 {
        let error = block_on(locks.mutex("b").ttl(TTL).try_lock()).none_if_busy().unwrap_err();
        assert!(error.is_transient(), "{error}");
    }
    // A backend that waits for a table does not notice that its client has left.
    eventually("abandoned backends are gone", || blocked_backends(&server) <= 1);
    migration.sql("COMMIT");
    renew(&guard);
    cycle(&client(&server.url()), "b");
}

#[test]
fn revoked_rights_reject_requests_until_they_are_granted_again() {
    let server = PostgresServer::start();
    let locks = client(&add_app_role(&server));
    let guard = hold(&locks, "a");
    let until = guard.valid_until();
    server.sql("REVOKE ALL ON ALL TABLES IN SCHEMA leasehold FROM app");
    for error in [block_on(locks.mutex("b").lock()).unwrap_err(), block_on(guard.extend(TTL)).unwrap_err()] {
        assert_eq!(error.kind(), ErrorKind::Rejected, "{error}");
        assert!(error.to_string().contains("permission denied"), "{error}");
    }
    assert_eq!(guard.valid_until(), until);
    server.sql("GRANT ALL ON ALL TABLES IN SCHEMA leasehold TO app");
    renew(&guard);
    cycle(&locks, "b");
}

#[test]
fn names_of_arbitrary_bytes_work_in_a_latin1_database() {
    let server = PostgresServer::builder()
        .setting("standard_conforming_strings", "off")
        .setting("bytea_output", "escape")
        .start();
    server.sql("CREATE DATABASE postgres_latin ENCODING 'LATIN1' TEMPLATE template0");
    let url = format!("{}_latin", server.url());
    let (locks, others) = (client(&url), client(&url));
    let texts = ["a", "A", "a ", "a\0", "\0", "\\x61", "it's \"$1\"; --", "%", "{a,NULL}", "锁"];
    let mut names: BTreeSet<_> = texts.map(Vec::from).into();
    let mut random = fastrand::Rng::with_seed(1);
    // The longest name is random, so that the index cannot compress it.
    names.extend([(0..=255).collect(), (0..MAX_NAME_BYTES).map(|_| random.u8(..)).collect()]);
    let lock = |name: &Vec<u8>| block_on(locks.mutex(&name[..]).label("锁").try_lock()).unwrap();
    let guards: Vec<_> = names.iter().map(lock).collect();
    for (name, guard) in names.iter().zip(guards) {
        assert_eq!(
            block_on(others.show(&name[..])).unwrap().holder.unwrap().token,
            Some(guard.fencing_token())
        );
        unlock(hand_off(guard, Waiter::start(&others.mutex(&name[..]))));
    }
}

#[test]
fn server_clock_set_back_keeps_tokens_growing_and_revives_no_waiter() {
    let server = PostgresServer::builder().own_clock().start();
    let (locks, others) = (client(&server.url()), client(&server.url()));
    let (guard, before) = (hold(&locks, "a"), cycle(&locks, "b"));
    let mut dead = ClientProcess::waiting(&format!("{}?timeout=20s", server.url()));
    dead.queue_waiters("a", 600_000, 3, "hold");
    let waiter = Waiter::start(&mutex(&others, "a"));
    dead.kill9();
    server.set_clock_offset(-2 * HOUR_MICROS);
    unlock(hand_off(guard, waiter));
    assert!(cycle(&others, "b") > before);
}

#[test]
fn server_clock_set_forward_expires_the_lock_and_the_next_renewal_reports_it() {
    let server = PostgresServer::builder().own_clock().start();
    let (locks, others) = (client(&server.url()), client(&server.url()));
    let (taken, untouched) = (hold(&locks, "a"), hold(&locks, "b"));
    server.set_clock_offset(2 * HOUR_MICROS);
    let next = hold(&others, "a");
    let token = next.fencing_token();
    assert!(token > taken.fencing_token());
    for guard in [&taken, &untouched] {
        assert_eq!(block_on(guard.extend(TTL)).unwrap_err().kind(), ErrorKind::Lost);
        assert_eq!(loss(guard), Loss::Removed);
    }
    server.set_clock_offset(0);
    assert_eq!(holders_token(&locks, "a"), Some(token));
    unlock(next);
    assert!(cycle(&others, "a") > token);
}
