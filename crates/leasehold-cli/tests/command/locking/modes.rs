//! `--shared` and `--permits`: who holds a lock together, and how other subcommands treat several holders.

use std::process::Child;

use leasehold::Mode;
use leasehold_chaos::consul::{ConsulAgent, ConsulLock};
use leasehold_chaos::on_every_store;
use leasehold_chaos::servers::RedisServer;
use leasehold_chaos::site::{Kind, Site};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::{
    Running, TestEnv, closed_port, eventually, is_alive, json_lines, parse_json, read_until, send, text,
    with_env,
};
use crate::processes::tmux::Tmux;

/// Runs a job under the lock `x` until it is finished or dropped. Its first line is its token.
fn holder(env: &TestEnv, flags: &str) -> Running {
    let run = ["run", "-w", "60s", "x", "-c", "echo $LEASEHOLD_TOKEN; exec cat"];
    env.launch_with_stdin(run.into_iter().chain(flags.split_whitespace()))
}

#[track_caller]
fn finish(mut holder: Running) -> String {
    drop(holder.child.stdin.take());
    holder.exits(0)
}

/// Starts a run of `x` that has to wait. Returns it with its message.
fn waiter(env: &TestEnv, flags: &str, script: &str) -> (Child, String) {
    let mut child =
        env.spawn(["run", "-w", "90s", "x", "-c", script].into_iter().chain(flags.split_whitespace()));
    let message = read_until(&mut child, "waiting for x");
    (child, message)
}

#[track_caller]
fn succeeds(child: Child) -> String {
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    text(&output.stdout).trim().to_owned()
}

/// Runs a subcommand, asserts its exit code, and returns both of its outputs.
#[track_caller]
fn output(env: &TestEnv, code: i32, arguments: &str) -> String {
    let output = env.exits(code, arguments.split_whitespace());
    format!("{}{}", text(&output.stdout), text(&output.stderr))
}

/// Asserts that the parts occur in this order, ignoring the alignment of columns.
#[track_caller]
fn assert_shows(text: &str, parts: &[&str]) {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut rest = words.as_str();
    for part in parts {
        rest = rest.split_once(part).unwrap_or_else(|| panic!("no {part:?} in\n{text}")).1;
    }
}

fn tokens(lock: &Value) -> Vec<String> {
    lock["holders"].as_array().unwrap().iter().map(|holder| holder["token"].to_string()).collect()
}

/// Three hold at once, and the waiters then take turns with the one permit that is released.
fn limit_is_reached_and_not_exceeded(env: &TestEnv) {
    let [first, second, third] = [(); 3].map(|()| holder(env, "--permits 3"));
    for mode in ["--permits 3", "--shared", ""] {
        assert_shows(&output(env, 124, &format!("run -n {mode} x -- true")), &["(3 of 3 permits)"]);
    }
    let waiters = [(); 4].map(|()| waiter(env, "--permits 3", "mkdir inside && sleep 0.1 && rmdir inside").0);
    finish(second);
    for waiter in waiters {
        succeeds(waiter);
    }
    assert_eq!(tokens(&env.show()), [&*first.first_line, &*third.first_line]);
    finish(first);
    finish(third);
}

fn writer_follows_all_readers(env: &TestEnv) {
    let [first, second] = [(); 2].map(|()| holder(env, "--shared"));
    let last: u64 = second.first_line.parse().unwrap();
    let (writer, message) = waiter(env, "", "test -e read && echo $LEASEHOLD_TOKEN");
    assert_shows(&message, &["(2 readers)"]);
    finish(first);
    output(env, 124, "wait x --free -w 100ms");
    std::fs::write(env.path("read"), "").unwrap();
    finish(second);
    assert!(succeeds(writer).parse::<u64>().unwrap() > last);
}

fn handles_are_independent(env: &TestEnv, flags: &str, mode: &Value) {
    let acquire = format!("acquire -q -w 60s x --ttl 2m --json {flags}");
    let grants = [(); 2].map(|()| parse_json(output(env, 0, &acquire).as_bytes()));
    let expected = grants.each_ref().map(|grant| grant["token"].to_string());
    eventually("both are listed", || {
        json_lines(&env.run(["ls", "--json"]).stdout).iter().any(|lock| tokens(lock) == expected)
    });
    output(env, 0, &format!("wait x -w 0 --token-above {}", expected[0]));
    for (grant, token) in grants.iter().zip(&expected) {
        assert_eq!(&grant["mode"], mode);
        output(env, 0, &format!("check x --token {token}"));
    }
    let [first, second] = grants.each_ref().map(|grant| grant["handle"].as_str().unwrap());
    env.exits(0, ["release", second]);
    env.exits(123, ["release", second]);
    env.exits(123, ["renew", second]);
    output(env, 1, &format!("check x --token {}", expected[1]));
    env.exits(0, ["renew", "--ttl", "3m", first]);
    env.exits(0, ["release", first]);
    assert!(env.is_free());
}

