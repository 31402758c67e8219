//! Commands on a quorum whose nodes restart or fall silent.

use std::collections::VecDeque;
use std::process::Child;
use std::thread;
use std::time::Duration;

use leasehold::{Released, Status};
use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, closed_port, eventually};

const TTL: Duration = Duration::from_secs(10);

#[expect(clippy::disallowed_methods, reason = "these times are steps of the procedure")]
fn wait(span: Duration) {
    thread::sleep(span);
}

fn quorum_of(urls: impl IntoIterator<Item = String>) -> TestEnv {
    TestEnv::with_store(format!("quorum:?node={}", Vec::from_iter(urls).join("&node=")))
}

/// Follows `docs/reference/stores/quorum.md` under a job and a guard, while new processes try and wait for both locks.
fn restart_in_turn(count: usize) {
    let mut nodes: Vec<_> = (0..count).map(|_| RedisServer::start()).collect();
    let env = quorum_of(nodes.iter().map(RedisServer::url));
    let mut job = env.launch_with_stdin(["run", "--ttl=10s", "job", "-c", "echo held; exec cat"]);
    let locks = leasehold::blocking::connect(&env.url()).unwrap();
    let guard = locks.mutex("guard").ttl(TTL).lock().unwrap();
    let is_refused = |rival: Child| {
        let output = rival.wait_with_output().unwrap();
        assert!(matches!(output.status.code(), Some(124 | 125)), "{output:?}");
    };
    thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for (next, node) in nodes.iter_mut().enumerate() {
                node.stop();
                wait(TTL);
                node.restart();
                TestEnv::with_store(node.url()).exits(0, ["run", "test", "--", "true"]);
                wait(TTL);
                for name in ["job", "guard"] {
                    let holder = |url| TestEnv::with_store(url).show_lock(name)["holder"]["pid"].as_u64();
                    assert_eq!(holder(node.url()), Some(holder(env.url()).unwrap()), "{name} on node {next}");
                }
            }
        });
        let mut rivals = VecDeque::new();
        for flag in ["--wait=1s", "--wait=1s", "--wait=1s", "-n"]
            .into_iter()
            .cycle()
            .take_while(|_| !operator.is_finished())
        {
            rivals.extend(["job", "guard"].map(|name| env.spawn(["run", flag, name, "--", "true"])));
            rivals.drain(..rivals.len().saturating_sub(30)).for_each(is_refused);
            wait(Duration::from_millis(150));
        }
        rivals.into_iter().for_each(is_refused);
    });
    assert_ne!(guard.status(), Status::Lost);
    assert_eq!(guard.unlock().unwrap(), Released::Released);
    drop(job.child.stdin.take());
    job.exits(0);
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn holders_survive_a_rolling_restart_of_three() {
    restart_in_turn(3);
}

#[test]
#[ignore = "takes minutes: scripts/test grace"]
fn holders_survive_a_rolling_restart_of_five() {
    restart_in_turn(5);
}

#[test]
#[ignore = "a stall would fail it: scripts/test grace"]
fn exit_releases_a_claim_that_a_node_has_not_answered() {
    let nodes = [(); 3].map(|()| RedisServer::start());
    let proxy = Proxy::start(nodes[2].port());
    let env = quorum_of([nodes[0].url(), nodes[1].url(), proxy.url()]);
    let claim = proxy.inject(Fault::HoldReply, |command| command.is_script() && command.mentions("x"));
    // The node must know the scripts, because the client will not hear from it again.
    TestEnv::with_store(nodes[2].url()).exits(0, ["run", "y", "--", "true"]);
    let mut job = env.launch_with_stdin(["run", "--ttl=2m", "x", "-c", "echo held; exec cat"]);
    claim.wait();
    eventually("the node has granted the lock", || nodes[2].cli(&["EXISTS", "x"]) == "1");
    drop(job.child.stdin.take());
    job.exits(0);
    eventually("the node is free", || nodes[2].cli(&["EXISTS", "x"]) == "0");
}

#[test]
#[ignore = "needs redis"]
fn failed_quorum_says_which_node_answered() {
    let server = RedisServer::start();
    let closed = ["127.0.0.1", "127.0.0.2"].map(|host| format!("redis://{host}:{}", closed_port()));
    let errors = quorum_of(closed.into_iter().chain([server.url()])).expect("$L run -n x -- true", 125, "");
    assert!(errors.contains(&format!("{}: answered", server.url())), "{errors}");
}
