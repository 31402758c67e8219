//! Waiting for a long time, and for a store that is down.

use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, closed_port, expect_line, read_until, text};

#[test]
#[ignore = "needs redis"]
fn explicit_wait_covers_a_store_that_is_down_at_the_start() {
    let (env, mut server) = (TestEnv::new(), RedisServer::start());
    let store = server.url();
    server.kill9();
    for command in [&["run", "x", "--", "true"][..], &["acquire", "--ttl=30s", "x"], &["hold", "x"]] {
        let output = env.exits(125, [&["--store", &store], command].concat());
        assert!(!text(&output.stderr).contains("waiting"), "{output:?}");
        let wait = [&["--store", &store, command[0], "-w", "300ms"], &command[1..]].concat();
        let output = env.exits(125, wait);
        assert!(text(&output.stderr).contains("waiting for the store"), "{output:?}");
    }
    let mut child = env.spawn(["--store", &store, "run", "-w", "60s", "x", "--", "echo", "ran"]);
    expect_line(&mut child, "waiting for the store");
    server.restart();
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), "ran\n"), "{output:?}");
}

#[test]
#[ignore = "needs redis"]
fn ask_and_wait_with_a_limit_wait_for_a_store_that_is_down() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    for command in ["$L ask x --why test", "$L wait x --free"] {
        server.kill9();
        env.expect(command, 125, "");
        env.expect(&format!("{command} -w 0.3"), 125, "");
        let mut waiting = env.shell(&format!("{command} -w 50")).spawn().unwrap();
        expect_line(&mut waiting, "waiting for the store");
        server.restart();
        assert_eq!(waiting.wait().unwrap().code(), Some(0));
    }
}

#[test]
#[ignore = "needs redis"]
fn endless_wait_reports_and_outlasts_a_full_store() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    server.cli(&["SET", "x", "held by another library", "EX", "3600"]);
    let mut child = env.spawn(["run", "x", "--", "echo", "ran"]);
    expect_line(&mut child, "waiting for x");
    env.await_waiters(1);
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    server.cli(&["FLUSHALL"]);
    expect_line(&mut child, "waiting for the store: the server's memory is full");
    server.cli(&["CONFIG", "SET", "maxmemory", "0"]);
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), "ran\n"), "{output:?}");
}

#[test]
#[ignore = "takes two minutes: scripts/test long"]
fn waiters_print_a_line_every_minute_unless_they_are_quiet() {
    let env = TestEnv::new();
    let holding = env.hold(&["x"]);
    let quiet = [
        env.spawn(["run", "-q", "-w", "150s", "x", "--", "true"]),
        env.spawn(["run", "--quiet-if-busy", "-w", "150s", "x", "--", "true"]),
        env.spawn(["wait", "-q", "x", "--free", "-w", "150s"]),
    ];
    let down = format!("redis://127.0.0.1:{}", closed_port());
    let mut loud = [
        env.spawn(["run", "-w", "150s", "x", "--", "true"]),
        env.spawn(["run", "--json", "-w", "150s", "x", "--", "true"]),
        env.spawn(["--store", &down, "acquire", "--ttl=30s", "-w", "150s", "x"]),
        env.spawn(["wait", "x", "--free", "-w", "150s"]),
        env.spawn(["ask", "x", "--why", "a test", "-w", "150s"]),
    ];
    for waiter in &mut loud {
        assert!(read_until(waiter, "x after 2m").contains("x after 1m"));
        waiter.kill().unwrap();
        waiter.wait().unwrap();
    }
    holding.terminate();
    for waiter in quiet {
        let output = waiter.wait_with_output().unwrap();
        assert_eq!((output.status.code(), text(&output.stderr)), (Some(0), ""));
    }
}
