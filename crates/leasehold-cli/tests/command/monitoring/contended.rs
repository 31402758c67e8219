//! Listing the locks on Redis that no renewal adds to the index.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::cluster::Cluster;
use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, eventually, json_lines, text};

fn is_listed_with_waiters(env: &TestEnv) -> bool {
    let listed = json_lines(&env.exits(0, ["ls", "--json"]).stdout);
    listed.iter().any(|lock| lock["name"] == "x" && lock["waiters"].as_u64() > Some(0))
}

/// Stops the workers, even if the test fails.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn saturated_semaphore_is_listed(url: String) {
    let locks = leasehold::blocking::connect(&url).unwrap();
    let (env, is_stopped) = (TestEnv::with_store(url), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop = Stop(&is_stopped);
        for _ in 0..12 {
            scope.spawn(|| {
                while !is_stopped.load(Ordering::Relaxed) {
                    let permit = locks.semaphore("x", 3).acquire().unwrap();
                    pollster::block_on(clock::sleep(Duration::from_millis(20)));
                    permit.unlock().unwrap();
                }
            });
        }
        eventually("the semaphore is listed", || is_listed_with_waiters(&env));
    });
    let empty = env.exits(0, ["ls"]);
    assert!(text(&empty.stdout).starts_with("no Leasehold locks found"), "{empty:?}");
    assert!(text(&empty.stderr).contains("holds of under a second"), "{empty:?}");
}

#[test]
#[ignore = "needs redis"]
fn short_holds_with_waiters_are_listed_on_one_server() {
    let server = RedisServer::start();
    saturated_semaphore_is_listed(server.url());
}

#[test]
#[ignore = "needs redis"]
fn short_holds_with_waiters_are_listed_in_a_cluster() {
    let cluster = Cluster::without_replicas(&[]).without_failover();
    saturated_semaphore_is_listed(cluster.url());
}

#[test]
#[ignore = "needs redis"]
fn lock_of_another_library_or_a_dead_holder_is_listed_once_it_has_a_waiter() {
    for value in ["foreign", r#"lh1:3a77c3d0e19e7209e31b9bb38155307b:1798152928518374:{"host":"vm","pid":9}"#]
    {
        let server = RedisServer::start();
        let env = TestEnv::with_store(server.url());
        server.command(&["SET", "x", value, "EX", "600"]);
        let mut waiter = env.spawn(["hold", "--ttl", "10s", "x"]);
        eventually("the lock is listed", || is_listed_with_waiters(&env));
        waiter.kill().unwrap();
        waiter.wait().unwrap();
    }
}
