//! What the commands do and say on a Redis whose URL lacks the option `grace`.

use std::process::Child;
use std::thread;
use std::time::Duration;

use leasehold::clock;
use leasehold_chaos::default_grace::RECORD;
use leasehold_chaos::proxy::{Command, Proxy};
use leasehold_chaos::servers::RedisServer;
use pollster::block_on;

use crate::common::{TestEnv, eventually, read_until, text};
use crate::stores::servers::{assert_has, finding};

const HOUR: Duration = Duration::from_secs(3600);
const ONCE: &str = "$L run -n x -- echo ran";

fn env_of(server: &RedisServer) -> TestEnv {
    TestEnv::with_store(server.url())
}

#[track_caller]
fn assert_one_line(errors: &str, parts: &[&str]) {
    assert!(errors.lines().count() == 1 && parts.iter().all(|part| errors.contains(part)), "{errors}");
}

#[test]
#[ignore = "needs redis"]
fn first_commands_on_a_new_server_end_as_on_an_old_one() {
    for (script, printed) in [
        (ONCE, "ran\n"),
        ("$L run --wait 900ms x -- echo ran", "ran\n"),
        ("$L run --ttl 10m x y -- echo ran", "ran\n"),
        ("$L run -n --permits 2 --numbered x -- echo ran", "ran\n"),
        ("for q in '' -q; do $L run $q --once-per 1h --slot a x -- echo ran; done", "ran\n"),
        (r#"h=$($L acquire -n x --ttl 10m) && $L release "$h""#, ""),
    ] {
        let errors = env_of(&RedisServer::fresh()).expect(script, 0, printed);
        assert_eq!(
            errors,
            "leasehold: waiting, because the store is new or has restarted empty (grace period of 1s)\n"
        );
    }
}

#[test]
#[ignore = "needs redis"]
fn restart_and_promotion_are_reported_once() {
    let mut server = RedisServer::start();
    server.cli(&["SAVE"]);
    server.restart();
    assert_one_line(&env_of(&server).expect(ONCE, 0, "ran\n"), &["has restarted", "3s"]);

    let replica = RedisServer::builder().replica_of(server.port()).start();
    eventually("it follows", || replica.cli(&["INFO", "replication"]).contains("master_link_status:up"));
    replica.cli(&["REPLICAOF", "NO", "ONE"]);
    assert_one_line(&env_of(&replica).expect(ONCE, 0, "ran\n"), &["has taken over", "6s"]);
}

#[test]
#[ignore = "needs redis"]
fn quiet_and_grace_off_print_nothing() {
    assert_eq!(env_of(&RedisServer::fresh()).expect("$L run -q -n x -- echo ran", 0, "ran\n"), "");
    let server = RedisServer::fresh();
    assert_eq!(TestEnv::with_store(server.url() + "?grace=off").expect(ONCE, 0, "ran\n"), "");
    assert!(!server.has_begun_default_grace());
}

#[test]
#[ignore = "needs redis"]
fn inspection_and_doctor_leave_the_period_of_a_new_server_unused() {
    let server = RedisServer::fresh();
    let env = env_of(&server);
    env.exits(0, ["ls"]);
    assert!(env.is_free() && env.show().get("grace_left_ms").is_none());
    assert_has(&finding(&env, 0, "probe lock"), "was acquired, renewed");
    assert_has(&finding(&env, 0, "grace")["found"], "default, and due");
    assert!(!server.has_begun_default_grace());
    assert_one_line(&env.expect(ONCE, 0, "ran\n"), &["is new"]);
}

#[test]
#[ignore = "needs redis"]
fn doctor_and_show_report_the_state_of_the_period() {
    let server = RedisServer::start();
    let (env, off) = (env_of(&server), TestEnv::with_store(server.url() + "?grace=off"));
    let shown = || text(&env.exits(0, ["show", "x"]).stdout).to_owned();
    let grace = finding(&env, 0, "grace");
    assert_eq!([&grace["severity"], &grace["found"]], ["good", "default"]);
    let grace = finding(&off, 0, "grace");
    assert_eq!(grace["found"], "off");
    assert_has(&grace["meaning"], "remove grace=off");

    server.begin_default_grace(HOUR);
    assert_has(&finding(&env, 0, "grace")["found"], "in progress");
    assert_has(&shown(), "may reclaim");
    assert!(env.show()["grace_left_ms"].as_u64() > Some(1_800_000));
    server.end_default_grace();
    assert_has(&shown(), "free");
}

#[test]
#[ignore = "needs redis"]
fn wait_calls_a_lock_free_only_after_a_period_that_was_due() {
    let (server, began) = (RedisServer::fresh(), clock::now());
    env_of(&server).exits(0, ["wait", "x", "--free", "--wait=1m"]);
    assert!(server.has_begun_default_grace() && clock::now().since(began) >= Duration::from_millis(990));
}

#[test]
#[ignore = "needs redis"]
fn later_command_does_not_overtake_the_first() {
    let server = RedisServer::start();
    let env = env_of(&server);
    server.begin_default_grace(Duration::from_secs(5));
    let mut first = env.spawn(["run", "x", "--", "sleep", "60"]);
    read_until(&mut first, "waiting, because");
    eventually("the period is almost over", || env.show()["grace_left_ms"].as_u64() < Some(200));
    env.exits(124, ["run", "-n", "x", "--", "true"]);
    first.kill().unwrap();
    first.wait().unwrap();
}

#[test]
#[ignore = "needs redis"]
fn one_shot_run_has_no_further_round_trip() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    // A reply that comes quickly can split the commands that a client sends together.
    proxy.delay_replies(Duration::from_millis(200));
    // The delays of those add up, beyond the default timeout.
    let [default, off] = ["?timeout=30s", "?timeout=30s&grace=off"].map(|options| {
        let env = TestEnv::with_store(proxy.url() + options);
        env.exits(0, ["run", "x", "--", "true"]);
        proxy.forget();
        env.exits(0, ["run", "x", "--", "true"]);
        // The proxy may count these as round trips, but nothing waits for their replies.
        let listens = proxy.count(|command: &Command| command.mentions("leasehold:held:0"));
        let round_trips = proxy.round_trips() - u64::try_from(listens).unwrap();
        (round_trips, proxy.count(|command: &Command| command.mentions(RECORD)))
    });
    assert!(default.0 <= off.0 && (default.1, off.1) == (1, 0), "{default:?} {off:?}");
}

