//! A running job, and a flush of its Redis. The server's clock stands still while the period must last.

use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, eventually, read_until, text};

const JOB: [&str; 5] = ["run", "--ttl=1h", "x", "-c", "echo $LEASEHOLD_TOKEN; cat"];

#[test]
#[ignore = "needs redis"]
fn job_outlasts_a_flush_and_its_rival_says_why_it_waits() {
    let server = RedisServer::builder().own_clock().start();
    let env = TestEnv::with_store(server.url());
    let mut job = env.launch_with_stdin(JOB);
    server.await_flush_listeners(0, 1);
    server.stop_clock();
    server.cli(&["FLUSHALL"]);

    let mut rival = env.spawn(["run", "x", "--", "printenv", "LEASEHOLD_TOKEN"]);
    read_until(&mut rival, "waiting, because the store has been flushed (grace period of 500ms)");
    eventually("the lock is reclaimed", || server.cli(&["GET", "x"]).contains(&job.first_line));
    server.resume_clock();
    env.await_waiters(1);

    let token: u64 = job.first_line.parse().unwrap();
    drop(job.child.stdin.take());
    job.exits(0);
    let output = rival.wait_with_output().unwrap();
    assert!(text(&output.stdout).trim().parse::<u64>().unwrap() > token, "{output:?}");
}
