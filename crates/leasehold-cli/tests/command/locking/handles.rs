//! `acquire`, `renew` and `release`: a lock passed between processes by its handle.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Output, Stdio};

use leasehold_chaos::on_every_store;
use leasehold_chaos::proxy::{Fault, Proxy};
use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use crate::common::{TestEnv, closed_port, eventually, json_lines, parse_json, send, text, with_env};

/// The columns of the lines that `acquire` printed.
fn lines(output: &Output) -> Vec<[String; 3]> {
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let columns = |line: &str| line.split('\t').map(str::to_owned).collect::<Vec<_>>().try_into().unwrap();
    text(&output.stdout).lines().map(columns).collect()
}

fn is_free(env: &TestEnv, name: &str) -> bool {
    env.show_lock(name)["held"] == false
}

on_every_store! {
    other_processes_renew_and_release_by_handle; via with_env; gate redis;
    except quorum consul: "they deduct the time of the request from the lease that `renew` prints";
}

fn other_processes_renew_and_release_by_handle(env: &TestEnv) {
    let taken = env.run(["acquire", "x", "--ttl", "100s", "--label", "freeze", "--owner", "unit 7"]);
    let [[name, token, handle]] = &lines(&taken)[..] else { panic!("{taken:?}") };
    let holder = &env.show()["holder"];
    assert_eq!((name.as_str(), token), ("x", &holder["token"].to_string()));
    assert_eq!((&holder["label"], &holder["owner"]), (&"freeze".into(), &"unit 7".into()));
    env.exits(124, ["run", "-n", "x", "--", "true"]);
    env.exits(9, ["acquire", "--ttl=30s", "-n", "-E", "9", "x"]);
    assert_eq!(env.run(["acquire", "--ttl=30s", "-n", "--quiet-if-busy", "x"]).stdout, b"");

    let renewed = env.run(["renew", "--ttl", "5m", handle]);
    assert_eq!((renewed.status.code(), text(&renewed.stdout)), (Some(0), "x\t5m\n"), "{renewed:?}");
    assert!(env.show()["holder"]["remaining_ms"].as_u64().unwrap() > 200_000);
    // Renewing never shortens the lease.
    let renewed = env.run(["renew", "--json", "--ttl", "2s", handle]);
    let json = parse_json(&renewed.stdout);
    assert_eq!((&json["name"], &json["held"]), (&"x".into(), &true.into()));
    assert!(json["remaining_ms"].as_u64().unwrap() > 200_000, "{json}");

    // The whole line is accepted, as in `release "$(leasehold acquire x)"`.
    let released = env.run(["release", text(&taken.stdout).trim_end()]);
    assert_eq!((released.status.code(), text(&released.stdout)), (Some(0), ""), "{released:?}");
    assert!(env.is_free());
    let again = env.exits(123, ["release", handle]);
    assert!(text(&again.stderr).contains("the lock x was no longer held"), "{again:?}");
    let lost = env.run(["renew", handle]);
    assert_eq!((lost.status.code(), text(&lost.stdout)), (Some(123), ""));
    assert!(text(&lost.stderr).contains("the lock x is lost"), "{lost:?}");
    // A stale handle does not affect the next holder.
    let other = env.start(&[], "echo; exec sleep 100");
    let theirs = env.exits(123, ["release", "--json", handle]);
    assert!(text(&theirs.stdout).contains(r#""answer":"held-by-other""#), "{theirs:?}");
    env.exits(123, ["renew", handle]);
    assert!(!env.is_free());
    assert_eq!(other.terminate().0, Some(143));
}

on_every_store!(renewal_defaults_to_the_ttl_of_acquire; via with_env; gate redis);

fn renewal_defaults_to_the_ttl_of_acquire(env: &TestEnv) {
    let handles = ["10m", "20m"].map(|ttl| lines(&env.run(["acquire", ttl, "--ttl", ttl]))[0][2].clone());
    // The second round shows that a renewal keeps the record.
    for _ in 0..2 {
        let renewed = env.exits(0, ["renew", "--json", &handles[0], &handles[1]]);
        let minutes = json_lines(&renewed.stdout)
            .into_iter()
            .map(|it| it["remaining_ms"].as_u64().unwrap().div_ceil(60_000));
        assert_eq!(minutes.collect::<Vec<_>>(), [10, 20]);
    }
    assert!(!text(&env.run(["show", "10m"]).stdout).contains("ttl-ms"));
    env.exits(0, ["release", &handles[0]]);
    env.exits(123, ["renew", &handles[0]]);
}

#[test]
fn bare_renewal_restores_the_whole_ttl() {
    let env = TestEnv::new();
    let handle = lines(&env.run(["acquire", "x", "--ttl", "1h"]))[0][2].clone();
    let expiry = || {
        let database = rusqlite::Connection::open(env.path("locks.db")).unwrap();
        database.query_row("SELECT max(expires) FROM locks", [], |row| row.get::<_, i64>(0)).unwrap()
    };
    let before = expiry();
    env.exits(0, ["renew", &handle]);
    assert!(expiry() > before);
}

#[test]
fn ttl_that_is_not_known_is_asked_for() {
    let env = TestEnv::new();
    assert!(env.expect("$L acquire x", 64, "").contains("--ttl 30m"));
    assert!(env.is_free());
    let handle = pollster::block_on(async {
        let locks = leasehold::connect(&env.url()).await.unwrap();
        locks.mutex("x").lock().await.unwrap().hand_over().await.unwrap()
    });
    assert!(env.expect(&format!("$L renew {handle}"), 64, "").contains("--ttl 30m"));
    env.expect(&format!("$L renew --ttl 1h {handle}"), 0, "x\t1h\n");
}

on_every_store! {
    unrenewed_handle_expires; via with_env; gate redis;
    except consul: "its shortest TTL is 10 s";
}

fn unrenewed_handle_expires(env: &TestEnv) {
    let taken = env.run(["acquire", "x", "--ttl", "2s"]);
    let [[_, _, handle]] = &lines(&taken)[..] else { panic!("{taken:?}") };
    env.exits(0, ["wait", "x", "--free", "-w", "20s"]);
    env.exits(123, ["renew", handle]);
    assert!(env.is_free(), "renewing a lost lock must not recreate it");
}

on_every_store! {
    several_locks_are_acquired_atomically_and_released_from_stdin; via with_env; gate redis;
    except quorum: "it deducts the time of the request from the lease that `renew` prints";
}

fn several_locks_are_acquired_atomically_and_released_from_stdin(env: &TestEnv) {
    let busy = lines(&env.run(["acquire", "--ttl=30s", "b"]))[0].clone();
    let none = env.run(["acquire", "--ttl=30s", "-w", "50ms", "c", "b", "a"]);
    assert_eq!((none.status.code(), text(&none.stdout)), (Some(124), ""));
    assert!(is_free(env, "a") && is_free(env, "c"));
    env.exits(0, ["release", &busy[2]]);

    let all = env.run(["acquire", "--ttl=30s", "c", "b", "a", "c", "--json"]);
    let objects = json_lines(&all.stdout);
    assert_eq!(
        objects.iter().map(|object| object["name"].as_str().unwrap()).collect::<Vec<_>>(),
        ["c", "b", "a"]
    );
    assert!(objects.iter().all(|object| object["token"].is_u64() && object["ttl_ms"] == 30_000), "{all:?}");
    let handles: Vec<&str> = objects.iter().map(|object| object["handle"].as_str().unwrap()).collect();
    let given = |verb: &str, arguments: &[&str], input: String| {
        let mut command = env.leasehold([&[verb], arguments].concat());
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    };
    let renewed = given("renew", &["-"], format!("\n{}\r\n  {}\n", handles[0], handles[1]));
    assert_eq!(text(&renewed.stdout), "c\t30s\nb\t30s\n", "{renewed:?}");
    // One stale handle does not prevent the release of the others.
    env.exits(0, ["release", handles[1]]);
    let released = given("release", &["-", handles[2]], format!("{}\n{}", handles[0], handles[1]));
    assert_eq!(released.status.code(), Some(123), "{released:?}");
    assert!(text(&released.stderr).contains("the lock b was no longer held"), "{released:?}");
    assert!(["a", "b", "c"].iter().all(|name| is_free(env, name)));
    assert_eq!(given("release", &["-"], "\n".into()).status.code(), Some(64));
    assert_eq!(given("release", &["-"], format!("{}\nwhat\n", handles[0])).status.code(), Some(64));
}

#[test]
fn corrupted_handle_is_rejected_before_connecting() {
    let env = TestEnv::new();
    let taken = lines(&env.run(["acquire", "--ttl=30s", "x y"]))[0].clone();
    let handle = &taken[2];
    assert!(handle.contains("x%20y"), "{handle}");
    let nowhere = ["--store", &format!("redis://127.0.0.1:{}", closed_port())];
    for at in [0, 4, 20, 40, handle.len() - 12, handle.len() - 1] {
        let other = if &handle[at..=at] == "7" { "8" } else { "7" };
        let changed = format!("{}{other}{}", &handle[..at], &handle[at + 1..]);
        for verb in ["renew", "release"] {
            let refused = env.exits(64, [&nowhere[..], &[verb, &changed]].concat());
            assert!(text(&refused.stderr).contains("not a lock handle"), "{refused:?}");
        }
    }
    env.exits(125, [&nowhere[..], &["renew", handle]].concat());
    for invalid in [
        &["acquire"][..],
        &["acquire", "--ttl=30s", ""],
        &["acquire", "--ttl=30s", "leasehold:x"],
        &["acquire", "x", "--ttl", "2years"],
        &["renew"],
        &["release"],
        &["release", ""],
        &["renew", "--ttl", "2years", handle],
        &["renew", "--ttl", "1us", handle],
    ] {
        env.exits(64, invalid);
    }
    env.exits(0, ["release", handle]);
}

#[test]
fn locks_are_released_if_the_handle_cannot_be_printed() {
    let env = TestEnv::new();
    let mut command = env.leasehold(["acquire", "x", "y", "--ttl", "100s"]);
    let full = command.stdout(File::options().write(true).open("/dev/full").unwrap()).output().unwrap();
    assert_eq!(full.status.code(), Some(125), "{full:?}");
    assert!(text(&full.stderr).contains("the handle could not be written"), "{full:?}");
    assert!(env.is_free() && is_free(&env, "y"));
}

#[test]
#[ignore = "needs redis"]
fn failed_detach_releases_all_locks() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let direct = TestEnv::with_store(server.url());
    let env = TestEnv::with_store(proxy.url());
    // Load the scripts into the server.
    let warm = lines(&env.run(["acquire", "--ttl=30s", "x", "y"]));
    env.exits(0, ["release", &warm[0][2], &warm[1][2]]);
    // The first command for the lock acquires it and the second detaches it.
    let cut =
        proxy.inject_nth(2, Fault::CutBeforeReply, |command| command.is_script() && command.mentions("y"));
    let failed = env.run(["acquire", "x", "y", "--ttl", "100s"]);
    assert!(cut.happened());
    assert_eq!((failed.status.code(), text(&failed.stdout)), (Some(125), ""), "{failed:?}");
    assert!(text(&failed.stderr).contains("nothing is held"), "{failed:?}");
    assert!(direct.is_free(), "{failed:?}");
    eventually("the other is released too", || is_free(&direct, "y"));
}

#[test]
#[ignore = "needs redis"]
fn lock_is_not_reported_free_if_detach_and_release_fail() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let direct = TestEnv::with_store(server.url());
    let env = TestEnv::with_store(format!("{}?timeout=4s", proxy.url()));
    // Load the scripts into the server.
    let warm = lines(&direct.run(["acquire", "--ttl=30s", "x"]));
    direct.exits(0, ["release", &warm[0][2]]);
    // The first command for the lock acquires it and the second detaches it.
    let handed =
        proxy.inject_nth(2, Fault::HoldReply, |command| command.is_script() && command.mentions("x"));
    let taking = env.spawn(["acquire", "x", "--ttl", "100s"]);
    handed.wait();
    proxy.black_hole(true);
    let failed = taking.wait_with_output().unwrap();
    assert_eq!((failed.status.code(), text(&failed.stdout)), (Some(125), ""), "{failed:?}");
    let errors = text(&failed.stderr);
    assert!(errors.contains("expire after their TTL") && !errors.contains("nothing is held"), "{errors}");
    assert!(!direct.is_free(), "{errors}");
}