fn break_takes_one_permit(env: &TestEnv) {
    let [kept, stuck] = [(); 2].map(|()| holder(env, "--permits 2"));
    let token = stuck.first_line.clone();
    env.break_now(&token, "hangs");
    assert_shows(&output(env, 1, &format!("check x --token {token}")), &["was broken", "hangs"]);
    eventually("the broken run ends", || !is_alive(stuck.pid()));
    assert_shows(&stuck.exits(123), &["x was broken by"]);
    finish(holder(env, "--permits 2"));
    finish(kept);
}

fn ask_reaches_every_holder(env: &TestEnv) {
    let parent = std::process::id().to_string();
    let holds = [(); 2]
        .map(|()| env.hold(&["x", "-w", "60s", "--shared", "--on-ask", "release", "--parent", &parent]));
    assert_shows(&output(env, 0, "ask x --why hotfix -w 60s"), &["no longer holds x"; 2]);
    for hold in holds {
        assert_shows(&hold.exits(0), &["hotfix"]);
    }
}

fn every_mode_works(kind: Kind) {
    let site = Site::without_eviction(kind);
    let env = &TestEnv::with_store(site.url_with("timeout=30s"));
    limit_is_reached_and_not_exceeded(env);
    writer_follows_all_readers(env);
    handles_are_independent(env, "--shared", &json!({ "kind": "shared" }));
    handles_are_independent(env, "--permits 2", &json!({ "kind": "permit", "count": 1, "of": 2 }));
    break_takes_one_permit(env);
    ask_reaches_every_holder(env);
}

on_every_store!(every_mode_works; gate sqlite redis; except quorum: "it has only mutexes");

#[test]
#[ignore = "needs redis"]
fn writer_on_a_changing_ring_is_not_listed_as_a_reader() {
    let servers = [RedisServer::start(), RedisServer::start()];
    let [old, new] = servers.each_ref().map(RedisServer::url);
    // The holds that exist while a reader waits at the new node.
    output(&TestEnv::with_store(new.clone()), 0, "acquire x --ttl 5m");
    output(&TestEnv::with_store(old.clone()), 0, "acquire x --ttl 5m --shared");
    let ring = TestEnv::with_store(format!("ring:?removing={old}&adding={new}"));
    assert_shows(&output(&ring, 0, "ls"), &["x 2 claims"]);
}

#[test]
#[ignore = "needs redis"]
fn quorum_rejects_readers_and_permits() {
    let site = Site::start(Kind::Quorum);
    let env = TestEnv::with_store(site.url());
    for command in
        ["run --shared x -- echo ran", "hold --permits 2 x", "acquire --ttl 1m -w forever --shared x"]
    {
        assert_shows(&env.expect(&format!("$L {command}"), 125, ""), &["exclusive", "quorum"]);
    }
    assert!(env.is_free());
}

#[test]
#[ignore = "needs consul"]
fn consul_lock_and_permits_count_together() {
    let agent = ConsulAgent::start();
    let env = TestEnv::with_store(agent.url());
    let consul_runs = || {
        let mut consul = agent.consul();
        let output = consul.args(["lock", "-n=2", "-timeout=2s", "x", "echo ran"]).output().unwrap();
        text(&output.stdout).contains("ran\n")
    };
    let ours = holder(&env, "--permits 2");
    let script = format!("echo >{0}; while [ -e {0} ]; do sleep 0.1; done", env.path("theirs").display());
    let _theirs = ConsulLock::start(&agent, &["-n=2"], "x", &script);
    env.await_file("theirs");
    assert_shows(&output(&env, 124, "run -n --permits 2 x -- true"), &["another library", "2 of 2 permits"]);
    assert!(!consul_runs());
    assert_shows(&output(&env, 125, "run -n --permits 3 x -- true"), &["limit"]);
    let (next, _) = waiter(&env, "--permits 2", "true");
    std::fs::remove_file(env.path("theirs")).unwrap();
    succeeds(next);
    eventually("consul lock gets the free permit", consul_runs);
    finish(ours);
}

#[test]
fn invalid_modes_are_usage_errors_before_connecting() {
    let env = TestEnv::with_store(format!("redis://127.0.0.1:{}", closed_port()));
    for command in ["run x -c true", "hold x", "acquire x"] {
        for limit in ["0", "-1", "1000001", "99999999999", "many"] {
            assert_shows(
                &output(&env, 64, &format!("{command} --permits {limit}")),
                &["--permits", "1 to 1000000"],
            );
        }
        assert_shows(&output(&env, 64, &format!("{command} --shared --permits 2")), &["cannot be used with"]);
    }
    for mode in ["--shared", "--permits 1"] {
        assert_shows(
            &output(&env, 64, &format!("run {mode} --once-per 1h x -- true")),
            &["needs an exclusive lock"],
        );
    }
    assert_shows(
        &output(&env, 0, "run --explain --permits 1000000 x -- true"),
        &["mode 1 of 1000000 permits"],
    );
}

