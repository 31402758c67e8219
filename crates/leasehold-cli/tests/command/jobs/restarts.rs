//! The store restarts, with its data, at each step of a job.

use std::fs;

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::kubernetes::ApiServer;
use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use crate::common::{Running, TestEnv, read_until, text};

/// So long that no test can pass because of an expiry.
const TTL: &str = "--ttl=10m";
const JOB: &str = "echo started; until [ -e finish ]; do sleep 0.1; done; exit 7";
const RETRYING: &str = "cannot be released yet";

fn survives_restarts<S>(url: String, mut servers: Vec<S>, kill: fn(&mut S), restart: fn(&mut S)) {
    let env = TestEnv::with_store(url);
    // Before the acquire.
    servers.iter_mut().for_each(kill);
    let mut job = env.spawn(["run", "-w", "150s", TTL, "x", "-c", JOB]);
    read_until(&mut job, "waiting for the store");
    servers.iter_mut().for_each(restart);
    let mut job = Running::of(job);

    // While one holds the lock, and another waits.
    let mut waiter = env.spawn(["run", "-w", "150s", TTL, "x", "--", "test", "-e", "finish"]);
    read_until(&mut waiter, "waiting for x");
    servers.iter_mut().for_each(kill);
    servers.iter_mut().for_each(restart);

    // At the release.
    servers.iter_mut().for_each(kill);
    fs::write(env.path("finish"), "").unwrap();
    read_until(&mut job.child, RETRYING);
    servers.iter_mut().for_each(restart);
    let errors = job.exits(7);
    assert!(!errors.contains("could not release"), "{errors}");
    let waiter = waiter.wait_with_output().unwrap();
    assert_eq!(waiter.status.code(), Some(0), "{waiter:?}");
}

fn durable_redis() -> RedisServer {
    RedisServer::builder().args(["--appendonly", "yes", "--appendfsync", "always"]).start()
}

fn survives_on_redis(count: usize, url: fn(Vec<String>) -> String) {
    let servers: Vec<_> = (0..count).map(|_| durable_redis()).collect();
    let url = url(servers.iter().map(RedisServer::url).collect());
    survives_restarts(url, servers, RedisServer::kill9, RedisServer::restart);
}

#[test]
#[ignore = "needs redis"]
fn job_survives_on_redis() {
    survives_on_redis(1, |urls| urls.concat());
}

#[test]
#[ignore = "needs redis"]
fn job_survives_on_a_quorum() {
    survives_on_redis(3, |urls| format!("quorum:?node={}", urls.join("&node=")));
}

#[test]
#[ignore = "needs redis"]
fn job_survives_on_a_ring() {
    survives_on_redis(2, |urls| format!("ring:?node={}", urls.join("&node=")));
}

#[test]
#[ignore = "needs postgres"]
fn job_survives_on_postgres() {
    let server = PostgresServer::start();
    survives_restarts(server.url(), vec![server], PostgresServer::stop, PostgresServer::restart);
}

#[test]
#[ignore = "needs etcd"]
fn job_survives_on_etcd() {
    let server = EtcdServer::start();
    survives_restarts(server.url(), vec![server], EtcdServer::kill9, EtcdServer::restart);
}

#[test]
#[ignore = "needs consul"]
fn job_survives_on_consul() {
    let agent = ConsulAgent::builder().persistent().start();
    survives_restarts(agent.url(), vec![agent], ConsulAgent::kill9, ConsulAgent::restart);
}

#[test]
#[ignore = "needs kubernetes"]
fn job_survives_on_kubernetes() {
    let server = ApiServer::start();
    survives_restarts(server.url(), vec![server], ApiServer::kill9, ApiServer::restart);
}

#[test]
#[ignore = "needs redis"]
fn hold_and_release_outlast_a_restart() {
    let mut server = durable_redis();
    let env = TestEnv::with_store(server.url());
    let mut holding = env.hold(&["x", TTL]);
    let acquired = env.exits(0, ["acquire", "y", TTL]);
    server.kill9();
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