/// Each restart comes within the period of the one before.
fn waiters_outlast_restarts(restarts: usize) {
    let mut server = RedisServer::builder().args(["--appendonly", "yes", "--appendfsync", "always"]).start();
    let (url, env) = (server.url(), env_of(&server));
    let handle = text(&env.exits(0, ["acquire", "--ttl=1h", "x"]).stdout).trim().to_owned();
    let command = |flag: &str, said: &str| {
        let mut waiter = env.spawn(["run", flag, "x", "--", "true"]);
        read_until(&mut waiter, said);
        waiter
    };
    let caller = || {
        let mutex = leasehold::blocking::connect(&url).unwrap().mutex("x");
        thread::spawn(move || mutex.run(|_| ()))
    };
    let (mut commands, mut callers) = (vec![command("--ttl=30s", "held by")], vec![caller()]);
    env.await_waiters(2);
    for number in 0..restarts {
        server.restart();
        if number == 0 {
            // These are new to the store, and have all arrived before the next restart.
            server.begin_default_grace(Duration::from_secs(6));
            callers.push(caller());
            commands
                .extend(["--ttl=30s", "--wait=10m", "--campaign"].map(|flag| command(flag, "grace period")));
        }
        block_on(clock::sleep(Duration::from_millis(1_500)));
    }
    let is_waiting = |command: &mut Child| command.try_wait().unwrap().is_none();
    let waiting: Vec<_> = commands.iter_mut().map(is_waiting).collect();
    let early: Vec<_> = callers.extract_if(.., |it| it.is_finished()).map(|it| it.join().unwrap()).collect();
    env.exits(0, ["release", &handle]);
    let outputs: Vec<_> = commands.into_iter().map(|command| command.wait_with_output().unwrap()).collect();
    assert!(early.is_empty() && !waiting.contains(&false), "{early:?} {outputs:#?}");
    assert!(outputs.iter().all(|output| output.status.success()), "{outputs:#?}");
    for caller in callers {
        caller.join().unwrap().unwrap();
    }
}

#[test]
#[ignore = "needs redis"]
fn waiters_outlast_a_crash_loop() {
    waiters_outlast_restarts(4);
}

#[test]
#[ignore = "takes a minute: scripts/test grace"]
fn waiters_outlast_a_long_crash_loop() {
    waiters_outlast_restarts(30);
}
