//! Listing the locks on Redis that no renewal adds to the index.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, eventually, json_lines, text, with_env};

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

fn short_holds_with_waiters_are_listed(env: &TestEnv) {
    let locks = leasehold::blocking::connect(&env.url()).unwrap();
    let is_stopped = AtomicBool::new(false);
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
        eventually("the semaphore is listed", || is_listed_with_waiters(env));
    });
    let empty = env.exits(0, ["ls"]);
    assert!(text(&empty.stdout).starts_with("no Leasehold locks found"), "{empty:?}");
    assert!(text(&empty.stderr).contains("holds of under a second"), "{empty:?}");
}

on_every_store! {
    short_holds_with_waiters_are_listed; via with_env; gate redis;
    except quorum: "it has only mutexes";
    except sqlite postgres etcd consul kubernetes: "they list locks without an index";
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
