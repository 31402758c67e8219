//! Several permits for one job, numbered permits, and the recipe for at most one waiter.

use leasehold_chaos::on_every_store;
use rustix::process::Signal;

use crate::common::{Running, TestEnv, read_until, with_env};
use crate::manual::book::read;

const NUMBER: &str = "echo $LEASEHOLD_PERMIT_NUMBER; exec sleep 100";

on_every_store! {
    take_gets_all_of_its_permits_or_none; via with_env; gate redis;
    except quorum: "it has only mutexes";
}

fn take_gets_all_of_its_permits_or_none(env: &TestEnv) {
    env.exits(0, ["acquire", "--ttl=30s", "--permits", "6", "--take", "2", "x"]);
    let holding = env.hold(&["--permits", "6", "--take", "2", "x"]);
    env.expect("$L run -n --permits 6 --take 3 x -- true", 124, "");
    env.expect("$L run -n --permits 6 --take 2 x -- $L run -n --permits 6 x -- true", 124, "");
    env.expect("$L run -n --permits 6 --take 2 x -- echo ran", 0, "ran\n");
    holding.terminate();
}

on_every_store! {
    numbers_are_the_lowest_free_ones_and_return_after_a_crash; via with_env; gate redis;
    except consul: "its shortest TTL is 10 s";
    except quorum: "it has only mutexes";
}

fn numbers_are_the_lowest_free_ones_and_return_after_a_crash(env: &TestEnv) {
    let start = |take| env.start(&["--permits", "4", "--take", take, "--numbered", "--ttl", "3s"], NUMBER);
    let [first, second, third] = ["1", "2", "1"].map(start);
    assert_eq!([&first, &second, &third].map(|run| &run.first_line), ["0", "1,2", "3"]);
    first.terminate();
    third.signal(Signal::KILL);
    third.finish();
    let fourth = start("2");
    assert_eq!(fourth.first_line, "0,3");
    for run in [second, fourth] {
        assert_eq!(run.terminate().2.matches("no longer held").count(), 0);
    }
}

#[test]
fn run_that_loses_its_permit_while_it_waits_for_a_number_queues_again() {
    let env = TestEnv::new();
    let former = env.hold(&["x:permit:0"]);
    let mut run = env.spawn(["run", "--ttl", "10s", "--permits", "1", "--numbered", "x", "-c", NUMBER]);
    read_until(&mut run, "waiting for a number");
    env.break_now(&env.show()["last_token"].to_string(), "test");
    read_until(&mut run, "waiting for a number");
    former.terminate();
    let run = Running::of(run);
    assert_eq!(run.first_line, "0");
    run.terminate();
}

on_every_store! {
    concurrent_jobs_never_share_a_number; via with_env; gate redis;
    except quorum: "it has only mutexes";
}

fn concurrent_jobs_never_share_a_number(env: &TestEnv) {
    let job =
        "n=$LEASEHOLD_PERMIT_NUMBER; mkdir busy$n && sleep 0.1 && rmdir busy$n && [ $n -lt 3 ] && echo ok";
    let script =
        format!("seq 18 | xargs -P 9 -I @ $L run -q --permits 3 --numbered x -c '{job}' | grep -c ok");
    env.expect(&script, 0, "18\n");
}

#[test]
fn command_is_stopped_when_its_number_is_lost() {
    let env = TestEnv::new();
    let run = env.start(&["--permits", "2", "--numbered", "--ttl", "5s", "--owner", "job"], NUMBER);
    env.expect("$L break x:permit:0 --expect-owner job --reason test --delay 0 >/dev/null", 0, "");
    assert!(run.exits(123).contains("x:permit:0 is lost"));
    env.expect(
        "$L acquire --ttl=30s x:permit:0 >/dev/null; $L run -n --permits 1 --numbered x -- true",
        124,
        "",
    );
    assert!(env.is_free());
}

#[test]
fn impossible_permits_are_rejected_with_the_remedy() {
    let env = TestEnv::new();
    for (flags, remedy) in [
        ("--take 2 x", "needs --permits"),
        ("--permits 2 --take 3 x", "take at most 2"),
        ("--permits 2 --take 0 x", "from 1 to"),
        ("--numbered x", "needs --permits"),
        ("--numbered --permits 2 x y", "exactly one lock"),
        ("--numbered --permits 1001 x", "at most --permits 1000"),
        ("--numbered --permits 2 $(printf %0510d 1)", "too long for --numbered"),
    ] {
        let errors = env.expect(&format!("$L run {flags} -- echo ran"), 64, "");
        assert!(errors.contains(remedy), "{errors}");
    }
    assert!(!env.path("locks.db").exists());
}

on_every_store! {
    recipe_lets_one_job_wait_and_skips_the_others; via with_env; gate redis;
    except quorum: "it has only mutexes";
    except consul kubernetes: "they do not count waiters";
}

fn recipe_lets_one_job_wait_and_skips_the_others(env: &TestEnv) {
    let page = read("docs/guides/scripts.md");
    let recipe = page.lines().find(|line| line.contains("sync:queue")).unwrap();
    let recipe = recipe.trim_start_matches("$ ").replace("leasehold", "$L").replace(" sync ", " x ");
    let job = |command| recipe.replace("./sync-orders", command);
    let first = Running::start(env.shell(&job("sh -c 'echo; until [ -e go ]; do sleep 0.05; done'")));
    let second = env.shell(&job("echo second")).spawn().unwrap();
    env.await_waiters(1);
    assert_eq!(env.expect(&job("echo third"), 0, ""), "");
    std::fs::write(env.path("go"), "").unwrap();
    first.exits(0);
    assert_eq!(second.wait_with_output().unwrap().stdout, b"second\n");
}
