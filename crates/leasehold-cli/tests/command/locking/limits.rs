//! The maximum run time, huge durations, very many names, and a forbidden store.

use leasehold_chaos::servers::RedisServer;

use crate::common::{TestEnv, is_alive, json_lines, parse_pid, text};

#[test]
fn max_time_stops_all_processes_and_has_its_own_exit_code() {
    let env = TestEnv::new();
    let running =
        env.start(&["--max-time", "3", "-k", "100ms", "-o"], "trap '' TERM; sleep 100 & echo $!; wait");
    let child = parse_pid(&running.first_line);
    assert_eq!(
        running.finish(),
        (Some(122), String::new(), "leasehold: stopped the command after 3s (--max-time)\n".into())
    );
    assert!(!is_alive(child) && env.is_free());
    env.expect("$L run --max-time 1m x -c 'exit 3'", 3, "");
    // A command that exits 0 on TERM has still not done its job.
    let once = "$L run --once-per 1h --slot k x";
    env.expect(
        &format!("{once} --max-time 2 -c 'trap exit TERM; sleep 100 & wait'; {once} -- true"),
        122,
        "",
    );
}

#[test]
#[ignore = "needs redis"]
fn names_that_do_not_fit_into_the_environment_are_left_out_of_it() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(format!("{}?timeout=30s", server.url()));
    env.expect("$L run --ttl 5m $(seq 3971) -c 'echo \"$LEASEHOLD_OWNERS\" | wc -l'", 0, "3971\n");
    let script = "$L run --ttl 5m --status-fd 3 $(seq 3972) -c 'echo ${LEASEHOLD_NAMES-unset}' 3> events";
    let errors =
        env.expect(&format!("{script} && grep acquired events | grep -vc names"), 0, "unset\n3972\n");
    assert!(errors.contains("too many names for the environment"), "{errors}");
}

#[test]
#[ignore = "needs redis"]
fn local_store_can_be_forbidden() {
    let (env, server) = (TestEnv::new(), RedisServer::start());
    std::fs::write(env.path("config"), "local-store = \"deny\"\n").unwrap();
    let cron = r#"env -i HOME=$PWD "$(command -v $L)" --config config"#;
    let errors = env.expect(&format!("{cron} run x -- echo ran"), 64, "");
    assert!(errors.contains("no store is set") && errors.contains("config:1"), "{errors}");
    assert!(!env.path(".local").exists());
    env.expect(&format!("{cron} --store {} run x -- echo ran", server.url()), 0, "ran\n");
    env.expect(&format!("{cron} --store sqlite: run --local-store allow x -- echo ran"), 0, "ran\n");
    env.expect("LEASEHOLD_LOCAL_STORE=deny $L acquire --ttl=30s x", 64, "");
    assert!(text(&env.run(["--local-store", "deny", "ls"]).stderr).contains("forbids sqlite:/"));
    let ring = format!("ring:?node={}&node=memory:", server.url());
    assert!(
        text(&env.run(["--local-store", "deny", "--store", &ring, "ls"]).stderr).contains("forbids ring:")
    );
    env.expect("$L --local-store deny config show | grep -c 'deny .*command line'", 0, "1\n");
}

/// The longest duration that is not "forever".
const HUGE: &str = "18446744073709551615s999ms";

#[test]
fn duration_that_overflows_is_a_usage_error() {
    let (env, overflow) = (TestEnv::new(), "18446744073709551615s1000ms");
    std::fs::write(env.path("config"), format!("[run]\nwait = \"{overflow}\"\n")).unwrap();
    for command in [
        format!("$L run -w {overflow}"),
        format!("$L run --once-per {overflow}"),
        "$L run --ttl 0.5s18446744073709551615.5s".into(),
        format!("LEASEHOLD_TTL={overflow} $L run"),
        "$L --config config run".into(),
    ] {
        let errors = env.expect(&format!("{command} x -- echo ran"), 64, "");
        assert!(errors.contains("the duration is too long"), "{errors}");
    }
}

#[test]
fn huge_duration_works_or_is_a_usage_error() {
    let env = TestEnv::new();
    let holding = env.hold(&["x"]);
    for (code, command) in [
        (64, "$L run --ttl HUGE y -- true"),
        (64, "$L run --kill-after HUGE y -- true"),
        (64, "$L run --once-per HUGE y -- true"),
        (64, "$L renew --ttl HUGE $($L acquire --ttl 1m z | cut -f3)"),
        (0, "$L run --max-time HUGE y -- true"),
        (0, "$L run --explain -w HUGE --max-time HUGE --hold-at-least HUGE y -- true"),
        (0, "$L wait -w HUGE --free y"),
        (0, "$L ask -w HUGE --why test y"),
        (0, "$L watch --interval HUGE --for 100ms"),
    ] {
        env.expect(&format!("{} > /dev/null", command.replace("HUGE", HUGE)), code, "");
    }
    let mut waiter = env.spawn(["run", "-w", HUGE, "x", "--", "true"]);
    env.await_waiters(1);
    holding.terminate();
    assert_eq!(waiter.wait().unwrap().code(), Some(0));
}

#[test]
fn too_many_names_cause_a_failed_event() {
    for (verb, command) in [("run", "-- true"), ("hold", ""), ("acquire", "--ttl=30s")] {
        let errors = TestEnv::new().expect(&format!("$L {verb} --json $(seq 65537) {command}"), 64, "");
        let last = json_lines(errors.as_bytes()).pop().unwrap();
        assert!(last["event"] == "failed" && last["code"] == 64, "{verb}");
    }
}

#[test]
fn too_many_names_are_refused_before_any_is_looked_up() {
    let env = TestEnv::new();
    // A search of the PATH would find the last name, and warn of it.
    let errors = env.expect("$L run -q $(seq 70000) sh -- true", 64, "");
    assert!(errors.contains("the limit is 65536") && errors.lines().count() == 1, "{errors}");
    assert!(!env.path("locks.db").exists());
}