fn killed_holder_frees_only_its_permit(env: &TestEnv) {
    let (killed, survivor) = (holder(env, "--permits 2 --ttl 6s"), holder(env, "--permits 2"));
    let (next, _) = waiter(env, "--permits 2", "true");
    killed.signal(Signal::KILL);
    succeeds(next);
    assert_eq!(killed.finish().0, None);
    assert_eq!(tokens(&env.show()), [&*survivor.first_line]);
    finish(survivor);
}

on_every_store! {
    killed_holder_frees_only_its_permit; via with_env; gate sqlite redis;
    except quorum: "it has only mutexes";
    except consul: "its shortest TTL is 10 s";
}

#[test]
fn reader_waits_behind_a_writer_and_enters_when_it_gives_up() {
    let env = TestEnv::new();
    let first = holder(&env, "--shared");
    let (mut writer, _) = waiter(&env, "", "true");
    env.await_waiters(1);
    let (second, message) = waiter(&env, "--shared", "true");
    assert_shows(&message, &["(1 reader), with 1 in the queue"]);
    env.await_waiters(2);
    send(writer.id().cast_signed(), Signal::TERM);
    assert!(!writer.wait().unwrap().success());
    succeeds(second);
    finish(first);
}

#[test]
fn busy_message_names_the_lock_that_cannot_be_joined() {
    let env = TestEnv::new();
    output(&env, 0, "acquire --ttl 5m --shared x");
    output(&env, 0, "acquire --ttl 5m y");
    assert_shows(&output(&env, 124, "run -n --shared x y -- true"), &["leasehold: y is held by"]);
}

#[test]
fn nested_run_joins_reenters_or_fails_at_once() {
    let env = TestEnv::new();
    let modes = ["", "--shared", "--permits 1", "--permits 2"];
    for (outer, inner) in modes.into_iter().flat_map(|outer| modes.map(|inner| (outer, inner))) {
        let joins = (outer, inner) == ("--shared", "--shared")
            || outer.starts_with("--permits") && inner == "--permits 2";
        let reenters = outer.is_empty() || outer == inner;
        for (flag, runs) in [("", joins), ("--reentrant", joins || reenters)] {
            let script = format!("$L run {outer} x -- $L run -w 20s {flag} {inner} x -- true");
            let errors = env.expect(&script, if runs { 0 } else { 125 }, "");
            assert_eq!(errors.contains("would wait for itself"), !runs, "{script}: {errors}");
        }
    }
}

#[test]
fn nested_run_finds_its_enclosing_run_among_other_holders() {
    let env = TestEnv::new();
    let other = holder(&env, "--permits 2");
    let errors = env.expect("$L run --permits 2 x -- $L run -w 20s --permits 2 x -- true", 125, "");
    assert_shows(&errors, &["could wait for itself", "--reentrant"]);
    let inner = "$L run --reentrant --permits 2 x -- printenv LEASEHOLD_TOKEN";
    env.expect(&format!("$L run --permits 2 x -c '[ $({inner}) = $LEASEHOLD_TOKEN ]'"), 0, "");
    finish(other);
}

#[test]
fn break_by_owner_needs_exactly_one_match() {
    let env = TestEnv::new();
    for owner in ["twin", "twin", "single"] {
        output(&env, 0, &format!("acquire x --shared --ttl 5m --owner {owner}"));
    }
    let all = tokens(&env.show());
    let break_with = |code, flags: &str| output(&env, code, &format!("break x --reason r --delay 0 {flags}"));
    assert_shows(&break_with(1, "--expect-owner twin"), &["2 holders", "--expect-token", &all[0], &all[1]]);
    assert_shows(&break_with(1, "--expect-token 7"), &["nothing was done", "3 readers"]);
    output(&env, 0, "wait x --held-by single -w 0");
    assert_shows(&break_with(0, "--expect-owner single"), &["taken from single"]);
    assert_eq!(tokens(&env.show()), all[..2]);
}

#[test]
fn request_is_pending_until_the_last_holder_that_was_asked_releases() {
    let env = TestEnv::new();
    let [first, second] = [(); 2].map(|()| holder(&env, "--shared"));
    assert_shows(&output(&env, 124, "ask x --why hotfix -w 0"), &["still holds x"; 2]);
    let later = holder(&env, "--shared");
    finish(first);
    assert_eq!(env.show()["asked"]["why"], "hotfix");
    finish(second);
    assert_eq!(env.show()["asked"], Value::Null);
    finish(later);
}

