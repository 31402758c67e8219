//! Whether a job ran: its history, `once check` and its metrics.

use leasehold_chaos::consul::ConsulAgent;
use leasehold_chaos::etcd::EtcdServer;
use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::wall_clock::WallClock;
use rustix::process::Signal;

use crate::common::{TestEnv, eventually, json_lines, parse_json, text, with_env};

const HANG: &str = "echo $LEASEHOLD_TOKEN; exec sleep 1000";

/// The states of the runs of `name`, oldest first.
pub(crate) fn states(env: &TestEnv, name: &str) -> String {
    let runs = json_lines(&env.exits(0, ["jobs", "history", name, "--json"]).stdout);
    runs.iter().rev().map(|run| run["state"].as_str().unwrap()).collect::<Vec<_>>().join(" ")
}

fn check(env: &TestEnv, code: i32) -> String {
    let line = text(&env.exits(code, ["once", "check", "x", "--within", "26h"]).stdout).to_owned();
    assert_eq!(line.lines().count(), 1, "{line}");
    line
}

#[test]
fn failure_is_still_listed_after_twenty_one_successes() {
    let env = TestEnv::new();
    let locks = leasehold::blocking::connect(&env.url()).unwrap();
    env.exits(3, ["run", "--record", "x", "-c", "exit 3"]);
    for _ in 0..21 {
        locks.mutex("x").run_recorded(|_| Ok::<_, ()>(())).unwrap().unwrap();
    }
    assert_eq!(states(&env, "x"), format!("failed{}", " succeeded".repeat(20)));
    env.exits(0, ["jobs", "check", "x"]);
}

#[test]
#[ignore = "needs etcd"]
fn job_that_fails_after_a_copy_to_a_new_cluster_is_reported_with_a_warning() {
    const HISTORY: &str = "once-history";
    let servers = [EtcdServer::start(), EtcdServer::start()];
    let [old, new] = servers.each_ref().map(|server| TestEnv::with_store(server.url()));
    for _ in 0..5 {
        old.exits(0, ["run", "--record", "x", "--", "true"]);
    }
    let [from, to] = [&old, &new].map(|env| leasehold::blocking::connect(&env.url()).unwrap());
    let history = from.note("x", HISTORY).unwrap().unwrap().record;
    to.write_note("x", HISTORY, &history, leasehold::once::DAY).unwrap();
    new.exits(0, ["jobs", "check", "x"]);

    let job = "$L run -q --record x -- false";
    assert_eq!(new.expect(job, 1, "").matches("warning: the store's tokens have gone back").count(), 1);
    assert_eq!(new.expect(job, 1, ""), "");
    assert!(states(&new, "x").ends_with("failed failed"));
    new.exits(1, ["jobs", "check", "x"]);
}

on_every_store! {
    history_tells_how_each_run_ended; via with_env; gate sqlite redis;
    except consul: "its shortest TTL is 10 s";
}

fn history_tells_how_each_run_ended(env: &TestEnv) {
    let flags =
        if env.store.is_none() { "--record --ttl 6s" } else { "--once-per 300days --retry-failed --ttl 6s" };
    let start = || env.start(&flags.split(' ').collect::<Vec<_>>(), HANG);
    assert!(check(env, 1).contains("x has no history"));
    env.expect(&format!("$L run {flags} x -c 'exit 3'"), 3, "");
    assert!(check(env, 1).contains("its last run failed (exit 3)"));
    let running = start();
    assert!(check(env, 1).contains("is still running"));
    assert_eq!(env.show()["last_run"]["token"].to_string(), running.first_line);
    running.terminate();
    let broken = start();
    env.break_now(&broken.first_line, "test");
    broken.exits(123);
    let killed = start();
    killed.signal(Signal::KILL);
    killed.finish();
    env.exits(0, ["wait", "x", "--free", "-w", "60s"]);
    assert!(check(env, 1).contains("and vanished"));
    env.expect(&format!("$L run {flags} x -- true"), 0, "");
    assert_eq!(states(env, "x"), "failed interrupted lost vanished succeeded");
    assert!(check(env, 0).starts_with("x succeeded"));
    assert!(text(&env.run(["show", "x"]).stdout).contains("last run    succeeded"));
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
fn history_outlasts_the_records_and_an_old_success_is_overdue() {
    let env = TestEnv::new();
    env.expect("$L run --once-per 1day x -- true", 0, "");
    let clock = WallClock::new(env.dir.path());
    clock.set_offset((35 * 24 - 1) * 3_600_000_000);
    for (within, code) in [("26h", 1), ("36days", 0)] {
        let mut command = env.leasehold(["once", "check", "x", "--json", "--within", within]);
        clock.apply_to(&mut command);
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(parse_json(&output.stdout)["last_success"]["state"], "succeeded");
    }
}

#[test]
#[ignore = "needs redis"]
fn unwritable_history_neither_fails_nor_repeats_a_job() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    server.command(&["HSET", "leasehold:note:12:once-history:x", "another", "program"]);
    let job = "$L run -q --once-per 300days x -- echo ran";
    assert!(env.expect(job, 0, "ran\n").contains("could not write the job's history"));
    assert_eq!(env.expect(job, 0, ""), "");
}

