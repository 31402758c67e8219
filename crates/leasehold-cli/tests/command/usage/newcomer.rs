//! The messages that a first hour produces.

use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, closed_port, read_until, text};

#[test]
fn first_guesses_lead_to_the_right_words() {
    let env = TestEnv::new();
    for (line, code, tip) in [
        ("lock a", 64, "leasehold run NAME -- COMMAND"),
        ("unlock a", 64, "leasehold release HANDLE"),
        ("status", 64, "leasehold ls"),
        ("leader", 64, "--campaign"),
        ("/var/lock/job.lock true", 64, "leasehold run NAME -- COMMAND"),
        ("-n job true", 64, "leasehold run NAME -- COMMAND"),
        ("run -- true", 64, "leasehold run NAME -- COMMAND"),
        ("run --semaphore 3 a -- true", 64, "--permits N"),
        ("run --redis db a -- true", 64, "--store redis://"),
        ("run a touch b", 64, "put -- before it: leasehold run a -- touch ..."),
        ("run a env -u HOME id", 64, "put -- before the command: leasehold run a -- env ..."),
        ("run a not-installed -u nobody id", 64, "leasehold run a -- not-installed ..."),
        ("run a df -h >/dev/null", 0, "put -- before the command: leasehold run a -- df ..."),
        ("run a b --tll 10s -c true", 64, "'--ttl'"),
        ("run a sh --tll 10s -c true", 64, "'--ttl'"),
        ("run a env --exclude b", 64, "leasehold run a -- env ..."),
        ("run a -- cd /", 127, "-c 'TEXT'"),
        ("run a -- 'echo hi'", 127, "-c 'TEXT'"),
        ("run a -- A=1 env", 127, "-c 'TEXT'"),
        ("run -w a -- true", 64, "<DURATION>': expected a duration"),
        ("break a", 64, "leasehold show NAME"),
        ("break a --force", 64, "leasehold show NAME"),
        ("check a", 64, "leasehold show NAME"),
        ("release a", 64, "leasehold break"),
        ("relase a", 64, "'release'"),
    ] {
        let errors = env.expect(&format!("$L {line}"), code, "");
        assert!(errors.contains(tip), "{line}: {errors}");
    }
    assert!(!env.expect("$L config status", 64, "").contains("leasehold ls"));
    assert!(!env.expect("$L run a b --tll 10s -c true", 64, "").contains("a -- b"));
}

#[test]
fn usage_error_in_a_long_line_takes_little_processor_time() {
    TestEnv::new().expect("ulimit -t 10; $L run --bogus $(seq 10000)", 64, "");
}

#[test]
#[ignore = "needs redis"]
fn missing_password_gets_our_advice_without_the_lecture_of_redis() {
    let server = RedisServer::start();
    server.cli(&["CONFIG", "SET", "requirepass", "s3cret"]);
    let errors = TestEnv::with_store(server.url()).expect("$L run a -- true", 125, "");
    assert!(errors.contains(": NOAUTH (set a password in the URL"), "{errors}");
}

#[test]
fn store_that_stays_down_is_explained_once() {
    for (scheme, path) in [("redis", ""), ("postgres", "/shop"), ("consul", "")] {
        let env = TestEnv::with_store(format!("{scheme}://127.0.0.1:{}{path}", closed_port()));
        let errors = env.expect("$L run -w 1s a -- true", 125, "");
        assert_eq!(errors.matches("running").count(), 1, "{errors}");
        assert!(!errors.contains("error sending request"), "{errors}");
        // A slow machine can use up the wait in the first attempt.
        if errors.starts_with("leasehold: waiting") {
            assert!(
                errors.contains("\nleasehold: gave up waiting for the store: could not connect"),
                "{errors}"
            );
        }
    }
}

#[test]
#[ignore = "needs redis"]
fn outage_under_a_lock_names_it_once_a_line() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let mut holding = env.hold(&["--ttl", "10s", "x"]);
    server.kill9();
    let mut errors = read_until(&mut holding.child, "could not be renewed");
    holding.signal(rustix::process::Signal::TERM);
    errors += &read_until(&mut holding.child, "cannot be released yet");
    errors += &holding.terminate().2;
    assert!(errors.lines().all(|line| line.matches("lock x").count() == 1), "{errors}");
    assert!(errors.contains("Connection refused") && !errors.contains("is the address right"), "{errors}");
}

#[test]
#[ignore = "needs redis"]
fn wait_that_ends_in_an_outage_fails() {
    let server = RedisServer::start();
    let proxy = leasehold_chaos::proxy::Proxy::start(server.port());
    TestEnv::with_store(server.url()).exits(0, ["acquire", "--ttl", "5m", "x"]);
    let env = TestEnv::with_store(proxy.url());
    let polling = env.spawn(["wait", "x", "--free", "-w", "12s"]);
    leasehold_chaos::eventually("it polls", || proxy.count(|command| command.contains("EVALSHA")) >= 4);
    let mut queued = env.spawn(["run", "-w", "12s", "x", "--", "true"]);
    read_until(&mut queued, "waiting for x");
    proxy.refuse(true);
    proxy.cut_all();
    for waiter in [polling, queued] {
        let output = waiter.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(125), "{output:?}");
    }
}

#[test]
#[ignore = "needs redis"]
fn outage_that_lasts_is_reported_neither_as_a_recovery_nor_as_a_known_holder() {
    let mut server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let holding = env.hold(&["--ttl", "5s", "x"]);
    let mut waiting = env.spawn(["run", "-w", "5s", "x", "--", "true"]);
    read_until(&mut waiting, "waiting for x");
    server.kill9();
    let errors = holding.exits(123);
    let outage = errors.rsplit("could not be renewed").next().unwrap();
    assert!(!outage.contains("renewed again"), "{errors}");
    let output = waiting.wait_with_output().unwrap();
    assert!(!text(&output.stderr).contains("held by another process (redis"), "{output:?}");
}
