//! `--max-queue`: a full queue counts as a busy lock.

use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, event_names, eventually, json_lines, parse_json, text};

#[test]
fn full_queue_is_busy() {
    let env = TestEnv::new();
    let holder = env.hold(&["--max-queue", "0", "x"]);
    let mut waiter = env.spawn(["run", "--max-queue", "1", "-w", "60s", "x", "--", "true"]);
    env.await_waiters(1);
    let refused = |code, line: &str| {
        let (command, rest) = line.split_once(' ').unwrap();
        env.exits(code, [command, "--max-queue", "1", "-w", "60s"].into_iter().chain(rest.split(' ')))
    };
    for line in
        ["run x -- false", "run --shared x -- false", "run a x -- false", "hold x", "acquire --ttl 1m x"]
    {
        let output = refused(124, line);
        assert!(text(&output.stderr).contains("its queue is full"), "{output:?}");
    }
    env.exits(124, ["acquire", "--ttl=30s", "--max-queue", "0", "x"]);
    refused(9, "run -E 9 x -- false");
    assert_eq!(text(&refused(0, "run --quiet-if-busy x -- false").stderr), "");
    let events = json_lines(&refused(124, "run --json x -- false").stderr);
    assert_eq!(event_names(&events), ["busy"]);
    assert_eq!(events[0]["queue_full"], true);
    refused(9, "run -E 9 --once-per 1day x -- false");
    holder.terminate();
    assert!(waiter.wait().unwrap().success());
}

#[test]
fn refusal_names_the_lock_whose_queue_is_full() {
    let env = TestEnv::new();
    let holder = env.hold(&["a", "e"]);
    let mut waiter = env.spawn(["run", "-w", "60s", "a", "--", "true"]);
    eventually("a has a waiter", || env.show_lock("a")["waiters"] == 1);
    let output = env.exits(124, "run --max-queue 1 -w 60s e a -- false".split(' '));
    assert!(text(&output.stderr).starts_with("leasehold: a is held by"), "{output:?}");
    holder.terminate();
    assert!(waiter.wait().unwrap().success());
}

#[test]
fn timeout_in_a_queue_with_room_is_reported_as_a_wait() {
    let env = TestEnv::new();
    let holder = env.hold(&["x"]);
    // On a slow machine, the limit can pass before the caller has queued.
    eventually("a caller queues", || {
        let output = env.exits(124, "run --json --max-queue 100 -w 500ms x -- false".split(' '));
        let events = json_lines(&output.stderr);
        assert_eq!(events.last().unwrap()["queue_full"], false);
        event_names(&events) == ["waiting", "busy"]
    });
    holder.terminate();
}

#[test]
fn max_wait_leads_to_wait() {
    let output = TestEnv::new().exits(64, "run --max-wait 1s x -- true".split(' '));
    assert!(text(&output.stderr).contains("run --wait DURATION"), "{output:?}");
}

#[test]
fn limit_is_checked_and_explained() {
    let env = TestEnv::new();
    for bad in ["-1", "1.5", "5s", "", "4294967296"] {
        let output = env.exits(64, ["run", "--max-queue", bad, "x", "--", "true"]);
        assert!(text(&output.stderr).contains("number of waiters"), "{output:?}");
    }
    env.exits(64, ["run", "--max-queue", "1", "-n", "x", "--", "true"]);
    let plan = env.exits(0, ["run", "--explain", "--json", "--max-queue", "3", "x", "--", "true"]);
    assert_eq!(parse_json(&plan.stdout)["max_queue"], 3);
}

#[test]
#[ignore = "needs redis"]
fn only_a_store_without_a_queue_warns() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let [a, b, c] = servers.each_ref().map(RedisServer::url);
    let quorum = format!("quorum:?node={a}&node={b}&node={c}");
    for (url, warnings) in [(format!("{a}?line=no"), 1), (a, 0), (quorum, 0)] {
        let output = TestEnv::with_store(url).exits(0, ["run", "--max-queue", "1", "x", "y", "--", "true"]);
        assert_eq!(text(&output.stderr).matches("has no effect").count(), warnings, "{output:?}");
    }
}
