//! A scheduled job that exits 0 after a termination signal has failed, but is not retried.

use rustix::process::Signal;

use crate::common::{TestEnv, eventually, json_lines, parse_pid, send, state};
use crate::processes::terminal::Terminal;

const JOB: [&str; 5] = ["--once-per", "1day", "--slot", "v8", "--retry-failed"];
/// The usual clean-up trap, after which the script goes on to its end.
const TRAPS: &str = "trap : EXIT HUP INT TERM; sh -c \"echo up; exec sleep 120\"; true";

fn retry() -> String {
    format!("$L run {} x -- echo ran", JOB.join(" "))
}

#[track_caller]
fn assert_is_unconfirmed(env: &TestEnv, code: i32) {
    env.exits(1, ["jobs", "check"]);
    let run = &json_lines(&env.exits(0, ["jobs", "history", "--json", "x"]).stdout)[0];
    assert!(run["state"] == "interrupted" && run["code"] == code, "{run}");
    assert!(env.expect(&retry(), code, "").contains("`leasehold jobs clear --slot=v8 x`"));
}

#[test]
fn exit_0_after_a_forwarded_signal_fails() {
    for (flags, signal, code) in [
        (&["-q"][..], Signal::TERM, 143),
        (&[], Signal::HUP, 129),
        (&["--wait-for-children"], Signal::TERM, 143),
    ] {
        let env = TestEnv::new();
        let job = env.start(&[&JOB[..], flags].concat(), TRAPS);
        job.signal(signal);
        assert!(job.exits(code).contains("exited 0 after signal"));
        assert_is_unconfirmed(&env, code);
    }
}

#[test]
fn exit_0_after_an_ask_fails() {
    let env = TestEnv::new();
    let job = env.start(&[&JOB[..], &["--on-ask", "term", "--ttl", "10s"]].concat(), TRAPS);
    env.exits(0, ["ask", "x", "--why", "hotfix"]);
    job.exits(143);
    assert_is_unconfirmed(&env, 143);
}

/// As when a service manager signals all processes, and the runner is the last to react.
#[test]
fn exit_0_before_the_signal_is_forwarded_fails() {
    let env = TestEnv::new();
    env.expect(&format!("$L run {} x -c 'kill $PPID'", JOB.join(" ")), 143, "");
    assert_is_unconfirmed(&env, 143);
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn exit_0_after_ctrl_c_fails_even_if_the_front_is_slow() {
    let env = TestEnv::new();
    std::fs::write(env.path("job"), TRAPS).unwrap();
    let front = format!("echo $$ >front; exec $L run {} x -- sh job", JOB.join(" "));
    // This shell has no job control, so it goes on waiting for a front that is stopped.
    let mut terminal = Terminal::with(&env, &["sh", "-c", &format!("trap : INT; sh -c '{front}'; true")]);
    terminal.wait_for("up");
    let front = parse_pid(&env.await_file("front"));
    send(front, Signal::STOP);
    eventually("the front is stopped", || state(front) == Some('T'));
    terminal.type_text("\x03");
    eventually("the lock is free", || env.is_free());
    assert_is_unconfirmed(&env, 130);
}

#[test]
fn failure_after_a_signal_is_retried() {
    let env = TestEnv::new();
    let job = env.start(&JOB, &format!("{TRAPS}; exit 143"));
    job.signal(Signal::TERM);
    job.exits(143);
    env.expect(&retry(), 0, "ran\n");
}

#[test]
fn signal_after_the_exit_leaves_a_success() {
    let env = TestEnv::new();
    let mut job = env.launch_with_stdin([&["run"], &JOB[..], &["x", "-c", "echo $$; cat"]].concat());
    let guardian = job.guardian();
    send(guardian, Signal::STOP);
    eventually("the guardian is stopped", || state(guardian) == Some('T'));
    drop(job.child.stdin.take());
    eventually("the command has exited", || state(parse_pid(&job.first_line)) == Some('Z'));
    job.signal(Signal::TERM);
    send(guardian, Signal::CONT);
    job.exits(0);
    env.expect(&retry(), 0, "");
}

#[test]
fn run_without_a_schedule_keeps_its_exit_code() {
    for flags in [&[][..], &["--campaign"], &["--record"]] {
        let env = TestEnv::new();
        let run = env.start(flags, TRAPS);
        run.signal(Signal::TERM);
        run.exits(0);
    }
}
