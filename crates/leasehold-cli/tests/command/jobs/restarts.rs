//! The store restarts, with its data, at each step of a job.

use std::fs;

use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Server, Site};
use rustix::process::Signal;

use crate::common::{Running, TestEnv, read_until, text};

/// So long that no test can pass because of an expiry.
const TTL: &str = "--ttl=10m";
const JOB: &str = "echo started; until [ -e finish ]; do sleep 0.1; done; exit 7";
const RETRYING: &str = "cannot be released yet";

on_every_store!(job_survives; gate redis postgres; except sqlite: "it has no server");

fn job_survives(kind: Kind) {
    let mut site = Site::durable(kind);
    let env = TestEnv::with_store(site.url());
    let kill = if kind == Kind::Postgres { Server::stop } else { Server::kill9 };
    // Before the acquire.
    site.each(kill);
    let mut job = env.spawn(["run", "-w", "150s", TTL, "x", "-c", JOB]);
    read_until(&mut job, "waiting for the store");
    site.restart();
    let mut job = Running::of(job);

    // While one holds the lock, and another waits.
    let mut waiter = env.spawn(["run", "-w", "150s", TTL, "x", "--", "test", "-e", "finish"]);
    read_until(&mut waiter, "waiting for x");
    site.each(kill);
    site.restart();

    // At the release.
    site.each(kill);
    fs::write(env.path("finish"), "").unwrap();
    read_until(&mut job.child, RETRYING);
    site.restart();
    let errors = job.exits(7);
    assert!(!errors.contains("could not release"), "{errors}");
    let waiter = waiter.wait_with_output().unwrap();
    assert_eq!(waiter.status.code(), Some(0), "{waiter:?}");
}

#[test]
#[ignore = "needs redis"]
fn hold_and_release_outlast_a_restart() {
    let mut server = Site::durable(Kind::Redis);
    let env = TestEnv::with_store(server.url());
    let mut holding = env.hold(&["x", TTL]);
    let acquired = env.exits(0, ["acquire", "y", TTL]);
    server.each(Server::kill9);
    holding.signal(Signal::TERM);
    let mut release = env.spawn(["release", text(&acquired.stdout).trim_end()]);
    read_until(&mut holding.child, RETRYING);
    read_until(&mut release, "waiting for the store");
    server.restart();
    holding.exits(0);
    assert_eq!(release.wait().unwrap().code(), Some(0));
    env.exits(0, ["run", "-n", "x", "y", "--", "true"]);
}

#[test]
#[ignore = "needs redis"]
fn signal_ends_the_retries_and_the_exit_code_stays() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let mut job = env.start(&[TTL], JOB);
    server.kill9();
    fs::write(env.path("finish"), "").unwrap();
    read_until(&mut job.child, RETRYING);
    job.signal(Signal::TERM);
    let errors = job.exits(7);
    assert!(errors.contains("could not release the lock x; it expires in 9m"), "{errors}");
}

#[test]
#[ignore = "needs redis"]
fn standby_that_has_not_reached_the_store_outlasts_an_empty_password_file() {
    let mut server = RedisServer::builder().requirepass("hunter2").start();
    let env = TestEnv::with_store(format!("redis://127.0.0.1:{}?password_file=secret", server.port()));
    fs::write(env.path("secret"), "").unwrap();
    env.exits(64, ["run", "-w", "60s", "x", "--", "true"]);
    server.kill9();
    fs::write(env.path("secret"), "hunter2").unwrap();
    let mut standby = env.spawn(["run", "-w", "60s", "x", "--", "true"]);
    read_until(&mut standby, "waiting for the store");
    fs::write(env.path("secret"), "").unwrap();
    read_until(&mut standby, "is empty");
    fs::write(env.path("secret"), "hunter2").unwrap();
    server.restart();
    let standby = standby.wait_with_output().unwrap();
    assert_eq!(standby.status.code(), Some(0), "{standby:?}");
}