#[test]
#[ignore = "needs tmux"]
fn views_show_every_holder_and_the_modes_of_waiters() {
    let env = TestEnv::new();
    let ann = holder(&env, "--shared --owner ann");
    let bob = holder(&env, "--shared --owner bob --label a\u{1b}b --meta k=v");
    let (writer, _) = waiter(&env, "--owner cat", "true");
    env.await_waiters(1);
    let (permit, _) = waiter(&env, "--owner dan --permits 4", "true");
    env.await_waiters(2);
    let (label, token) = ("a\\u{1b}b", &*bob.first_line);
    assert_shows(&output(&env, 0, "ls"), &["x 2 readers - - 2", "x ann", "x bob", label]);
    assert_shows(
        &output(&env, 0, "show x"),
        &["2 readers", "ann", "bob", token, label, "k=v", "1 cat exclusive", "2 dan 1 of 4 permits"],
    );
    assert_shows(
        &output(&env, 0, "show --graph"),
        &["ann └─ holds x", "shared", "with bob", token, "1. cat", "2. dan", "1 of 4 permits"],
    );
    let graph = parse_json(output(&env, 0, "show x --graph --json").as_bytes());
    assert_eq!(tokens(&graph["groups"][0]), [&*ann.first_line, token]);
    assert_eq!(env.show()["queue"][1]["mode"], json!({ "kind": "permit", "count": 1, "of": 4 }));

    let terminal = Tmux::new(&env);
    terminal.type_line("$L top --interval 100ms");
    terminal.wait_for("2 readers");
    terminal.keys(&["/", "b", "o", "b", "Enter", "Enter"]);
    for part in [") sh -c, exclusive", ") sh -c, 1 of 4 permits", "  ann (", "  bob ("] {
        terminal.wait_for(part);
    }

    let watch = env.launch(["watch", "--interval", "100ms", "--count", "1", "--for", "60s"]);
    assert_shows(&watch.first_line, &["held x by ann", "shared"]);
    finish(bob);
    assert_shows(&watch.finish().1, &["held x by bob", "left x was held by bob"]);
    finish(ann);
    succeeds(writer);
    succeeds(permit);
}

#[test]
fn output_for_exclusive_locks_mentions_no_modes() {
    let env = TestEnv::new();
    let held = holder(&env, "");
    let (next, _) = waiter(&env, "", "true");
    env.await_waiters(1);
    for command in ["ls -l", "show x", "show --graph", "run --explain x -c true"] {
        let both = output(&env, 0, command) + &output(&env, 0, &format!("{command} --json"));
        let both = both.replace(&env.url(), "").to_lowercase();
        assert!(!["mode", "exclusive", "holders", "groups"].iter().any(|word| both.contains(word)), "{both}");
    }
    finish(held);
    succeeds(next);
}

#[test]
#[ignore = "needs tmux"]
fn views_stay_usable_with_a_thousand_readers() {
    let env = TestEnv::new();
    let reader = leasehold::blocking::connect(&env.url()).unwrap().mutex("x").mode(Mode::Shared);
    let guards: Vec<_> =
        (0..1000).map(|n| reader.clone().label(format!("r{n}.")).try_lock().unwrap()).collect();
    let (mut writer, message) = waiter(&env, "--owner writer", "true");
    assert_shows(&message, &["and 997 more (1000 readers)"]);
    env.await_waiters(1);
    assert_shows(&output(&env, 0, "ls"), &["1000 readers", "990 more (-l)"]);
    for (command, lines) in [("ls", 13), ("ls -l", 1002), ("show x", 1010), ("show --graph", 1002)] {
        assert_eq!(output(&env, 0, command).lines().count(), lines, "{command}");
    }
    assert_eq!(tokens(&env.show()).len(), guards.len());
    let terminal = Tmux::new(&env);
    terminal.type_line("$L top");
    terminal.wait_for("1000 readers");
    terminal.keys(&["Enter"]);
    terminal.wait_for("writer (");
    terminal.keys(&["End"]);
    terminal.wait_until("the oldest event is shown", |screen| screen.contains("\"r0.\" (token"));
    writer.kill().unwrap();
    writer.wait().unwrap();
}

#[test]
fn hold_takes_a_permit_of_each_name() {
    let env = TestEnv::new();
    let parent = std::process::id().to_string();
    let holds = [(); 2].map(|()| env.launch(["hold", "--permits", "2", "-n", "x", "y", "--parent", &parent]));
    env.exits(124, ["acquire", "--ttl=30s", "--permits", "2", "-n", "y"]);
    env.exits(124, ["acquire", "--ttl=30s", "--shared", "-n", "x"]);
    for hold in holds {
        assert_eq!(hold.terminate().0, Some(0));
    }
}
