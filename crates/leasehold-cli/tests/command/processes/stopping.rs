//! A graceful stop: each process gets one SIGTERM, and nothing stays in the store.

use std::fs;

use leasehold_chaos::on_every_store;
use rustix::process::Signal;

use crate::common::{Running, TestEnv, eventually, is_alive, parse_pid, send, state, with_env};
use crate::manual::book;

/// Adds a line to the file `$1` for each SIGTERM, and works on until `done` exists. It starts no process.
const PROGRAM: &str = r"
trap 'echo >> $1' TERM
echo $$ > $1.pid
until [ -e done ] || [ $SECONDS -gt 150 ]; do read -t 0.05 <> idle; done
echo saved
";

/// Runs a script that starts `bash program terms`. Also returns the pid of that.
fn start(flags: &[&str], script: &str) -> (TestEnv, Running, i32) {
    let env = TestEnv::new();
    fs::write(env.path("program"), PROGRAM).unwrap();
    let run = env.start(flags, &format!("mkfifo idle; echo $$; {script}"));
    let pid = parse_pid(&env.await_file("terms.pid"));
    (env, run, pid)
}

const PATIENT: [&str; 4] = ["--ttl", "4m", "--kill-after", "2m"];

fn lines(env: &TestEnv, file: &str) -> usize {
    fs::read(env.path(file)).map_or(0, |bytes| bytes.len())
}

fn send_term(env: &TestEnv, run: &Running) {
    let before = lines(env, "terms");
    run.signal(Signal::TERM);
    eventually("the signal is forwarded", || lines(env, "terms") > before);
}

#[test]
fn wrapped_program_gets_one_term_and_is_killed_if_it_stays() {
    let cases = [
        (&[][..], "bash program terms; echo next"),
        (&[], "bash program terms | cat"),
        (&["--wait-for-children"], "bash program terms &"),
    ];
    let runs = cases.map(|(flags, script)| start(&[flags, &["--kill-after", "10s"]].concat(), script));
    for (_, run, _) in &runs {
        run.signal(Signal::TERM);
    }
    for ((env, run, pid), case) in runs.into_iter().zip(cases) {
        assert!(run.exits(143).contains("raise --kill-after"));
        assert_eq!(lines(&env, "terms"), 1, "{case:?}");
        assert!(!is_alive(pid) && env.is_free());
    }
}

/// With this TTL, leftovers are killed two seconds after the command has exited.
const BRISK: [&str; 2] = ["--ttl", "6s"];

#[test]
fn wrapped_program_may_take_its_time_after_term_and_keeps_the_lock() {
    let helper = r#"sh -c 'trap "bash program helper; exit 1" TERM; echo $$ > terms.pid; sleep 120 & wait'; echo next"#;
    let runs = [("bash program terms; echo next", "terms"), (helper, "helper")];
    let runs = runs.map(|(script, saver)| (start(&BRISK, script), saver));
    for ((env, run, _), saver) in runs {
        run.signal(Signal::TERM);
        eventually("the shell is reaped", || state(parse_pid(&run.first_line)).is_none());
        let pid = parse_pid(&env.await_file(&format!("{saver}.pid")));
        env.await_renewals(6);
        assert!(is_alive(pid) && !env.is_free(), "{saver}");
        fs::write(env.path("done"), "").unwrap();
        assert_eq!(run.finish(), (Some(143), "saved\n".into(), String::new()));
        assert_eq!([lines(&env, "terms"), lines(&env, "helper")], [usize::from(saver == "terms"), 0]);
    }
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn daemon_is_killed_during_that_time_and_a_loss_ends_it() {
    let (env, run, pid) = start(&BRISK, "setsid bash program daemon & bash program terms; echo next");
    let daemon = parse_pid(&env.await_file("daemon.pid"));
    send_term(&env, &run);
    eventually("the daemon is killed", || !is_alive(daemon));
    env.await_renewals(2);
    assert!(is_alive(pid));
    assert_eq!(lines(&env, "terms"), 1);
    env.remove_lock();
    run.exits(123);
    assert!(!is_alive(pid));
}

#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn cleanup_reaches_a_daemon_but_not_the_command_of_an_inner_run() {
    let (env, run, _) =
        start(&PATIENT, "setsid bash program daemon & $L run y -- bash program terms; echo next");
    env.await_file("daemon.pid");
    send_term(&env, &run);
    env.await_file("daemon");
    fs::write(env.path("done"), "").unwrap();
    run.exits(143);
    assert_eq!([lines(&env, "terms"), lines(&env, "daemon")], [1, 1]);
}