#[test]
#[ignore = "needs redis"]
fn detached_lock_is_not_reported_free_if_its_release_fails() {
    let server = RedisServer::start();
    let proxy = Proxy::start(server.port());
    let direct = TestEnv::with_store(server.url());
    let env = TestEnv::with_store(proxy.url());
    // Load the scripts into the server.
    let warm = lines(&direct.run(["acquire", "--ttl=30s", "x", "y"]));
    direct.exits(0, ["release", &warm[0][2], &warm[1][2]]);
    let is_of_y = |command: &leasehold_chaos::proxy::Command| command.is_script() && command.mentions("y");
    let taken = proxy.inject(Fault::HoldReply, is_of_y);
    let mut taking = env.spawn(["acquire", "x", "y", "--ttl", "100s"]);
    taken.wait();
    // Detaching succeeds for x and fails for y. Then releasing x fails.
    let cut = proxy.inject(Fault::CutBeforeReply, is_of_y);
    proxy.refuse(true);
    taken.release();
    let (mut errors, mut message) = (BufReader::new(taking.stderr.take().unwrap()), String::new());
    while !message.contains("could not release the lock x") {
        assert_ne!(errors.read_line(&mut message).unwrap(), 0, "{message}");
    }
    // The background release of y succeeds.
    proxy.refuse(false);
    errors.read_to_string(&mut message).unwrap();
    assert_eq!((taking.wait().unwrap().code(), cut.happened()), (Some(125), true), "{message}");
    assert!(!message.contains("nothing is held"), "{message}");
    assert!(!direct.is_free(), "{message}");
}

