//! `hold`: until a signal, the end of another process or of its input, or the loss of the lock.

use std::io::{BufRead as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, Stdio};

use leasehold_chaos::servers::RedisServer;
use rustix::process::Signal;

use crate::common::{Running, TestEnv, eventually, expect_line, send, text};

fn sleeper() -> Child {
    Command::new("sleep").arg("1000").spawn().unwrap()
}

#[test]
fn hold_releases_on_a_termination_signal() {
    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT] {
        let env = TestEnv::new();
        let holding = env.hold(&["x", "--label", "freeze", "--ttl", "60s", "--owner", "unit 7"]);
        let shown = env.show();
        assert_eq!(holding.first_line, format!("x\t{}", shown["holder"]["token"]));
        assert_eq!(
            (&shown["holder"]["label"], &shown["holder"]["pid"]),
            (&"freeze".into(), &holding.pid().into())
        );
        assert_eq!(shown["holder"]["owner"], "unit 7");
        let busy = env.run(["hold", "-n", "x"]);
        assert_eq!((busy.status.code(), text(&busy.stdout)), (Some(124), ""));
        assert!(text(&busy.stderr).contains("x is held by"), "{busy:?}");
        // Other signals are ignored.
        holding.signal(Signal::USR1);
        holding.signal(signal);
        assert_eq!(holding.finish().0, Some(0), "{signal:?}");
        assert!(env.is_free());
    }
}

#[test]
fn hold_ends_with_its_parent() {
    let env = TestEnv::new();
    let mut parent = sleeper();
    let holding = env.hold(&["x", "--parent", &parent.id().to_string()]);
    let other = env.hold(&["y"]);
    let mut waiting = env.spawn(["hold", "y", "--parent", &parent.id().to_string()]);
    expect_line(&mut waiting, "waiting for y");
    // The parent is not reaped yet: on Linux, a zombie must count as exited.
    parent.kill().unwrap();
    #[cfg(leasehold_posix)]
    parent.wait().unwrap();
    assert_eq!(holding.finish().0, Some(0));
    assert_eq!(waiting.wait().unwrap().code(), Some(125));
    expect_line(&mut waiting, "the parent exited before the lock was free");
    assert!(env.is_free());
    assert_eq!(other.terminate().0, Some(0));
    parent.wait().unwrap();
    let gone = env.exits(64, ["hold", "x", "--parent", &parent.id().to_string()]);
    assert!(text(&gone.stderr).contains("--parent"), "{gone:?}");
    for invalid in [
        &["hold"][..],
        &["hold", "x", "--parent", "0"],
        &["hold", "", "-n"],
        &["hold", "x", "--ttl", "2years"],
    ] {
        env.exits(64, invalid);
    }
}

#[test]
fn hold_prints_one_line_per_lock() {
    let env = TestEnv::new();
    let holding = env.hold(&["b", "a", "--json"]);
    holding.signal(Signal::TERM);
    let first = holding.first_line.clone();
    let (code, rest, _) = holding.finish();
    assert_eq!(code, Some(0));
    let all = format!("{first}\n{rest}");
    let names: Vec<&str> = all.lines().filter_map(|line| line.split('\t').next()).collect();
    assert_eq!(names, ["b", "a"], "{all}");
}

#[test]
#[ignore = "needs redis"]
fn failed_release_exits_125() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let mut holding = env.hold(&["x", "--ttl", "60s"]);
    server.pause();
    holding.signal(Signal::TERM);
    crate::common::read_until(&mut holding.child, "cannot be released yet");
    let (code, _, errors) = holding.terminate();
    server.resume();
    assert!(errors.contains("could not release the lock x; it expires in "), "{errors}");
    assert_eq!(code, Some(125), "{errors}");
}

#[test]
fn killed_hold_frees_the_lock() {
    let env = TestEnv::new();
    let holding = env.hold(&["x", "--ttl", "100s"]);
    holding.signal(Signal::KILL);
    holding.finish();
    let next = env.hold(&["x", "-w", "20s"]);
    assert_eq!(next.terminate().0, Some(0));
}

pub(crate) fn close_with(mut holding: Running, written: &str) -> Running {
    holding.child.stdin.take().unwrap().write_all(written.as_bytes()).unwrap();
    holding
}

