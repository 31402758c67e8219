//! Runs the Windows build of this program under wine, and the tests that need Linux beside it.

use std::path::PathBuf;
use std::process::Command;

use leasehold_chaos::postgres::PostgresServer;
use leasehold_chaos::servers::RedisServer;

use crate::actor::KILL_GUARDIAN;
use crate::embedded::count_together;
use crate::jobs::freeze_runner;
use crate::machine::{Machine, variable};

fn tests() -> PathBuf {
    variable("LEASEHOLD_TEST_WINDOWS_TESTS").into()
}

fn windows() -> Machine {
    let leasehold = PathBuf::from(variable("LEASEHOLD_TEST_WINDOWS_COMMAND"));
    Machine::new(vec!["wine".into(), leasehold.into()], tests())
}

#[test]
#[ignore = "needs wine"]
fn windows_build_passes_its_tests() {
    let (redis, postgres) = (RedisServer::start(), PostgresServer::start());
    let mut wine = Command::new("wine");
    wine.arg(tests())
        .args(["--include-ignored", "--test-threads=3"])
        .env("LEASEHOLD_TEST_REDIS", redis.url());
    wine.env("LEASEHOLD_TEST_POSTGRES", format!("{}?timeout=30s", postgres.url()));
    assert!(wine.status().unwrap().success());
}

/// On Redis, because Linux cannot take a file lock of wine's to keep the runner out of the embedded store.
#[test]
#[ignore = "needs wine"]
fn job_of_a_frozen_runner_is_dead_before_the_next_starts() {
    let redis = RedisServer::start();
    freeze_runner(&windows().with_store(&redis.url()), || ());
}

#[test]
#[ignore = "needs wine"]
fn windows_kills_the_job_if_neither_runner_nor_guardian_can() {
    let redis = RedisServer::start();
    let machine = windows().with_store(&redis.url());
    freeze_runner(&machine, || std::fs::write(machine.path(KILL_GUARDIAN), "").unwrap());
    assert!(!machine.path(KILL_GUARDIAN).exists());
}

#[test]
#[ignore = "needs wine"]
fn windows_and_linux_exclude_each_other_on_redis() {
    let redis = RedisServer::start();
    let [linux, windows] = [Machine::native(), windows()].map(|machine| machine.with_store(&redis.url()));
    for (holder, other) in [(&linux, &windows), (&windows, &linux)] {
        let line = holder.exits(0, &["acquire", "x", "--ttl", "10m"]);
        other.exits(124, &["acquire", "--ttl=30s", "x", "-n"]);
        other.exits(0, &["release", line.trim().rsplit('\t').next().unwrap()]);
    }
    count_together(&[&linux, &windows]);
}