#[test]
fn cleanup_reaches_the_children_that_an_inner_run_has_not_signalled() {
    let script = "$L run --signal-to command y -c 'trap : TERM; bash program terms; :'; echo next";
    let (env, run, _) = start(&PATIENT, script);
    send_term(&env, &run);
    fs::write(env.path("done"), "").unwrap();
    run.exits(143);
}

#[test]
fn program_below_a_shell_with_a_trap_outlasts_kill_after() {
    let (env, run, pid) = start(
        &["--ttl", "20s", "--kill-after", "100ms"],
        "trap 'exit 143' TERM; bash program terms | (trap '' TERM; echo > ready; exec tee log); echo next",
    );
    env.await_file("ready");
    send_term(&env, &run);
    env.await_renewals(2);
    assert!(is_alive(pid));
    fs::write(env.path("done"), "").unwrap();
    assert_eq!(run.finish(), (Some(143), "saved\n".into(), String::new()));
    assert_eq!(lines(&env, "terms"), 1);
}

#[test]
fn second_signal_is_forwarded_after_the_command_has_exited() {
    let (env, run, _) = start(&PATIENT, "bash program terms; echo next");
    send_term(&env, &run);
    eventually("the shell is reaped", || state(parse_pid(&run.first_line)).is_none());
    send_term(&env, &run);
    fs::write(env.path("done"), "").unwrap();
    run.exits(143);
    assert_eq!(lines(&env, "terms"), 2);
}

/// A zombie stands in for a process that exits while the guardian is searching.
#[test]
#[cfg_attr(leasehold_posix, ignore = "needs Linux")]
fn only_processes_that_had_to_be_stopped_are_reported() {
    let daemon = "setsid bash -c '(until grep -qx sleep /proc/$$/comm; do :; done) & echo $$ $! > daemon; exec sleep 120'";
    let (env, run, pid) = start(&PATIENT, &format!("{daemon} & bash program terms; echo next"));
    let pids = env.await_file("daemon");
    let (daemon, child) = pids.split_once(' ').unwrap();
    let [daemon, child] = [daemon, child].map(parse_pid);
    eventually("the daemon's child is a zombie", || state(child) == Some('Z'));
    send_term(&env, &run);
    eventually("the daemon is stopped", || !is_alive(daemon));
    assert!(is_alive(pid));
    fs::write(env.path("done"), "").unwrap();
    let errors = run.exits(143);
    assert!(errors.contains(&format!("stopped \"sleep\" (pid {daemon}), left running")), "{errors}");
}

#[test]
fn ask_frees_the_lock_even_if_a_child_ignores_term() {
    let (env, run, pid) =
        start(&[&BRISK[..], &["--on-ask", "term"]].concat(), "bash program terms; echo next");
    env.exits(0, ["ask", "x", "--why", "hotfix", "-w", "60s"]);
    assert!(run.exits(143).contains("raise --kill-after"));
    assert!(!is_alive(pid));
    assert_eq!(lines(&env, "terms"), 1);
}

#[test]
fn cleanup_reaches_the_children_if_only_the_command_was_signalled() {
    let (env, run, _) =
        start(&[&PATIENT[..], &["--signal-to", "command"]].concat(), "bash program terms; echo next");
    send_term(&env, &run);
    fs::write(env.path("done"), "").unwrap();
    run.exits(143);
}

#[test]
fn process_that_has_had_its_term_is_still_stopped_when_renewals_end() {
    let (env, run, pid) =
        start(&["--ttl", "15s", "--kill-after", "7s"], "trap : TERM; bash program terms; echo next");
    send_term(&env, &run);
    run.signal(Signal::STOP);
    eventually("the guardian kills it", || !is_alive(pid));
    run.signal(Signal::CONT);
    run.exits(123);
    assert_eq!(lines(&env, "terms"), 2);
}

/// Starts a run whose script prints `$$ $PPID`, and records how each process sends signals and opens files.
#[cfg(not(leasehold_posix))]
fn start_traced(env: &TestEnv, arguments: &str) -> Running {
    let strace = "strace -ff -o trace -e trace=kill,pidfd_send_signal,/^open";
    Running::start(env.shell(&format!("exec {strace} $L run {arguments}")))
}

/// Waits for such a run to exit. Returns the command's pid and the guardian's system calls.
#[cfg(not(leasehold_posix))]
fn finish_traced(env: &TestEnv, run: Running, code: i32) -> (i32, String) {
    let (command, guardian) = run.first_line.split_once(' ').unwrap();
    let (command, trace) = (parse_pid(command), env.path(&format!("trace.{guardian}")));
    run.exits(code);
    (command, fs::read_to_string(trace).unwrap())
}