#[test]
fn with_stdin_signals_end_neither_a_hold_nor_a_wait() {
    let env = TestEnv::new();
    let arguments = ["hold", "x", "--stdin", "--ttl", "10s"];
    let holding = env.launch_with_stdin(arguments);
    let waiting = env.leasehold(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    env.await_waiters(1);
    for signal in [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT, Signal::USR2, Signal::TSTP] {
        holding.signal(signal);
        send(waiting.id().cast_signed(), signal);
    }
    env.await_renewals(1);
    assert_eq!(env.show()["holder"]["pid"], holding.pid());
    close_with(holding, &"more than a pipe takes".repeat(10_000)).exits(0);
    let mut next = Running::of(waiting);
    env.remove_lock();
    expect_loss(&mut next);
    close_with(next, "").exits(123);
}

fn expect_loss(holding: &mut Running) {
    let mut line = String::new();
    holding.stdout.read_line(&mut line).unwrap();
    assert_eq!(line, "lost\n");
}

#[test]
#[ignore = "needs redis"]
fn with_stdin_an_expired_lock_is_not_freed_before_the_work_ends() {
    let server = RedisServer::start();
    let env = TestEnv::with_store(server.url());
    let mut holding = env.launch_with_stdin(["hold", "x", "--stdin", "--ttl", "3s"]);
    // The store's lease outlasts the holder's, as after renewals whose replies were lost.
    let mut client = server.connect();
    for command in ["MULTI", "PEXPIRE x 60000", "CLIENT PAUSE 60000 WRITE", "EXEC"] {
        client.call(&command.split(' ').collect::<Vec<_>>()).unwrap();
    }
    expect_loss(&mut holding);
    server.cli(&["CLIENT", "UNPAUSE"]);
    env.exits(124, ["run", "x", "-w", "1s", "--", "true"]);
    close_with(holding, "").exits(123);
}

#[test]
fn job_counts_only_with_an_exit_code_and_shares_its_record_with_run() {
    let env = TestEnv::new();
    let job =
        ["hold", "x", "--stdin", "--once-per", "1day", "--slot", "a", "--retry-failed", "--metrics-file=m"];
    for written in ["", "256", "0\n1\n", "done", &format!("0{:100}", 1)] {
        let errors = close_with(env.launch_with_stdin(job), written).exits(125);
        assert!(errors.contains("counts as a crash"), "{errors}");
    }
    for arguments in [&job[..], &["hold", "x", "--stdin", "--record"]] {
        let losing = env.launch_with_stdin(arguments);
        losing.child.stdin.as_ref().unwrap().write_all(b"0").unwrap();
        env.remove_lock();
        close_with(losing, "").exits(123);
    }
    close_with(env.launch_with_stdin(job), "3\r\n").exits(3);
    env.exits(3, ["run", "x", "--once-per", "1day", "--slot", "a", "--", "true"]);
    close_with(env.launch_with_stdin(job), "0").exits(0);
    assert!(env.await_file("m").contains("leasehold_last_success_timestamp_seconds{"));

    let (input, _open) = std::io::pipe().unwrap();
    let skipped = env.leasehold(job).stdin(input).output().unwrap();
    assert_eq!((skipped.status.code(), text(&skipped.stdout)), (Some(0), ""));
    let history = env.exits(0, ["jobs", "history", "x"]);
    let counts =
        ["succeeded", "failed", "lost", "interrupted"].map(|it| text(&history.stdout).matches(it).count());
    assert_eq!(counts, [1, 1, 2, 5], "{history:?}");
}

#[test]
fn flags_that_contradict_stdin_are_refused() {
    for flags in ["--record", "--once-per 1h", "--stdin y", "--stdin --parent 1", "--stdin --on-ask release"]
    {
        let refused = TestEnv::new().exits(64, ["hold", "x"].into_iter().chain(flags.split(' ')));
        assert!(text(&refused.stderr).contains("--stdin"), "{refused:?}");
    }
}

#[test]
fn stopped_job_is_freed_when_it_has_written_its_code() {
    let env = TestEnv::new();
    let mut holding = env.launch_with_stdin(["hold", "x", "--stdin", "--record"]);
    let mut stop = env.shell("$L jobs stop x").spawn().unwrap();
    std::io::BufRead::read_line(&mut holding.stdout, &mut holding.first_line).unwrap();
    assert!(holding.first_line.ends_with("lost\n") && !env.is_free());
    close_with(holding, "1").exits(123);
    assert!(stop.wait().unwrap().success() && env.is_free());
    assert!(text(&env.exits(0, ["jobs", "history", "x", "--json"]).stdout).contains(r#""code":1,"#));
}

#[test]
fn lost_lock_sends_term_to_the_script_that_has_detached_it() {
    let steps = "hold x --ttl 6s --parent $$ --detach 2>log || exit; until [ -e stop ]; do sleep 0.05; done";
    for (trap, signal, code) in [("", Some(15), None), ("trap ': >stop' TERM;", None, Some(0))] {
        let env = TestEnv::new();
        let mut script = Running::start(env.script("sh", &format!("{trap} \"$0\" {steps}")));
        env.remove_lock();
        eventually("the script ends", || script.child.try_wait().unwrap().is_some());
        let status = script.child.wait().unwrap();
        assert_eq!((status.signal(), status.code()), (signal, code));
        assert!(
            env.await_file("log").contains(&format!("sent SIGTERM to the script (pid {})", script.pid()))
        );
    }
}

#[test]
fn lost_lock_sends_nothing_to_a_stranger_or_without_detach() {
    for hold in ["--parent $other --detach", "--parent $$"] {
        let env = TestEnv::new();
        let script = format!(
            "sleep 100 >/dev/null 2>&1 & other=$!; $L hold x --ttl 6s {hold} 2>log
             until grep -q 'is lost' log; do sleep 0.05; done; kill -KILL $other; wait $other; echo $?"
        );
        let script = Running::start(env.shell(&script));
        env.remove_lock();
        let (code, printed, _) = script.finish();
        assert_eq!((code, printed.as_str()), (Some(0), "137\n"), "{hold}");
    }
}
