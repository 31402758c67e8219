//! Runs the tests of stopping a job again, as an unprivileged user under a `/proc` with `hidepid=2`.
//!
//! There, `sleep` is hidden even from that user, so most jobs have a process that the command cannot see. The tests
//! themselves see it in a second `/proc`.
#![cfg(not(leasehold_posix))]

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use crate::common::{LEASEHOLD, TestEnv, text};

/// Runs as root, and as the first process of new pid and mount namespaces. Its arguments are the command under test,
/// the directory of this crate, and the tests' program with its arguments.
const SCRIPT: &str = r#"
set -e
as_user() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
mount -t tmpfs -o mode=755 tmpfs .
cd "$PWD"

# Lets the user reach a path below a private directory, by mounting an open one with the same subdirectories over it.
expose() {
    as_user test -x "$1" && return
    expose "$(dirname "$1")"
    as_user test -x "$1" && return
    mkdir -m 755 open
    for entry in "$1"/* "$1"/.[!.]*; do
        if [ -d "$entry" ]; then mount --rbind --mkdir "$entry" "open/${entry##*/}"; fi
    done
    mv open "open-$((++opened))"
    mount --rbind "open-$opened" "$1"
}
for path in "$PWD" "${@:1:3}"; do expose "$path"; done

install -d -o 65534 home tmp
# The cached PostgreSQL data belongs to another user.
mount -t tmpfs -o uid=65534 --mkdir tmpfs "$2/../../target/test-tools/initdb"
mount -t proc --mkdir proc all
# The user is not in group 0, which this option exempts.
mount -t proc -o hidepid=2 proc /proc
# A program that its user cannot read is not dumpable, like `ssh-agent`.
install -D -m 111 -t bin "$(command -v sleep)"
export HOME=$PWD/home TMPDIR=$PWD/tmp PATH=$PWD/bin:$PATH LEASEHOLD_TEST_PROC=$PWD/all LEASEHOLD_TEST_HIDEPID=2
as_user sh -c 'sleep 100 & while [ -e /proc/$! ]; do sleep 0.01; done; [ -e all/$! ] && kill $!'

cd "$2"
as_user "${@:3}" &
wait $!
"#;

/// These tests expect to read the name, the arguments or the environment of `sleep`.
const NEED_VISIBLE_SLEEP: [&str; 3] = [
    "processes::background::awaited_daemon_is_named_only_on_a_terminal_and_without_quiet",
    "locking::run::store_url_does_not_leak_into_errors_or_child_processes",
    "processes::terminal::store_url_is_not_in_the_arguments_of_child_processes",
];

/// Runs these tests of this program in that environment.
#[track_caller]
fn rerun(tests: &[&str]) {
    let env = TestEnv::new();
    let mut unshare = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        unshare.args(["--map-auto", "--map-root-user"]);
    }
    unshare.args(["--mount", "--pid", "--fork", "--kill-child", "bash", "-c", SCRIPT, "bash"]);
    unshare.args([LEASEHOLD, env!("CARGO_MANIFEST_DIR")]).arg(std::env::current_exe().unwrap());
    unshare.args(["--include-ignored", "--test-threads=6", "--exact"]).args(tests);
    let mut child = unshare.current_dir(env.dir.path()).stdout(Stdio::piped()).spawn().unwrap();
    // Each line is passed on at once, so that a test that hangs is named.
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let printed: Vec<_> = lines.inspect(|line| println!("> {line}")).collect();
    assert!(child.wait().unwrap().success());
    let summary = format!("test result: ok. {} passed", tests.len());
    assert!(printed.iter().any(|line| line.starts_with(&summary)), "not every test has run");
}

/// Runs the tests whose names start with one of these prefixes.
#[track_caller]
fn rerun_all(prefixes: &[&str]) {
    let list = Command::new(std::env::current_exe().unwrap()).arg("--list").output().unwrap().stdout;
    let mut tests = Vec::new();
    for prefix in prefixes {
        let before = tests.len();
        let names = text(&list).lines().filter_map(|line| line.strip_suffix(": test"));
        tests.extend(names.filter(|name| name.starts_with(prefix) && !NEED_VISIBLE_SLEEP.contains(name)));
        assert!(tests.len() > before, "no test starts with {prefix}");
    }
    rerun(&tests);
}

#[test]
#[ignore = "needs users, namespaces, setpriv, redis"]
fn selection() {
    rerun(&[
        "locking::limits::max_time_stops_all_processes_and_has_its_own_exit_code",
        "processes::background::lost_lock_stops_the_descendants",
        "processes::faults::command_of_a_killed_runner_dies_before_the_next_holder_starts",
        "processes::proc_mounts::hidden_processes_and_their_children_get_one_term",
        "processes::inherited::service_is_left_running_after_a_hang_up_under_nohup",
        "processes::terminal::command_is_not_left_stopped_without_job_control",
        "cron::rules::helpers_do_not_get_the_variables_and_a_job_with_leftovers_is_told_to_wait",
    ]);
}

#[test]
#[ignore = "repeats other tests: scripts/test hidepid"]
fn lost_locks_and_time_limits() {
    rerun_all(&[
        "processes::faults::",
        "locking::breaking::",
        "locking::campaign::",
        "locking::limits::max_time",
        "processes::pipes::",
        "processes::seccomp::lost_lock",
        "processes::survivors::",
    ]);
}

#[test]
#[ignore = "repeats other tests: scripts/test hidepid"]
fn signals_and_leftovers() {
    rerun_all(&[
        "processes::stopping::",
        "processes::background::",
        "locking::scripts::",
        "locking::run::",
        "locking::ask::",
        "processes::guardian::",
        "processes::proc_mounts::",
    ]);
}

#[test]
#[ignore = "repeats other tests: scripts/test hidepid"]
fn terminals_and_nested_runs() {
    rerun_all(&["processes::terminal::", "processes::inherited::", "processes::nested::"]);
}

#[test]
#[ignore = "repeats other tests: scripts/test hidepid"]
fn cron() {
    rerun_all(&["cron::rules::", "cron::migration::", "cron::hosts::process_that_survives"]);
}