#[test]
#[ignore = "needs redis"]
fn history_is_read_without_a_scan() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    server.command(&["ACL", "SETUSER", "default", "-scan", "-keys"]);
    env.expect("$L run --once-per 1day x -- true", 0, "");
    assert_eq!(states(&env, "x"), "succeeded");
}

#[test]
#[ignore = "needs etcd, consul"]
fn replaced_histories_leave_no_leases_or_sessions() {
    let (etcd, consul) = (EtcdServer::start(), ConsulAgent::start());
    for url in [etcd.url(), consul.url()] {
        let locks = leasehold::blocking::connect(&url).unwrap();
        for _ in 0..10 {
            locks.mutex("x").run_recorded(|_| Ok::<_, ()>(())).unwrap().unwrap();
        }
        assert_eq!(locks.history("x").unwrap().runs().len(), 10);
        eventually("only those of the lock and the history are left", || {
            etcd.etcdctl(&["lease", "list"]).lines().skip(1).count() <= 2 && consul.sessions() <= 2
        });
    }
}

#[test]
#[ignore = "needs redis"]
fn quorum_keeps_the_history_while_one_node_after_another_misses_it() {
    let servers = [(); 3].map(|()| RedisServer::start());
    let with_one_down = |down: usize| {
        let mut urls = servers.each_ref().map(RedisServer::url);
        urls[down] = format!("redis://127.0.0.1:{}", crate::common::closed_port());
        TestEnv::with_store(format!("quorum:?node={}", urls.join("&node=")))
    };
    for down in [0, 1, 2, 0] {
        with_one_down(down).expect("$L run -w 60s --record x -- true", 0, "");
    }
    assert_eq!(states(&with_one_down(1), "x"), ["succeeded"; 4].join(" "));
}

#[test]
fn record_needs_one_exclusive_lock() {
    for flags in ["--shared", "--permits 2", "y", "--reentrant"] {
        assert!(
            TestEnv::new().expect(&format!("$L run --record x {flags} -- echo"), 64, "").contains("--record")
        );
    }
}

#[test]
fn skip_is_no_finished_run_and_the_last_success_stays_in_the_metrics() {
    let env = TestEnv::new();
    let run = |file: &str, flags: &str, code: i32| {
        env.expect(&format!("$L run --metrics-file {file} {flags} x -c 'exit {code}'"), code, "");
        let metrics = std::fs::read_to_string(env.path(file)).unwrap();
        ["run_exit_code", "run_ended", "last_success"].map(|name| {
            let line = metrics.lines().find(|line| line.starts_with(&format!("leasehold_{name}")))?;
            line.rsplit(' ').next()?.parse::<f64>().ok()
        })
    };
    let [_, ended, success] = run("a", "--once-per 300days", 0);
    let hung = env.start(&[], HANG);
    assert_eq!(run("a", "-n --quiet-if-busy", 0), [None, None, Some(ended.unwrap())]);
    hung.terminate();
    assert_eq!(run("a", "", 3)[2], success);
    // Other hosts learn of it from the record, or from the history.
    let skipped = run("b", "--once-per 300days", 0);
    for time in [skipped[1], skipped[2], run("c", "--record", 3)[2]] {
        assert!(time.is_some() && time <= success, "{time:?} {success:?}");
    }
}

#[test]
#[ignore = "needs redis"]
fn run_whose_start_cannot_be_recorded_warns_and_goes_on() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    assert_eq!(env.expect("$L run --record x -- true", 0, ""), "");
    let first = env.start(&[], HANG);
    let second = env.spawn(["run", "--quiet", "--record", "x", "--", "echo", "ran"]);
    env.await_waiters(1);
    // A full Redis still hands the lock to a waiter.
    server.cli(&["CONFIG", "SET", "maxmemory", "1"]);
    first.terminate();
    let output = second.wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), "ran\n"), "{output:?}");
    assert!(text(&output.stderr).contains("warning: could not write the start of this run"), "{output:?}");
}
