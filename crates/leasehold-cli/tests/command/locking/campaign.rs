//! `run --campaign`: starting again after a lost lock.

use std::io::{BufRead as _, Write as _};

use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use crate::common::{Running, TestEnv, read_until};

const LEADER: &str = "echo $LEASEHOLD_TOKEN; exec sleep 100";

fn next_line(running: &mut Running) -> String {
    let mut line = String::new();
    running.stdout.read_line(&mut line).unwrap();
    line.trim().to_owned()
}

#[test]
fn command_restarts_with_a_larger_token_and_its_input_until_it_ends_by_itself() {
    let env = TestEnv::new();
    let script = "echo $LEASEHOLD_TOKEN; read code; exit $code";
    let mut leader = env.launch_with_stdin(["run", "--campaign", "--ttl", "5s", "x", "-c", script]);
    let mut token = leader.first_line.clone();
    for _ in 0..2 {
        env.break_now(&token, "test");
        let next = next_line(&mut leader);
        assert!(next.parse::<u64>().unwrap() > token.parse().unwrap());
        token = next;
    }
    // The command's own 123 is not a loss.
    leader.child.stdin.take().unwrap().write_all(b"123\n").unwrap();
    assert_eq!(leader.exits(123).matches("campaigning for x again").count(), 2);
    assert!(env.is_free());
}

#[test]
#[ignore = "needs redis"]
fn campaign_outlasts_an_outage_and_rejections() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let mut leader = env.start(&["--campaign", "--ttl", "3s"], LEADER);
    server.kill9();
    read_until(&mut leader.child, "campaigning");
    server.restart();
    assert_ne!(next_line(&mut leader), "");
    server.command(&["CONFIG", "SET", "maxmemory", "1"]);
    server.command(&["DEL", "x"]);
    read_until(&mut leader.child, "memory");
    server.command(&["CONFIG", "SET", "maxmemory", "0"]);
    assert_ne!(next_line(&mut leader), "");
    assert_eq!(leader.terminate().0, Some(143));
}

#[test]
fn signal_ends_the_campaign_while_it_waits_and_while_the_command_stops() {
    let env = TestEnv::new();
    let mut leader = env.start(&["--campaign", "--ttl", "5s"], LEADER);
    let successor = env.spawn(["hold", "x"]);
    env.await_waiters(1);
    env.break_now(&leader.first_line, "test");
    let successor = Running::of(successor);
    read_until(&mut leader.child, "waiting for x");
    assert_eq!(leader.terminate().0, Some(143));
    successor.terminate();

    let script = "trap 'echo stopping' TERM; echo $LEASEHOLD_TOKEN; while :; do sleep 0.1; done";
    let mut leader = env.start(&["--campaign", "--ttl", "5s"], script);
    leader.signal(Signal::TERM);
    assert_eq!(next_line(&mut leader), "stopping");
    env.break_now(&leader.first_line, "test");
    assert!(!leader.exits(123).contains("campaigning"));
}

#[test]
fn campaign_needs_a_command_that_is_stopped() {
    let errors = TestEnv::new().expect("$L run --campaign --on-lost IGNORE x -- true", 64, "");
    assert!(errors.contains("use --on-lost term"), "{errors}");
}

#[test]
fn campaign_goes_on_after_a_reload() {
    let env = TestEnv::new();
    let script = "trap 'echo reloading' HUP; echo $LEASEHOLD_TOKEN; while :; do sleep 0.1; done";
    let mut leader = env.start(&["--campaign", "--ttl", "5s"], script);
    leader.signal(Signal::HUP);
    assert_eq!(next_line(&mut leader), "reloading");
    env.break_now(&leader.first_line, "test");
    assert_ne!(next_line(&mut leader), "");
    leader.terminate();
}

#[test]
fn finished_command_is_not_repeated_after_a_loss_during_hold_at_least() {
    let env = TestEnv::new();
    let flags = ["--campaign", "--ttl", "5s", "--hold-at-least", "1m", "--json"];
    let mut leader = env.start(&flags, "echo $LEASEHOLD_TOKEN");
    read_until(&mut leader.child, "exited");
    env.break_now(&leader.first_line, "test");
    assert!(!leader.exits(123).contains("campaigning"));
}
