//! A running job on a quorum whose nodes differ in its token, or in whether they have its lock.

use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use super::fleet::{HANG, quiet_line, states};
use crate::common::{Running, TestEnv, eventually, text};
use crate::stores::servers::assert_has;

/// All three nodes have the lock of the job `x`.
fn running_job() -> ([RedisServer; 3], TestEnv, Running) {
    running_script(HANG)
}

fn running_script(script: &str) -> ([RedisServer; 3], TestEnv, Running) {
    let nodes = [(); 3].map(|()| RedisServer::builder().args(["--appendonly", "yes"]).start());
    let urls = nodes.each_ref().map(RedisServer::url);
    let env = TestEnv::with_store(format!("quorum:?node={}", urls.join("&node=")));
    let job = env.start(&["--cron", &quiet_line("*"), "--time-zone", "UTC"], script);
    nodes.iter().for_each(await_lock);
    (nodes, env, job)
}

fn await_lock(node: &RedisServer) {
    eventually("the node has the lock", || node.cli(&["EXISTS", "x"]) == "1");
}

/// As after a reboot that took longer than the TTL: the lease has expired, and the last token is still there.
fn expire_lock(node: &RedisServer) {
    assert_eq!(node.cli(&["DEL", "x"]), "1");
}

fn assert_is_running(env: &TestEnv) {
    assert_eq!(states(env, 0, &["ls"]), "x:running");
    assert_has(&text(&env.exits(125, ["jobs", "forget", "x"]).stderr), "is running");
}

fn assert_was_stopped(env: &TestEnv, job: Running) {
    assert_has(&job.exits(123), "wrong rows");
    assert_has(&text(&env.exits(0, ["jobs", "history", "x"]).stdout), "lost (stopped)");
}

#[test]
#[ignore = "needs redis"]
fn job_is_running_and_can_be_stopped_after_a_rolling_reboot() {
    let (nodes, env, job) = running_job();
    for node in &nodes[..2] {
        expire_lock(node);
        await_lock(node);
    }
    let token: u64 = job.first_line.parse().unwrap();
    assert!(env.show()["holder"]["token"].as_u64().unwrap() > token, "the nodes kept the run's token");
    assert_is_running(&env);
    env.exits(0, ["jobs", "stop", "x", "--reason", "wrong rows"]);
    assert_was_stopped(&env, job);
}

#[test]
#[ignore = "needs redis"]
fn job_is_running_and_can_be_stopped_if_a_node_with_its_token_is_down() {
    let (mut nodes, env, job) = running_job();
    expire_lock(&nodes[0]);
    await_lock(&nodes[0]);
    nodes[1].stop();
    assert_is_running(&env);
    env.exits(0, ["jobs", "stop", "x", "--reason", "wrong rows"]);
    assert_was_stopped(&env, job);
}

#[test]
#[ignore = "needs redis"]
fn job_is_running_and_can_be_stopped_while_its_majority_needs_a_node_that_is_down() {
    let (mut nodes, env, job) = running_job();
    // The runner would give the node its lock back.
    job.signal(Signal::STOP);
    expire_lock(&nodes[0]);
    nodes[1].stop();
    assert_eq!(env.show()["held"], false);
    assert_has(&text(&env.exits(0, ["jobs", "ls"]).stderr), "lacks a node");
    assert_is_running(&env);
    let stop = env.spawn(["jobs", "stop", "x", "--reason", "wrong rows"]);
    eventually("the stop has begun", || !nodes[2].cli(&["KEYS", "*leasehold-orders:x"]).is_empty());
    nodes[1].restart();
    job.signal(Signal::CONT);
    let stop = stop.wait_with_output().unwrap();
    assert!(stop.status.success(), "{stop:?}");
    assert_was_stopped(&env, job);
}

#[test]
#[ignore = "needs redis"]
fn later_holder_is_not_taken_for_a_crashed_run() {
    let (nodes, env, job) = running_job();
    job.signal(Signal::KILL);
    job.finish();
    nodes.iter().for_each(expire_lock);
    let holder = env.hold(&["x"]);
    assert_eq!(states(&env, 0, &["ls"]), "x:failed");
    env.exits(1, ["jobs", "stop", "x"]);
    assert_eq!(env.show()["holder"]["pid"], holder.pid());
    holder.terminate();
}

#[test]
#[ignore = "needs redis"]
fn run_keeps_its_token_for_check_and_reentrant_after_a_rolling_reboot() {
    let (nodes, env, job) = running_script(
        r#"echo $LEASEHOLD_TOKEN; until [ -e rebooted ]; do sleep 0.05; done
        check='$L check x --token $LEASEHOLD_TOKEN >&2; echo $? $LEASEHOLD_TOKEN'
        {
            sh -c "$check"
            $L run y -- $L run --reentrant x -c "$check"
            LEASEHOLD_TOKEN=$((LEASEHOLD_TOKEN - 1)) sh -c "$check"
        } >results"#,
    );
    for node in &nodes[..2] {
        expire_lock(node);
        await_lock(node);
    }
    let token: u64 = job.first_line.parse().unwrap();
    assert!(env.show()["holder"]["token"].as_u64().unwrap() > token, "the nodes kept the run's token");
    std::fs::write(env.path("rebooted"), "").unwrap();
    job.exits(0);
    let results = std::fs::read_to_string(env.path("results")).unwrap();
    assert_eq!(results, format!("0 {token}\n0 {token}\n1 {}\n", token - 1));
}
