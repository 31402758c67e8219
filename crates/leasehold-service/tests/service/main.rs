//! Runs three replicas of the service, and kills, pauses and stops them.
//!
//! The other tests that use sqlx are here too, so that plain `cargo test` need not compile it.
#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod fence;
mod fences_page;
mod replica;
mod spans;

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::thread;

use leasehold_chaos::http::Response;
use leasehold_chaos::postgres::{PostgresServer, Session};
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use rustix::process::Signal;

use crate::replica::{Replica, leader_among};

/// Three replicas, the leader first, and a tenant who has used 100 cents.
fn deployment() -> (PostgresServer, [Replica; 3]) {
    let database = PostgresServer::start();
    let mut replicas = [(); 3].map(|()| Replica::spawn(&database.url())).map(Replica::listening);
    let leader = leader_among(&replicas);
    replicas.swap(0, leader);
    database.sql("INSERT INTO usage VALUES (7, 100)");
    (database, replicas)
}

/// A request that holds the tenant's lock, and is stuck between its two transactions.
struct Stuck {
    blocker: Session,
    request: thread::JoinHandle<std::io::Result<Response>>,
}

impl Stuck {
    fn on(replica: &Replica, database: &PostgresServer) -> Self {
        let mut blocker = database.session();
        blocker.sql("BEGIN; LOCK TABLE usage");
        let request = replica.start_invoice(7);
        until_usage_is_read(database);
        Self { blocker, request }
    }

    fn unblock(mut self) -> thread::JoinHandle<std::io::Result<Response>> {
        self.blocker.sql("COMMIT");
        self.request
    }
}

fn until_usage_is_read(database: &PostgresServer) {
    let waiting = "SELECT count(*) FROM pg_locks WHERE relation = 'usage'::regclass AND NOT granted";
    eventually("the request reads the usage", || database.sql(waiting) == "1");
}

/// Waits until all invoices are posted. Returns them as `number:cents`, and the latest term.
fn posted(database: &PostgresServer) -> (String, u64) {
    let unposted = "SELECT count(*) FROM invoices WHERE posted_in_term IS NULL";
    eventually("a leader posts the invoices", || database.sql(unposted) == "0");
    let invoices =
        "SELECT string_agg(number || ':' || cents, ' ' ORDER BY number) FROM invoices WHERE tenant = 7";
    (database.sql(invoices), database.sql("SELECT max(posted_in_term) FROM invoices").parse().unwrap())
}

#[test]
fn concurrent_requests_bill_the_usage_once() {
    let (database, replicas) = deployment();
    let requests: Vec<_> = replicas.iter().cycle().take(6).map(|replica| replica.start_invoice(7)).collect();
    for request in requests {
        assert_eq!(request.join().unwrap().unwrap().status, 201);
    }
    assert_eq!(posted(&database).0, "1:100 2:0 3:0 4:0 5:0 6:0");
}

#[test]
fn killed_replica_loses_its_lock_and_its_leadership() {
    let (database, [leader, others @ ..]) = deployment();
    assert_eq!(leader.invoice(8).status, 201);
    let (_, first_term) = posted(&database);
    let stuck = Stuck::on(&leader, &database);
    leader.signal(Signal::KILL);
    assert!(stuck.unblock().join().unwrap().is_err());
    assert_eq!(others[0].invoice(7).status, 201);
    let (invoices, term) = posted(&database);
    assert_eq!(invoices, "1:100");
    assert!(term > first_term);
}

#[test]
fn paused_replica_is_fenced_off_and_then_serves_again() {
    let (database, [paused, others @ ..]) = deployment();
    let stuck = Stuck::on(&paused, &database);
    paused.signal(Signal::STOP);
    let late = stuck.unblock();
    assert_eq!(others[0].invoice(7).status, 201);
    assert_eq!(posted(&database).0, "1:100");
    leader_among(&others);

    paused.signal(Signal::CONT);
    let late = late.join().unwrap().unwrap();
    assert_eq!(late.status, 409, "{}", late.body);
    assert!(!paused.is_leader());
    assert_eq!(paused.invoice(7).status, 201);
    assert_eq!(posted(&database).0, "1:100 2:0");

    // It has campaigned again.
    drop(others);
    leader_among(&[paused]);
}

#[test]
fn stopped_replica_finishes_its_requests_and_hands_over() {
    let (database, [mut leader, others @ ..]) = deployment();
    let stuck = Stuck::on(&leader, &database);
    leader.signal(Signal::TERM);
    // A leader that still runs and renews its locks can lose the election only by resigning.
    leader_among(&others);
    eventually("it accepts no more requests", || !leader.is_listening());
    assert_eq!(stuck.unblock().join().unwrap().unwrap().status, 201);
    assert!(leader.exit_status().success());
    assert_eq!(posted(&database).0, "1:100");

    for mut replica in others {
        replica.signal(Signal::TERM);
        assert!(replica.exit_status().success());
    }
    let locks = leasehold::blocking::connect(&database.url()).unwrap();
    for name in ["posting", "tenant:7"] {
        let view = locks.show(name).unwrap();
        assert!(view.holder.is_none() && view.waiters == 0, "{view:?}");
    }
}

#[test]
fn request_whose_client_hangs_up_keeps_its_lock_and_is_finished_before_the_exit() {
    let (database, [mut first, second, _third]) = deployment();
    let mut blocker = database.session();
    blocker.sql("BEGIN; LOCK TABLE usage");
    first.abandon_invoice(7, || until_usage_is_read(&database));
    first.signal(Signal::TERM);
    let (retry, locks) = (second.start_invoice(7), leasehold::blocking::connect(&database.url()).unwrap());
    eventually("the retry waits", || locks.show("tenant:7").unwrap().waiters == 1);
    blocker.sql("COMMIT");
    assert_eq!(retry.join().unwrap().unwrap().status, 201);
    assert!(first.exit_status().success());
    assert_eq!(posted(&database).0, "1:100 2:0");
}

#[test]
fn replica_keeps_serving_while_its_log_is_not_read() {
    let database = PostgresServer::start();
    let (reader, mut log) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write(b"\n").is_ok() {}
    log.set_nonblocking(false).unwrap();
    let replica = Replica::spawn_with_log(&database.url(), OwnedFd::from(log)).listening();
    database.sql("ALTER TABLE usage RENAME TO hidden");
    assert_eq!(replica.invoice(7).status, 503);
    database.sql("ALTER TABLE hidden RENAME TO usage; INSERT INTO usage VALUES (7, 100)");
    assert_eq!(replica.invoice(7).status, 201);

    reader.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    assert!(BufReader::new(reader).lines().any(|line| line.unwrap().contains("could not create an invoice")));
}