#[test]
#[cfg(not(leasehold_posix))]
#[ignore = "needs strace"]
fn group_is_killed_before_any_process_is_looked_up() {
    let env = TestEnv::new();
    let script = "sleep 100 & setsid sleep 100 & echo $$ $PPID; wait";
    let run = start_traced(&env, &format!("--ttl 10s --on-lost kill x -c '{script}'"));
    env.remove_lock();
    let (command, calls) = finish_traced(&env, run, 123);
    let first = calls.lines().find(|call| call.contains("SIGKILL") || call.contains("/task")).unwrap();
    assert!(first.starts_with(&format!("kill(-{command}, SIGKILL)")), "{calls}");
}

#[test]
#[cfg(not(leasehold_posix))]
#[ignore = "needs strace"]
fn group_of_a_reaped_command_is_not_killed_because_its_id_can_be_reused() {
    let env = TestEnv::new();
    let run = start_traced(&env, r#"--kill-after 100ms x -c 'trap "" TERM; sleep 100 & echo $$ $PPID'"#);
    let (_, calls) = finish_traced(&env, run, 121);
    assert!(calls.contains("SIGKILL") && !calls.contains("kill(-"), "{calls}");
}

/// Stops the guardian of a traced run and removes its lock. Returns the runner's system calls after it has killed the
/// guardian, except those that look at the guardian.
#[cfg(not(leasehold_posix))]
fn trace_takeover(env: &TestEnv, run: Running) -> String {
    let guardian = parse_pid(run.first_line.split_once(' ').unwrap().1);
    send(guardian, Signal::STOP);
    env.remove_lock();
    run.exits(123);
    let halt = format!("kill({guardian}, SIGKILL)");
    let files = fs::read_dir(env.dir.path()).unwrap().map(Result::unwrap);
    let traces = files.filter(|file| file.file_name().to_string_lossy().starts_with("trace."));
    let mut traces = traces.map(|file| fs::read_to_string(file.path()).unwrap());
    let trace = traces.find(|trace| trace.contains(&halt)).unwrap();
    let calls = trace.lines().skip_while(|call| !call.starts_with(&halt)).skip(1);
    // The lines that start with dashes are signals that it has received.
    let calls = calls.filter(|call| !call.starts_with("---"));
    calls.filter(|call| !call.contains(&format!("/proc/{guardian}/"))).collect::<Vec<_>>().join("\n")
}

#[test]
#[cfg(not(leasehold_posix))]
#[ignore = "needs strace"]
fn runner_that_takes_over_kills_the_group_before_any_process_is_looked_up() {
    let env = TestEnv::new();
    let run = start_traced(&env, "--ttl 6s x -c 'sleep 100 & setsid sleep 100 & echo $$ $PPID; wait'");
    let command = parse_pid(run.first_line.split_once(' ').unwrap().0);
    let calls = trace_takeover(&env, run);
    let first = calls.lines().find(|call| call.contains("SIGKILL") || call.contains("/task")).unwrap();
    assert!(first.starts_with(&format!("kill(-{command}, SIGKILL)")), "{calls}");
}

#[test]
#[cfg(not(leasehold_posix))]
#[ignore = "needs strace"]
fn runner_that_takes_over_does_not_kill_the_group_of_a_reaped_command() {
    let env = TestEnv::new();
    let run = start_traced(&env, "--ttl 6s --wait-for-children x -c 'sleep 100 & echo $$ $PPID'");
    let command = parse_pid(run.first_line.split_once(' ').unwrap().0);
    eventually("the command is reaped", || state(command).is_none());
    let calls = trace_takeover(&env, run);
    assert!(calls.contains("SIGKILL") && !calls.contains("kill(-"), "{calls}");
}

#[track_caller]
pub(crate) fn assert_unused(env: &TestEnv, name: &str) {
    let lock = env.show_lock(name);
    assert!(lock["held"] == false && lock["waiters"] == 0, "{}: {lock}", env.url());
}

on_every_store! {
    stopped_worker_service_leaves_no_holder_and_no_waiter; via with_env; gate redis;
    except consul kubernetes: "they do not count waiters";
}

fn stopped_worker_service_leaves_no_holder_and_no_waiter(env: &TestEnv) {
    let unit = book::read("packaging/leasehold-worker.service");
    let line =
        unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/leasehold ")).unwrap();
    let words = || line.split_once(" -- ").unwrap().0.split(' ').chain(["-c", "echo; exec sleep 150"]);
    let leader = env.launch(words());
    let mut standby = env.spawn(words());
    eventually("the standby waits", || env.show_lock("worker")["waiters"] == 1);
    send(standby.id().cast_signed(), Signal::TERM);
    assert_eq!(standby.wait().unwrap().code(), Some(143));
    assert_eq!(env.show_lock("worker")["waiters"], 0);
    assert_eq!(leader.terminate().0, Some(143));
    assert_unused(env, "worker");
}