#[test]
fn interrupted_acquire_leaves_the_queue() {
    let env = TestEnv::new();
    let holder = env.start(&[], "echo; exec sleep 100");
    let mut waiter = env.spawn(["acquire", "--ttl=30s", "x"]);
    env.await_waiters(1);
    send(waiter.id().cast_signed(), Signal::INT);
    assert_eq!(waiter.wait().unwrap().signal(), Some(2));
    env.await_waiters(0);
    holder.terminate();
    assert!(env.is_free());
}

on_every_store! {
    acquire_after_waiting_gets_the_full_ttl; via with_env; gate redis;
    except consul kubernetes: "they do not count waiters";
}

/// A hand-off grants a short initial lease, which must be extended to the requested TTL.
fn acquire_after_waiting_gets_the_full_ttl(env: &TestEnv) {
    let holder = env.start(&[], "echo; exec sleep 100");
    let waiter = env.spawn(["acquire", "x", "--ttl", "10m"]);
    env.await_waiters(1);
    holder.terminate();
    let output = waiter.wait_with_output().unwrap();
    let handle = lines(&output)[0][2].clone();
    assert!(env.show()["holder"]["remaining_ms"].as_u64().unwrap() > 500_000, "{}", env.show());
    env.exits(0, ["release", &handle]);
}

#[test]
fn killed_acquire_does_not_block_the_lock() {
    // Until the handle is printed, the claim is bound to the process like any other.
    let env = TestEnv::new();
    let holder = env.start(&[], "echo; exec sleep 100");
    let waiter = env.spawn(["acquire", "x", "--ttl", "100s"]);
    env.await_waiters(1);
    send(waiter.id().cast_signed(), Signal::KILL);
    holder.terminate();
    let next = env.hold(&["x", "-w", "20s"]);
    assert_eq!(next.terminate().0, Some(0));
    waiter.wait_with_output().unwrap();
}
