//! Commands that are meant for several hosts or users need a chosen store. The others keep the user's own.

use crate::common::TestEnv;

/// A fresh machine, with an empty config file and a crontab.
const FRESH: &str = r"unset LEASEHOLD_STORE LEASEHOLD_CONFIG XDG_CONFIG_HOME; export HOME=$PWD; : >c;
    printf '# leasehold: a\n@yearly true\n' >crontab;";
const AS_PID_1: &str = "unshare --map-root-user --pid --fork --mount-proc";

/// Checks that `line` is refused with the `advice`, before it has touched any store.
#[track_caller]
fn assert_refused(line: &str, advice: &str) {
    let env = TestEnv::new();
    let errors = env.expect(&format!("{FRESH} {line}"), 64, "");
    assert!(errors.contains(advice), "{line}: {errors}");
    assert!(!env.path(".local").exists(), "{line}");
}

#[test]
fn work_for_several_hosts_needs_a_chosen_store() {
    for line in [
        "$L cron crontab",
        "$L run --cron @yearly x -- echo ran",
        "$L hold --stdin --cron @yearly x",
        "$L jobs declare --cron @yearly x",
        "$L run --campaign x -- echo ran",
    ] {
        assert_refused(line, "LEASEHOLD_STORE=sqlite:");
    }
    for flags in ["--cron @yearly", "--campaign"] {
        let line = format!("{FRESH} LEASEHOLD_STORE=sqlite: $L run {flags} x -- echo ran");
        assert_eq!(TestEnv::new().expect(&line, 0, "ran\n"), "");
    }
}

#[test]
fn periods_and_handles_need_a_chosen_store_in_ci_and_in_a_pod() {
    for (variable, value) in [("CI", "true"), ("CI", "1"), ("KUBERNETES_SERVICE_HOST", "127.0.0.1")] {
        for line in [
            "run --once-per 30days --slot v8 x -- echo ran",
            "hold --stdin --once-per 1day x",
            "jobs declare --once-per 1day x",
            "acquire --ttl 1m x",
        ] {
            assert_refused(&format!("{variable}={value} $L {line}"), &format!("because {variable} is set"));
        }
    }
    for variables in ["CI=", "CI=0", "CI=false", "CI=False", "CI=1 LEASEHOLD_STORE=sqlite:"] {
        let line = "$L acquire --ttl 1m y >/dev/null && $L run --once-per 1day x -- echo ran";
        assert_eq!(TestEnv::new().expect(&format!("{FRESH} export {variables}; {line}"), 0, "ran\n"), "");
    }
}

#[test]
fn named_config_file_needs_a_store() {
    for line in ["$L --config c run x -- echo ran", "LEASEHOLD_CONFIG=c $L ls"] {
        assert_refused(line, "c sets no store: add store = \"URL\"");
    }
}

#[test]
fn shared_lock_file_needs_a_chosen_store() {
    for line in
        ["run -q /var/lock/job -- echo ran", "hold a --and /run/lock/job", "acquire --ttl 1m /var/lock/a"]
    {
        assert_refused(&format!("$L {line}"), "--store sqlite:/var/lib/leasehold/locks.db");
    }
}

#[test]
#[ignore = "needs namespaces"]
fn entry_point_of_a_container_needs_a_chosen_store_but_its_shell_does_not() {
    for line in ["run x -- echo ran", "hold x"] {
        assert_refused(&format!("{AS_PID_1} $L {line}"), "LEASEHOLD_STORE=sqlite:");
    }
    for line in ["$L --store sqlite: run x -- echo ran", "sh -c '$L run x -- echo ran; exit'"] {
        assert_eq!(TestEnv::new().expect(&format!("{FRESH} {AS_PID_1} {line}"), 0, "ran\n"), "");
    }
}

#[test]
fn command_inside_a_run_that_chose_a_store_needs_one_too() {
    const OUTER: &str = "$L --store sqlite:outer.db run a";
    for line in [
        format!("{OUTER} -- $L run b -- echo ran"),
        format!("{OUTER} -- $L run --reentrant a -- echo ran"),
        format!("{OUTER} -- $L acquire --ttl 1m b"),
        format!("{OUTER} -- $L hold --stdin b"),
        format!("{OUTER} -- $L jobs pause b --for 1h"),
        format!("echo '$L ls; exit' >script; {OUTER} -c 'sh script; exit'"),
        format!("{OUTER} --leave-running -- $L ls"),
        format!("LEASEHOLD_ENCLOSING=$({OUTER} --leave-running -- printenv LEASEHOLD_ENCLOSING) $L ls"),
        "echo \"store = 'sqlite:~/outer.db'\" >c; $L --config c run a -- $L ls".into(),
        "LEASEHOLD_STORE=sqlite:~/outer.db $L run a -- env -u LEASEHOLD_STORE $L ls".into(),
        "sed -i 's/true/env -u LEASEHOLD_STORE $L ls/' crontab; $L --store sqlite:outer.db cron crontab --run a"
            .into(),
    ] {
        assert_refused(&line, "export LEASEHOLD_STORE for both, or pass --store sqlite:");
    }
}

#[test]
fn nested_command_runs_if_it_has_a_store_or_the_outer_run_has_the_default_one() {
    for outer in [
        "$L run a --",
        "$L --store sqlite: run a --",
        "$L --store sqlite:.local/state/leasehold/locks.db run a --",
        "$L --store sqlite:outer.db run a -- env LEASEHOLD_STORE=sqlite:",
        "LEASEHOLD_STORE=sqlite:~/outer.db $L run a --",
        "mkdir -p .config/leasehold; echo \"store = 'sqlite:~/outer.db'\" >.config/leasehold/config.toml; $L run a --",
    ] {
        let line = format!("{FRESH} umask 077; {outer} $L run b -- echo ran");
        assert_eq!(TestEnv::new().expect(&line, 0, "ran\n"), "", "{outer}");
    }
    for inner in ["--store sqlite: run b -- true", "config show"] {
        let line = format!("{FRESH} $L --store sqlite:outer.db run a -- $L {inner} >/dev/null");
        assert_eq!(TestEnv::new().expect(&line, 0, ""), "", "{inner}");
    }
}

#[test]
fn everything_else_keeps_the_default_store() {
    for line in [
        "KUBERNETES_SERVICE_HOST=127.0.0.1 $L run x -- echo ran",
        "$L run --once-per 1year x -- echo ran",
        "$L run --record x -- echo ran",
        "CI=1 $L run --record x -- echo ran",
        "$L acquire --ttl 1m x | CI=1 $L release - && echo ran",
        "$L --config /dev/null run x -- echo ran",
        "$L --config c --store sqlite: run /var/lock/x -- echo ran",
        "$L --config c config show >/dev/null && echo ran",
        "$L cron --check crontab >/dev/null && echo ran",
    ] {
        assert_eq!(TestEnv::new().expect(&format!("{FRESH} {line}"), 0, "ran\n"), "", "{line}");
    }
    let line = format!("{FRESH} $L run --explain --cron @yearly x -- true | grep -c 'next tick'");
    assert!(TestEnv::new().expect(&line, 0, "5\n").contains("this will not run: no store is set"));
}
