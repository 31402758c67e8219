//! Pgpool-II, which reports a lost server as an internal error.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use leasehold::admin::Severity;
use leasehold::{Error, ErrorKind, NoneIfBusy};
use leasehold_chaos::eventually;
use leasehold_chaos::postgres::{Pgpool, PostgresServer};
use pollster::block_on;

use super::helpers::{client, hand_off, hold, mutex};
use crate::diagnose::expect;
use crate::support::faults::{Waiter, unlock};

/// A pooler with only this server, which it does not detach during a restart.
fn pooler_for(server: &PostgresServer) -> Pgpool {
    let settings = "backend_hostname1 = ''\nbackend_weight0 = 1\n\
                    failover_on_backend_error = off\nbackend_flag0 = 'DISALLOW_TO_FAILOVER'";
    Pgpool::start(server, server, settings)
}

/// The error of a client whose login is answered with this code and text.
fn login_error(code: &str, text: &str) -> Error {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url =
        format!("postgres://app@{}/postgres?sslmode=disable&timeout=20s", listener.local_addr().unwrap());
    let fields = format!("SFATAL\0C{code}\0M{text}\0\0");
    let length = u32::try_from(4 + fields.len()).unwrap().to_be_bytes();
    let reply = [b"E", &length[..], fields.as_bytes()].concat();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            // Closing with an unread request would reset the connection.
            drop(stream.write_all(&reply).and_then(|()| stream.read_to_end(&mut Vec::new())));
        }
    });
    block_on(leasehold::connect(&url)).unwrap_err()
}

#[test]
fn holder_and_waiter_survive_a_server_restart() {
    let mut server = PostgresServer::start();
    let pooler = pooler_for(&server);
    let (locks, others) = (client(&pooler.url()), client(&pooler.url()));
    let (guard, waiter) = (hold(&locks, "a"), Waiter::start(&mutex(&others, "a")));
    server.stop();
    eventually("the waiter's client has Pgpool's error", || {
        let error = block_on(others.show("a")).unwrap_err();
        assert!(error.is_transient(), "{error}");
        error.to_string().contains("failed to create a backend")
    });
    server.restart();
    unlock(hand_off(guard, waiter));
}

/// Pgpool-II loses step after about one in six of the statements that find no schema.
#[test]
fn connection_stays_usable_after_a_statement_has_failed() {
    let server = PostgresServer::start();
    let standby = server.standby();
    let pooler = Pgpool::start(&server, &standby, "");
    let locks = client(&pooler.url());
    server.sql("DROP SCHEMA leasehold CASCADE");
    for _ in 0..100 {
        block_on(locks.show("a")).unwrap();
    }
    unlock(hold(&locks, "a"));
}

#[test]
fn internal_error_at_login_is_an_outage_only_if_the_server_is_lost() {
    for (text, kind) in [
        ("failed to create a backend connection", ErrorKind::Unavailable),
        ("failed to create a backend 0 connection", ErrorKind::Unavailable),
        ("unable to read data from DB node 0", ErrorKind::Unavailable),
        ("unable to read message kind", ErrorKind::Unavailable),
        ("cache lookup failed for database 5", ErrorKind::Rejected),
    ] {
        let error = login_error("XX000", text);
        assert!(error.kind() == kind && error.to_string().contains(text), "{error:?}");
    }
}

#[test]
fn pooler_that_has_detached_every_server_is_an_outage() {
    // The reply of Pgpool-II 4.3.5.
    let text = "pgpool is not accepting any new connections";
    let error = login_error("08S01", text);
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains(text), "{error:?}");
}

#[test]
fn request_during_which_the_server_is_lost_has_an_unknown_outcome() {
    let server = PostgresServer::start();
    let locks = client(&server.url());
    for (text, kind) in [
        ("cache lookup failed for type 5", ErrorKind::Rejected),
        ("unable to read data from DB node 0", ErrorKind::Unknown),
    ] {
        server.sql(&format!(
            "CREATE OR REPLACE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql
               AS $$ BEGIN RAISE internal_error USING MESSAGE = '{text}'; END $$;
             DROP TRIGGER IF EXISTS fail ON leasehold.holder;
             CREATE TRIGGER fail BEFORE INSERT ON leasehold.holder FOR EACH ROW EXECUTE FUNCTION fail()"
        ));
        let error = block_on(locks.mutex("a").try_lock()).none_if_busy().unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
    }
}

#[test]
fn doctor_notes_the_pooler() {
    let server = PostgresServer::start();
    let findings = block_on(client(&server.url()).diagnose());
    assert!(findings.iter().all(|it| it.check != "pooler"), "{findings:#?}");
    let pooler = pooler_for(&server);
    assert_eq!(expect(&client(&pooler.url()), "pooler", Severity::Note).found, "a pooler in session mode");
}
