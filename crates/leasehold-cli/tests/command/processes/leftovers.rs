//! What a command leaves running by default: stopped work fails the run, and a daemon does not.

use rustix::process::Signal;

use crate::common::{TestEnv, json_lines};

/// Exits only once the daemon has its session.
const DAEMON: &str =
    "setsid sh -c \": >up; exec sleep 120\" >/dev/null 2>&1 & until [ -e up ]; do sleep 0.01; done";

#[test]
fn stopped_work_is_a_failure_that_is_not_retried() {
    for work in ["sh work &", "echo | tee >(sh work) >/dev/null", "timeout 200 sh work &"] {
        // macOS loses sight of a group whose parent has exited.
        if cfg!(leasehold_posix) && work.starts_with("timeout") {
            continue;
        }
        let env = TestEnv::new();
        std::fs::write(env.path("work"), "echo $$ >pid; exec sleep 120").unwrap();
        let started = "until [ -s pid ]; do :; done; while grep -qsvx sleep /proc/$(<pid)/comm; do :; done";
        let job = "$L run --once-per 1year --slot a";
        let errors = env.expect(&format!("{job} x -- bash -c '{work}\n{started}'"), 121, "");
        for part in ["\"sleep\" (pid ", "--wait-for-children", "--leave-running", "--kill-leftovers"] {
            assert!(errors.contains(part), "{work}: {errors}");
        }
        let run = &json_lines(&env.exits(0, ["jobs", "history", "--json", "x"]).stdout)[0];
        assert!(run["state"] == "failed" && run["code"] == 121, "{run}");
        env.expect(&format!("{job} x -- echo ran"), 121, "");
        let errors = env.expect(&format!("{job} --retry-failed x -- echo ran"), 121, "");
        let clear = errors.split('`').nth(1).unwrap();
        env.expect(&format!("{clear} >/dev/null && {job} x -- echo ran"), 0, "ran\n");
    }
}

#[test]
fn own_exit_code_121_is_retried() {
    let job = "$L run --once-per 1day --slot a --retry-failed x";
    TestEnv::new().expect(&format!("{job} -c 'exit 121'; {job} -- echo ran"), 0, "ran\n");
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn daemon_does_not_fail_the_run_and_does_not_hide_work() {
    let errors = TestEnv::new().expect(&format!("$L run x -c '{DAEMON}'"), 0, "");
    assert!(errors.contains("left running") && !errors.contains("failed"), "{errors}");
    let daemons = format!("for n in 1 2 3 4 5 6; do rm -f up; {DAEMON}; done");
    let script = format!("ln -s /bin/sleep work; $L run x -c '{daemons}; ./work 120 & {daemons}'");
    assert!(TestEnv::new().expect(&script, 121, "").contains("stopped \"work\""));
}

#[test]
fn own_failure_and_a_signal_keep_their_exit_codes() {
    let env = TestEnv::new();
    env.expect("$L run x -c 'sleep 120 & exit 3'", 3, "");
    let run = env.start(&[], "trap 'sleep 120 & exit 0' TERM; echo; while sleep 0.05; do :; done");
    run.signal(Signal::TERM);
    run.exits(0);
}

#[test]
fn kill_leftovers_is_a_flag_a_variable_and_a_setting() {
    let env = TestEnv::new();
    std::fs::write(env.path("config"), "[run]\nkill-leftovers = true\n").unwrap();
    for (start, code) in [
        ("$L run --kill-leftovers", 0),
        ("LEASEHOLD_KILL_LEFTOVERS=1 $L run", 0),
        ("$L --config config run", 0),
        ("$L --config config run --kill-leftovers=no", 121),
    ] {
        let errors = env.expect(&format!("{start} x -c 'sleep 120 &'"), code, "");
        assert!(errors.contains("stopped \""), "{start}: {errors}");
    }
    env.expect("$L --config config run --wait-for-children x -c '(sleep 2; echo done) &'", 0, "done\n");
    env.expect("LEASEHOLD_KILL_LEFTOVERS=perhaps $L run x -- echo ran", 64, "");
    env.expect("$L run --kill-leftovers --leave-running x -- echo ran", 64, "");
}

#[test]
fn work_that_ends_soon_is_awaited_whatever_kill_after_is() {
    let script =
        "$L run --kill-after 0 x -c '(while kill -0 $$; do :; done; sleep 0.2; echo done) 2>/dev/null &'";
    assert_eq!(TestEnv::new().expect(script, 0, "done\n"), "");
}

#[test]
fn failed_command_and_kill_leftovers_get_no_longer_wait() {
    let env = TestEnv::new();
    for (flags, code) in [("", 3), ("--kill-leftovers", 0)] {
        env.expect(&format!("$L run -k 0 {flags} x -c '(sleep 4; echo done) & exit {code}'"), code, "");
    }
}
