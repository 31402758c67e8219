//! What `ls`, `show`, `ask` and a waiting run report about holders.

use std::io::{BufRead as _, BufReader};

use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::wall_clock::WallClock;
use rustix::process::Signal;
use serde_json::json;

use crate::common::{LEASEHOLD, TestEnv, parse_json, send, text, with_env};

on_every_store!(lock_is_listed_with_user_and_program_before_the_command_starts; via with_env; gate redis);

fn lock_is_listed_with_user_and_program_before_the_command_starts(env: &TestEnv) {
    let listed = env.run(["run", "x", "--", "env", "PASSWORD=hunter2", LEASEHOLD, "ls", "--json"]).stdout;
    let holder = &parse_json(&listed)["holder"];
    assert_eq!((&holder["command"], &holder["meta"]), (&json!("env"), &json!({})));
    env.expect("id -un", 0, &format!("{}\n", holder["user"].as_str().unwrap()));
    env.expect("$L ls", 0, &format!("no Leasehold locks found in {}\n", env.searched()));
    // User and program are omitted if the label needs the space.
    env.expect(&format!("$L run --label {} x -- true", "a".repeat(3980)), 0, "");
}

#[test]
fn patterns_work_in_ls_show_and_ask_and_a_literal_name_wins() {
    let env = TestEnv::new();
    env.exits(0, ["acquire", "--ttl", "5m", "t:1:a", "t:2:a", "t:2:b", "t:?:b"]);
    for command in ["ls", "show", "ask --why test"] {
        env.expect(&format!("$L {command} --json 't:*:a' | grep -o 't:.:.'"), 0, "t:1:a\nt:2:a\n");
    }
    env.expect(
        "$L ask --why test 't:?:b' | cut -d ' ' -f 2-",
        0,
        "(handle) holds t:?:b and does not listen for requests\n",
    );
}

#[test]
#[ignore = "needs script"]
fn ls_fits_eighty_columns_and_the_long_form_cuts_nothing() {
    let (env, name, wide) = (TestEnv::new(), "n".repeat(200) + ":7", "漢".repeat(30));
    env.exits(0, ["acquire", "--ttl=30s", &name, "--owner", &"o".repeat(60), "--label", &wide]);
    assert!(text(&env.run(["ls"]).stdout).contains(&name), "names are not truncated in a pipe");
    let short = env.shell("NO_COLOR=1 script -qec 'stty cols 80; $L ls' /dev/null").output().unwrap().stdout;
    let columns = text(&short).lines().map(|line| line.chars().count() + line.matches('漢').count());
    assert!(columns.max().unwrap() <= 80 && text(&short).contains("nnn:7 "), "{}", text(&short));
    let long = env.run(["ls", "--long"]).stdout;
    assert!(text(&long).contains(&name) && text(&long).contains(&wide));
}

#[test]
#[ignore = "needs redis"]
fn ages_follow_the_servers_clock_and_killed_waiters_are_not_counted() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    env.exits(0, ["acquire", "x", "--ttl", "5m"]);
    let mut waiters = [(); 3].map(|()| env.leasehold(["hold", "-q", "x"]).spawn().unwrap());
    env.await_waiters(3);
    let clock = WallClock::new(env.dir.path());
    for (waiter, (left, hours)) in waiters.iter_mut().zip([(2, 5), (1, -5), (0, 0)]) {
        waiter.kill().unwrap();
        waiter.wait().unwrap();
        clock.set_offset(hours * 3_600_000_000);
        let mut ls = env.leasehold(["ls"]);
        clock.apply_to(&mut ls);
        let listed = ls.output().unwrap().stdout;
        let cells: Vec<_> = text(&listed).split_whitespace().rev().collect();
        assert!(cells[2] == left.to_string() && cells[3].ends_with('s'), "{}", text(&listed));
        assert_eq!(env.show()["queue"].as_array().unwrap().len(), left);
    }
}

on_every_store! {
    waiting_run_reports_each_holder; via with_env; gate redis;
    except consul kubernetes: "they do not count waiters";
    except etcd: "a waiter watches only the claim before it";
}

fn waiting_run_reports_each_holder(env: &TestEnv) {
    let first = env.start(&["--owner", "first"], "echo; exec sleep 100");
    let mut second = env.spawn(["hold", "-q", "x", "--owner", "second"]);
    env.await_waiters(1);
    let mut third = env.shell("$L run x -- true").spawn().unwrap();
    env.await_waiters(2);
    first.terminate();
    let lines: Vec<_> =
        BufReader::new(third.stderr.as_mut().unwrap()).lines().take(2).map(Result::unwrap).collect();
    send(second.id().cast_signed(), Signal::TERM);
    assert!(lines[0].contains("held by first for ") && lines[0].contains(&env.location()), "{lines:?}");
    assert_eq!(lines[1], "leasehold: waiting for x, now held by second");
    assert!(second.wait().unwrap().success() && third.wait().unwrap().success());
}
