//! A standby is promoted, and the old primary can still commit.

use leasehold::NoneIfBusy;
use leasehold_chaos::network::{Answer, Network};
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::{WAIT_TIMEOUT, eventually};
use pollster::block_on;

use crate::jobs::Job;
use crate::reach::{BEYOND_THE_TTL, pass};

fn old_and_new(net: &Network) -> (PostgresServer, PostgresServer) {
    let old = PostgresServer::builder().on(&net.host("old")).start();
    drop(block_on(leasehold::connect(&old.url())).unwrap());
    let new = old.standby_on(&net.host("new"));
    (old, new)
}

fn holders(server: &PostgresServer, name: &str) -> String {
    server.sql(&format!("SELECT count(*) FROM leasehold.holder WHERE name = '{name}'"))
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn stall_of_the_new_primary_sends_nobody_back_to_the_old_one() {
    let Some(net) = Network::isolated() else { return };
    let ((old, new), app) = (old_and_new(&net), net.host("app"));
    new.promote();
    let url = "postgres://tester@new,old/postgres";
    let holder = Job::start(&app, url, &["a"]);
    holder.wait_until_working();
    let waiter = Job::start(&app, url, &["--wait", "5m", "a"]);
    eventually("it is queued", || new.sql("SELECT count(*) FROM leasehold.waiter") == "1");
    new.pause();
    pass(12);
    new.resume();
    pass(BEYOND_THE_TTL - 12);
    assert!(holder.is_working() && !waiter.has_started());
    assert_eq!(holder.finish(), 0);
    waiter.wait_until_working();
    assert_eq!([&old, &new].map(|server| holders(server, "a")), ["0", "1"]);
}

#[test]
#[ignore = "takes minutes: scripts/test clusters"]
fn failover_while_dns_is_down_grants_nothing_on_the_old_primary() {
    let Some(net) = Network::isolated() else { return };
    let (old, new) = old_and_new(&net);
    net.dns().set("db", &[old.host().ip()]);
    let locks = block_on(leasehold::connect("postgres://tester@db/postgres")).unwrap();
    let guard = block_on(locks.mutex("held").lock()).unwrap();
    new.catch_up_with(&old);
    net.dns().answer("db", Answer::Failure);
    net.dns().set("db", &[new.host().ip()]);
    new.promote();
    let _silence = net.silence_connections(net.local(), old.host());
    eventually("the remembered address is used", || block_on(guard.extend(WAIT_TIMEOUT)).is_ok());
    let error = block_on(locks.mutex("free").try_lock()).none_if_busy().unwrap_err();
    assert!(error.to_string().contains("DNS lookup"), "{error}");
    net.dns().answer("db", Answer::Records);
    let _free = block_on(locks.mutex("free").wait_for_store(true).lock_for(WAIT_TIMEOUT)).unwrap();
    assert_eq!([&old, &new].map(|server| holders(server, "free")), ["0", "1"]);
    block_on(guard.unlock()).unwrap();
    assert_eq!([&old, &new].map(|server| holders(server, "held")), ["1", "0"]);
}
