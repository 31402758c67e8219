//! What `run` says about a lock that it loses on Redis.

use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use crate::common::{TestEnv, eventually, text};

const JOB: &str = "echo $$; exec sleep 100";

#[test]
#[ignore = "needs redis"]
fn last_line_names_the_store_and_why_renewals_failed() {
    let mut server = RedisServer::builder().requirepass("hunter2").start();
    let env = TestEnv::with_store(format!("redis://:hunter2@{}", server.address()));
    let running = env.start(&["--ttl", "6s"], JOB);
    server.kill9();
    let errors = running.exits(123);
    let line = errors.lines().find(|line| line.contains(": renewals failed for ")).expect(&errors);
    assert!(line.contains(&server.address()) && line.contains("refused"), "{errors}");
    assert!(!errors.contains("hunter2"), "{errors}");
}

#[test]
#[ignore = "needs redis"]
fn eviction_is_mentioned_only_after_a_loss() {
    let server =
        RedisServer::builder().args(["--maxmemory", "100mb", "--maxmemory-policy", "volatile-ttl"]).start();
    let env = TestEnv::with_store(server.url());
    assert_eq!(text(&env.exits(0, ["run", "x", "--", "true"]).stderr), "");
    let running = env.start(&[], JOB);
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    let errors = running.exits(123);
    assert!(errors.contains("its policy volatile-ttl can evict locks"), "{errors}");
}

#[test]
#[ignore = "needs redis"]
fn freeze_during_a_renewal_is_not_blamed_on_the_store() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let holding = env.hold(&["--ttl", "6s", "x"]);
    server.cli(&["CLIENT", "PAUSE", "60000", "WRITE"]);
    eventually("a renewal waits", || !server.cli(&["INFO", "clients"]).contains("blocked_clients:0"));
    holding.signal(Signal::STOP);
    eventually("the lock expires", || server.cli(&["EXISTS", "x"]) == "0");
    holding.signal(Signal::CONT);
    let errors = holding.exits(123);
    assert!(errors.contains("late (was it paused or starved?)"), "{errors}");
}
